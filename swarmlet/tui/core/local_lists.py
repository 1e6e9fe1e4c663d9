"""The lists about the user's computer, not about the cluster. Pure.

Their rows are stored among the results of reads, under names that are no paths of the API.
"""

from typing import Final

from swarmlet.display.cells import Span
from swarmlet.display.reads import ApiRead
from swarmlet.display.table import ColumnSpec, TableSpec
from swarmlet.model.dashboard import BoardRow


class ContextRow(BoardRow, frozen=True):
    """A row in the dashboard's list of saved contexts; ``id`` is the context's name."""

    hosts: tuple[str, ...]
    description: str = ""
    is_shown: bool = False


CONTEXTS: Final = ApiRead("contexts", tuple[ContextRow, ...])

CONTEXT_TABLE: Final[TableSpec[ContextRow]] = TableSpec(
    name="contexts",
    columns=(
        ColumnSpec("CONTEXT", lambda _, r: Span(r.id, "bold"), 12, 40),
        ColumnSpec("SHOWN", lambda _, r: Span("now" if r.is_shown else "", "good"), 5, rank=1),
        ColumnSpec("HOSTS", lambda _, r: Span(" ".join(r.hosts)), 20, 90, 2),
        ColumnSpec("DESCRIPTION", lambda _, r: Span(r.description, "dim"), 11, 60, 3),
    ),
    rows=lambda cluster, _: cluster.answer(CONTEXTS) or (),
    words=lambda _, r: " ".join((r.id, *r.hosts, r.description)),
    severity=lambda *_: "",
    empty="no contexts: swarmlet context create NAME ssh://USER@HOST",
)


class ForwardRow(BoardRow, frozen=True):
    """A running ``swarmlet forward``. ``report`` is its line about the local address."""

    name: str
    report: str = ""
    warning: str = ""


FORWARDS: Final = ApiRead("forwards", tuple[ForwardRow, ...])

FORWARD_TABLE: Final[TableSpec[ForwardRow]] = TableSpec(
    name="forwards",
    columns=(ColumnSpec("FORWARD", lambda _, r: Span(r.report or f"to {r.name} …"), 20, 200),),
    rows=lambda cluster, _: cluster.answer(FORWARDS) or (),
    words=lambda _, r: f"{r.name} {r.report}",
    severity=lambda *_: "",
    note=lambda _, r: r.warning,
    empty="no port is forwarded: press F on a service",
)
