"""A canary that is not promoted never gets more connections than its step allows."""

import random

import pytest
from swarmlet.model.basic_labels import STICKY
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.specs import Availability, RestartPolicy, UpdateConfig

from tests.cases import few_of
from tests.fakes.releasing import OLD, Releasing
from tests.fakes.world import a_node

NODES = ("n0", "n1", "n2")
FIRST_STEP = 4


class Disturbed(Releasing):
    """A canary release under random faults, whose traffic shares are checked at each command."""

    rng = None
    stands_in = False

    def do(self, *commands):
        outcomes = super().do(*commands)
        if self.rng:
            shares = self.shares(unreachable=self.rng.choice(("", *NODES)))
            assert shares.keys() <= {OLD, self.options["image"]}
            allowed = 10 if self.monotonic - self.deployed_at < FIRST_STEP else 50
            release = self.found().release
            stood_in, self.stands_in = self.stands_in, bool(release and release.share == 100)
            assert shares.get(self.options["image"], 0) <= allowed or self.stands_in
            if self.stands_in and not stood_in:  # only for an old version that has crashed
                old = [t for t in self.store.tasks() if t.spec.container.image == OLD]
                assert any(task.status.state is TaskState.FAILED for task in old)
                down = self.store.down_nodes()
                assert not any(t.is_active and t.running_at and t.node_id not in down for t in old)
        return outcomes

    def release_next(self):
        self.deployed_at = self.monotonic
        self.change(image=f"new:{self.store.index}")

    def disturb(self, rng):
        node = rng.choice(NODES)
        match rng.randrange(16):
            case 0 | 1 if tasks := self.running():
                self.report(rng.choice(tasks).id, TaskState.FAILED)
            case 2:
                self.node_state(node, rng.choice([NodeState.DOWN, NodeState.DISCONNECTED]))
            case 3:
                self.nodes(a_node(node, availability=rng.choice(list(Availability))))
            case 4 | 5:
                self.nodes(a_node(node))
            case 6:
                self._crash_at = self.commands + rng.randint(1, 3)
            case 7:
                self.pass_time(rng.choice([-3600, 3600]))
            case 8 if self.options["replicas"] and self.found().release:
                self.change(replicas=rng.randint(1, 5))
            case 9 if self.found().release or self.running():
                self.release_next()
            case _:
                self.analyse()


@pytest.mark.parametrize("seed", few_of(range(40), always=range(12)))
def test_a_canary_release_never_exceeds_its_current_step_and_ends_on_one_version(seed):
    rng = random.Random(seed)
    world = Disturbed(
        f"10%:{FIRST_STEP}s,50%:manual,100%",
        replicas=rng.choice([None, 1, 1, 2, 4]),
        labels=rng.choice([{}, {}, {STICKY.name: "client-ip"}]),
        restart=RestartPolicy(delay=0),
        update=UpdateConfig(parallelism=1, order=rng.choice(["stop-first", "start-first"])),
        cpus=rng.choice([0, 4]),
    )
    world.history_limit(rng.choice([0, 5]))
    world.rng = rng
    world.release_next()
    for _ in range(40):
        world.disturb(rng)
        if rng.random() < 0.8:
            world.lead()
        if rng.random() < 0.8:
            world.obey()
    world.nodes(*map(a_node, NODES))
    for _ in range(2):
        world.run()
        world.pass_time(100_000)
    world.run()
    count = world.options["replicas"] or len(NODES)
    assert world.images()[OLD] == count, "the old version replaces its own tasks"

    image = OLD
    if world.found().release and seed % 2:
        world.rng, image = None, world.options["image"]
        world.promote("full")
    elif world.found().release:
        world.roll_back()
    world.finish()
    world.run()
    assert world.images() == {image: count}
