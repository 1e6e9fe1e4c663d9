"""The part of ``system df`` that shows each node's free space, and what fills its disks."""

from collections.abc import Collection, Iterator, Mapping
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.services import list_services
from swarmlet.cli.common.silent_nodes import require_all_nodes, warn_of_silent_node
from swarmlet.cli.common.table import Column, TableRow, print_table, render_table
from swarmlet.client.api import RemoteError, if_route_is_unknown
from swarmlet.client.typed import ask
from swarmlet.display.disks import describe_owner, how_to_free, owner_size
from swarmlet.errors import FailedPrecondition
from swarmlet.model.api import usage
from swarmlet.model.api.usage import DiskOwnersQuery
from swarmlet.model.disks import DiskOwner, DiskReport, NodeDisk, NodeDisks
from swarmlet.model.quantities import format_bytes
from swarmlet.model.specs import ServiceSpec
from swarmlet.runtime.plain_text import one_line

COLUMNS: Final = (
    Column("NODE", "Node", 1),
    Column("DISK", "Disk", 2),
    Column("FREE", "Free"),
    Column("SIZE", "Size"),
    Column("USED BY", "Owner", 1),
)

#: The owners of each disk that are shown without ``--verbose``.
LARGEST: Final = 5

#: Tables leave out smaller owners.
LEAST_SIZE: Final = 1 << 20

#: Timeout in seconds for the answer. A manager gives a minute to each batch of nodes.
TIMEOUT: Final = 600.0

#: On a disk with few inodes left, tables also have the owners of this share of its inodes.
_MANY_FILES: Final = 0.01


def print_owners(app: App, node: str) -> None:
    """Print what takes up disk space on one node, or on all for "". Raises PartialFailure."""
    report = _fetch(app, DiskOwnersQuery(node, others=True))
    specs = _fetch_specs(app)
    if app.style == "table":
        print_table(app, COLUMNS, list(_table_rows(report)))
        _note_how_to_free(app, report, specs)
    else:
        print_table(app, COLUMNS, list(_all_rows(report, specs)))
    _warn(app, report)
    require_all_nodes(app, report.missing)


def note_largest_owners(app: App, *, named: Collection[str]) -> None:
    """Show the largest users of disk space on stderr, so that scripts read only one table.

    ``named`` are the missing nodes of which the caller warns.
    """
    try:
        report = _fetch(app, DiskOwnersQuery())
    except (RemoteError, FailedPrecondition) as error:
        app.warn(f"free space, logs and copies are not shown: {error.message}")
        return
    app.note("")
    for line in render_table(COLUMNS, list(_table_rows(report, LARGEST)), width=app.width()):
        app.note(line)
    app.note("\nswarmlet system df -v lists all, and says how to free it")
    _warn(app, report)
    for node in report.missing:
        if node.name not in named:
            warn_of_silent_node(app, node)


def _fetch(app: App, query: DiskOwnersQuery) -> DiskReport:
    too_old = FailedPrecondition(
        "the daemon runs an older release of swarmlet, which cannot measure what fills a disk",
        advice="swarmlet upgrade installs this release on all nodes",
    )
    client = app.client_with_timeout(timeout=TIMEOUT)
    with if_route_is_unknown(too_old), app.note_if_slow("reading the disks; up to a minute"):
        return ask(client, usage.DISK_OWNERS, query)


def _fetch_specs(app: App) -> dict[str, ServiceSpec]:
    """The specs by name, for the advice. Empty on an error: full disks must still be listed."""
    try:
        return {each.spec.name: each.spec for each in list_services(app, {"status": "false"})}
    except RemoteError:
        return {}


def _disks(report: DiskReport) -> Iterator[tuple[NodeDisks, NodeDisk]]:
    for node in report.nodes:
        for disk in node.disks:
            yield node, disk


def _shown_owners(disk: NodeDisk) -> list[DiskOwner]:
    """The owners of many files if inodes run out, the worst first; then those of many bytes."""
    crowded = [owner for owner in disk.owners if _has_many_files(disk, owner)]
    crowded.sort(key=lambda owner: -owner.files)
    large = (owner for owner in disk.owners if owner.size >= LEAST_SIZE or owner.is_partial)
    return [*crowded, *(owner for owner in large if owner not in crowded)]


def _has_many_files(disk: NodeDisk, owner: DiskOwner) -> bool:
    return disk.space.has_few_inodes and owner.files >= _MANY_FILES * disk.space.inodes


def _table_rows(report: DiskReport, limit: int | None = None) -> Iterator[TableRow]:
    """Yield a row for each user of disk space. Only a disk's first row describes the disk."""
    for node, disk in _disks(report):
        cells = [_owner_cells(disk, owner) for owner in _shown_owners(disk)[:limit]]
        first, *rest = cells or [{}]
        yield _disk_cells(node, disk) | first
        yield from rest


def _all_rows(report: DiskReport, specs: Mapping[str, ServiceSpec]) -> Iterator[TableRow]:
    for node, disk in _disks(report):
        for owner in disk.owners:
            yield {
                **_disk_cells(node, disk),
                **_owner_cells(disk, owner),
                "Owner": describe_owner(owner),
                "DiskBytes": str(disk.space.size),
                "FreeBytes": str(disk.space.free),
                "Bytes": str(owner.size),
                "Files": str(owner.files),
                "Partial": str(owner.is_partial).lower(),
                "Kind": owner.kind,
                "Name": owner.name,
                "Services": ",".join(owner.services),
                "ToFree": how_to_free(owner, node.name, specs),
            }


def _disk_cells(node: NodeDisks, disk: NodeDisk) -> dict[str, str]:
    free = f"{format_bytes(disk.space.free)} of {format_bytes(disk.space.size)}"
    return {"Node": node.name, "Disk": disk.space.path, "Free": free}


def _owner_cells(disk: NodeDisk, owner: DiskOwner) -> dict[str, str]:
    files = f" ({owner.files} files)" if _has_many_files(disk, owner) else ""
    return {"Size": owner_size(owner), "Owner": describe_owner(owner) + files}


def _note_how_to_free(app: App, report: DiskReport, specs: Mapping[str, ServiceSpec]) -> None:
    """Print how to free each kind of used disk space, with the largest item as an example."""
    owners = [(node, owner) for node, disk in _disks(report) for owner in _shown_owners(disk)]
    owners.sort(key=lambda pair: -pair[1].size)
    lines: dict[str, str] = {}
    for node, owner in owners:
        if advice := how_to_free(owner, node.name, specs):
            lines.setdefault(owner.kind, f"{describe_owner(owner)}: {advice}")
    if lines:
        app.note("\nTo free space:")
    for line in lines.values():
        app.note(f"  {one_line(line)}")


def _warn(app: App, report: DiskReport) -> None:
    for node in report.nodes:
        for warning in node.warnings:
            app.warn(f"{node.name}: {warning}")
    for node, disk in _disks(report):
        space = disk.space
        if any(owner.is_partial for owner in disk.owners):
            app.warn(
                f"{node.name}: not all files in {space.path} could be counted in time; what "
                'the sizes with + lack is in "everything else"'
            )
        if space.has_few_inodes:
            app.warn(f"{node.name}: {space.path} has room for {space.free_inodes} more files")
