"""The dashboard's tables of volumes with their copies, and of a volume's backups. Pure."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final

from swarmlet.display import amounts
from swarmlet.display.cells import NO_VALUE, Span
from swarmlet.display.cluster import ClusterModel, problems_of
from swarmlet.display.reads import ONCE, ApiRead
from swarmlet.display.resources.problems import mark_of
from swarmlet.display.table import ColumnSpec, ListScope, TableSpec, age_column
from swarmlet.display.times import from_stamp, local_time
from swarmlet.model.api.volume_operations import LIST_BACKUPS, VolumeBackup, VolumeBackupListing
from swarmlet.model.api.volumes import LIST_VOLUMES, ListedVolume, VolumeListing, VolumeProtection
from swarmlet.model.dashboard import BoardRow
from swarmlet.model.problems import ProblemKind
from swarmlet.model.volumes import unpaused
from swarmlet.runtime.clock import Instant

# --- volumes ------------------------------------------------------------------------------------


#: Without sizes, for which each engine would walk through all its volumes.
VOLUMES: Final = ApiRead.of(LIST_VOLUMES)


class VolumeRow(BoardRow, frozen=True):
    name: str
    volume: ListedVolume
    copies: tuple[ListedVolume, ...] = ()


def volume_rows(cluster: ClusterModel, _: ListScope) -> Sequence[VolumeRow]:
    """A row for each volume on each node. A copy is a part of its primary's row, if it has one."""
    listing = cluster.answer(VOLUMES) or VolumeListing()
    listed = listing.volumes
    primaries = {volume.name for volume in listed if volume.role == "primary"}
    copies = defaultdict[str, list[ListedVolume]](list)
    others = []
    for volume in sorted(listed, key=lambda v: (v.name, v.role != "primary", v.node)):
        if volume.role == "copy" and volume.name in primaries:
            copies[volume.name].append(volume)
        else:
            others.append(volume)
    return [
        VolumeRow(
            id=f"{volume.name} {volume.node_id} {volume.role}",
            name=volume.name,
            volume=volume,
            copies=tuple(copies[volume.name]) if volume.role == "primary" else (),
        )
        for volume in others
    ]


def volume_severity(cluster: ClusterModel, volume: ListedVolume) -> str:
    if volume.protection is None:
        return ""
    own = problems_of(cluster, ProblemKind.VOLUME_UNPROTECTED, volume.name)
    return mark_of(own or problems_of(cluster, "node", volume.node_id))


def _is_at_risk(cluster: ClusterModel, volume: ListedVolume) -> bool:
    is_listed = problems_of(cluster, ProblemKind.VOLUME_UNPROTECTED, volume.name)
    return bool(is_listed or volume.problems)


def volume_protection(cluster: ClusterModel, volume: ListedVolume) -> Span:
    """The protection status of a volume. Only existing copies count."""
    protection = volume.protection
    if protection is None:
        return Span("none" if volume.role == "local" else volume.role, "dim")
    mark = volume_severity(cluster, volume)
    if _is_at_risk(cluster, volume):
        return Span("at risk", mark)
    kinds = {"copied": protection.copied_at, "backed up": protection.backed_up_at}
    words = [word for word, stamp in kinds.items() if stamp]
    return Span(", ".join(words), mark or "good") if words else Span("no copy", "dim")


def volume_note(_: ClusterModel, row: VolumeRow) -> str:
    texts = (problem.line for problem in row.volume.problems)
    return " · ".join(filter(None, (row.volume.status, *texts, backup_mark(row.volume))))


def backup_mark(volume: ListedVolume) -> str:
    """Says that a volume's latest backup was made without a pause; "" if it was not."""
    mark = unpaused.NOTES.get(volume.protection.unpaused) if volume.protection else None
    return f"the latest backup was {mark}" if mark else ""


def _state_cell(cluster: ClusterModel, row: VolumeRow) -> Span:
    """The protection in one word, since other columns have the copies and the backup."""
    cell = volume_protection(cluster, row.volume)
    protection = row.volume.protection or VolumeProtection()
    if (protection.copied_at or protection.backed_up_at) and not _is_at_risk(cluster, row.volume):
        return Span("protected", cell.style)
    return cell


def _copies_cell(cluster: ClusterModel, row: VolumeRow) -> Span:
    """The node of each copy, with the age of its data."""
    texts = [f"{c.node} {amounts.age(from_stamp(c.updated_at), cluster.at)}" for c in row.copies]
    return Span(", ".join(texts)) if texts else NO_VALUE


def _protection_column(
    title: str, time_of: Callable[[VolumeProtection], str], rank: int
) -> ColumnSpec[VolumeRow]:
    """A column with the age of a volume's last backup or verification."""

    def done_at(row: VolumeRow) -> Instant:
        return from_stamp(time_of(row.volume.protection or VolumeProtection()))

    def cell(cluster: ClusterModel, row: VolumeRow) -> Span:
        if row.volume.protection is None:
            return NO_VALUE
        return Span(amounts.age(done_at(row), cluster.at) or "never")

    return age_column(title, done_at, rank)._replace(cell=cell)


def _node_cell(_: ClusterModel, row: VolumeRow) -> Span:
    return Span(row.volume.node)


def _services_cell(_: ClusterModel, row: VolumeRow) -> Span:
    return Span(" ".join(row.volume.services), "dim")


def _volume_words(_: ClusterModel, row: VolumeRow) -> str:
    return " ".join((row.name, row.volume.node, row.volume.role, *row.volume.services))


TABLE: Final[TableSpec[VolumeRow]] = TableSpec(
    name="volumes",
    columns=(
        ColumnSpec("VOLUME", lambda _, r: Span(r.name, "bold"), 18, 64, grows_first=True),
        ColumnSpec("NODE", _node_cell, 6, 24, 1),
        ColumnSpec("PROTECTION", _state_cell, 10, 10, 3),
        ColumnSpec("COPIES", _copies_cell, 22, 60, 2),
        _protection_column("BACKUP", lambda protection: protection.backed_up_at, 2),
        _protection_column("VERIFIED", lambda protection: protection.verified_at, 4),
        ColumnSpec("SERVICES", _services_cell, 12, 60, 5),
    ),
    rows=volume_rows,
    words=_volume_words,
    severity=lambda c, r: volume_severity(c, r.volume),
    note=volume_note,
    empty="no volumes",
    source=lambda _: VOLUMES,
)

# --- backups ------------------------------------------------------------------------------------


class BackupRow(BoardRow, frozen=True):
    backup: VolumeBackup


def _backups_of(scope: ListScope) -> ApiRead[VolumeBackupListing]:
    # Each answer reads the repository, whose provider may charge for that.
    return ApiRead.of(LIST_BACKUPS, name=scope.id).after(ONCE)


def _backup_rows(cluster: ClusterModel, scope: ListScope) -> Sequence[BackupRow]:
    """The backups of the volume named in ``scope``, the newest first."""
    listing = cluster.answer(_backups_of(scope)) or VolumeBackupListing()
    return [BackupRow(id=backup.id, backup=backup) for backup in reversed(listing.backups)]


def _created_at(row: BackupRow) -> Instant:
    return from_stamp(row.backup.created_at)


def _verified_at(row: BackupRow) -> Instant:
    return from_stamp(row.backup.verified_at)


def _saved_volumes(row: BackupRow) -> str:
    return " ".join(row.backup.volumes)


BACKUPS: Final[TableSpec[BackupRow]] = TableSpec(
    name="backups",
    columns=(
        ColumnSpec("BACKUP", lambda _, r: Span(r.id[:8], "bold"), 8),
        ColumnSpec(
            "TIME",
            lambda c, r: Span(local_time(c, _created_at(r))),
            8,
            20,
            key=lambda _, r: _created_at(r),
        ),
        age_column("AGE", _created_at, 1),
        age_column("VERIFIED", _verified_at, 1),
        ColumnSpec("VOLUMES", lambda _, r: Span(_saved_volumes(r)), 12, 80, 2),
    ),
    rows=_backup_rows,
    words=lambda _, r: f"{r.id} {_saved_volumes(r)}",
    severity=lambda *_: "",
    empty="no backups",
    source=_backups_of,
)
