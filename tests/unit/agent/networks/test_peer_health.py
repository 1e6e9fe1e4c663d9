"""Nodes probe each other, and avoid those that do not answer."""

import errno
import random
import socket

import pytest
import trio
import trio.testing
from msgspec.structs import replace
from swarmlet.agent.networks.peer_health import (
    IDLE_ROUND,
    MAX_ANSWERS,
    PeerProbeHistory,
    avoid_silent,
    monitor_peers,
    probe_peers,
    separate_tunnels,
    tunnel_of,
)
from swarmlet.model.forwarding import (
    Attachment,
    ForwardingTables,
    NetworkRecord,
    PeerRecord,
    PublishedPort,
    Reachability,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.runtime.clock import Seconds

from tests.unit.net.clusters import keys


def silent_after(history: PeerProbeHistory, replies: str) -> str:
    """For each reply of node 2 (``+`` or ``-``), whether it is then silent (``S``)."""
    return "".join("S" if history.record_round({2: reply == "+"}) else "." for reply in replies)


def test_a_peer_is_unreachable_after_two_missed_probes_and_recovers_after_two_replies():
    assert silent_after(PeerProbeHistory(), "+-+--+++") == "....SS.."
    assert silent_after(PeerProbeHistory(), "--") == ".S", "also one that never answered"


def test_a_flapping_peer_needs_more_successful_probes_to_recover():
    history = PeerProbeHistory()
    assert silent_after(history, "--++--+++-++++") == ".SS..SSSSSSSS."
    silent_after(history, "+" * MAX_ANSWERS)
    assert silent_after(history, "--++") == ".SS."


def test_a_peer_of_an_older_version_counts_as_unreachable_only_if_it_once_answered_probes():
    history = PeerProbeHistory()
    history.record_round({2: True, 3: None})
    history.record_round({2: None, 3: None})
    assert history.record_round({2: None, 3: None}) == {2}


def test_a_partial_probe_round_keeps_the_state_of_other_peers():
    history = PeerProbeHistory()
    history.record_round({2: False, 3: True})
    history.record_round({2: False, 3: False})
    assert history.doubted() == {2, 3}
    assert history.record_round({3: True}, is_partial=True) == {2}
    assert history.record_round({3: True}) == frozenset()


@pytest.mark.parametrize(
    ("silent", "peer", "task", "expected"),
    [
        pytest.param({2}, {}, {}, {"api3"}, id="another-node-serves"),
        pytest.param({2, 3}, {}, {}, {"api2", "api3"}, id="all-silent"),
        pytest.param({2}, {"reach": Reachability.SUSPECT}, {}, {"api2", "api3"}, id="suspect"),
        pytest.param({2}, {"behind_nat": True}, {}, {"api2", "api3"}, id="no-path"),
        pytest.param({2}, {}, {"weight": 0}, {"api2", "api3"}, id="no-weight"),
    ],
)
def test_failed_probes_never_remove_the_last_backends_of_a_service(silent, peer, task, expected):
    peers = {f"n{n}": PeerRecord(id=f"n{n}", number=n, addr=f"192.0.2.{n}") for n in (1, 2, 3)}
    tasks = {
        name: TaskRecord(id=name, service_id=name[:-1], name=name, node=int(name[-1]), serving=True)
        for name in ("web1", "web2", "db2", "api2", "api3")
    }
    peers["n3"], tasks["api3"] = replace(peers["n3"], **peer), replace(tasks["api3"], **task)
    result = avoid_silent(ForwardingTables(me=1, peers=peers, tasks=tasks), silent)
    assert result.peers == peers
    assert {task.id for task in result.tasks.values() if task.serving} == {"web1", "db2", *expected}


def with_tasks(**networks: str) -> ForwardingTables:
    """Tables of node 1. Task ``web2`` belongs to ``web``, on node 2; ``shop`` is published."""
    return ForwardingTables(
        me=1,
        peers={
            f"n{n}": PeerRecord(id=f"n{n}", number=n, addr=f"192.0.2.{n}", tunnel=keys(n))
            for n in (1, 2, 3)
        },
        networks={
            name: NetworkRecord(id=name, name=name, subnet="", gateway="", encrypted=name != "open")
            for name in ("open", "hidden", "other")
        },
        services={
            "shop": ServiceRecord(id="shop", name="shop", ports=(PublishedPort("tcp", 80, 80),))
        },
        tasks={
            name: TaskRecord(
                id=name,
                service_id=name[:-1],
                name=name,
                node=int(name[-1]),
                serving=True,
                attachments=tuple(map(Attachment, attached.split())),
            )
            for name, attached in networks.items()
        },
    )


@pytest.mark.parametrize(
    ("tasks", "probed"),
    [
        pytest.param({"web1": "hidden", "db2": "hidden", "api3": "other"}, {2}, id="shared"),
        pytest.param({"shop3": "hidden"}, {3}, id="published"),
        pytest.param({"web1": "open", "db2": "open hidden", "shop3": "open"}, set(), id="plain"),
    ],
)
def test_only_tunnels_that_both_ends_have_built_are_probed(tasks, probed):
    assert separate_tunnels(with_tasks(**tasks)) == probed


def test_a_dead_tunnel_disables_only_encrypted_backends_and_never_the_last_one():
    tables = with_tasks(web2="open", web3="open", api2="hidden", api3="hidden", db2="hidden")
    result = avoid_silent(tables, {tunnel_of(2)})
    assert [task.id for task in result.tasks.values() if not task.serving] == ["api2"]


async def test_probing_without_free_file_descriptors_gives_no_results(monkeypatch):

    def none_left(*_: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(socket, "socket", none_left)
    peers = {"p": PeerRecord(id="p", number=2, addr="192.0.2.2")}
    assert await probe_peers(ForwardingTables(me=1, peers=peers), random.Random(1)) == {}


class Node:
    """A peer monitor with one simulated peer, and with or without a manager."""

    def __init__(self) -> None:
        self.alone_since: float | None = None
        self.answers = True
        self.probes = 0
        self.silent: frozenset[int] = frozenset()

    def alone(self) -> Seconds:
        since = self.alone_since
        return Seconds(0 if since is None else trio.current_time() - since)

    async def probe(self, _only) -> dict[int, bool]:
        await trio.lowlevel.checkpoint()
        self.probes += 1
        return {2: self.answers}

    def on_change(self, numbers: frozenset[int]) -> None:
        self.silent = numbers


@pytest.mark.parametrize(("is_alone", "within"), [(False, IDLE_ROUND + 2), (True, 3)])
async def test_a_silent_peer_is_avoided_until_it_answers(nursery, autojump_clock, is_alone, within):
    node = Node()
    node.alone_since = trio.current_time() if is_alone else None
    nursery.start_soon(monitor_peers, node.alone, node.probe, node.on_change)
    await trio.sleep(60)
    for answers, silent in ((False, {2}), (True, set())):
        node.answers = answers
        await trio.sleep(within)
        assert node.silent == silent
        probes = node.probes
        await trio.sleep(100)
        assert is_alone or silent or node.probes - probes <= 100 / IDLE_ROUND + 1


async def test_the_total_probe_rate_does_not_grow_with_the_number_of_healthy_peers(autojump_clock):
    async def count_probes(peers: int) -> int:
        rounds = []

        async def probe(_only) -> dict[int, bool]:
            rounds.append(peers)
            return dict.fromkeys(range(peers), True)

        with trio.move_on_after(1200):
            await monitor_peers(lambda: Seconds(0), probe, lambda _: None)
        return sum(rounds[1:])

    assert 0 < await count_probes(600) <= 1.1 * await count_probes(60)


async def test_a_silent_peer_of_a_large_cluster_is_probed_between_full_rounds(autojump_clock):
    changes, probes = [], []

    async def probe(only) -> dict[int, bool]:
        probes.append(only)
        return {n: n != 2 or len(probes) > 5 for n in only or range(500)}

    with trio.move_on_after(60):
        await monitor_peers(lambda: Seconds(0), probe, changes.append)
    assert probes.count(None) == 1
    assert {2} in changes
    assert not changes[-1]
