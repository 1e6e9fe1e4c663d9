"""Nodes without managers look for themselves."""

import errno
import random

import trio
import trio.testing
from swarmlet.agent.networks.peer_health import (
    ALONE_AFTER,
    PeerMonitor,
    PeerProbeHistory,
    probe_peers,
)
from swarmlet.clock import Seconds
from swarmlet.model.forwarding import ForwardingTables, PeerRecord


def test_who_falls_silent_is_suspected_after_the_second_round():
    """And no more once it answers; one that was never heard is not judged."""
    answers = PeerProbeHistory()
    assert answers.record_round({2: True, 3: False, 4: True}) == frozenset()
    assert answers.record_round({2: False, 3: False, 4: True}) == frozenset()
    assert answers.record_round({2: False, 3: False, 4: False}) == {2}
    assert answers.record_round({2: True, 3: False, 4: False}) == {4}
    assert answers.record_round({2: False, 3: True}) == frozenset()
    assert answers.record_round({2: False, 4: False}) == {2}


async def test_a_node_without_a_descriptor_to_ask_with_judges_nobody(monkeypatch):
    """And its daemon does not end."""

    def none_left(*_: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(trio.socket, "socket", none_left)
    peers = {"p": PeerRecord(id="p", number=2, addr="192.0.2.2")}
    assert await probe_peers(ForwardingTables(me=1, peers=peers), random.Random(1)) == {}


class Node:
    """A node with one other, and perhaps a manager."""

    def __init__(self) -> None:
        self.alone_since: float | None = None
        self.answers = True
        self.asked = 0
        self.silent: frozenset[int] = frozenset()
        self.lookout = PeerMonitor(self.alone, self.ask, self.tell)

    def alone(self) -> Seconds:
        since = self.alone_since
        return Seconds(0 if since is None else trio.current_time() - since)

    async def ask(self) -> dict[int, bool]:
        await trio.lowlevel.checkpoint()
        self.asked += 1
        return {2: self.answers}

    def tell(self, numbers: frozenset[int]) -> None:
        self.silent = numbers


async def test_only_a_node_without_managers_judges(nursery, autojump_clock):
    """And it takes that back when a manager is there again."""
    node = Node()
    nursery.start_soon(node.lookout.run)
    await trio.sleep(60)
    asked, node.answers = node.asked, False
    await trio.sleep(300)
    assert node.silent == frozenset()
    assert node.asked - asked <= 12, "with a manager there is no hurry"
    node.answers = True
    await trio.sleep(60)
    node.alone_since, node.answers = trio.current_time(), False
    await trio.sleep(ALONE_AFTER - 1)
    assert node.silent == frozenset()
    await trio.sleep(5)
    assert node.silent == {2}
    node.answers = True
    await trio.sleep(3)
    assert node.silent == frozenset()
    node.answers = False
    await trio.sleep(5)
    assert node.silent == {2}
    node.alone_since = None
    await trio.sleep(3)
    assert node.silent == frozenset()


async def test_who_answers_is_known_soon_after_the_start(nursery, autojump_clock):
    """The first round may have come before anybody was known; managers may be lost any time."""
    node = Node()
    nursery.start_soon(node.lookout.run)
    await trio.sleep(10)
    assert node.asked >= 3


async def test_idle_questions_do_not_grow_with_the_cluster(autojump_clock):
    async def questions(peers: int) -> int:
        rounds = []

        async def ask() -> dict[int, bool]:
            rounds.append(peers)
            return dict.fromkeys(range(peers), True)

        with trio.move_on_after(1200):
            await PeerMonitor(lambda: Seconds(0), ask, lambda _: None).run()
        return sum(rounds[5:])  # the first rounds come sooner

    assert 0 < await questions(600) <= await questions(60)
