"""Proposals from any manager, and the reconcile loop around decisions."""

from collections.abc import Awaitable, Callable
from random import Random

import pytest
import trio
from swarmlet.consensus.interface import MemberStatus, OutcomeUnknown, ProposalId
from swarmlet.control.decision import Decision, build_decision
from swarmlet.errors import (
    AlreadyExists,
    LeaderTimeout,
    NoQuorum,
    NotFound,
    OutOfSequence,
    ReplicaBehind,
)
from swarmlet.manager.loops import CLOCK_CHECK, MAX_ITEMS, LoopSpec, ReconcileLoop, split_batches
from swarmlet.manager.proposer import NO_QUORUM_AFTER, ManagerConnectionPool, Proposer
from swarmlet.model.objects import Service
from swarmlet.model.specs import ServiceSpec
from swarmlet.rpc.calls import (
    ProposeRequest,
    ProposeResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    RpcRequest,
    RpcResponse,
    serve_calls,
)
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import (
    DeleteNode,
    DeleteService,
    DeleteTasks,
    PutService,
)
from swarmlet.state.store import ChangeSet, StoreView

from tests.logs import capture_logs
from tests.unit.consensus.cluster import running
from tests.unit.manager.rig import NOW, Rig, now


def _service(name: str, id_: str = "s1") -> PutService:
    return PutService(service=Service(id=id_, spec=ServiceSpec(name=name)), expect=0)


async def test_a_refused_command_raises_the_matching_error_type():
    """A refusal of the state machine reaches the caller as its own type."""
    rig = Rig()
    await rig.proposer.propose(_service("web"))
    with pytest.raises(AlreadyExists):
        await rig.proposer.propose(_service("web", "s2"))
    with pytest.raises(OutOfSequence):
        await rig.proposer.propose(_service("web2"))
    with pytest.raises(NotFound):
        await rig.proposer.propose(DeleteService(id="nope"))


async def test_a_proposal_retried_after_a_lost_answer_is_applied_once():
    """When the answer is lost, the retry is the same proposal: it is applied once."""
    rig = Rig()
    rig.consensus.lose_answers(2)
    await rig.proposer.propose(_service("web"))
    assert [s.spec.name for s in rig.replica.view.services()] == ["web"]
    assert rig.replica.view.index == 1


async def test_write_without_a_leader_fails_within_two_seconds(autojump_clock):
    rig = Rig()
    rig.consensus.lose_leadership()
    start = trio.current_time()
    with pytest.raises(NoQuorum):
        await rig.proposer.propose(_service("web"))
    assert trio.current_time() - start < 2


async def test_write_waits_for_an_election(autojump_clock, nursery):
    rig = Rig()
    rig.consensus.lose_leadership()

    async def elect() -> None:
        await trio.sleep(1)
        rig.consensus.gain_leadership()

    nursery.start_soon(elect)
    await rig.proposer.propose(_service("web"))
    assert rig.replica.view.service_by_name("web") is not None


async def test_a_write_to_a_dead_leader_goes_to_its_successor(autojump_clock, nursery):
    """A leader whose host lost its power never answers; the write goes to its successor."""
    hung, _kept = trio.testing.memory_stream_pair()

    async def dial(member: str) -> trio.abc.Stream:
        assert member == "m2"
        return hung

    pool = ManagerConnectionPool(dial)
    rig = Rig(pool)
    rig.consensus.lose_leadership(to="m2")
    await nursery.start(pool.run)

    async def elect() -> None:
        await trio.sleep(0.5)
        rig.consensus.gain_leadership()

    nursery.start_soon(elect)
    await rig.proposer.propose(_service("web"))
    assert rig.replica.view.service_by_name("web") is not None
    nursery.cancel_scope.cancel()


async def test_forwarded_write_returns_when_the_local_replica_has_it(autojump_clock, nursery):
    """A follower forwards to the leader, and its caller reads its own write afterwards."""
    leader = Rig()
    ours, theirs = trio.testing.memory_stream_pair()
    follower: Rig

    async def handle(request: RpcRequest) -> RpcResponse:
        assert isinstance(request, ProposeRequest)
        applied = await leader.consensus.propose(request.command)
        follower.consensus.gain_leadership()  # replication, as far as this test needs it
        ident = ProposalId(request.client, request.seq, request.floor)
        await follower.consensus.propose(request.command, ident=ident)
        return ProposeResponse(index=applied.index, value=applied.value)

    async def dial(_member: str) -> trio.abc.Stream:
        return ours

    links = ManagerConnectionPool(dial)
    follower = Rig(links)
    follower.consensus.lose_leadership(to="m2")
    await nursery.start(links.run)
    nursery.start_soon(_serve, theirs, handle)
    await follower.proposer.propose(_service("web"))
    assert follower.replica.view.service_by_name("web") is not None
    nursery.cancel_scope.cancel()


class Lagging:
    """A follower whose leader answers, and whose replica advances only on command."""

    def __init__(self, nursery: trio.Nursery, *, silent: bool = False, slow: float = 0) -> None:
        self.nursery, self.silent, self.slow = nursery, silent, slow
        self.leader = Rig()
        self.links = ManagerConnectionPool(self._dial)
        self.rig = Rig(self.links)
        self.rig.consensus.lose_leadership(to="m2")

    async def start(self) -> None:
        await self.nursery.start(self.links.run)

    async def follow(self) -> None:
        """Let the replica apply one entry."""
        self.rig.consensus._advance()
        await trio.testing.wait_all_tasks_blocked()

    async def follow_always(self) -> None:
        """Keep applying entries forever."""
        while True:
            self.rig.consensus._advance()
            await trio.sleep(0.1)

    async def _dial(self, _member: str) -> trio.abc.Stream:
        ours, theirs = trio.testing.memory_stream_pair()
        self.nursery.start_soon(_serve, theirs, self._handle)
        return ours

    async def _handle(self, request: RpcRequest) -> RpcResponse:
        if self.silent:
            await trio.sleep_forever()
        await trio.sleep(self.slow)
        if isinstance(request, ReadIndexRequest):
            return ReadIndexResponse(index=await self.leader.consensus.read_index())
        assert isinstance(request, ProposeRequest)
        applied = await self.leader.consensus.propose(request.command)
        return ProposeResponse(index=applied.index, value=applied.value)


async def test_a_committed_write_succeeds_although_the_local_replica_lags(autojump_clock, nursery):
    """The write is durable; the lag is reported, and logged once."""
    lagging = Lagging(nursery)
    await lagging.start()
    proposer = lagging.rig.proposer
    with capture_logs() as logs:
        await proposer.propose(_service("web"))
        await proposer.propose(_service("web2", "s2"))
        with pytest.raises(AlreadyExists):
            await proposer.propose(_service("web", "s3"))
    assert [line["event"] for line in logs] == ["replica-behind"]
    assert [s.spec.name for s in lagging.leader.replica.view.services()] == ["web", "web2"]
    assert proposer.lag_reason() is not None
    for _ in range(3):
        await lagging.follow()
    assert proposer.lag_reason() is None
    nursery.cancel_scope.cancel()


async def test_a_barrier_on_a_lagging_replica_raises_replica_behind(autojump_clock, nursery):
    """The error is ReplicaBehind, since NoQuorum would mislead the operator."""
    lagging = Lagging(nursery)
    await lagging.start()
    await lagging.leader.proposer.propose(_service("web"))
    start = trio.current_time()
    with pytest.raises(ReplicaBehind):
        await lagging.rig.proposer.barrier(within=0.5)
    assert trio.current_time() - start < 0.6
    await lagging.follow()
    await lagging.rig.proposer.barrier()
    nursery.cancel_scope.cancel()


async def test_a_silent_leader_causes_a_timeout_and_not_no_quorum(autojump_clock, nursery):
    lagging = Lagging(nursery, silent=True)
    await lagging.start()
    with pytest.raises(OutcomeUnknown, match="may have been made"):
        await lagging.rig.proposer.propose(_service("web"))
    with pytest.raises(LeaderTimeout):
        await lagging.rig.proposer.barrier()
    nursery.cancel_scope.cancel()


async def test_a_slow_leader_gets_a_longer_timeout_than_a_missing_one(autojump_clock, nursery):
    lagging = Lagging(nursery, slow=NO_QUORUM_AFTER + 1)
    await lagging.start()
    nursery.start_soon(lagging.follow_always)
    await lagging.rig.proposer.propose(_service("web"))
    await lagging.rig.proposer.barrier()
    assert [s.spec.name for s in lagging.leader.replica.view.services()] == ["web"]
    nursery.cancel_scope.cancel()


async def test_losing_the_leader_during_a_barrier_raises_no_quorum(autojump_clock, nursery):
    lagging = Lagging(nursery, silent=True)
    await lagging.start()

    async def lose() -> None:
        await trio.sleep(NO_QUORUM_AFTER + 1)
        lagging.rig.consensus.lose_leadership()

    nursery.start_soon(lose)
    with pytest.raises(NoQuorum):
        await lagging.rig.proposer.barrier()
    nursery.cancel_scope.cancel()


async def test_a_leader_without_a_majority_raises_no_quorum(autojump_clock, monkeypatch):
    rig = Rig()

    async def frozen(*_: object, **__: object) -> None:
        await trio.sleep_forever()

    members = [MemberStatus(id=f"m{i}", voter=True, reachable=i == 1, lag=0) for i in (1, 2, 3)]
    monkeypatch.setattr(rig.consensus, "propose", frozen)
    monkeypatch.setattr(rig.consensus, "members", lambda: members)
    with pytest.raises(NoQuorum, match="1 of 2"):
        await rig.proposer.propose(_service("web"))


async def test_an_isolated_leader_raises_no_quorum_within_two_seconds(autojump_clock, tmp_path):
    """The leader steps down, which fails the waiting write."""
    async with running(tmp_path, "a", "b", "c") as cluster:
        leader = await cluster.leader()
        (name,) = (name for name, member in cluster.members.items() if member is leader)
        rig = Rig()
        proposer = Proposer(
            leader, rig.links, replica=rig.replica, member=name, now=now, rng=Random(1)
        )
        await cluster.isolate(name)
        start = trio.current_time()
        with pytest.raises(NoQuorum):
            await proposer.propose(_service("web"))
        assert trio.current_time() - start < 2


async def _serve(
    stream: trio.abc.Stream, handle: Callable[[RpcRequest], Awaitable[RpcResponse]]
) -> None:
    try:
        await serve_calls(stream, handle, peer="follower")
    except* ConnectionLost:
        pass


def test_large_decisions_are_cut_into_proposals_of_bounded_size():
    """No proposal holds more items than fit in a Raft entry, and none is lost or reordered."""
    ids = tuple(str(i) for i in range(MAX_ITEMS * 2 + 5))
    commands = (DeleteService(id="a"), DeleteTasks(ids=ids), DeleteNode(id="n", expect=1))
    batches = list(split_batches(commands))
    sizes = [sum(len(c.ids) if isinstance(c, DeleteTasks) else 1 for c in b) for b in batches]
    assert max(sizes) <= MAX_ITEMS
    flat = [i for b in batches for c in b if isinstance(c, DeleteTasks) for i in c.ids]
    assert tuple(flat) == ids
    assert isinstance(batches[0][0], DeleteService)
    assert isinstance(batches[-1][-1], DeleteNode)


async def test_loop_decides_again_when_its_proposal_is_refused(autojump_clock, nursery):
    rig = Rig()
    seen: list[set[str]] = []

    def decide(view: StoreView, dirty: set[str], at: Instant) -> Decision:
        seen.append(set(dirty))
        if "s1" not in dirty or view.service("s1") is not None:
            return Decision()
        expect = 0 if len(seen) > 3 else 99
        command = _service("web")
        return Decision((PutService(service=command.service, expect=expect),))

    spec = LoopSpec("test", lambda _view, change: change.services | {"s1"}, decide)
    loop = ReconcileLoop(spec, replica=rig.replica, proposer=rig.proposer, now=now)
    nursery.start_soon(loop.run)
    await trio.sleep(1)  # of the mock clock
    assert rig.replica.view.service("s1") is not None
    assert len(seen) >= 4
    assert all("s1" in dirty for dirty in seen)
    nursery.cancel_scope.cancel()


async def test_a_loop_backs_off_when_its_proposal_is_always_refused(autojump_clock, nursery):
    """It retries with a backoff, and at once when the state changes."""
    rig = Rig()
    refused = PutService(service=_service("web").service, expect=99)

    def decide(view: StoreView, dirty: set[str], at: Instant) -> Decision:
        return Decision() if view.service("s2") else Decision((refused,))

    spec = LoopSpec("test", lambda _view, change: change.services | {"s1"}, decide)
    loop = ReconcileLoop(spec, replica=rig.replica, proposer=rig.proposer, now=now)
    nursery.start_soon(loop.run)
    await trio.sleep(60)
    assert 30 < loop.refusals < 100
    await rig.proposer.propose(_service("other", "s2"))
    before = loop.decisions
    await trio.sleep(0.05)
    assert loop.decisions > before
    nursery.cancel_scope.cancel()


async def test_loop_sees_every_change_that_came_while_it_was_busy(autojump_clock, nursery):
    rig = Rig()
    seen: set[str] = set()

    def decide(_view: StoreView, dirty: set[str], at: Instant) -> Decision:
        seen.update(dirty)
        return Decision()

    def dirty(_view: StoreView, change: ChangeSet) -> set[str]:
        return set(change.services)

    loop = ReconcileLoop(
        LoopSpec("test", dirty, decide), replica=rig.replica, proposer=rig.proposer, now=now
    )
    nursery.start_soon(loop.run)
    for number in range(20):
        await rig.proposer.propose(_service(f"web{number}", f"s{number}"))
    await trio.testing.wait_all_tasks_blocked()
    assert seen == {f"s{number}" for number in range(20)}
    nursery.cancel_scope.cancel()


async def test_loop_reads_all_pending_changes_before_it_decides(
    autojump_clock, nursery, monkeypatch
):
    """A cache that has seen only part of a change must not be used for a decision."""
    monkeypatch.setattr("swarmlet.manager.loops.PART_ITEMS", 3)
    rig = Rig()
    await rig.proposer.propose(*(_service(f"web{number}", f"s{number}") for number in range(5)))
    parts: list[int] = []
    decided: list[tuple[int, int]] = []

    def dirty(_view: StoreView, change: ChangeSet) -> set[str]:
        parts.append(len(change.services))
        return change.services

    def decide(_view: StoreView, batch: set[str], _at: Instant) -> Decision:
        decided.append((sum(parts), len(batch)))
        return Decision(deferred=frozenset(batch if len(decided) == 1 else ()))

    spec = LoopSpec("test", dirty, decide, batch=2)
    nursery.start_soon(ReconcileLoop(spec, replica=rig.replica, proposer=rig.proposer, now=now).run)
    await trio.sleep(1)
    assert max(parts) <= 3
    assert decided == [(5, 2), (5, 2), (5, 2), (5, 1)]


@pytest.mark.parametrize(("nodes", "expected"), [(1, [1, 1, 1]), (2, [1, 2])])
async def test_changes_are_debounced_only_in_a_large_cluster(
    nodes, expected, autojump_clock, nursery, monkeypatch
):
    monkeypatch.setattr("swarmlet.manager.loops.DEBOUNCE_NODES", 2)
    rig, sizes = Rig(), list[int]()
    for number in range(nodes):
        await rig.node(f"w{number}")

    def decide(_view: StoreView, batch: set[str], _at: Instant) -> Decision:
        sizes.append(len(batch))
        return Decision()

    spec = LoopSpec("test", lambda _view, change: change.services, decide)
    nursery.start_soon(ReconcileLoop(spec, replica=rig.replica, proposer=rig.proposer, now=now).run)
    await trio.sleep(1)
    for number in range(3):
        await rig.proposer.propose(_service(f"web{number}", f"s{number}"))
        await trio.testing.wait_all_tasks_blocked()
    await trio.sleep(1)
    assert sizes[1:] == expected


@pytest.mark.parametrize("hours", [2, -2])
async def test_a_loop_with_a_deadline_notices_a_jump_of_the_clock(hours, nursery, autojump_clock):
    rig, clock, decided = Rig(), [NOW], []

    def decide(_view, dirty, time):
        decided.extend(time for _ in dirty)
        return build_decision((), dict.fromkeys(dirty, time + 3600 * SECOND))

    spec = LoopSpec("hourly", lambda _, change: {"job"} if change.cluster else set(), decide)
    loop = ReconcileLoop(spec, replica=rig.replica, proposer=rig.proposer, now=lambda: clock[-1])
    nursery.start_soon(loop.run)
    await trio.sleep(1)
    clock.append(NOW + hours * 3600 * SECOND)
    await trio.sleep(CLOCK_CHECK)
    assert decided == clock


async def test_a_loop_sleeps_through_changes_that_do_not_concern_it(autojump_clock, nursery):
    rig = Rig()
    decided: list[set[str]] = []

    def dirty(_view: StoreView, change: ChangeSet) -> set[str]:
        return change.services

    def decide(_view: StoreView, batch: set[str], _at: Instant) -> Decision:
        decided.append(batch)
        return Decision()

    await rig.proposer.propose(_service("web", "s1"))
    spec = LoopSpec("test", dirty, decide, wakes_for=dirty)
    nursery.start_soon(ReconcileLoop(spec, replica=rig.replica, proposer=rig.proposer, now=now).run)
    await trio.testing.wait_all_tasks_blocked()
    await rig.node("w1")
    await trio.testing.wait_all_tasks_blocked()
    await rig.proposer.propose(_service("db", "s2"))
    await trio.testing.wait_all_tasks_blocked()
    assert decided == [{"s1"}, {"s2"}]
