"""Which writes each volume must have, through failovers, restores and lost disks (promises 3 to 5).

After each of these events, a volume may lack only the writes that docs/volumes.md allows.
"""

from typing import NamedTuple

import trio
from swarmlet.agent.volumes.stamps import FILE
from swarmlet.model.volumes.labels import max_age
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.runtime.clock import SECOND
from swarmlet.state.volumes import group_labels

from tests.sim.cluster.engine import read_writes, volumes_of

#: Seconds within which the managers mark a lost node as down.
NOTICED_WITHIN = 15


class Required(NamedTuple):
    """The writes that a copy or backup must have: those of the volume when it began."""

    writes: frozenset[int] = frozenset()
    #: How often the volume had been restored by then.
    restores: int = 0


def is_drained(view, node_id: str) -> bool:
    return bool(node := view.node(node_id)) and node.spec.availability == "drain"


def _is_abandoned(view, group) -> bool:
    """Whether users have removed both the services and the node of a volume without settings."""
    has_service = any(view.service(ident) for ident, _ in group.owners)
    return bool(
        group.by_default and group.primary and not (has_service or view.node(group.primary))
    )


class Account:
    """The record of one volume's writes, against which its data, copies and backups are checked."""

    def __init__(self, world, name: str) -> None:
        self.world, self.name = world, name
        #: The time of each write, except those that a fault or a user has destroyed.
        self.written: dict[int, float] = {}
        #: The writes that the volume must have on its primary node.
        self.expected: set[int] = set()
        #: The machine of the primary node, and the cluster's record of the volume.
        self.home = None
        self.group = None
        #: The machine that a user has named in ``volume move --from``.
        self.chosen = None
        self._is_removed_by_user = False
        #: Former primaries, whose tasks may write until they hear of the failover or restore.
        self._former_homes: set = set()
        #: Machines whose volume was removed or rolled back: no task may start on it.
        self.damaged: set = set()
        #: Its group is marked as outdated because another volume was damaged.
        self._shares_mark = False
        self._required: dict[int, Required] = {}
        self._backed_up: frozenset[int] = frozenset()
        self._restores = 0
        self._era = world.era

    def writes_on(self, machine, snapshot: int = 0) -> set[int]:
        if machine is None:
            return set()
        copy = machine.engine.root / "swarmlet-snapshots" / self.name / str(snapshot) / "data"
        return set(read_writes(copy if snapshot else machine.engine.folder(self.name)))

    def missing_on(self, machine) -> set[int]:
        """The writes that a task would not find on a machine, and that nobody has given up."""
        return set() if machine in self._former_homes else self.expected - self.writes_on(machine)

    def stamp_on(self, machine) -> int:
        path = machine.engine.folder(self.name).with_name(FILE)
        return int(path.read_text() or 0) if path.exists() else 0

    def _machine(self, node_id: str):
        return self.world.volumes.machine_of(node_id)

    def _require(self, writes, held: set[int], promise: int, subject: str) -> None:
        if missing := writes - held:
            self.world.checks.fail(promise, f"{subject} lacks the writes {sorted(missing)}")

    def _require_at(self, machine) -> None:
        self._require(self.expected, self.writes_on(machine), 4, f"{self.name} on {machine}")

    # What happens on the machines.

    def on_write(self, machine, number: int) -> None:
        self.written[number] = trio.current_time()
        if machine not in self._former_homes:
            self.expected.add(number)
            self._require_at(machine)

    def stored_on(self, machine) -> dict[str, set[int]]:
        """The data on a machine that the cluster relies on: the volume, its stamp and its copy."""
        group, held = self.group, {}
        if machine is self.home and self._is_intact():
            held["the volume"] = self.writes_on(machine)
            held["the stamp"] = {min(self.stamp_on(machine), group.stamp)}
        for copy in group.copies if group else ():
            if self._machine(copy.node_id) is machine:
                held["the copy"] = self.writes_on(machine, copy.snapshot)
        return held

    def _is_intact(self) -> bool:
        """Whether the primary is a member whose data is neither damaged nor being replaced."""
        group, home = self.group, self.home
        is_member = group and home and home.last_node_id == group.primary != ""
        return bool(is_member) and not group.incomplete and home not in self.damaged

    def on_damage(self, machine, destroyed: set[int]) -> None:
        """A fault has removed or rolled back the volumes of a machine."""
        self.written = {n: at for n, at in self.written.items() if n not in destroyed}
        if machine is not self.home:
            return
        if machine.last_node_id and self.stamp_on(machine) >= (
            self.group.stamp if self.group else 0
        ):
            self.expected &= self.writes_on(machine)  # the same stamp: swarmlet cannot notice it
        else:
            self.damaged.add(machine)

    def on_removal(self) -> None:
        """A user removes the volume, so that its service starts empty."""
        self._is_removed_by_user = True
        removed = self.writes_on(self.home)
        self.written = {n: at for n, at in self.written.items() if n not in removed}

    def on_repository_lost(self) -> None:
        self._backed_up = frozenset()

    # What happens in the cluster's state.

    def on_state(self, view) -> None:
        before, group = self.group, view.volumes.get(self.name)
        if group == before and (self._era == self.world.era or not group):
            return
        self.group = group
        self._log_change(before, group)
        if before and _is_abandoned(view, before) and not (group and group.primary):
            self._replace_data(None, set())
        if group and group.primary and self._era != self.world.era:
            self._era = self.world.era
            self._on_old_state()
        elif group and before and self._era == self.world.era:
            self._on_change(view, before)
        if group is None or not group.primary:
            return
        self.home = self._machine(group.primary)
        stale = {self._machine(data.node_id) for data in group.stale if data.volumes}
        self._former_homes = {
            m for m in self._former_homes - {self.home} if m in stale or self._has_writer_on(m)
        }
        for op in group.operations:
            if op.attempt and not (before and op in before.operations):
                self._on_attempt(op)
        # A group has one mark for all of its volumes. After a split, both parts are checked anew.
        others = (self.world.volumes.accounts.get(n) for n in group.names if n != self.name)
        self._shares_mark |= any(other and self.home in other.damaged for other in others)
        self._shares_mark &= group.outdated
        if self._is_intact():
            is_marked_rightly = self._shares_mark or not group.outdated
            self.world.checks.require(is_marked_rightly, 4, f"{self.name} is taken for outdated")
            self._require_at(self.home)

    def _log_change(self, before, group) -> None:
        for result in group.results if group else ():
            if result.message and not (before and result in before.results):
                self.world.note(None, f"{self.name}:", result=result.message)
        if group and group.primary != (before and before.primary):
            self.world.note(None, f"{self.name}:", primary=self._machine(group.primary))

    def is_mounted_by(self, container: dict) -> bool:
        return any(mount["Name"] == self.name for mount in container["Mounts"])

    def _has_writer_on(self, machine) -> bool:
        return any(self.name in volumes_of(c) for c in machine.engine.containers.values())

    def _on_old_state(self) -> None:
        """Expect the data of the primary in a restored state, which knows of no later move."""
        machine = self._machine(self.group.primary)
        if machine is not self.home:
            self._replace_data(machine, self.writes_on(machine))
            self.damaged.add(machine)
        elif machine in self.damaged and self.stamp_on(machine) >= self.group.stamp:
            self.expected &= self.writes_on(machine)  # the state is as old as the volume
        self._backed_up = frozenset()

    def _on_attempt(self, op) -> None:
        writes = frozenset(self.expected)
        if op.kind is Kind.BACKUP:
            self._backed_up &= writes  # this backup may succeed without being reported
        elif op.kind is Kind.RESTORE and op.backup.repository:
            writes = self._backed_up
        elif op.kind is Kind.RESTORE and self._machine(op.target) is not self.home:
            writes = frozenset()
        self._required[op.attempt] = Required(writes, self._restores)

    def _on_change(self, view, before) -> None:
        group = self.group
        for op in before.operations:
            result = group.result(op.kind)
            is_new = result and result != before.result(op.kind) and op not in group.operations
            is_regrouped = group.names != before.names and not op.blocks_tasks
            if is_new and op.attempt and not (result.failures or is_regrouped):
                self._on_done(view, before, op)
        if self._is_removed_by_user and before.primary and not group.primary:
            self._is_removed_by_user = False
            self._replace_data(None, set())
        elif group.restored_as != before.restored_as and self.chosen is self._machine(
            group.primary
        ):
            if self.chosen is not self.home or self.chosen in self.damaged:
                self._replace_data(self.chosen, self.writes_on(self.chosen))
            self.chosen = None

    def _on_done(self, view, before, op) -> None:
        target = self._machine(op.target)
        required = self._required.get(op.snapshot or op.attempt, Required())
        restic = self.world.volumes.restic
        if op.kind is Kind.BACKUP and restic.snapshots:
            self._require(required.writes, set(restic.latest(self.name)), 5, "the backup")
            self._backed_up = required.writes
        elif op.kind is Kind.COPY:
            self._require(required.writes, self.writes_on(target, op.attempt), 4, "the copy")
        elif op.kind is Kind.MOVE:
            self.damaged.discard(target)
        elif op.kind in {Kind.FAILOVER, Kind.RESTORE}:
            held = self.writes_on(target)
            self._require(
                required.writes, held, 5 if op.kind is Kind.RESTORE else 4, f"the {op.kind}"
            )
            if op.kind is Kind.FAILOVER:
                self.world.counts["volume failover"] += 1
            if op.kind is Kind.FAILOVER and not op.request_id:
                is_recent = required.restores == self._restores
                self.world.checks.require(is_recent, 4, "a copy from before a restore takes over")
                self._require_within_max_age(view, before, self.expected - held)
            self._restores += op.kind is Kind.RESTORE
            self._replace_data(target, held)

    def _require_within_max_age(self, view, before, lost: set[int]) -> None:
        """Check that an automatic failover lost at most ``max-age`` of writes, in true time."""
        volumes = self.world.volumes
        down_at, was_drained = volumes.lost.get(before.primary, (trio.current_time(), False))
        if was_drained and is_drained(view, before.primary):
            self.world.checks.require(not lost, 4, "a drained node's last writes are given up")
        lacking = down_at - min((volumes.written_at[number] for number in lost), default=down_at)
        is_allowed = lacking < max_age(group_labels(view, before)) / SECOND + NOTICED_WITHIN
        self.world.checks.require(is_allowed, 4, f"a copy takes over without {lacking:.0f} s")

    def _replace_data(self, machine, writes: set[int]) -> None:
        self._former_homes |= {self.home} - {machine, None}
        self.damaged.discard(machine)
        self.home, self.expected = machine, set(writes)

    def check(self) -> None:
        engines = [machine.engine for machine in self.world.machines.values()]
        folders = [engine.folder(name) for engine in engines for name in engine.volumes]
        gone = set(self.written).difference(*map(read_writes, folders))
        self.world.checks.require(not gone, 3, f"no volume has the writes {sorted(gone)}")
        if self._is_intact():
            self._require_at(self.home)
