"""The dashboard's tables of secrets and of configs. They never show any data. Pure."""

from collections import defaultdict
from collections.abc import Sequence

from swarmlet.display.cells import NO_VALUE, Span
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.reads import ApiRead
from swarmlet.display.table import ColumnSpec, ListScope, TableSpec, age_column
from swarmlet.display.times import from_stamp
from swarmlet.model.api.docker.files import ApiFile
from swarmlet.model.dashboard import BoardRow


class FileRow(BoardRow, frozen=True):
    name: str
    file: ApiFile
    #: The names of the services that have it.
    users: tuple[str, ...]


def _users_cell(_: ClusterModel, row: FileRow) -> Span:
    return Span(" ".join(row.users)) if row.users else NO_VALUE


def file_table(noun: str) -> TableSpec[FileRow]:
    """Build the table of secrets or that of configs; ``noun`` is ``secret`` or ``config``."""
    read = ApiRead(f"/{noun}s", list[ApiFile])

    def file_rows(cluster: ClusterModel, _: ListScope) -> Sequence[FileRow]:
        users = defaultdict[str, set[str]](set)
        for service in cluster.services.values():
            for file_id in service.files:
                users[file_id].add(service.name)
            if noun == "secret":  # if it looked unused, the backups' password would be removed
                users[service.backup_secret].add(service.name)
        rows = []
        for file in cluster.answer(read) or ():
            names = tuple(sorted(users[file.id] | users[file.spec.name]))
            rows.append(FileRow(id=file.id, name=file.spec.name, file=file, users=names))
        return sorted(rows, key=lambda row: row.name)

    return TableSpec(
        name=f"{noun}s",
        columns=(
            ColumnSpec(noun.upper(), lambda _, r: Span(r.name, "bold"), 16, 64),
            age_column("AGE", lambda r: from_stamp(r.file.created_at), 1),
            ColumnSpec("USED BY", _users_cell, 16, 120, 2),
        ),
        rows=file_rows,
        words=lambda _, r: " ".join((r.name, *r.users)),
        severity=lambda *_: "",
        labels=lambda r: r.file.spec.labels,
        empty=f"no {noun}s: swarmlet {noun} create NAME FILE",
        source=lambda _: read,
    )
