"""Probes the other nodes over the data path, and keeps new connections away from silent ones.

Managers detect failed nodes (docs/design/manager.md), but not a path that a firewall has closed,
and they may be down. Existing connections end only when a manager declares a node down.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Final, NoReturn

import trio
from msgspec.structs import replace

from swarmlet.model.diagnostics import Connectivity
from swarmlet.model.forwarding import ForwardingTables, PeerRecord, Reachability, TaskRecord
from swarmlet.model.networks import NodeAddressKind, node_address
from swarmlet.model.paths import NETWORK_VERSION, PeerPath, path_between
from swarmlet.net.kernel.ping import SMALL, answering_tcp, ping_peers
from swarmlet.net.plan.constants import DEVICE, ENCRYPTED_DEVICE
from swarmlet.runtime.clock import Rng, Seconds, next_tick
from swarmlet.runtime.polling import coarse_deadline

# --- which nodes are silent ---------------------------------------------------------------------

#: Seconds without a manager before a node probes all the time: elections and restarts are shorter.
ALONE_AFTER: Final = Seconds(5.0)

#: Seconds between two rounds while alone, and for peers that did not answer.
ROUND: Final = Seconds(1.0)

#: Seconds between two rounds with a manager.
IDLE_ROUND: Final = Seconds(5.0)

#: With more peers than this, the pause grows in proportion, since every node probes all others.
PEERS_PER_IDLE_ROUND: Final = 10

#: Unanswered rounds in a row that make a peer silent. Each round sends several probes.
MISSES: Final = 2

#: Answers in a row before a silent peer gets connections again. Each relapse doubles the number, up
#: to the limit; more answers in a row than the limit reset it.
ANSWERS: Final = 2
MAX_ANSWERS: Final = 64

#: Whether each node answered, by node number. None: it did not, but its version may ignore probes.
#: A tunnel beside a node's plain path is judged like a peer of its own: see :func:`tunnel_of`.
ProbeReplies = Mapping[int, bool | None]


def tunnel_of(number: int) -> int:
    """The key for a node's WireGuard tunnel in probe results: the negated node number."""
    return -number


@dataclass
class _PeerState:
    misses: int = 0
    answers: int = 0
    is_silent: bool = False
    #: Answers needed to end its current or last silence; 0 without a recent one.
    needed: int = 0

    def record(self, *, answered: bool) -> None:
        if answered:
            self.misses = 0
            self.answers += 1
        else:
            self.misses += 1
            self.answers = 0
        if self.is_silent:
            self.is_silent = self.answers < self.needed
        elif self.misses >= MISSES:
            self.is_silent = True
            self.needed = min(max(ANSWERS, 2 * self.needed), MAX_ANSWERS)
        elif self.answers > MAX_ANSWERS:
            self.needed = 0


class PeerProbeHistory:
    """Decides from successive rounds of probes which peers are silent. Pure."""

    def __init__(self) -> None:
        self._peers: dict[int, _PeerState] = {}

    def record_round(self, replies: ProbeReplies, *, is_partial: bool = False) -> frozenset[int]:
        """Record probe results; return unresponsive peers. A full round drops unlisted peers."""
        if not is_partial:
            self._peers = {n: state for n, state in self._peers.items() if n in replies}
        for number, answered in replies.items():
            if answered is not None or number in self._peers:
                self._peers.setdefault(number, _PeerState()).record(answered=bool(answered))
        return frozenset(number for number, state in self._peers.items() if state.is_silent)

    def doubted(self) -> frozenset[int]:
        """The peers that count as unresponsive, or did not answer the latest probe."""
        return frozenset(n for n, state in self._peers.items() if state.is_silent or state.misses)


async def monitor_peers(
    disconnected_for: Callable[[], Seconds],
    probe: Callable[[Collection[int] | None], Awaitable[ProbeReplies]],
    on_change: Callable[[frozenset[int]], None],
) -> NoReturn:
    """Probe the other nodes periodically, and report the silent ones to ``on_change``.

    ``disconnected_for`` returns the time without a manager. ``probe`` probes the given nodes, or
    all nodes for None.
    """
    history = PeerProbeHistory()
    next_round = trio.current_time()
    while True:
        is_alone = disconnected_for() >= ALONE_AFTER
        if is_alone or trio.current_time() >= next_round:
            replies = await probe(None)
            on_change(history.record_round(replies))
            pause = IDLE_ROUND * max(1, len(replies) / PEERS_PER_IDLE_ROUND)
            next_round = coarse_deadline(pause) - ROUND / 2  # the tick before is due
        elif doubted := history.doubted():
            replies = await probe(doubted)
            on_change(history.record_round(replies, is_partial=True))
        # Nothing is due before the next round, or before the node can count as alone.
        now = trio.current_time()
        due = min(next_round, now + ALONE_AFTER - disconnected_for() - ROUND / 2)
        is_urgent = is_alone or history.doubted()
        await trio.sleep_until(next_tick(now if is_urgent else max(now, due), ROUND))


# --- probes -------------------------------------------------------------------------------------


def devices_to(tables: ForwardingTables, peers: Collection[PeerRecord]) -> dict[str, list[int]]:
    """Group the numbers of peers by the device that reaches them. Omits peers without a path."""
    own_peer = tables.own_peer
    devices = {PeerPath.PLAIN: DEVICE, PeerPath.TUNNEL: ENCRYPTED_DEVICE}
    by_device: dict[str, list[int]] = {}
    for peer in peers:
        if device := devices.get(path_between(own_peer, peer)):
            by_device.setdefault(device, []).append(peer.number)
    return by_device


def _encrypted_networks(tables: ForwardingTables) -> set[str]:
    return {network.id for network in tables.networks.values() if network.encrypted}


def _is_attached(task: TaskRecord, networks: Collection[str]) -> bool:
    return any(attachment.network_id in networks for attachment in task.attachments)


def separate_tunnels(tables: ForwardingTables) -> set[int]:
    """The nodes whose WireGuard tunnel must be probed in addition to their unencrypted path.

    A firewall may close the tunnels' port alone, and the plain probes would not notice that.
    """
    encrypted = _encrypted_networks(tables)
    own = tables.own_peer if encrypted else None
    if own is None or own.tunnel is None:
        return set()
    # Nodes build a tunnel only where they need one. Probing any other node would fail, and report
    # a fault where there is none.
    hosts = _hosts_of_encrypted_backends(tables, encrypted) - {tables.me}
    numbers = set[int]()
    for peer in tables.peers.values():
        if peer.number not in hosts or peer.tunnel is None:
            continue
        # If all traffic to the peer takes the tunnel, its ordinary probe does too.
        if path_between(own, peer) is PeerPath.PLAIN:
            numbers.add(peer.number)
    return numbers


def _hosts_of_encrypted_backends(tables: ForwardingTables, encrypted: set[str]) -> set[int]:
    """The nodes with a task in an encrypted network to which this node may send connections."""
    tasks = [task for task in tables.tasks.values() if _is_attached(task, encrypted)]
    own_networks = {a.network_id for t in tasks if t.node == tables.me for a in t.attachments}
    shared = encrypted & own_networks
    # Clients of a published port come in by any node, whatever networks that has tasks in.
    published = {service.id for service in tables.services.values() if service.is_exposed}
    return {
        task.node
        for task in tasks
        if task.serving and (task.service_id in published or _is_attached(task, shared))
    }


async def probe_peers(
    tables: ForwardingTables, rng: Rng, only: Collection[int] | None = None
) -> dict[int, bool | None]:
    """Probe nodes that are not lost over the data path, and return whether each answered.

    A node that could not be probed is left out.
    """
    peers = {
        peer.number: peer
        for peer in tables.peers.values()
        if peer.number != tables.me and peer.reach is not Reachability.LOST
    }
    replies: dict[int, bool | None] = {}
    for device, targets in _probe_targets(tables, peers).items():
        addresses = {
            address: key for address, key in targets.items() if only is None or key in only
        }
        if not addresses:
            continue
        pings, _, refused = await ping_peers(list(addresses), mtu=SMALL, rng=rng, device=device)
        # A healthy host may ignore pings. Without a second try by TCP it would count as silent.
        missed = [address for address in pings if pings[address] is Connectivity.NONE]
        answering = await answering_tcp(missed, tables.control_port, device=device)
        for address, key in addresses.items():
            if pings[address] is Connectivity.WELL or address in answering:
                replies[key] = True
            elif pings[address] is Connectivity.UNTRIED or address in refused:
                continue  # no ping has left this host, so the silence says nothing of the peer
            elif peers[abs(key)].network_version < NETWORK_VERSION:
                replies[key] = None  # an older release may drop probes although it forwards
            else:
                replies[key] = False
    return replies


def _probe_targets(
    tables: ForwardingTables, peers: Mapping[int, PeerRecord]
) -> dict[str, dict[str, int]]:
    """For each device, the addresses to probe through it, with their keys in the replies."""
    targets: dict[str, dict[str, int]] = {}
    for device, numbers in devices_to(tables, peers.values()).items():
        targets[device] = {node_address(number): number for number in numbers}
    for number in sorted(separate_tunnels(tables) & peers.keys()):
        address = node_address(number, NodeAddressKind.ENCRYPTED)
        targets.setdefault(ENCRYPTED_DEVICE, {})[address] = tunnel_of(number)
    return targets


def avoid_silent(tables: ForwardingTables, silent: AbstractSet[int]) -> ForwardingTables:
    """Return forwarding tables that send no new connections to nodes that fail their probes."""
    if not silent:
        return tables
    return replace(tables, tasks=tables.tasks | _withdrawn_tasks(tables, silent))


def avoid_stalled(tables: ForwardingTables, stalled: AbstractSet[int]) -> ForwardingTables:
    """Like :func:`avoid_silent`, for nodes that may answer again in a moment."""
    if not stalled:
        return tables
    withdrawn = _withdrawn_tasks(tables, stalled)
    return replace(tables, tasks=tables.tasks | withdrawn, avoided=frozenset(withdrawn))


def _withdrawn_tasks(tables: ForwardingTables, silent: AbstractSet[int]) -> dict[str, TaskRecord]:
    """Records that mark the tasks of silent nodes as not serving, if other replicas serve."""
    ready = [peer for peer in tables.peers.values() if peer.reach is Reachability.READY]
    reached = {tables.me}
    for numbers in devices_to(tables, ready).values():
        reached.update(numbers)
    encrypted = _encrypted_networks(tables)

    cut_off: list[TaskRecord] = []
    served_elsewhere = set[str]()
    for task in tables.tasks.values():
        if not task.serving or not task.service_id:
            continue  # it is behind no load balancer
        # Only encrypted networks use the tunnel. The node's other tasks are still reached.
        lacks_tunnel = tunnel_of(task.node) in silent and _is_attached(task, encrypted)
        if task.node in silent or lacks_tunnel:
            cut_off.append(task)
        elif task.node in reached and task.weight > 0 and task.id not in tables.halted:
            served_elsewhere.add(task.service_id)  # this task would really get the connections

    # A service's last backends are kept. The probes themselves may be at fault, and would then
    # take a working service away from all clients of this node.
    return {
        task.id: replace(task, serving=False)
        for task in cut_off
        if task.service_id in served_elsewhere
    }
