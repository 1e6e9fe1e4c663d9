"""The API routes for backups of the whole cluster. A missing time is sent as ""."""

from typing import Final

from msgspec import UNSET, UnsetType

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiBody, ApiQuery, Audit, Nothing, TypedRoute
from swarmlet.model.cluster_backups.settings import FullBackup


class EnableRequest(ApiBody, frozen=True, kw_only=True):
    place: str = ""
    #: The values of backup.env in the exact form, in base64. ``EnableBackups`` explains the rest.
    secret: bytes = b""
    earlier_secret: bytes = b""
    doubt: str = ""
    schedule: str = ""
    keep: str = ""
    confirms: bool = False


class EnabledBackups(ApiBody, frozen=True, kw_only=True):
    place: str
    #: "" if the user has chosen it.
    password: str
    #: The cluster waits to hear that the password was shown.
    awaits_receipt: bool = False
    is_new: bool
    private_ca: bool
    warnings: tuple[str, ...]
    #: The first backup, if the leader has begun one.
    backup: FullBackup | None = None


class PasswordReceipt(ApiBody, frozen=True, kw_only=True):
    #: Somebody may have chosen another place since, which has another password.
    place: str


class BackupQuery(ApiQuery, frozen=True):
    #: Back up all volumes before the state.
    volumes: bool = False


class RequestedBackup(ApiBody, frozen=True, kw_only=True, omit_defaults=True):
    #: The state is saved when its ``Answered`` has reached this.
    number: int
    #: A volume's backup counts for the request if it begins at this index of the log, or later.
    index: int = 0


class BackupCheckRequest(ApiBody, frozen=True, kw_only=True):
    forget_damaged: bool = False


class LastBackup(ApiBody, frozen=True, kw_only=True):
    message: str
    failed: bool
    index: int


class SavedVolumes(ApiBody, frozen=True, kw_only=True):
    """The backup status of a group of volumes that are backed up together."""

    names: tuple[str, ...]
    repository: str
    backed_up_at: str
    has_place: bool
    status: str
    is_busy: bool
    is_awaited: bool = False
    last: LastBackup | None = None
    #: For how many nanoseconds its last backup has paused its tasks.
    pause: int = 0
    #: If it was made without a pause: "unchanged", "changing" or "only-dump". Since 0.7.
    unpaused: str = ""
    #: Its latest backup cannot be restored; and a user has accepted that.
    is_damaged: bool = False
    is_given_up: bool = False
    is_unchecked: bool = False


class StateBackups(ApiBody, frozen=True, kw_only=True):
    """The latest backup of the cluster's state and images."""

    id: str
    repository: str
    backed_up_at: str
    next_at: str
    images: int
    answered: int
    error: str
    problems: tuple[str, ...]
    is_damaged: bool = False


class RepositoryHealth(ApiBody, frozen=True, kw_only=True):
    repository: str
    checked_at: str
    #: A check is requested; and why it cannot run now.
    is_awaited: bool
    obstacle: str
    problem: str
    advice: str


class BackupOverview(ApiBody, frozen=True, kw_only=True):
    """The settings and the status of the cluster's backups.

    While backups are turned off, ``Place`` is "" and the other settings are absent.
    """

    place: str
    schedule: str | UnsetType = UNSET
    keep: str | UnsetType = UNSET
    keeps_recent: bool | UnsetType = UNSET
    state: StateBackups | UnsetType = UNSET
    volumes: tuple[SavedVolumes, ...]
    #: A line for each kind of data that no backup has.
    left_out: tuple[str, ...]
    #: The leader can back up all volumes and the state by itself.
    takes_full_backups: bool = False
    #: Absent before 0.6, which checks none.
    repositories: tuple[RepositoryHealth, ...] | UnsetType = UNSET


class ListedState(ApiBody, frozen=True, kw_only=True):
    id: str
    created_at: str
    images: int
    #: It is of this cluster, and not of one from which it was recovered.
    is_own: bool
    is_damaged: bool = False


class StateList(ApiBody, frozen=True, kw_only=True):
    states: tuple[ListedState, ...]


_ADMIN: Final = Permission.ADMIN
_PATH: Final = "/swarmlet/cluster-backups"

SHOW: Final = TypedRoute("GET", _PATH, _ADMIN, Nothing, BackupOverview, "0.5")
STATES: Final = TypedRoute("GET", f"{_PATH}/states", _ADMIN, Nothing, StateList, "0.5")
ENABLE: Final = TypedRoute(
    "POST",
    f"{_PATH}/enable",
    _ADMIN,
    EnableRequest,
    EnabledBackups,
    "0.5",
    audit=Audit(shows=("Place", "Schedule", "Keep")),
)
CONFIRM: Final = TypedRoute("POST", f"{_PATH}/confirm", _ADMIN, PasswordReceipt, Nothing, "0.6")
NOW: Final = TypedRoute("POST", f"{_PATH}/now", _ADMIN, BackupQuery, RequestedBackup, "0.5")
CHECK: Final = TypedRoute(
    "POST",
    f"{_PATH}/check",
    _ADMIN,
    BackupCheckRequest,
    Nothing,
    "0.6",
    audit=Audit(shows=("ForgetDamaged",)),
)
DISABLE: Final = TypedRoute("POST", f"{_PATH}/disable", _ADMIN, Nothing, Nothing, "0.5")
