"""Deletes tracked flows to removed backends, and ends the connections with lost nodes.

NAT rules apply only to a flow's first packet, and a busy UDP client's flow never expires.
"""

import functools
import ipaddress
import socket
import struct
from bisect import bisect
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from socket import IPPROTO_UDP
from typing import Final, Literal, NamedTuple

import trio
from msgspec.structs import replace

from swarmlet.errors import ForwardingFailed
from swarmlet.model.tunnels import lane_ports
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.conntrack import (
    ConnectionTuple,
    Flow,
    TrackedConnection,
    delete_attempts,
    delete_closed,
    delete_connections,
    delete_flows,
    open_connections,
    set_members,
)
from swarmlet.net.kernel.nft import Nft
from swarmlet.net.kernel.rtnetlink import lookup_route_type
from swarmlet.net.plan.client_limits import ClientLimit
from swarmlet.net.plan.constants import (
    CLIENT_PROBE,
    FLOW_TARGETS,
    PROTOCOL_NUMBERS,
    PUBLISHED,
    REDIRECTED_PORTS,
    UDP_TARGETS,
)
from swarmlet.net.plan.icmp import checksum
from swarmlet.net.plan.lost_nodes import local_addresses, new_losses, returned_nodes, task_nodes
from swarmlet.net.plan.netlink import RouteType
from swarmlet.net.plan.planner import (
    ForwardingPlan,
    avoided_addresses,
    is_large,
    newly_dead_addresses,
    opens_udp_ports,
    removed_backends,
    silent_addresses,
    udp_mappings,
)
from swarmlet.net.plan.ruleset import ElementCommand
from swarmlet.runtime.checkpoints import paced
from swarmlet.runtime.pacing import compute

_DNS_PORT = 53


async def flush_stale_flows(commands: CommandRunner, nft: Nft, new: ForwardingPlan) -> None:
    """Delete all flows to dead tasks or former backends, and those of disallowed clients.

    The remaining flows' backends are added to the dynamic nft sets, which a reload empties.
    """
    routes, live = await _udp_routes(new), new.live
    targets, udp_targets, tcp_ports = set[str](), set[str](), set[tuple[str, int]]()
    is_refused = _refused_clients(new.limits)

    def stale(flow: Flow) -> bool:
        is_udp = flow.protocol == IPPROTO_UDP
        if is_refused(flow) or (is_udp and routes.is_stale(flow)):
            return True
        if flow.reply_address not in live:
            return not is_udp and routes.is_task_address(flow.reply_address)
        if flow.redirected:
            (udp_targets if is_udp else targets).add(flow.reply_address)
            if flow.protocol == socket.IPPROTO_TCP and not routes.overlay(flow.server):
                tcp_ports.add((flow.server, flow.port))
        return False

    await delete_flows(commands, stale)
    with suppress(ForwardingFailed):  # a set is full; then flows end at the next full comparison
        await _change_set(nft, new, "add", FLOW_TARGETS, targets)
        await _change_set(nft, new, "add", UDP_TARGETS, udp_targets)
        await _change_set(nft, new, "add", REDIRECTED_PORTS, tcp_ports)


def _refused_clients(limits: Iterable[ClientLimit]) -> Callable[[Flow], bool]:
    """A test for flows through a published port from a client that may not use the port."""
    allowed = {
        (PROTOCOL_NUMBERS[limit.protocol], limit.port): _subnet_matcher(limit.ranges)
        for limit in limits
    }
    route_type = functools.cache(lookup_route_type)

    def is_refused(flow: Flow) -> bool:
        is_allowed = allowed.get((flow.protocol, flow.port))
        if is_allowed is None or not flow.mark & PUBLISHED or is_allowed(flow.client):
            return False
        return route_type(flow.client) is not RouteType.LOCAL

    return is_refused


async def flush_changed_flows(
    commands: CommandRunner, nft: Nft, *, old: ForwardingPlan, new: ForwardingPlan, bridge_nf: bool
) -> None:
    """Delete the flows that a change of plan invalidates. Skips the slow dump if there are none."""
    removed, died = await compute(
        lambda: (removed_backends(old, new), newly_dead_addresses(old, new)),
        is_long=is_large(old.tables, new.tables),
    )
    active = await set_members(commands, UDP_TARGETS, removed)
    dead_targets = await set_members(commands, FLOW_TARGETS, died)
    await _change_set(nft, new, "delete", FLOW_TARGETS, dead_targets)
    # With bridge-nf, the kernel would refuse a redirected packet from the wrong source address. So
    # those flows are deleted, and the next packet is refused as a new flow.
    dead = dead_targets if bridge_nf else set[str]()
    if not active and not dead and not opens_udp_ports(old, new):
        return
    routes, retained = await _udp_routes(new), set[str]()

    def stale(flow: Flow) -> bool:
        if flow.protocol != IPPROTO_UDP:
            return flow.reply_address in dead
        if routes.is_stale(flow):
            return True
        retained.add(flow.reply_address)
        return False

    await delete_flows(commands, stale)
    # An address that is still a backend of something may get its next flow at this moment.
    await _change_set(nft, new, "delete", UDP_TARGETS, active - retained - routes.backends)


async def redirect_attempts(
    commands: CommandRunner, old: ForwardingPlan, new: ForwardingPlan
) -> None:
    """Let clients that wait for a former backend on a silent node get another backend.

    Attempts to other former backends stay: their answers may be on the way.
    """
    topology = new.parts.topology
    if topology is None or old.balanced is new.balanced:
        return

    def find_abandoned() -> set[str]:
        silent = silent_addresses(topology, new.tables)
        return silent and silent & removed_backends(old, new)

    abandoned = await compute(find_abandoned, is_long=is_large(old.tables, new.tables))
    if targets := await set_members(commands, FLOW_TARGETS, abandoned):
        await delete_attempts(commands, targets)


async def forget_closed(commands: CommandRunner, addresses: Collection[str]) -> None:
    """Delete the closed connections of a task that is about to stop. Raises ForwardingFailed.

    Docker lists a stopped container's connections, and then deletes each. If a client has used the
    port of a closed one again in between, that hits its new connection to another task.
    """
    if targets := await set_members(commands, FLOW_TARGETS, addresses):
        await delete_closed(commands, targets)


async def _udp_routes(plan: ForwardingPlan) -> "UdpRoutes":
    return await compute(lambda: UdpRoutes(plan, lookup_route_type), is_long=is_large(plan.tables))


async def _change_set(
    nft: Nft,
    plan: ForwardingPlan,
    verb: Literal["add", "delete"],
    name: str,
    keys: Iterable[object],
) -> None:
    if items := dict.fromkeys(keys, ""):
        table = plan.rules["ip"]
        await nft.apply([ElementCommand(verb, table, name, replace(table.sets[name], items=items))])


class UdpRoutes:
    """Predicts where a plan's rules send the first packet of a UDP flow."""

    def __init__(self, plan: ForwardingPlan, route_type: Callable[[str], RouteType]) -> None:
        self._frontends = plan.parts.whole.frontends
        self._backends = {
            frontend: {backend.address for backend in paced(backends)}
            for frontend, backends in plan.balanced.items()
        }
        #: The addresses of all backends.
        self.backends = set[str]().union(*self._backends.values())
        self._live = plan.live
        self._avoided = avoided_addresses(plan.tables)
        self._udp_mappings = udp_mappings(plan)
        self._own_ports = {plan.tables.data_port, *lane_ports(plan.tables.data_port)}
        self._route_type = functools.cache(route_type)
        #: Whether an address is one of the cluster's networks.
        self.overlay = _subnet_matcher(plan.rules["ip"].sets["overlay"].items)

    def is_stale(self, flow: Flow) -> bool:
        """Whether a new UDP flow with the same addresses would be routed differently."""
        frontend = self._frontend(flow)
        if frontend:
            target = self._frontends.udp_targets.get(frontend, flow.port)
            is_backend = flow.reply_address in self._backends[frontend]
            # A silence of a moment must not move a session to a task that knows nothing of it.
            is_avoided = flow.reply_address in self._avoided
            return not (is_backend or is_avoided) or flow.reply_port != target
        is_remote_task = self.overlay(flow.server) and self._is(flow.server, RouteType.ELSEWHERE)
        if flow.redirected and self.overlay(flow.reply_address):
            # Redirected by us, or by the engine from a port that it publishes.
            return (
                is_remote_task
                or bool(flow.mark & PUBLISHED)
                or flow.reply_address not in self._live
            )
        if flow.redirected or is_remote_task:
            return is_remote_task and flow.server not in self._live
        mapped = ("", flow.port) in self._udp_mappings or (
            flow.server,
            flow.port,
        ) in self._udp_mappings
        if mapped and self._is(flow.server, RouteType.LOCAL):
            return True  # it began before the container had its rule
        # A container's outgoing flow that began before the masquerading rule existed.
        is_direct = flow.client == flow.seen_client and self.overlay(flow.client)
        return is_direct and self._is(flow.server, RouteType.ELSEWHERE)

    def is_task_address(self, address: str) -> bool:
        """Whether an address is in an overlay network, and is not this node's own gateway."""
        return self.overlay(address) and not self._is(address, RouteType.LOCAL)

    def _frontend(self, flow: Flow) -> str:
        """The virtual address or published port that a flow was sent to, or ""."""
        if flow.server in self._frontends.vips:
            return flow.server
        if flow.port in self._own_ports or (flow.port == _DNS_PORT and self.overlay(flow.server)):
            return ""
        port = f"udp . {flow.port}"
        for key in (f"{flow.server} . {port}", port):
            if key in self._frontends.udp_targets and self._is(flow.server, RouteType.LOCAL):
                return key
        return ""

    def _is(self, address: str, expected: RouteType) -> bool:
        return self._route_type(address) is expected


def _subnet_matcher(subnets: Iterable[str]) -> Callable[[str], bool]:
    """A fast test for addresses in these subnets, which must not overlap."""
    networks = sorted(map(ipaddress.IPv4Network, subnets))
    starts = [int(network.network_address) for network in networks]
    ends = [int(network.broadcast_address) for network in networks]

    def within(address: str) -> bool:
        number = int(ipaddress.IPv4Address(address))
        index = bisect(starts, number) - 1
        return index >= 0 and number <= ends[index]

    return within


# --- idle clients -------------------------------------------------------------------------------
# A client that only waits for a lost node sends nothing that our rules could reset. But it must
# acknowledge an out-of-window segment (RFC 9293, 3.10.7.4), and the rules reset that reply.

#: IPv4 without options (the kernel fills in length, number and checksum), and TCP.
_IP: Final = struct.Struct("!BBHHHBBH4s4s")
_TCP: Final = struct.Struct("!HHIIBBHHH")
_ACK: Final = 0x10
SYN: Final = 0x02

#: Seconds before each probe after a node's return. Its containers may take a while to start.
PROBE_PAUSES: Final = (1, 1, 2, 4, 8, 16, 32, 64)


class ServerEnds(NamedTuple):
    """The servers' ends of connections to tasks on the node with the number ``node``."""

    node: int
    ends: tuple[ConnectionTuple, ...]


async def end_lost_connections(
    commands: CommandRunner, old: ForwardingPlan, new: ForwardingPlan
) -> tuple[list[ConnectionTuple], list[ServerEnds]]:
    """Give up the TCP connections with newly lost nodes; return the clients and servers to tell.

    Raises ForwardingFailed.
    """
    lost = await compute(lambda: new_losses(old, new), is_long=is_large(old.tables, new.tables))
    if not lost.tasks and not lost.nodes:
        return [], []
    local = local_addresses(new)

    def has_lost_client(each: TrackedConnection) -> bool:
        return each.server in local and (each.client in lost.tasks or each.via in lost.nodes)

    ended = await open_connections(commands, lambda c: c.server in lost.tasks or has_lost_client(c))
    # With its entry, the server's answer to a probe would pass the rules as part of the connection.
    await delete_connections(commands, [each for each in ended if each.server in local])
    servers = defaultdict[int, list[ConnectionTuple]](list)
    for each in ended:
        servers[lost.tasks.get(each.server, new.tables.me)].append(each.reply)
    # A client that came by another node has its entry there, so only that node can probe it.
    clients = [each.request for each in ended if not each.via]
    return clients, [ServerEnds(node, tuple(ends)) for node, ends in servers.items()]


async def ends_in_doubt(
    commands: CommandRunner, old: ForwardingPlan, new: ForwardingPlan
) -> list[ConnectionTuple]:
    """This node's ends of the TCP connections with nodes that are reachable again.

    Raises ForwardingFailed. Such a node may only have stalled, or it may have lost power or have
    reset its own ends.
    """
    back = returned_nodes(old.tables, new.tables)
    if not back or not (old.tables.tasks or new.tables.tasks):
        return []
    remote = await compute(
        lambda: task_nodes(old.tables, back) | task_nodes(new.tables, back),
        is_long=is_large(old.tables, new.tables),
    )
    local = local_addresses(new)

    def has_remote_end(each: TrackedConnection) -> bool:
        if each.via:
            return each.via in back and each.server in local
        return each.server in remote

    connections = await open_connections(commands, has_remote_end)
    return [each.reply if each.via else each.request for each in connections]


async def probe_while_tasks_start(
    commands: CommandRunner, connections: Collection[ConnectionTuple]
) -> None:
    """Make idle TCP ends send an ACK, so that they learn if the other end is gone.

    A task without the connection answers it with a reset. One that only stalled ignores it.
    """
    for pause in PROBE_PAUSES:
        await trio.sleep(pause)
        await probe_clients(commands, connections)


async def probe_clients(commands: CommandRunner, connections: Collection[ConnectionTuple]) -> None:
    """Make idle TCP clients send an ACK, which the nft rules then answer with a reset."""
    await send_probes(commands, connections, _ACK)


async def send_probes(
    commands: CommandRunner, connections: Collection[ConnectionTuple], flags: int
) -> None:
    """Send an empty segment with these TCP flags to each ``client``, in its server's name."""
    if connections:
        await trio.to_thread.run_sync(_send_probes, connections, flags, limiter=commands.reading)


def _send_probes(connections: Iterable[ConnectionTuple], flags: int) -> None:
    with (
        suppress(OSError),  # the clients keep waiting, but forwarding must continue
        socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as sock,
    ):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, CLIENT_PROBE)
        for connection in connections:
            segment = probe_segment(connection, flags)
            with suppress(OSError):
                sock.sendto(segment, (socket.inet_ntoa(connection.client), 0))


def probe_segment(ends: ConnectionTuple, flags: int = _ACK) -> bytes:
    """An IP packet from the server to the client, with a segment outside the window."""
    ip = _IP.pack(0x45, 0, 0, 0, 0, 64, socket.IPPROTO_TCP, 0, ends.server, ends.client)
    pseudo = ends.server + ends.client + struct.pack("!HH", socket.IPPROTO_TCP, _TCP.size)
    fields = (ends.server_port, ends.client_port, 0, 0, _TCP.size // 4 << 4, flags, 0)
    total = checksum(pseudo + _TCP.pack(*fields, 0, 0))
    return ip + _TCP.pack(*fields, total, 0)
