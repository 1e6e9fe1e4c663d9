"""What is shown of stacks: a stack is the services that carry its name. Pure."""

from collections.abc import Sequence
from itertools import groupby
from operator import attrgetter
from typing import Final

from swarmlet.clock import Instant
from swarmlet.model.board import Row, ServiceRow, Usage
from swarmlet.tui import amounts, services
from swarmlet.tui.cluster import NOTHING, Cluster
from swarmlet.tui.table import Column, Scope, Table, figure
from swarmlet.tui.text import Span


class StackRow(Row, frozen=True):
    """A stack, of which ``id`` is the name."""

    services: tuple[ServiceRow, ...]
    created: Instant


def rows(cluster: Cluster, scope: Scope) -> Sequence[StackRow]:
    """Stacks by name."""
    del scope
    stacked = sorted((s for s in cluster.services.values() if s.stack), key=attrgetter("stack"))
    found = []
    for name, group in groupby(stacked, attrgetter("stack")):
        own = tuple(group)
        found.append(StackRow(id=name, services=own, created=min(one.created for one in own)))
    return found


def level(cluster: Cluster, row: StackRow) -> str:
    """That of the service that is worst off."""
    levels = {services.level(cluster, one) for one in row.services}
    return "bad" if "bad" in levels else "warn" if "warn" in levels else ""


def _services(cluster: Cluster, row: StackRow) -> Span:
    fine = sum(services.has_all_tasks(cluster, one) for one in row.services)
    style = level(cluster, row) or ("good" if fine == len(row.services) else "busy")
    return Span(f"{fine}/{len(row.services)}", style)


def _tasks(cluster: Cluster, row: StackRow) -> Span:
    there = sum(services.done(cluster, one) for one in row.services)
    return Span(f"{there}/{sum(one.wanted for one in row.services)}")


def _usage(cluster: Cluster, row: StackRow) -> Usage:
    return sum((services.usage(cluster, one) for one in row.services), NOTHING)


def _note(cluster: Cluster, row: StackRow) -> str:
    notes = [(one.name, services.note(cluster, one)) for one in row.services]
    return next((f"{name}: {text}" for name, text in notes if text), "")


TABLE: Final[Table] = Table(
    name="stacks",
    columns=(
        Column("STACK", lambda _, r: Span(r.id, "bold"), 12, 40),
        figure("SERVICES", _services, lambda _, r: len(r.services), least=8, rank=1),
        figure("TASKS", _tasks, lambda _, r: sum(s.wanted for s in r.services), least=9, rank=2),
        figure(
            "CPU",
            lambda c, r: Span(amounts.cores(_usage(c, r).cpu)),
            lambda c, r: _usage(c, r).cpu,
            least=7,
            rank=3,
        ),
        figure(
            "MEM",
            lambda c, r: Span(amounts.amount(_usage(c, r).memory)),
            lambda c, r: _usage(c, r).memory,
            rank=3,
        ),
        Column(
            "AGE",
            lambda c, r: Span(amounts.age(r.created, c.at)),
            6,
            rank=4,
            right=True,
            key=lambda _, r: -r.created,
        ),
    ),
    rows=rows,
    words=lambda _, r: f"{r.id} {' '.join(one.name for one in r.services)}",
    level=level,
    note=_note,
    empty="no stacks yet: swarmlet stack deploy -c FILE NAME",
)
