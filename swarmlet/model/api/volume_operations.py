"""The API routes that move, back up and restore a volume, and transfer its files."""

from typing import Annotated, Final, Literal

from msgspec import UNSET, UnsetType

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_parts import documented_as
from swarmlet.model.api_routes import (
    ApiBody,
    ApiQuery,
    Audit,
    Nothing,
    Recording,
    TarArchive,
    TypedRoute,
    UploadQuery,
)


class VolumeMoveRequest(ApiBody, frozen=True, kw_only=True):
    node: str = ""
    #: The node whose copy, or own volume of this name, has the data to take.
    source: str = ""
    force: bool = False
    #: With ``source``: volumes of this name on other nodes stay as they are.
    keep_others: bool = False


class VolumeBackupRequest(ApiBody, frozen=True, kw_only=True):
    """Asks to make, verify or restore a backup. The volume's settings fill in the rest."""

    repository: str = ""
    secret: str = ""
    command: str | None = None
    pause: bool | None = None
    new_repository: bool = False
    #: The ID of the backup to verify or restore; "" for the latest.
    backup: str = ""
    node: str = ""
    #: Restore into a new volume with this name.
    name: str = ""
    #: That volume may exist. Its data is then set aside, or with ``discard`` deleted.
    replace: bool = False
    discard: bool = False
    #: Restore a database to this moment, in seconds since 1970.
    until: float = 0


class AcceptedRequest(ApiBody, frozen=True):
    #: "" if there is nothing to wait for.
    id: str
    warnings: tuple[str, ...] = ()


class RequestProgress(ApiBody, frozen=True):
    state: Annotated[str, documented_as(Literal["running", "done", "failed"])]
    message: str = ""
    output: str = ""


class RepositoryQuery(ApiQuery, frozen=True, kw_only=True):
    """Selects a volume's backup: its repository, secret and ID, and the node that reads it."""

    repository: str = ""
    secret: str = ""
    backup: str = ""
    node: str = ""


class VolumeBackup(ApiBody, frozen=True, kw_only=True):
    id: str
    created_at: str
    volumes: tuple[str, ...] = ()
    size: int | None = None
    #: It is of a volume that has taken the name of an earlier one, and may be empty.
    of_new_volume: bool = False
    verified_at: str = ""
    #: What has failed with this backup, such as its verification; "" if nothing has.
    failure: str = ""
    damaged: bool = False
    #: If it was made without a pause: "unchanged", "changing" or "only-dump". Since 0.7.
    unpaused: str = ""


class RestorableSpan(ApiBody, frozen=True):
    """A period within which a database can be restored to any second."""

    from_: str
    to: str


class VolumeBackupListing(ApiBody, frozen=True, kw_only=True):
    repository: str = ""
    #: The oldest first.
    backups: tuple[VolumeBackup, ...] = ()
    #: Absent before 0.6.
    spans: tuple[RestorableSpan, ...] | UnsetType = UNSET
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


class BackupFilesQuery(RepositoryQuery, frozen=True, kw_only=True):
    #: A file or a folder inside the volume. ``FOLDER/.`` means only the folder's contents.
    path: str = ""


class VolumeExportQuery(ApiQuery, frozen=True):
    #: An entry of the volume's top folder; "" for all.
    entry: str = ""
    #: In place of ``entry``: this volume and others of its node, separated by commas. They are
    #: sent as they were at one instant, each as ``NAME/_data``. Tasks may be paused for that.
    together: str = ""


class VolumeUploadQuery(UploadQuery, frozen=True):
    node: str = ""
    #: Take only this folder of the archive.
    subpath: str | None = None


class UploadedVolumes(ApiBody, frozen=True):
    """The temporary volumes that hold uploaded files.

    A request to restore from the upload names the first of them.
    """

    node_id: str
    volumes: tuple[str, ...]
    warnings: tuple[str, ...] = ()


_VOLUME: Final = "/swarmlet/volumes/{name}"
_DEPLOY: Final = Permission.DEPLOY
_OF_BACKUPS: Final = ("Pause", "NewRepository")
_OF_RESTORES: Final = ("Name", "Replace", "Discard", "Until")

MOVE: Final = TypedRoute(
    "POST",
    f"{_VOLUME}/move",
    _DEPLOY,
    VolumeMoveRequest,
    AcceptedRequest,
    "0.2",
    audit=Audit(shows=("Node", "Source", "Force")),
)
BACK_UP: Final = TypedRoute(
    "POST",
    f"{_VOLUME}/backup",
    _DEPLOY,
    VolumeBackupRequest,
    AcceptedRequest,
    "0.2",
    ignores=("Backup", "Node", *_OF_RESTORES),
)
RESTORE: Final = TypedRoute(
    "POST",
    f"{_VOLUME}/restore",
    _DEPLOY,
    VolumeBackupRequest,
    AcceptedRequest,
    "0.2",
    audit=Audit(shows=("Name", "Replace", "Discard", "Backup", "Node")),
    ignores=_OF_BACKUPS,
)
VERIFY: Final = TypedRoute(
    "POST",
    f"{_VOLUME}/verify",
    _DEPLOY,
    VolumeBackupRequest,
    AcceptedRequest,
    "0.3",
    ignores=(*_OF_BACKUPS, *_OF_RESTORES),
)
CANCEL: Final = TypedRoute("POST", f"{_VOLUME}/cancel", _DEPLOY, Nothing, AcceptedRequest, "0.2")
SHOW_REQUEST: Final = TypedRoute(
    "GET", _VOLUME + "/requests/{id}", Permission.VIEW, Nothing, RequestProgress, "0.2"
)
LIST_BACKUPS: Final = TypedRoute(
    "GET", f"{_VOLUME}/backups", _DEPLOY, RepositoryQuery, VolumeBackupListing, "0.3"
)
READ_BACKUP_FILES: Final = TypedRoute(
    "GET",
    f"{_VOLUME}/archive",
    Permission.OPERATE,
    BackupFilesQuery,
    TarArchive,
    "0.5",
    audit=Audit("volume.cp.out", keeps=Recording.ALWAYS),
)
EXPORT: Final = TypedRoute(
    "GET",
    f"{_VOLUME}/export",
    Permission.OPERATE,
    VolumeExportQuery,
    TarArchive,
    "0.6",
    audit=Audit(keeps=Recording.ALWAYS),
)
UPLOAD: Final = TypedRoute(
    "PUT", f"{_VOLUME}/upload", Permission.ADMIN, VolumeUploadQuery, UploadedVolumes, "0.5"
)
