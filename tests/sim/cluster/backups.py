"""Which backups were reported as good, and what may become of them (promises 25 to 27)."""

from typing import NamedTuple

from swarmlet.engine.core.convert import parse_instant
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.runtime import clock
from swarmlet.runtime.clock import SECOND
from swarmlet.state.cluster_backups import progress_of

DAY = 24 * 3600 * SECOND


class Reported(NamedTuple):
    """A backup that the cluster has reported as good."""

    restic: object
    era: int
    is_by_hand: bool


class BackupLedger:
    def __init__(self, volumes) -> None:
        self.world, self._volumes = volumes.world, volumes
        #: By their IDs, until the cluster removes them.
        self.good: dict[str, Reported] = {}
        #: Whether the cluster's backups are on, and nobody has ever said what they keep.
        self.keeps_by_default = False
        self._seen: set[str] = {""}

    def restic_of(self, repository: str):
        is_of_states = repository.endswith("/cluster")
        return self._volumes.state_restic if is_of_states else self._volumes.restic

    def on_state(self, view) -> None:
        for check in view.repository_checks.values():
            if check.damage:
                self.world.counts["damage reported"] += 1
                is_true = self.restic_of(check.repository).store.was_damaged
                self.world.checks.require(is_true, 27, f"a false alarm: {check.damage}")
        progress = progress_of(view)
        self._note(progress.backup_id, self._volumes.state_restic, is_good=not progress.error)
        for group in view.volumes.ordered():
            result = group.result(Kind.BACKUP)
            for record in group.backups if result else ():
                outcome = {"is_good": not result.failures, "is_by_hand": bool(result.request_id)}
                self._note(record.backup_id, self._volumes.restic, **outcome)

    def _note(self, ident: str, restic, *, is_good: bool, is_by_hand: bool = False) -> None:
        if is_good and ident not in self._seen:
            self.good[ident] = Reported(restic, self.world.era, is_by_hand)
        self._seen.add(ident)

    def on_forget(self, restic, snapshot: dict) -> None:
        """Restic is about to remove a snapshot. Its age is by the clock of restic's machine."""
        ident = snapshot["id"]
        self._seen.add(ident)
        reported = self.good.pop(ident, None)
        if reported and self.keeps_by_default and ident in restic.restorable():
            is_by_hand = reported.is_by_hand or "by-hand" in snapshot["tags"]
            age = clock.wall_clock() - parse_instant(snapshot["time"])
            text = f"backup {ident[:8]} is removed after {age / DAY:.1f} days"
            self.world.checks.require(age >= (7 if is_by_hand else 2) * DAY, 25, text)

    def unusable(self, restic) -> list[str]:
        """The good backups in a repository that cannot be restored."""
        whole = restic.restorable()
        return [
            ident
            for ident, reported in self.good.items()
            if reported.restic is restic and ident not in whole
            # Nothing tells of a backup that both the store and the managers have lost.
            if ident in restic.snapshots or reported.era == self.world.era
        ]
