"""No interruption of a move, a copy, a failover or a restore harms data."""

from contextlib import suppress
from copy import copy, deepcopy
from itertools import product
from random import Random

import pytest
from swarmlet.control.volumes import operations, user_requests
from swarmlet.control.volumes.user_requests import DataChoice
from swarmlet.errors import FailedPrecondition
from swarmlet.model.objects import NodeState
from swarmlet.model.specs import Availability
from swarmlet.model.volumes.records import BackupSpec, OperationKind, VolumeOperation
from swarmlet.model.volumes.requests import VolumeReply
from swarmlet.state import snapshot

from tests.fakes.volumes import VolumeWorld, with_volumes

NAMES = ("data", "wal")


class Trial(VolumeWorld):
    """Two services share two volumes on n1. n2 has a volume of the same name, n3 a copy."""

    def __init__(self):
        super().__init__()
        self.disks["n1"].volumes = dict.fromkeys(NAMES, ("first",))
        self.old_nodes = {"n2"}
        self.service(with_volumes("db", *NAMES, volumes_policy="move", volumes_copies="2"))
        self.rest()
        self.service(with_volumes("tool", *NAMES))
        self.rest()
        self.old_nodes = set()
        self.disks["n2"].volumes["data"] = ("foreign",)
        self.writes |= {"first", "foreign"}
        self.backups.append(dict.fromkeys(NAMES, ("first",)))
        self.late = []

    def clone(self):
        other = copy(self)
        other.store = snapshot.restore_store(snapshot.snapshot_store(self.store)())
        other.store.take_change()
        other.disks, other.writes = deepcopy(self.disks), set(self.writes)
        other.claims, other.calls, other.late = [], [], []
        return other

    def answer(self, call, reply):
        before = self.group()
        super().answer(call, reply)
        after = self.group()
        if after.primary != before.primary and before.operation.kind is OperationKind.MOVE:
            assert self.disks[after.primary].volumes == self.disks[before.primary].volumes

    def check(self):
        self.write()
        kept = set()
        for disk in self.disks.values():
            kept.update(*disk.volumes.values(), *disk.aside)
            if disk.running:
                assert disk.volumes["data"] == disk.volumes["wal"]
                assert disk.volumes["data"][0] == "first"
        assert kept == self.writes
        for held in self.group().copies:
            data, wal = (self.disks[held.node_id].snapshots[n, held.snapshot] for n in NAMES)
            assert data == wal
            assert data[0] == "first"

    def ask(self, change):
        with suppress(FailedPrecondition):
            self.ok(operations.write(change(self.group())))

    def move(self, node_id, source=""):
        view, node, ident = self.store, self.store.node(node_id), self.new_id()
        if source:
            self.ask(lambda g: user_requests.move_from(view, g, node, DataChoice(source), ident))
        else:
            self.ask(lambda group: user_requests.move(view, group, node, ident))

    def restore(self, node_id):
        operation = VolumeOperation(
            kind=OperationKind.RESTORE,
            target=node_id,
            names=("data",),
            request_id=self.new_id(),
            backup=BackupSpec(repository="/b.tar"),
        )
        self.ask(lambda group: user_requests.restore(self.store, group, operation))

    def lose(self, node_id):
        self.node_state(node_id, NodeState.DOWN)
        self.pass_time(301)

    def change_leader(self):
        self.claims.clear()
        self.late += self.calls
        self.calls.clear()

    def break_calls(self):
        """Fail the leader's open calls, and deliver them to the nodes much later."""
        for call in self.calls:
            self.answer(call, VolumeReply(error="connection lost"))
        self.change_leader()

    def step(self):
        """Run one step of the leader and the nodes; returns whether anything happened."""
        before, busy = self.store.index, bool(self.calls)
        change = self.store.take_change()
        if change or not busy:
            self.plan()
        if self.calls:
            self.advance(self.calls[0])
        if change.tasks or change.nodes:
            self.settle()
            self.obey()
        elif change and any(self.store.unassigned()):
            self._step(self.schedule)
        self.check()
        return busy or change or self.store.index != before

    def heal(self):
        for node_id in self.disks:
            self.node_state(node_id, NodeState.READY)
            self.availability(node_id, Availability.ACTIVE)

    def finish_all(self):
        for _ in range(300):
            if not self.step():
                return
        raise AssertionError(self.group())

    def recover(self):
        self.finish_all()
        self.heal()
        self.pass_time(2000)
        self.finish_all()
        if self.group().incomplete:
            self.restore("")
        self.calls += self.late
        self.finish_all()
        group = self.group()
        assert (group.operations, group.requested, group.stale) == ([], None, ())
        assert len(group.copies) == 1
        running = {node_id: len(d.running) for node_id, d in self.disks.items() if d.running}
        assert running == {group.primary: 2}


OPERATIONS = {
    "move": lambda trial: trial.move("n2"),
    "drain": lambda trial: trial.availability("n1", Availability.DRAIN),
    "copy": lambda trial: trial.pass_time(601),
    "failover": lambda trial: trial.lose("n1"),
    "restore": lambda trial: trial.restore(""),
}


def lose_target(trial):
    targets = [operation.target for operation in trial.group().operations]
    trial.break_calls()
    trial.lose(next(iter(targets), "n3"))


def toggle_source(trial):
    if "n1" in trial.store.down_nodes():
        trial.heal()
    else:
        trial.lose("n1")


@pytest.mark.parametrize(
    ("operation", "fault"),
    [
        *product(["move", "copy", "failover"], [Trial.change_leader, lose_target, toggle_source]),
        *product(["restore"], [Trial.break_calls, lose_target]),
        ("drain", Trial.break_calls),
    ],
)
def test_an_interruption_at_any_step_of_a_volume_operation_harms_no_data(operation, fault):
    start = Trial()
    for steps in range(1, 100):
        trial = start.clone()
        OPERATIONS[operation](trial)
        if operation == "failover":
            trial.plan()  # it first notes when the node was lost
        if not all(trial.step() for _ in range(steps)) or not trial.group().operations:
            break
        fault(trial)
        trial.recover()
        if operation == "move":
            assert trial.group().primary == "n2"
    assert 5 < steps < 99


@pytest.mark.parametrize("seed", range(6))
def test_any_mix_of_volume_requests_and_faults_harms_no_data(seed):
    rng, trial = Random(seed), Trial()
    delayed = []
    events = [
        trial.move,
        trial.restore,
        trial.lose,
        lambda node: trial.move(node, node),
        lambda node: trial.availability(node, Availability.DRAIN),
        lambda _: trial.ask(lambda group: user_requests.cancel(group, trial.now)),
        lambda _: trial.change_leader(),
        lambda _: trial.break_calls(),
        lambda _: trial.pass_time(rng.choice([-500, 30, 700])),
        *[lambda _: trial.heal()] * 2,
    ]
    work = [
        *[lambda _: trial.plan()] * 2,
        *[lambda _: trial.calls and trial.advance(rng.choice(trial.calls))] * 4,
        lambda _: trial.late and trial.calls.append(trial.late.pop()),
        lambda _: delayed.append(trial.schedule().commands),
        lambda _: delayed and trial.do(*delayed.pop()),
        lambda _: trial.settle(),
        lambda node: node in trial.store.down_nodes() or trial.run_agent(node),
    ]
    for _ in range(600):
        rng.choice(events if rng.random() < 0.07 else work)(rng.choice(list(trial.disks)))
        trial.check()
    trial.store = snapshot.restore_store(snapshot.snapshot_store(trial.store)())
    trial.recover()
