"""An update keeps its bounds and reaches the same end, wherever its leader is lost.

Agents start every task, except in slots where the new template is bad in one of four ways. Time
passes, and running tasks die, only when nothing else happens: how far an update gets before it
notices a death does not depend on leaders.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import count

import pytest
from hypothesis import strategies as st
from swarmlet.control.lost_nodes import is_down
from swarmlet.control.task_template import TaskTemplate
from swarmlet.model.defaults import update_policy
from swarmlet.model.objects import NodeState, Service, Task, TaskState
from swarmlet.model.specs import Placement, RestartPolicy, UpdateConfig
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import SECOND
from swarmlet.state import snapshot
from swarmlet.state.commands import AnyCommand
from swarmlet.state.store import SlotKey

from tests.examples import given_few
from tests.fakes.leaders import Leaders
from tests.fakes.world import a_node, a_service

NODES = ("n0", "n1", "n2", "n3")
OLD, NEW = "app:1", "app:2"
#: A delay longer than an update usually takes, so that broken tasks are not retried.
RESTART = RestartPolicy(delay=200 * SECOND)
#: How the new template may be bad: rejected, failing at the start, stuck, or dying once it ran.
REJECTED, FAILED, STUCK, DIES = (
    TaskState.REJECTED,
    TaskState.FAILED,
    TaskState.PREPARING,
    TaskState.COMPLETE,
)
#: More rounds than any of these updates needs.
ROUNDS = 400


@dataclass(frozen=True)
class Story:
    """An update scenario: the replicas, the update config, and which slots get a bad task.

    ``limited``: each node takes one replica, so that some may have no place.
    """

    replicas: int | None
    config: UpdateConfig
    bad: tuple[TaskState | None, ...]
    limited: bool = False

    def fates(self, slots: Sequence[SlotKey]) -> dict[SlotKey, TaskState | None]:
        """Return how the new task fails, if it does, in each slot that fits on a node."""
        return dict(zip(slots[: len(slots) - self.waiting], self.bad, strict=False))

    @property
    def waiting(self) -> int:
        """The number of replicas that fit on no node."""
        return max(0, (self.replicas or 0) - len(NODES)) if self.limited else 0


class Update(Leaders):
    """Runs one service update, and checks its invariants at every step."""

    def __init__(self, story: Story, crashes: Iterator[int]) -> None:
        super().__init__(crashes)
        self.story = story
        self.image = OLD
        self.slots: list[SlotKey] = []
        self.nodes(*(a_node(node_id) for node_id in NODES))
        self.service(self.wish(OLD))
        self.run()
        self.slots = sorted({task.slot_key for task in self.wanted()})

    def wish(self, image: str) -> Service:
        config = self.story.config
        back = UpdateConfig(parallelism=config.parallelism, order=config.order)
        return a_service(
            replicas=self.story.replicas,
            image=image,
            update=config,
            rollback=back,
            restart=RESTART,
            placement=Placement(max_replicas=1) if self.story.limited else None,
        )

    # the world

    def fate(self, task: Task) -> TaskState:
        bad = self.badness(task)
        return TaskState.RUNNING if bad is None or bad is DIES else bad

    def badness(self, task: Task) -> TaskState | None:
        bad = self.story.fates(self.slots).get(task.slot_key)
        return None if task.spec.container.image == OLD else bad

    def die(self) -> bool:
        """End the running tasks that are meant to die; returns whether there were any."""
        dying = [task for task in self.running() if self.badness(task) is DIES]
        for task in dying:
            self.report(task.id, DIES)
        return bool(dying)

    def to_the_end(self) -> None:
        """Start the update, and run until it is over and its tasks have settled."""
        self.begin()
        self.update(self.wish(NEW))
        for _ in range(ROUNDS):
            decided = self.lead()
            before = self.store.index
            self.obey()
            self.check()
            if decided or self.store.index != before:
                continue
            if not self.updating:
                return
            if not self.die():
                self.wait()
        raise AssertionError("the update never ends")

    @property
    def updating(self) -> bool:
        status = self.found().update_status
        return status is not None and status.state.in_progress

    # what must hold at every step

    def check(self) -> None:
        wanted: dict[SlotKey, list[Task]] = {}
        for task in self.wanted():
            wanted.setdefault(task.slot_key, []).append(task)
        for tasks in wanted.values():
            self.check_slot(tasks)
        parallelism = self.story.config.parallelism or len(self.slots)
        extra = sum(len(tasks) - 1 for tasks in wanted.values())
        assert extra <= parallelism
        up = {task.slot_key for task in self.running()}
        places = len(self.slots) - self.story.waiting
        assert len(up | self.given_up()) >= places - self.may_miss(parallelism)

    def check_slot(self, tasks: Sequence[Task]) -> None:
        """Assert that two tasks in a slot are an old and a new one, and that one of them runs."""
        if len(tasks) > 1:
            template = TaskTemplate(self.store, self.found())
            assert sorted(map(template.is_up_to_date, tasks)) == [False, True]
            assert any(task.status.state is TaskState.RUNNING for task in tasks)
            assert self.start_first or any(task.desired is TaskState.READY for task in tasks)

    @property
    def start_first(self) -> bool:
        return update_policy(self.story.config).start_first

    def may_miss(self, parallelism: int) -> int:
        return 0 if self.start_first else parallelism

    def given_up(self) -> set[SlotKey]:
        """Slots in which a new task went wrong, after the old one was stopped."""
        bad = {key for key, fate in self.story.fates(self.slots).items() if fate}
        tasks = [t for t in self.store.tasks() if t.spec.container.image == NEW]
        return bad & {t.slot_key for t in tasks if t.late_at or t.status.state.ended}

    # what comes out

    def outcome(self) -> tuple[UpdateState, str, list[tuple[SlotKey, str]]]:
        """Return the update's final state, image and slots, without task ids.

        If several slots are replaced at once, how far a paused update got depends on which failure
        is reported first, so only the first slot counts.
        """
        status = self.found().update_status
        assert status is not None
        ends = sorted((t.slot_key, t.spec.container.image) for t in self.wanted())
        if status.state is UpdateState.PAUSED and self.story.config.parallelism != 1:
            ends = [(key, image) for key, image in ends if key in self.slots[:1]]
        return status.state, self.found().spec.task_template.container.image, ends


def undisturbed(story: Story) -> Update:
    update = Update(story, iter(()))
    update.to_the_end()
    return update


def check_end(update: Update) -> None:
    """Assert that the update ended as its failure action and failure ratio require."""
    story, terms = update.story, update_policy(update.story.config)
    state, spec, ends = update.outcome()
    bad = [fate for fate in story.fates(update.slots).values() if fate is not None]
    failed = bool(bad) and len(bad) / len(update.slots) > terms.max_failure_ratio
    if not failed or terms.failure_action == "continue":
        assert state is UpdateState.COMPLETED
    elif terms.failure_action == "rollback":
        assert (state, spec) == (UpdateState.ROLLBACK_COMPLETED, OLD)
        assert ends == [(key, OLD) for key in update.slots]
    else:
        assert (state, spec) == (UpdateState.PAUSED, NEW)
    if not bad:
        assert ends == [(key, NEW) for key in update.slots]


configs = st.builds(
    UpdateConfig,
    parallelism=st.sampled_from([0, 1, 1, 2, 3]),
    delay=st.sampled_from([0, 0, 3 * SECOND]),
    failure_action=st.sampled_from(["pause", "continue", "rollback"]),
    monitor=st.sampled_from([0, SECOND]),
    max_failure_ratio=st.sampled_from([0.0, 0.0, 0.3, 0.5]),
    order=st.sampled_from(["stop-first", "start-first"]),
)
fates = st.sampled_from([None, None, None, REJECTED, FAILED, STUCK, DIES])
stories = st.builds(
    Story,
    replicas=st.sampled_from([None, 1, 3, 5]),
    config=configs,
    bad=st.lists(fates, max_size=5).map(tuple),
    limited=st.booleans(),
)


@given_few(stories, st.lists(st.integers(1, 8), max_size=8))
def test_leader_crashes_do_not_change_the_outcome_of_an_update(story, gaps):
    quiet = undisturbed(story)
    check_end(quiet)
    crashes = (sum(gaps[: i + 1]) for i in range(len(gaps)))
    update = Update(story, crashes)
    update.to_the_end()
    assert update.outcome() == quiet.outcome()


@pytest.mark.parametrize("replicas", [None, 4])
@pytest.mark.parametrize("order", ["stop-first", "start-first"])
@pytest.mark.parametrize(
    ("parallelism", "action", "bad"),
    [
        (1, "pause", ()),
        (2, "pause", (None, STUCK)),
        (2, "rollback", (None, FAILED)),
        (1, "rollback", (None, None, DIES)),
        (1, "continue", (REJECTED, None, FAILED)),
    ],
)
def test_an_update_survives_the_loss_of_its_leader_at_every_step(
    replicas, order, parallelism, action, bad
):
    """The leader is replaced after each command in turn, as in Patroni's tests."""
    config = UpdateConfig(
        parallelism=parallelism,
        failure_action=action,
        order=order,
        delay=SECOND,
    )
    story = Story(replicas, config, bad)
    quiet = undisturbed(story)
    check_end(quiet)
    assert quiet.commands >= 5
    for step in range(1, quiet.commands + 1):
        update = Update(story, iter((step,)))
        update.to_the_end()
        assert update.outcome() == quiet.outcome(), step


def test_a_rollback_completes_after_a_pending_replica_has_taken_the_failed_replicas_node():
    config = UpdateConfig(parallelism=1, failure_action="rollback", order="stop-first")
    update = undisturbed(Story(len(NODES) + 1, config, (FAILED,), limited=True))
    check_end(update)
    assert [task.spec.container.image for task in update.running()] == [OLD] * len(NODES)


@pytest.mark.parametrize(
    ("parallelism", "ratio", "bad"),
    [(2, 0.0, (None, None, STUCK)), (2, 0.3, (None, FAILED, FAILED)), (3, 0.3, (FAILED, STUCK))],
)
def test_a_start_first_rollback_completes_with_more_replicas_than_places(parallelism, ratio, bad):
    config = UpdateConfig(
        parallelism=parallelism,
        failure_action="rollback",
        max_failure_ratio=ratio,
        order="start-first",
    )
    update = undisturbed(Story(len(NODES) + 1, config, bad, limited=True))
    check_end(update)
    assert [task.spec.container.image for task in update.running()] == [OLD] * len(NODES)


@given_few(stories)
def test_an_update_survives_a_leader_lost_after_every_single_command(story):
    """No leader ever commits two."""
    update = Update(story, count(1))
    update.to_the_end()
    assert update.outcome() == undisturbed(story).outcome()


@given_few(stories)
def test_an_update_continues_identically_from_a_restored_snapshot(story):
    """An update goes on alike from a snapshot; its decisions are functions of that."""
    update = Update(story, iter(()))
    update.update(update.wish(NEW))
    for _ in range(60):
        again = snapshot.restore_store(snapshot.snapshot_store(update.store)())
        first: list[AnyCommand] = list(update.orchestrate().commands)
        store, update.store = update.store, again
        assert kinds(first) == kinds(update.orchestrate().commands)
        update.store = store
        if not update.lead():
            update.obey()


def kinds(commands: Sequence[AnyCommand]) -> list[str]:
    """Return the commands' type names, which do not depend on newly generated ids."""
    return [type(command).__name__ for command in commands]


class Disturbed(Update):
    """An update without checks at each step, for tests of only its outcome."""

    def check(self) -> None:
        """Check nothing: a second update may begin while a slot has two tasks."""


@given_few(
    st.builds(Story, st.integers(1, 6), configs, st.just(()), st.just(True)),
    st.lists(st.tuples(st.integers(0, 12), st.sampled_from(NODES)), max_size=3),
    st.none() | st.integers(0, 12),
)
def test_nodes_that_are_lost_on_the_way_hold_up_no_update(story, lost, again):
    """Nor a fix that comes meanwhile. All that has a place runs the new version."""
    update = Disturbed(story, iter(()))
    update.update(update.wish("app:3" if again is not None else NEW))
    for step in range(13):
        for at, node_id in lost:
            if at == step:
                update.node_state(node_id, NodeState.DOWN)
        if again == step:
            update.update(update.wish(NEW))
        update.lead()
        update.obey()
    assert update.finish().state is UpdateState.COMPLETED
    update.run()
    nodes = len(NODES) - len({node_id for _, node_id in lost})
    heard = [t for t in update.wanted() if not is_down(update.store.node(t.node_id))]
    up = [task for task in heard if task.status.state is TaskState.RUNNING]
    assert len(up) == min(nodes, story.replicas or 0)
    assert {task.spec.container.image for task in heard} == {NEW}
