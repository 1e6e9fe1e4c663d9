"""The dashboard's table of the images that the cluster stores. Pure."""

from collections.abc import Sequence
from typing import Final

from swarmlet.display.amounts import short_bytes
from swarmlet.display.cells import NO_VALUE, Span
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.reads import ApiRead
from swarmlet.display.table import ColumnSpec, ListScope, TableSpec, age_column, numeric_column
from swarmlet.display.times import from_stamp
from swarmlet.model.api.images import LIST_IMAGES, ListedImage
from swarmlet.model.dashboard import MARK_LENGTH, BoardRow
from swarmlet.runtime.clock import Instant

IMAGES: Final = ApiRead.of(LIST_IMAGES)


class ImageRow(BoardRow, frozen=True):
    """One tag of an image. Without a tag, ``name`` has the digest."""

    name: str
    image: ListedImage


def image_rows(cluster: ClusterModel, _: ListScope) -> Sequence[ImageRow]:
    rows: list[ImageRow] = []
    images = cluster.answer(IMAGES) or ()
    for image in images:
        names = image.tagged_names or [f"{image.repository}@{image.digest}"]
        rows += (ImageRow(id=name, name=name, image=image) for name in names)
    return sorted(rows, key=lambda row: row.name)


def _name_cell(_: ClusterModel, row: ImageRow) -> Span:
    if row.image.tags:
        return Span(row.name, "bold")
    return Span(f"{row.image.repository}@{row.image.digest.partition(':')[2][:MARK_LENGTH]}")


def _copy_count(row: ImageRow) -> int:
    return sum(node.up for node in row.image.nodes)


def _severity(_: ClusterModel, row: ImageRow) -> str:
    """Mark an image with a warning only if no node has it, since missing copies are made again."""
    return "" if _copy_count(row) else "warn"


def _copies_cell(cluster: ClusterModel, row: ImageRow) -> Span:
    return Span(f"{_copy_count(row)}/{row.image.wanted_copies}", _severity(cluster, row))


def _nodes_cell(_: ClusterModel, row: ImageRow) -> Span:
    names = (node.hostname if node.up else f"{node.hostname} (down)" for node in row.image.nodes)
    return Span(", ".join(sorted(names)), "dim")


def _users_cell(_: ClusterModel, row: ImageRow) -> Span:
    return Span(" ".join(row.image.services)) if row.image.services else NO_VALUE


def _size(row: ImageRow) -> int:
    return row.image.size


def _pushed_at(row: ImageRow) -> Instant:
    return from_stamp(row.image.pushed_at)


def _words(_: ClusterModel, row: ImageRow) -> str:
    return f"{row.name} {' '.join(row.image.services)}"


TABLE: Final[TableSpec[ImageRow]] = TableSpec(
    name="images",
    columns=(
        ColumnSpec("IMAGE", _name_cell, 16, 70, end=True),
        numeric_column(
            "SIZE", lambda _, r: Span(short_bytes(_size(r))), lambda _, r: _size(r), rank=1
        ),
        numeric_column("COPIES", _copies_cell, lambda _, r: _copy_count(r), min_width=6, rank=1),
        age_column("AGE", _pushed_at, 2),
        ColumnSpec("USED BY", _users_cell, 16, 60, 3),
        ColumnSpec("NODES", _nodes_cell, 20, 60, 4),
    ),
    rows=image_rows,
    words=_words,
    severity=_severity,
    note=lambda _, r: "" if _copy_count(r) else "no node that has it is up",
    empty="the cluster stores no images: swarmlet image push IMAGE",
    source=lambda _: IMAGES,
)
