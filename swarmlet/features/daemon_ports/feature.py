"""``/swarmlet/daemon-ports``: the cluster's setting for each port, and its state on each node.

:mod:`swarmlet.node.daemon_ports` serves the ports.
"""

from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.api.handler import ApiCall, fresh_view, require_cluster
from swarmlet.api.routing import typed_route
from swarmlet.errors import InvalidInput, SwarmletError
from swarmlet.features.base import Feature
from swarmlet.features.daemon_ports import messages
from swarmlet.features.daemon_ports.messages import DaemonPortState
from swarmlet.model import daemon_ports
from swarmlet.model.api import daemon_ports as declared
from swarmlet.model.api.daemon_ports import PortLabels, PortOnNode, PortQuery, PortReport
from swarmlet.model.daemon_ports import OFF, PORTS, DaemonPort
from swarmlet.model.field_errors import raise_problems
from swarmlet.model.objects import Node
from swarmlet.model.quantities import quote_input
from swarmlet.model.specs import Role
from swarmlet.model.validate.specs import cluster_problems
from swarmlet.rpc.nodes import failure_reason, for_each_node
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.state.commands import PutCluster
from swarmlet.state.store import StoreView

# Timeout in seconds for each node. A client that turns off its own port is cut off after five.
_NODE_TIMEOUT: Final = messages.SETTINGS_WAIT + 1


async def inspect_ports(call: ApiCall, query: PortQuery) -> dict[str, PortReport]:
    """Where the daemons' optional ports are open (``?port=``)."""
    await fresh_view(call)
    return await _report(call, [port for port in PORTS if query.port in {None, port.name}])


async def update_ports(call: ApiCall, settings: PortLabels) -> dict[str, PortReport]:
    """Change the settings, and report as ``GET`` does.

    One request does both, because a remote client may be closing the port that it uses.
    """
    labels = settings.labels
    if unknown := labels.keys() - daemon_ports.select_labels(labels).keys():
        known = ", ".join(label.name for label in daemon_ports.GROUP.labels)
        raise InvalidInput(f"unknown label {quote_input(min(unknown))}; known are {known}")
    await retry_on_conflict(lambda: _write(call, labels))
    return await _report(call, list(PORTS))


async def _write(call: ApiCall, changes: dict[str, str]) -> None:
    await fresh_view(call)
    cluster = require_cluster(call.backend)
    if (address := changes.get(daemon_ports.WEB_ADDR.name)) is not None:
        last = daemon_ports.address_when_on(daemon_ports.WEB, cluster.spec.labels)
        is_kept = address == daemon_ports.OFF and last != daemon_ports.WEB.default_addr
        changes = changes | {daemon_ports.WEB_LAST_ADDR.name: last if is_kept else ""}
    merged = cluster.spec.labels | changes
    labels = {name: text for name, text in merged.items() if text or name not in changes}
    spec = replace(cluster.spec, labels=labels)
    raise_problems(cluster_problems(spec))
    if spec != cluster.spec:
        changed = replace(cluster, spec=spec)
        await call.backend.propose(PutCluster(cluster=changed, expect=cluster.version))


async def _report(call: ApiCall, ports: list[DaemonPort]) -> dict[str, PortReport]:
    labels = daemon_ports.select_labels(require_cluster(call.backend).spec.labels)
    nodes = sorted(call.backend.view().nodes(), key=lambda node: node.hostname)
    replies: dict[str, dict[str, DaemonPortState] | str] = {}

    async def read_state(node: Node) -> None:
        try:
            with trio.fail_after(_NODE_TIMEOUT):
                request = messages.DaemonPortsRequest(labels)
                states = await call.backend.nodes().call(node.id, messages.DAEMON_PORTS, request)
                replies[node.id] = states
        except (SwarmletError, trio.TooSlowError) as exc:
            replies[node.id] = failure_reason(exc)

    await for_each_node([n for n in nodes if any(_serves(n, port) for port in ports)], read_state)
    view = call.backend.view()
    return {
        port.name: PortReport(
            setting=labels.get(port.label.name, OFF),
            nodes=tuple(
                _port_on_node(view, node, port, replies[node.id])
                for node in nodes
                if _serves(node, port)
            ),
        )
        for port in ports
    }


def _serves(node: Node, port: DaemonPort) -> bool:
    return node.role is Role.MANAGER or not port.managers_only


def _port_on_node(
    view: StoreView, node: Node, port: DaemonPort, reply: dict[str, DaemonPortState] | str
) -> PortOnNode:
    """One port of a node. ``reply`` is the node's reply, or the reason why there is none."""
    state = DaemonPortState(error=reply) if isinstance(reply, str) else reply[port.name]
    error = state.error or _published_by_service(view, state.address)
    return PortOnNode(
        node_id=node.id,
        hostname=node.display_name,
        state="unknown" if isinstance(reply, str) else _state_name(state.address, error),
        address=state.address,
        own_setting=state.is_own,
        error=error,
    )


def _state_name(address: str, error: str) -> str:
    return "failed" if error else "on" if address else OFF


def _published_by_service(view: StoreView, address: str) -> str:
    """An error if a service publishes the port of an address, and so takes its connections."""
    port = address.rpartition(":")[2]
    service = view.publisher(("tcp", int(port))) if port else None
    return f"service {service.spec.name} publishes port {port}" if service else ""


ROUTES: Final = (
    typed_route(declared.SHOW, inspect_ports),
    typed_route(declared.CHANGE, update_ports),
)

DAEMON_PORTS: Final = Feature(routes=ROUTES)
