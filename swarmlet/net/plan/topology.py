"""Nodes and networks of the cluster, checked and sorted for planning."""

import bisect
import functools
import ipaddress
from collections.abc import Iterable, Iterator
from operator import attrgetter

import msgspec
from msgspec.structs import replace

from swarmlet.model.encryption import Encryption
from swarmlet.model.forwarding import NetworkRecord, PeerRecord, Reachability, TaskRecord
from swarmlet.model.networks import is_address
from swarmlet.model.paths import PeerPath, path_between
from swarmlet.model.tunnels import is_key
from swarmlet.net.plan.constants import ENCRYPTION_OVERHEAD, VXLAN_OVERHEAD, bridge_name
from swarmlet.net.plan.facts import DEFAULT_MTU, LocalTunnel


class Bridge(msgspec.Struct, frozen=True):
    """The bridge of a network in which this node has a task."""

    network_id: str
    name: str
    subnet: str
    gateway: str
    mtu: int


@functools.lru_cache(maxsize=4096)
def _subnet(text: str) -> ipaddress.IPv4Network | None:
    try:
        return ipaddress.IPv4Network(text)
    except ValueError:
        return None


def in_subnets(address: str, subnets: Iterable[str]) -> bool:
    return is_address(address) and any(
        ipaddress.IPv4Address(address) in network
        for subnet in subnets
        if (network := _subnet(subnet))
    )


def path_mtu(network: NetworkRecord, underlay_mtu: int, *, tunnelled: bool = False) -> int:
    """The largest packet of a network that can be sent to another node.

    As in Docker, a network's MTU limits the encapsulated packet: users set it for a narrow path.
    """
    overhead = VXLAN_OVERHEAD + (ENCRYPTION_OVERHEAD if network.encrypted or tunnelled else 0)
    return min(network.mtu or underlay_mtu, underlay_mtu) - overhead


def reply_mtu(topology: "Topology", *, encrypted: bool, tunnelled: bool = False) -> int:
    """The MTU of the reply routes, which all networks share: the smallest one set, or 0."""
    networks = [n for n in topology.networks.values() if n.mtu and n.encrypted is encrypted]
    limits = [path_mtu(network, topology.underlay_mtu, tunnelled=tunnelled) for network in networks]
    return min(limits, default=0)


def bridge_of(network: NetworkRecord, underlay_mtu: int, encryption: Encryption) -> Bridge:
    """The bridge to create for a network, with an MTU that fits the underlay or the tunnels."""
    fits = path_mtu(replace(network, mtu=0), underlay_mtu, tunnelled=encryption is Encryption.ON)
    return Bridge(
        network_id=network.id,
        name=bridge_name(network.id),
        subnet=network.subnet,
        gateway=network.gateway,
        mtu=min(network.mtu or fits, fits),
    )


def new_bridge(bridge: Bridge) -> tuple[str, ...]:
    """The ``ip`` commands that create a bridge as an engine does.

    The MAC address is fixed, because rules match it. Otherwise it would follow the ports' MACs.
    """
    gateway = ipaddress.IPv4Address(bridge.gateway)
    mac = gateway.packed.hex(":")
    length = ipaddress.IPv4Network(bridge.subnet).prefixlen
    return (
        f"link add {bridge.name} address 02:42:{mac} mtu {bridge.mtu} type bridge",
        f"address add {gateway}/{length} dev {bridge.name}",
        f"link set {bridge.name} up",
    )


class Topology:
    """The cluster's nodes and networks, from the viewpoint of node ``me``.

    Invalid records are skipped and described in ``problems``. A topology is immutable and compares
    by identity, so it can be a cache key.
    """

    def __init__(
        self,
        own_number: int,
        data_port: int,
        peers: Iterable[PeerRecord],
        networks: Iterable[NetworkRecord],
        own_tunnel: LocalTunnel | None,
        underlay_mtu: int = DEFAULT_MTU,
    ) -> None:
        self.me = own_number
        self.data_port = data_port
        self.own = own_tunnel
        self.underlay_mtu = underlay_mtu
        self.problems: list[str] = []
        self.peers = {
            peer.number: peer
            for peer in sorted(peers, key=attrgetter("id"))
            if 0 < peer.number < 4096 and is_address(peer.addr)
        }
        self.networks = dict(self._usable(networks))
        #: The networks whose packets between nodes are encrypted.
        self.encrypted = frozenset(n for n, network in self.networks.items() if network.encrypted)
        own_peer = self.peers.get(own_number)
        self.behind_nat = own_peer is not None and own_peer.behind_nat
        self.encryption = own_peer.encryption if own_peer else Encryption.OFF
        paths = {n: path_between(own_peer, p) for n, p in self.peers.items() if n != own_number}
        #: Nodes that get plain VXLAN.
        self.plain = frozenset(n for n, path in paths.items() if path is PeerPath.PLAIN)
        #: Whether the node needs tunnels even without tasks, and whether it needs their rules.
        self.keeps_tunnels = bool(self.encryption) or len(self.plain) < len(paths)
        self.has_tunnels = self.keeps_tunnels or bool(self.encrypted)
        self.keyed = (
            dict(self._peers_with_keys(own_tunnel)) if self.has_tunnels and own_tunnel else {}
        )
        #: Nodes that get the packets of all networks through tunnels.
        self.tunnelled = frozenset(n for n in self.keyed if paths[n] is PeerPath.TUNNEL)
        #: Nodes that get new connections.
        self.ready = frozenset(
            n for n in (own_number, *self.peers) if self.reachability(n) is Reachability.READY
        )
        #: Other nodes that are silent, and may soon continue.
        self.stalled = frozenset(
            n for n in self.plain | self.tunnelled if self.peers[n].may_be_stalled
        )

    def _usable(self, networks: Iterable[NetworkRecord]) -> Iterator[tuple[str, NetworkRecord]]:
        accepted: list[tuple[ipaddress.IPv4Network, NetworkRecord]] = []
        ranges: list[tuple[int, int]] = []  # their first and last addresses, sorted
        for network in sorted(networks, key=attrgetter("id")):
            subnet = _subnet(network.subnet)
            if subnet is None or not is_address(network.gateway) or not network.id.isalnum():
                self.problems.append(f"network {network.name}: no usable subnet")
                continue
            first, last = int(subnet.network_address), int(subnet.broadcast_address)
            position = bisect.bisect_left(ranges, (last + 1, 0))
            if position and ranges[position - 1][1] >= first:
                clash = next(other for its_subnet, other in accepted if its_subnet.overlaps(subnet))
                self.problems.append(f"network {network.name}: overlaps network {clash.name}")
                continue
            if network.mtu > self.underlay_mtu:
                self.problems.append(
                    f"network {network.name}: its MTU is {network.mtu}, but this node's link to "
                    f"other nodes carries only {self.underlay_mtu}: containers on this node "
                    "send smaller packets; raise the MTU of the link, or lower that of the network"
                )
            accepted.append((subnet, network))
            ranges.insert(position, (first, last))
            yield network.id, network

    def _peers_with_keys(self, own_tunnel: LocalTunnel) -> Iterator[tuple[int, PeerRecord]]:
        key_owners = {key: "this node" for key in own_tunnel.keys.lanes if key}
        for number, peer in sorted(self.peers.items()):
            tunnel = peer.tunnel
            if number == self.me or tunnel is None or not tunnel.usable:
                continue
            needs_tunnel = self.encrypted or self.encryption or number not in self.plain
            if not needs_tunnel or (self.behind_nat and peer.behind_nat):
                continue
            name = peer.hostname or peer.id
            for key in filter(is_key, tunnel.lanes):
                if key in key_owners:
                    self.problems.append(
                        f"node {name}: it has the same tunnel key as {key_owners[key]}"
                    )
                    break
                key_owners[key] = f"node {name}"
            else:
                yield number, peer

    def reachability(self, number: int) -> Reachability:
        """The reachability of a node. This node always counts as ready."""
        if number == self.me:
            return Reachability.READY
        has_path = number in self.plain or number in self.tunnelled
        return self.peers[number].reach if has_path else Reachability.LOST

    def can_reach(self, node: int, network: str) -> bool:
        """Whether packets of a network can be exchanged with a node."""
        return network not in self.encrypted or node == self.me or node in self.keyed

    def task_addresses(self, task: TaskRecord) -> dict[str, str]:
        return {
            attachment.network_id: attachment.address
            for attachment in task.attachments
            if attachment.network_id in self.networks and is_address(attachment.address)
        }


#: Returns the same object for the same records, so that dependent caches hit.
cached_topology = functools.lru_cache(maxsize=8)(Topology)
