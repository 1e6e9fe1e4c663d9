"""The call by which a manager reads the state of a node's optional ports."""

from typing import Final

import msgspec

from swarmlet.rpc.nodes import NodeMethod

#: Seconds for which a node waits to receive the cluster's settings before it replies.
SETTINGS_WAIT: Final = 3.0


class DaemonPortsRequest(msgspec.Struct, frozen=True):
    """Requests the state of a node's ports, once the node has applied these cluster labels."""

    labels: dict[str, str]


class DaemonPortState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of one daemon port on one node. ``address`` is "" unless the node listens.

    ``is_own``: the daemon's local configuration sets the port, and overrides the cluster's setting.
    """

    address: str = ""
    error: str = ""
    is_own: bool = False


#: The reply has a state for each port, by its name.
DAEMON_PORTS: Final = NodeMethod[DaemonPortsRequest, dict[str, DaemonPortState]](
    "daemon-ports", DaemonPortsRequest, dict[str, DaemonPortState]
)
