"""What the cluster knows about the health of a backup repository (docs/design/backups.md)."""

import shlex
from collections.abc import Collection, Iterable, Sequence
from typing import Final

import msgspec

from swarmlet.model.volumes.records import repository_key
from swarmlet.runtime.clock import Instant

#: A scheduled check reads one of so many parts of the data, so each byte is read once a month.
SHARES: Final = 30

#: The length of the IDs by which the cluster remembers backups, and by which people name them.
SHORT_ID: Final = 8

#: The cluster remembers so many of the latest backups of a volume, and misses no older one.
MAX_REMEMBERED: Final = 200

#: The cluster stores no more damaged backups and altered files of one repository than this.
MAX_LISTED: Final = 500


class DamagedBackup(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A snapshot that cannot be restored. ``names`` are its volumes, if it is a volume's backup."""

    #: The first :data:`SHORT_ID` characters of restic's ID.
    id: str
    names: tuple[str, ...] = ()
    #: The time of its data; 0 if the repository no longer says.
    data_at: Instant = Instant(0)
    #: When it was first missed, if the repository no longer lists it at all.
    missed_at: Instant = Instant(0)


class Damage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What is wrong with a repository. Until a check has run, it may only have a ``reason``."""

    reason: str
    #: The oldest first.
    backups: tuple[DamagedBackup, ...] = ()
    #: The files whose content has changed in the store, as paths below the repository.
    altered: tuple[str, ...] = ()


class RepositoryCheck(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The checks of one repository. ``version`` is the index of the log entry that wrote this."""

    repository: str
    #: restic's ID of it. A folder of one name may be another repository on each node.
    repository_id: str = ""
    version: int = 0
    #: When a check has last come to a verdict.
    checked_at: Instant = Instant(0)
    #: The next scheduled check is a day after this time, and reads the share after ``shares_read``.
    scheduled_at: Instant = Instant(0)
    shares_read: int = 0
    #: Indexes of the log: of the last call for a check out of turn, and of the last one's start.
    requested: int = 0
    answered: int = 0
    damage: Damage | None = None
    #: The damaged backups that a user has agreed to remove.
    to_forget: tuple[str, ...] = ()
    #: The backups that are gone, and that nobody misses any more.
    given_up: tuple[str, ...] = ()
    #: Why the last check has come to no verdict, when, and how often in a row.
    error: str = ""
    failed_at: Instant = Instant(0)
    failures: int = 0

    @property
    def key(self) -> str:
        return check_key(self.repository, self.repository_id)

    @property
    def altered(self) -> tuple[str, ...]:
        return self.damage.altered if self.damage else ()

    @property
    def damaged_ids(self) -> tuple[str, ...]:
        """The short IDs of the backups that the known damage affects."""
        return tuple(backup.id for backup in self.damage.backups) if self.damage else ()

    def is_damaged(self, backup_id: str) -> bool:
        """Whether the known damage affects a backup."""
        return backup_id[:SHORT_ID] in self.damaged_ids

    def is_lost(self, backup_id: str) -> bool:
        """Whether a backup is damaged, or has vanished and was accepted as lost."""
        return self.is_damaged(backup_id) or backup_id[:SHORT_ID] in self.given_up


def check_key(repository: str, repository_id: str) -> str:
    return f"{repository_key(repository)} {repository_id}"


def rebuild_advice(repository: str) -> str:
    """How a user mends a repository's index while the cluster cannot run a check."""
    return (
        "export the password and the keys, and run "
        f"restic -r {shlex.quote(repository)} rebuild-index"
    )


class CheckOrder(msgspec.Struct, frozen=True, kw_only=True):
    """The instructions for one check of a backup repository."""

    #: restic's ID of the repository; "" if the cluster has not recorded it.
    repository_id: str = ""
    #: The part of the data to read, from 1 to :data:`SHARES`; 0 for none.
    share: int = 0
    #: The files that were found altered before, and are read again.
    altered: tuple[str, ...] = ()
    #: The short IDs of the backups that must be listed, by their volumes; none for the states.
    expected: tuple[tuple[tuple[str, ...], tuple[str, ...]], ...] = ()
    #: Those of them that cannot have expired. See :func:`perhaps_expired`.
    unexpired: tuple[str, ...] = ()
    #: The date in the repository of each volume's latest known backup.
    ranks: dict[str, Instant] = msgspec.field(default_factory=dict[str, Instant])
    #: The short IDs of backups to remove if they are still damaged.
    to_forget: tuple[str, ...] = ()
    #: The short IDs of the backups that were given up. The check says which of them are back.
    given_up: tuple[str, ...] = ()
    #: The backups that have failed a verification, and those that have passed one since.
    refuted: tuple[str, ...] = ()
    verified: tuple[str, ...] = ()


def absent(remembered: Sequence[str], listed: Iterable[str]) -> list[str]:
    """The remembered backups that a repository no longer lists."""
    present = {ident[:SHORT_ID] for ident in listed}
    return [ident for ident in remembered if ident not in present]


def perhaps_expired(
    remembered: Collection[str],
    latest: Iterable[str],
    unexpired: Collection[str],
    unreadable: Iterable[str],
) -> set[str]:
    """The remembered backups that may have expired without the cluster learning of it.

    That takes a backup whose reply was lost. It then is among the ``latest`` that the repository
    lists, one for each volume. ``unexpired`` are those that no backup can have removed. An
    ``unreadable`` one is not listed either, but its file is still there: it is damaged.
    """
    if all(ident[:SHORT_ID] in remembered for ident in latest):
        return set()
    return set(remembered).difference(unexpired, (ident[:SHORT_ID] for ident in unreadable))
