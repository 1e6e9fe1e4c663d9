"""What the cluster stores about its own backups."""

from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.model.cluster_backups import layout
from swarmlet.model.cron import CronSchedule, parse_cron
from swarmlet.model.volumes import backup_secrets, labels
from swarmlet.model.volumes.records import repository_key
from swarmlet.runtime.clock import Instant

DEFAULT_SCHEDULE: Final = "0 3 * * *"
DEFAULT_KEEP: Final = "7d,4w,12m"

#: The value of ``--keep`` that leaves the choice to the cluster again.
UNSET_KEEP: Final = "default"

#: This many of the latest states stay, whatever ``keep`` says.
LEAST_KEPT: Final = 10

PASSWORD: Final = backup_secrets.PASSWORD

#: The key of the one row in the tables of settings and of progress.
ROW: Final = "cluster"


class ClusterBackups(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The location, schedule, retention and secrets of the cluster's backups.

    The secrets have the exact form, perhaps unmarked: read them through ``backup_secrets.exact``.
    """

    place: str
    schedule: str = DEFAULT_SCHEDULE
    keep: str = DEFAULT_KEEP
    #: With the admin's password. It opens everything, so it never leaves the managers.
    secret: bytes = b""
    #: With the password that opens only the volumes. A node gets it along with an operation.
    volumes_secret: bytes = b""
    #: restic's IDs of the repositories. An unmounted folder must not pass for them.
    cluster_repository_id: str = ""
    volumes_repository_id: str = ""
    #: An admin has named ``keep``. Before 0.6, that shows only if it is not the default's text.
    is_keep_set: bool = False

    @property
    def keeps_by_default(self) -> bool:
        """Whether the default retention applies, which also keeps all recent backups."""
        return self.keep == DEFAULT_KEEP and not self.is_keep_set

    @property
    def cluster_repository(self) -> str:
        return layout.cluster_repository(self.place)

    @property
    def volumes_repository(self) -> str:
        return layout.volumes_repository(self.place)

    @property
    def times(self) -> CronSchedule:
        """The parsed schedule; the default one if this manager does not know its time zone."""
        return labels.SCHEDULE.get(self.volume_labels, parse_cron(DEFAULT_SCHEDULE))

    @property
    def volume_labels(self) -> dict[str, str]:
        """The backup settings of a volume that has none of its own."""
        return {
            labels.REPOSITORY.name: self.volumes_repository,
            labels.SCHEDULE.name: self.schedule,
            labels.KEEP.name: self.keep,
        }

    def contains(self, repository: str) -> bool:
        """Whether a location is one of the cluster's two backup repositories, or lies in one."""
        own = (self.cluster_repository, self.volumes_repository)
        folders = tuple(f"{repository_key(each)}/" for each in own)
        return f"{repository_key(repository)}/".startswith(folders)

    def is_for_volumes(self, repository: str) -> bool:
        return repository_key(repository) == repository_key(self.volumes_repository)

    @property
    def password(self) -> str:
        return backup_secrets.password_in(backup_secrets.exact(self.secret))

    def reached_at(self, place: str, secret: bytes) -> "ClusterBackups":
        """The settings for the same repositories at another location, or with other keys.

        ``secret`` has the admin's password. Raises ValueError if it lacks something.
        """
        volumes_secret = with_password(
            secret, place, backup_secrets.password_in(self.volumes_secret)
        )
        return replace(self, place=place, secret=secret, volumes_secret=volumes_secret)

    def __repr__(self) -> str:
        return f"ClusterBackups({self.place})"


def with_password(secret: bytes, place: str, password: str) -> bytes:
    """A copy of a backup secret with another password. Raises ValueError."""
    values = backup_secrets.parse_backup_secret(backup_secrets.exact(secret), place)
    return backup_secrets.format_backup_secret(values | {PASSWORD: password})


class BackupProgress(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The progress of the backups of the cluster's state. A new leader continues from it."""

    #: The time of the state that was saved last, and restic's snapshot of it; 0 and "" at first.
    saved_at: Instant = Instant(0)
    backup_id: str = ""
    #: How many images that state has with it.
    images: int = 0
    #: A digest of what must be saved soon after it changes, as that state had it.
    contents: str = ""
    #: The next scheduled backup is the first one after this time.
    scheduled_at: Instant = Instant(0)
    #: The number of the last request of a user, and of the last one that was tried.
    requested: int = 0
    answered: int = 0
    #: Why the last backup failed or lacks an image, when, and how often in a row.
    error: str = ""
    failed_at: Instant = Instant(0)
    failures: int = 0
    #: What is wrong with the place although the last backup has succeeded.
    warning: str = ""
    #: The short IDs of the states in the place, the oldest first. See :attr:`.BackupRecord.kept`.
    kept: tuple[str, ...] = ()
    #: The cluster has generated the password, and no command has said that it has printed it.
    is_password_unseen: bool = False


class FullBackup(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A request to back up all volumes and then the state, which the leader carries out."""

    #: The state is saved when :attr:`BackupProgress.answered` has reached this.
    number: int
    #: A volume's backup counts for the request if it begins at this index of the log, or later.
    index: int
