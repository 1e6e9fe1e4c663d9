"""Finds pairs of nodes that cannot reach each other, from their probes and NAT status."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

from swarmlet.control import forwarding
from swarmlet.errors import FailedPrecondition
from swarmlet.model import capabilities, paths
from swarmlet.model.encryption import Encryption
from swarmlet.model.forwarding import PeerRecord
from swarmlet.model.networks import DEFAULT_DATA_PORT
from swarmlet.model.objects import NodeState, Service
from swarmlet.model.tunnels import lane_ports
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
    # A node that is down answers no probe. It has a problem of its own, and is no gap.
    ready = [node for node in view.nodes() if node.status.state is NodeState.READY]
    silent_paths: list[tuple[str, str]] = []
    silent_tunnels: list[tuple[str, str]] = []
    for node in ready:
        if node.description is None:
            continue
        for other in node.description.unreached:
            silent_paths.append((node.id, other))
        if encrypted:
            for other in node.description.unreached_tunnels:
                silent_tunnels.append((node.id, other))

    # Each list of problems asks, so the usual cluster must not pay for a record of every node.
    may_need_tunnels = encryption or any(node.behind_nat for node in ready)
    if not (silent_paths or silent_tunnels or may_need_tunnels):
        return {}

    peers: dict[str, PeerRecord] = {}
    for node in ready:
        if peer := forwarding.peer_record(node, encryption):
            peers[node.id] = peer
    port = view.cluster.data_port if view.cluster else DEFAULT_DATA_PORT
    gaps: Gaps = {}

    def add(first: PeerRecord, second: PeerRecord, reason: str) -> None:
        # A probe needs both directions, so one node's report is a gap for both.
        gaps.setdefault(first.id, {})[second.id] = reason
        gaps.setdefault(second.id, {})[first.id] = reason

    # These come first, so that the reason of a pair that fails in all networks replaces theirs.
    for first, second in _peer_pairs(peers, silent_tunnels):
        add(first, second, f"in encrypted networks, {_describe_silent_ports(lane_ports(port))}")
    without_path = _without_path(list(peers.values()), encryption)
    for first, second in (*_peer_pairs(peers, silent_paths), *without_path):
        # A known obstacle explains the silence. Naming ports would send the user to a firewall.
        add(first, second, paths.obstacle(first, second) or _describe_silence(first, second, port))
    return gaps


def _peer_pairs(
    peers: Mapping[str, PeerRecord], pairs: Iterable[tuple[str, str]]
) -> Iterator[tuple[PeerRecord, PeerRecord]]:
    """Yield the peer records for pairs of node IDs, skipping nodes that are gone."""
    for first, second in pairs:
        if first in peers and second in peers:
            yield peers[first], peers[second]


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


def _describe_silence(first: PeerRecord, second: PeerRecord, data_port: int) -> str:
    ports = lane_ports(data_port) if paths.needs_tunnel(first, second) else (data_port,)
    return _describe_silent_ports(ports)


def _describe_silent_ports(ports: tuple[int, ...]) -> str:
    return f"probes through {' and '.join(f'{port}/udp' for port in ports)} get no answer"


def require_encryptable(view: StoreView, wanted: Encryption) -> None:
    """Raise FailedPrecondition if more overlay encryption would disconnect a node."""
    if wanted <= forwarding.cluster_encryption(view):
        return
    if not view.supports(capabilities.ENCRYPTION):
        raise FailedPrecondition(
            "the cluster cannot encrypt all traffic: a manager runs an older release of swarmlet",
            advice="upgrade all nodes",
        )
    peers = (forwarding.peer_record(node) for node in view.nodes() if node.description)
    lacks = (paths.tunnel_lack(peer) for peer in peers if peer)
    if obstacles := list(filter(None, lacks)):
        raise FailedPrecondition(
            f"the cluster cannot encrypt all traffic: {paths.name_some(obstacles)}",
            advice="sudo swarmlet doctor names what to install there, and a node notices it "
            "within a minute; or remove the node",
        )


def service_notes(view: StoreView, service: Service) -> Iterator[str]:
    """Lines that name the nodes from which clients cannot reach a service's tasks."""
    networks = (view.network(attachment.network_id) for attachment in service.attachments)
    encrypted = any(network and network.spec.encrypted for network in networks)
    gaps = find_gaps(view, encrypted=encrypted) if service.attachments else {}
    if gaps:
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
