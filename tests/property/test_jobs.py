"""Jobs under lost leaders and nodes stay within their concurrency and complete every slot."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count, cycle

import pytest
from hypothesis import strategies as st
from swarmlet.model.objects import NodeState, Task, TaskState
from swarmlet.model.specs import RestartPolicy
from swarmlet.runtime.clock import SECOND
from swarmlet.state.commands import AnyCommand
from swarmlet.state.task_claims import may_run

from tests.examples import given_few
from tests.fakes.leaders import Leaders
from tests.fakes.world import a_job, a_node

NODES = ("n0", "n1", "n2")
#: More rounds than any of these jobs needs.
ROUNDS = 600


@dataclass(frozen=True)
class Story:
    """A scenario: a job (global without a total), how its tasks end, and which nodes fail."""

    total: int | None
    at_a_time: int
    ends: tuple[TaskState, ...] = (TaskState.COMPLETE,)
    nodes: tuple[int, ...] = ()


class Job(Leaders):
    """Runs a job and checks every step. A lost leader's last decision is applied late."""

    def __init__(self, story: Story, crashes: Iterator[int]) -> None:
        super().__init__(crashes)
        self.story = story
        self._ends = cycle((*story.ends, TaskState.COMPLETE))
        self._nodes = iter(story.nodes)
        self._late: list[AnyCommand] = []
        self.nodes(*(a_node(node_id) for node_id in NODES))
        self.restart = RestartPolicy(delay=3 * SECOND)

    def to_the_end(self) -> None:
        """Run the job until nothing changes any more."""
        self.begin()
        story = self.story
        self.service(a_job(total=story.total, at_a_time=story.at_a_time, restart=self.restart))
        for _ in range(ROUNDS):
            if self.lead():
                continue
            before = self.store.index
            self.obey()
            if self._late:
                self.do(*self._late)
                self._late = []
            self.check()
            if self.store.index == before and not self.happens():
                return
        raise AssertionError("the job never ends")

    def new_leader(self) -> None:
        self._late += self.orchestrate().commands
        super().new_leader()

    def happens(self) -> bool:
        """Apply the next outside event, such as a lost node; returns whether there was one."""
        number = next(self._nodes, None)
        if number is not None:
            self.turn(NODES[number])
        elif running := [t for t in self.running() if may_run(self.store, t)]:
            self.report(min(running, key=lambda task: task.id).id, next(self._ends))
        elif lost := [n.id for n in self.store.nodes() if n.status.state is NodeState.DOWN]:
            self.turn(lost[0])
        elif any(decide().wake_at for decide in self.deciders()):
            self.wait()
        else:
            return False
        return True

    def turn(self, node_id: str) -> None:
        """Mark a node as down, or as ready again. One node always stays up."""
        node = self.store.node(node_id)
        assert node is not None
        living = [n for n in self.store.nodes() if n.status.state is NodeState.READY]
        if node.status.state is NodeState.DOWN:
            self.node_state(node_id, NodeState.READY)
        elif len(living) > 1:
            self.node_state(node_id, NodeState.DOWN)

    def living(self) -> list[Task]:
        """Tasks that may have a process, as far as managers can know."""
        return [task for task in self.store.tasks() if may_run(self.store, task)]

    def check(self) -> None:
        slots = Counter(task.slot_key for task in self.wanted())
        assert max(slots.values(), default=1) == 1
        if self.story.total is not None:
            assert len(self.wanted()) <= self.story.at_a_time
            if not self.story.nodes:  # one that comes back may still run what it ran
                assert len(self.living()) <= self.story.at_a_time

    def check_end(self) -> None:
        """A task of each slot completed, and none is left."""
        done = {t.slot_key for t in self.store.tasks() if t.status.state is TaskState.COMPLETE}
        if self.story.total is None:
            assert done == {("web", 0, node_id) for node_id in NODES}
        else:
            assert done == {("web", slot, "") for slot in range(1, self.story.total + 1)}
        assert not self.wanted()
        assert not self.living()


stories = st.builds(
    Story,
    total=st.sampled_from([None, 0, 1, 3, 5]),
    at_a_time=st.sampled_from([1, 2, 4]),
    ends=st.lists(
        st.sampled_from([TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED]), max_size=4
    ).map(tuple),
    nodes=st.lists(st.integers(0, 2), max_size=5).map(tuple),
)


@given_few(stories, st.lists(st.integers(1, 8), max_size=8))
def test_a_job_completes_whichever_leaders_and_nodes_are_lost(story, gaps):
    job = Job(story, (sum(gaps[: i + 1]) for i in range(len(gaps))))
    job.to_the_end()
    job.check_end()


@given_few(stories)
def test_a_job_completes_if_the_leader_changes_after_every_command(story):
    job = Job(story, count(1))
    job.to_the_end()
    job.check_end()


@pytest.mark.parametrize("total", [None, 4])
@pytest.mark.parametrize("nodes", [(), (0,), (1, 1, 2)])
def test_a_job_survives_the_loss_of_its_leader_at_every_step(total, nodes):
    story = Story(total, 2, ends=(TaskState.COMPLETE, TaskState.FAILED), nodes=nodes)
    quiet = Job(story, iter(()))
    quiet.to_the_end()
    quiet.check_end()
    assert quiet.commands >= 4
    for step in range(1, quiet.commands + 1):
        job = Job(story, iter((step,)))
        job.to_the_end()
        job.check_end()
