"""Finds pairs of nodes that cannot reach each other, from their probes and NAT status."""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from swarmlet.control import forwarding
from swarmlet.errors import FailedPrecondition
from swarmlet.model import paths
from swarmlet.model.encryption import Encryption
from swarmlet.model.forwarding import PeerRecord
from swarmlet.model.networks import DEFAULT_DATA_PORT
from swarmlet.model.objects import NodeState, Service
from swarmlet.model.tunnels import lane_ports
from swarmlet.state import formats
from swarmlet.state.store import StoreView

_MAX_LINES: Final = 5

#: The limit of unreachable peers that are listed for each node.
_MAX_PEERS: Final = 50

#: For each node, the nodes that it does not reach, and why.
Gaps = dict[str, dict[str, str]]


def find_gaps(view: StoreView, *, encrypted: bool = True) -> Gaps:
    """The pairs of ready nodes that cannot exchange overlay traffic, listed under both nodes.

    With ``encrypted``, also pairs that fail only in encrypted networks.
    """
    encryption = forwarding.cluster_encryption(view)
    ready = [node for node in view.nodes() if node.status.state is NodeState.READY]
    reports = {n.id: n.description.unreached for n in ready if n.description}
    tunnels = [
        (node.id, other)
        for node in ready
        if encrypted and node.description
        for other in node.description.unreached_tunnels
    ]
    if not (encryption or tunnels or any(reports.values()) or any(n.behind_nat for n in ready)):
        return {}
    peers = {n.id: peer for n in ready if (peer := forwarding.peer_record(n, encryption))}
    pairs = [(peers[n], peers[o]) for n in peers for o in reports.get(n, ()) if o in peers]
    port = view.cluster.data_port if view.cluster else DEFAULT_DATA_PORT
    gaps: Gaps = {}
    for node_id, other in tunnels:
        if node_id in peers and other in peers:
            reason = f"in encrypted networks, {_unanswered(lane_ports(port))}"
            gaps.setdefault(node_id, {})[other] = gaps.setdefault(other, {})[node_id] = reason
    for first, second in (*pairs, *_without_path(list(peers.values()), encryption)):
        reason = paths.obstacle(first, second) or _silence(first, second, port)
        gaps.setdefault(first.id, {})[second.id] = gaps.setdefault(second.id, {})[first.id] = reason
    return gaps


def isolated_nodes(view: StoreView) -> set[str]:
    """The nodes that cannot exchange overlay traffic with any other ready node."""
    gaps = find_gaps(view, encrypted=False)
    ready = sum(node.status.state is NodeState.READY for node in view.nodes()) if gaps else 0
    return {node_id for node_id, others in gaps.items() if len(others) >= ready - 1}


def _without_path(
    peers: list[PeerRecord], encryption: Encryption
) -> Iterator[tuple[PeerRecord, PeerRecord]]:
    behind_nat = [peer for peer in peers if peer.behind_nat]
    for peer in peers:
        lacks_tunnel = bool(paths.tunnel_lack(peer))
        if lacks_tunnel or peer.behind_nat:
            needs_all = lacks_tunnel and (peer.behind_nat or encryption >= Encryption.SEND)
            others = (other for other in (peers if needs_all else behind_nat) if other is not peer)
            yield from ((peer, other) for other in islice(others, _MAX_PEERS))


def _silence(first: PeerRecord, second: PeerRecord, data_port: int) -> str:
    return _unanswered(lane_ports(data_port) if paths.needs_tunnel(first, second) else (data_port,))


def _unanswered(ports: tuple[int, ...]) -> str:
    return f"probes through {' and '.join(f'{port}/udp' for port in ports)} get no answer"


def require_encryptable(view: StoreView, wanted: Encryption) -> None:
    """Raise FailedPrecondition if more overlay encryption would disconnect a node."""
    if wanted <= forwarding.cluster_encryption(view):
        return
    if view.format < formats.V0_3:
        raise FailedPrecondition(
            "the cluster cannot encrypt all traffic: a manager runs an older release of swarmlet",
            advice="upgrade all nodes",
        )
    peers = (forwarding.peer_record(node) for node in view.nodes() if node.description)
    if obstacles := [obstacle for peer in peers if peer and (obstacle := paths.tunnel_lack(peer))]:
        raise FailedPrecondition(
            f"the cluster cannot encrypt all traffic: {paths.name_some(obstacles)}",
            advice="sudo swarmlet doctor names what to install there, and a node notices it "
            "within a minute; or remove the node",
        )


def service_notes(view: StoreView, service: Service) -> Iterator[str]:
    """Lines that name the nodes from which clients cannot reach a service's tasks."""
    networks = (view.network(attachment.network_id) for attachment in service.attachments)
    encrypted = any(network and network.spec.encrypted for network in networks)
    if service.attachments and (gaps := find_gaps(view, encrypted=encrypted)):
        lines = list(dict.fromkeys(_service_gaps(view, service, gaps)))
        yield from lines[:_MAX_LINES]
        if len(lines) > _MAX_LINES:
            yield f"and {len(lines) - _MAX_LINES} more; swarmlet network doctor names all"


def _service_gaps(view: StoreView, service: Service, gaps: Gaps) -> Iterator[str]:
    hosts = {task.node_id for task in view.active_tasks(service.id)} & gaps.keys()
    networks = {attachment.network_id for attachment in service.attachments}
    others = {other for host in hosts for other in gaps[host]}
    if not forwarding.is_published(view, service):
        others = {other for other in others if networks & forwarding.networks_on(view, other)}
    names = {node.id: node.display_name for node in view.nodes()}
    for host in sorted(hosts, key=names.__getitem__):
        by_reason: dict[str, list[str]] = {}
        for other in gaps[host].keys() & others:
            by_reason.setdefault(gaps[host][other], []).append(names[other])
        for reason, clients in sorted(by_reason.items()):
            named = paths.name_some(clients)
            yield (f"its tasks on {names[host]} cannot be reached from {named}: {reason}")
