"""The leader compares the managers' states, and resets a manager that differs."""

from collections.abc import Callable

import pytest
import trio
from msgspec.structs import replace
from swarmlet.manager.consistency import INTERVAL, ConsistencyChecker, find_divergence
from swarmlet.manager.proposer import ManagerConnectionPool
from swarmlet.model import causes
from swarmlet.model.objects import NodeCause, NodeState
from swarmlet.model.specs import Role
from swarmlet.rpc.calls import (
    DigestRequest,
    DigestResponse,
    EmptyResponse,
    ResetStateRequest,
    RpcRequest,
    RpcResponse,
)
from swarmlet.state import snapshot
from swarmlet.state.commands import FORMAT, ChangeNodes, NodeChange
from swarmlet.state.formats import FIRST

from tests.unit.manager.rig import Rig


@pytest.mark.parametrize(
    ("digests", "voters", "diverged", "has_majority"),
    [
        ({"m1": b"a", "m2": b"a", "m3": b"a"}, 3, "", True),
        ({"m1": b"a", "m2": b"a", "m3": b"b"}, 3, "m3", True),
        ({"m1": b"b", "m2": b"a", "m3": b"a"}, 3, "m1", True),
        ({"m1": b"a", "m2": b"b", "m3": b"c"}, 3, "m2 m3", False),
        ({"m1": b"a", "m2": b"b"}, 2, "m2", False),
        ({"m1": b"a", "m2": b"a", "m3": b"b"}, 5, "m3", False),  # two did not answer
    ],
)
def test_divergence_is_measured_against_the_majority_or_else_the_leader(
    digests, voters, diverged, has_majority
):
    assert find_divergence(digests, "m1", voters=voters) == (
        frozenset(diverged.split()),
        has_majority,
    )


async def _no_link(member: str) -> trio.abc.Stream:
    raise AssertionError(member)


class Others(ManagerConnectionPool):
    """Managers whose digest equals the leader's, except those in ``diverged``."""

    def __init__(self) -> None:
        super().__init__(_no_link)
        self.rig: Rig | None = None
        self.diverged: set[str] = set()
        self.asked: list[str] = []
        self.resets: list[str] = []
        self.lost_requests = 0
        self.lost_digests = 0

    async def call(self, member: str, body: RpcRequest) -> RpcResponse:
        if isinstance(body, ResetStateRequest):
            if self.lost_requests:
                self.lost_requests -= 1
                await trio.sleep_forever()
            self.resets.append(member)
            return EmptyResponse()
        assert isinstance(body, DigestRequest)
        assert self.rig
        if self.lost_digests:
            self.lost_digests -= 1
            await trio.sleep_forever()
        self.asked.append(member)
        digest = snapshot.digest(self.rig.replica._store)()
        return DigestResponse(digest=b"other" if member in self.diverged else digest)


async def at_once(compute: Callable[[], bytes]) -> bytes:
    return compute()


@pytest.fixture
async def others(monkeypatch):
    # The mock clock would jump while a thread computes.
    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    others = Others()
    rig = others.rig = Rig(others)
    await rig.init_cluster()
    for node_id in ("m2", "m3"):
        await rig.node(node_id, role=Role.MANAGER, addr=f"{node_id}:2377")
        await rig.consensus.add_member(node_id)
        ready = replace(rig.the_node(node_id).status, state=NodeState.READY)
        change = NodeChange(id=node_id, status=ready)
        await rig.proposer.propose(ChangeNodes(changes=(change,)))
    return others


async def compare(others: Others, reads: int = FORMAT, times: int = 2) -> None:
    """Run the leader's consistency check for a number of intervals."""
    rig = others.rig
    assert rig
    checker = ConsistencyChecker(
        "m1",
        rig.replica,
        rig.proposer,
        rig.members,
        others,
        reads=lambda: dict.fromkeys(("m2", "m3"), reads),
    )
    with trio.move_on_after(INTERVAL * (times + 0.5)):
        await checker.run()


async def test_managers_that_agree_are_compared_once_until_something_changes(
    others, autojump_clock
):
    await compare(others, times=5)
    assert sorted(others.asked) == ["m2", "m3"]


async def test_a_diverged_manager_is_marked_and_reset(others, autojump_clock):
    others.diverged = {"m3"}
    rig = others.rig
    assert rig
    await compare(others, times=4)
    assert others.resets == ["m3"]  # only once: the fault may recur
    assert causes.of_node(rig.the_node("m3").status) is NodeCause.STATE_DIFFERS
    others.diverged = set()
    await compare(others)
    assert rig.the_node("m3").status.message == ""


async def test_a_lost_reset_request_is_retried(others, autojump_clock):
    """Also when nothing else changes in the cluster."""
    others.diverged, others.lost_requests = {"m3"}, 2
    await compare(others, times=50)
    assert others.resets == ["m3"]


async def test_an_unanswered_digest_request_does_not_postpone_later_comparisons(
    others, autojump_clock
):
    """The request goes to a manager that is restarting."""
    others.diverged, others.lost_digests = {"m3"}, 2
    await compare(others, times=4)
    assert others.resets == ["m3"]


async def test_a_manager_that_connects_after_a_comparison_is_compared_too(others, autojump_clock):
    others.diverged = {"m3"}
    rig, reads = others.rig, {"m2": FORMAT}
    checker = ConsistencyChecker(
        "m1", rig.replica, rig.proposer, rig.members, others, reads=lambda: reads
    )
    with trio.move_on_after(INTERVAL * 2.5):
        await checker.run()
    reads["m3"] = FORMAT
    with trio.move_on_after(INTERVAL * 2.5):
        await checker.run()
    assert others.resets == ["m3"]


async def test_a_diverged_leader_steps_down(others, autojump_clock):
    others.diverged = {"m2", "m3"}
    rig = others.rig
    assert rig
    await compare(others, times=1)
    assert (others.resets, rig.consensus.leadership.is_leader) == ([], False)


async def test_two_managers_that_differ_are_not_reset(others, autojump_clock):
    others.diverged = {"m2"}
    rig = others.rig
    assert rig
    await rig.consensus.remove_member("m3")
    await compare(others)
    assert (others.resets, rig.consensus.leadership.is_leader) == ([], True)
    assert causes.of_node(rig.the_node("m2").status) is NodeCause.STATE_DIFFERS


async def test_a_manager_of_an_older_version_gets_no_digest_request(others, autojump_clock):
    """An older manager would close the connection on the unknown request."""
    await compare(others, reads=FIRST)
    assert others.asked == []
