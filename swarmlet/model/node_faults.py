"""The faults that a node can detect in itself, and their wording in the list of problems.

A part of the daemon says what is broken now, as :data:`Faults`. Nothing has to be taken back: a
fault that the part no longer names leaves the list.
"""

import enum
from collections.abc import Mapping
from typing import Final

import msgspec

from swarmlet.errors import ENGINE_RULES_BACK


class Fault(enum.StrEnum):
    RULES_REFUSED = "rules-refused"
    REPAIR_FAILS = "repair-fails"
    NETWORK_INCOMPLETE = "network-incomplete"
    ENGINE_RULES_GONE = "engine-rules-gone"
    CLOSED_BY_ENGINE = "closed-by-engine"
    CLOSED_BY_FIREWALL = "closed-by-firewall"
    DNS_SERVER = "dns-server"
    IPV6_RELAY = "ipv6-relay"
    TUNNEL_KEY = "tunnel-key"
    OLD_NETWORKS = "old-networks"
    TRAFFIC_COUNTS = "traffic-counts"
    USAGE_COUNTS = "usage-counts"
    PRESSURE = "pressure"
    STATE_FILES = "state-files"
    AUDIT_LOG = "audit-log"
    IMAGE_STORE = "image-store"
    IMAGE_COPIES = "image-copies"
    IMAGE_MIRROR = "image-mirror"
    ROUTE_CERTIFICATES = "route-certificates"
    DAEMON_PORT = "daemon-port"
    API_SOCKET = "api-socket"
    CERTIFICATE = "certificate"
    ADDRESS = "address"
    HIDDEN_ADDRESS = "hidden-address"
    SPLIT_CLUSTER = "split-cluster"


#: The reason for each fault that a part looks for; "" if the fault is not present.
Faults = Mapping[Fault, str]

#: A task on a node with one of these may wait for its network.
DELAY_TASKS: Final = (Fault.RULES_REFUSED, Fault.ENGINE_RULES_GONE)

_DOCTOR: Final = "on {}: sudo swarmlet doctor"
_NETWORK_DOCTOR: Final = "swarmlet network doctor"

#: The title and the advice of each fault, in which ``{}`` stands for the node.
_OF_NETWORK: Final = {
    Fault.RULES_REFUSED: ("node {} cannot apply its network rules", _DOCTOR),
    Fault.REPAIR_FAILS: (
        "the network rules of node {} do not stay repaired",
        f"{_NETWORK_DOCTOR}; on {{}}, stop the program that changes them, or undo its upgrade",
    ),
    Fault.NETWORK_INCOMPLETE: ("node {} cannot set up its networks in full", _NETWORK_DOCTOR),
    Fault.ENGINE_RULES_GONE: (
        "the engine of node {} has lost its firewall rules",
        f"on {{}}: {ENGINE_RULES_BACK}",
    ),
    Fault.CLOSED_BY_ENGINE: ("the engine of node {} has closed a network", _NETWORK_DOCTOR),
    Fault.CLOSED_BY_FIREWALL: ("the firewall of node {} cuts off its tasks", _NETWORK_DOCTOR),
    Fault.DNS_SERVER: ("tasks on node {} cannot resolve names", f"{_NETWORK_DOCTOR} --fix"),
    Fault.IPV6_RELAY: ("node {} does not serve all IPv6 clients", f"{_NETWORK_DOCTOR} --fix"),
}
_OF_DAEMON: Final = {
    Fault.TUNNEL_KEY: ("node {} keeps an old tunnel key", _NETWORK_DOCTOR),
    Fault.OLD_NETWORKS: ("node {} cannot update the networks of its engine", _DOCTOR),
    Fault.TRAFFIC_COUNTS: ("node {} cannot watch the traffic of its tasks", _DOCTOR),
    Fault.USAGE_COUNTS: (
        "node {} cannot measure the usage of its tasks",
        "on {}: journalctl -u swarmletd has the details, at usage-not-counted",
    ),
    Fault.PRESSURE: (
        "node {} cannot watch for a task that uses up its memory, disk or processes",
        "on {}: journalctl -u swarmletd has the details, at pressure-not-measured",
    ),
    Fault.STATE_FILES: (
        "node {} cannot save its state",
        "on {}: df -h, ls -l, lsattr and sudo dmesg show why the file cannot be written",
    ),
    Fault.AUDIT_LOG: (
        "node {} cannot write its audit log, and refuses the changes of deployers",
        "on {}: df -h, ls -l, lsattr and sudo dmesg show why the folder cannot be written",
    ),
    Fault.IMAGE_STORE: (
        "the image store of node {} does not work",
        "on {}: mend the cause, then sudo systemctl restart swarmletd",
    ),
    Fault.IMAGE_COPIES: ("the leader {} cannot make all copies of images", "swarmlet image ls"),
    Fault.IMAGE_MIRROR: (
        "the leader {} cannot copy some images, so their services depend on a registry",
        "swarmlet image ls names them, and says what to do",
    ),
    Fault.ROUTE_CERTIFICATES: (
        "the leader {} cannot send the certificates of routes to all nodes",
        "swarmlet doctor --cluster",
    ),
    Fault.DAEMON_PORT: (
        "node {} cannot open a port of its daemon",
        "on {}: sudo ss -ltnp shows who has the port; or choose another with swarmlet update",
    ),
    Fault.API_SOCKET: (
        "a container on node {} has lost the API's socket",
        "on {}: restart the container",
    ),
    Fault.CERTIFICATE: ("node {} cannot renew its certificate", "swarmlet doctor --cluster"),
    Fault.ADDRESS: ("other nodes may have a wrong address of node {}", _DOCTOR),
    Fault.HIDDEN_ADDRESS: ("the cluster uses an address that the machine of {} needs", _DOCTOR),
    Fault.SPLIT_CLUSTER: ("manager {} has found that the cluster is split in two", _DOCTOR),
}


class NodeFault(msgspec.Struct, frozen=True, kw_only=True):
    """Something that is broken on a node now.

    It carries its own text, so that an older leader can list a kind of fault that it does not know.
    ``name`` is a :class:`Fault`. In ``title`` and ``advice``, ``{}`` stands for the node.
    """

    name: str
    title: str
    reason: str
    advice: str
    #: Whether it concerns the traffic of tasks, and so the users of services.
    is_of_network: bool = False


def present_faults(faults: Faults) -> tuple[NodeFault, ...]:
    return tuple(_describe(fault, reason) for fault, reason in faults.items() if reason)


def _describe(fault: Fault, reason: str) -> NodeFault:
    title, advice = (_OF_NETWORK | _OF_DAEMON)[fault]
    return NodeFault(
        name=fault, title=title, reason=reason, advice=advice, is_of_network=fault in _OF_NETWORK
    )
