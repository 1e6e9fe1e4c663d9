"""A world whose tasks are placed and moved by the leader's own placer."""

from collections import Counter

from msgspec.structs import replace
from swarmlet.control.decision import Decision, WakeupTimers
from swarmlet.control.placement.rebalancer import RebalancePlan
from swarmlet.control.placer import Placer
from swarmlet.control.service_notes import service_notes
from swarmlet.model.specs import Availability, Mount, UpdateConfig
from swarmlet.state.commands import PutCluster
from swarmlet.state.store import full_change_set

from tests.fakes.world import World, a_node, a_service

START_FIRST = UpdateConfig(parallelism=1, order="start-first")


def policy(**settings):
    """Placement labels."""
    return {f"swarmlet.placement.{k.replace('_', '-')}": str(v) for k, v in settings.items()}


def with_volume(service):
    template = service.spec.task_template
    mounts = (Mount(type="volume", source="data", target="/data"),)
    template = replace(template, container_spec=replace(template.container, mounts=mounts))
    return replace(service, spec=replace(service.spec, task_template=template))


class PlacementWorld(World):
    """A World with the real placer, and nodes n0, n1, … of 8 CPUs each."""

    def __init__(self, nodes=3):
        super().__init__()
        self.history_limit(5)
        self.nodes(*(a_node(f"n{number}") for number in range(nodes)))
        self.elect()

    def elect(self):
        """Simulate a new leader, which has only the store."""
        self.placer, self.timers = Placer(self.new_id, 200), WakeupTimers()
        change = full_change_set(self.store)
        change.tasks.update((task.id, task) for task in self.store.tasks())
        self.dirty = self.placer.update(self.store, change)

    def deciders(self):
        return (self.enforce, self.orchestrate, self.schedule, self.reap)

    def schedule(self):
        self.dirty |= self.placer.update(self.store, self.store.take_change())
        self.dirty.update(map(str, self.timers.due(self.now)))
        decision = Decision()
        while self.dirty and not decision.commands:
            decision = self.placer.decide(self.store, self.dirty, self.now)
            self.timers.schedule(self.dirty, decision)
            self.dirty = set(map(str, decision.deferred))
        return decision

    def configure(self, **settings):
        old = self.store.cluster
        assert old is not None
        cluster = replace(old, spec=replace(old.spec, labels=policy(**settings)))
        self.ok(PutCluster(cluster=cluster, expect=old.version))

    def deploy(self, name="web", **options):
        self.service(a_service(name, **options))
        self.run()

    def go_on(self, seconds=120, step=5):
        """Let time pass, while the leader and the agents do their work."""
        for _ in range(0, seconds, step):
            self.run()
            self.pass_time(step)

    def drain(self, node_id):
        self.nodes(a_node(node_id, availability=Availability.DRAIN))

    def plan(self):
        plan = RebalancePlan(self.store, self.store.services())
        list(plan.compute())
        return plan

    def rebalance(self):
        self.ok(*self.plan().commands())
        self.finish_moves()

    def finish_moves(self):
        for _ in range(50):
            self.run()
            if not self.store.open_evictions():
                return
            assert self.timers.wake_at is not None
            self.now = self.timers.wake_at
        raise AssertionError("the moves never end")

    def places(self, name="web"):
        return Counter(task.node_id for task in self.running(name) if task.is_active)

    def refusals(self):
        return [task.status.err for task in self.store.unassigned()]

    def events(self):
        return [notice.message for notice in self.store.take_notices()]

    def notes(self, name="web"):
        return [line for _, line in service_notes(self.store, self.found(name))]
