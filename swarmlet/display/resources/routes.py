"""The dashboard's table of HTTP routes. Pure."""

from collections.abc import Sequence
from typing import Final

from swarmlet.display.cells import NO_VALUE, Span
from swarmlet.display.cluster import ClusterModel, problems_of
from swarmlet.display.resources.problems import mark_of, note_of
from swarmlet.display.table import ColumnSpec, ListScope, TableSpec, numeric_column
from swarmlet.model.dashboard import RouteRow
from swarmlet.model.https.requests import format_latency


def _error_rate(row: RouteRow) -> float:
    return min(1.0, row.errors / max(1, row.requests))


def route_severity(cluster: ClusterModel, row: RouteRow) -> str:
    return mark_of(problems_of(cluster, "service", _service_name(cluster, row)))


def _route_note(cluster: ClusterModel, row: RouteRow) -> str:
    return note_of(problems_of(cluster, "service", _service_name(cluster, row))) or row.problem


def _service_name(cluster: ClusterModel, row: RouteRow) -> str:
    service = cluster.services.get(row.service)
    return service.name if service else row.service


def _rate_cell(_: ClusterModel, row: RouteRow) -> Span:
    if row.rate is None:
        return Span("?", "dim")
    text = f"{row.rate:.1f}" if 0 < row.rate < 10 else f"{row.rate:.0f}"
    return Span(f"{text}+" if row.partial else text)


def _errors_cell(cluster: ClusterModel, row: RouteRow) -> Span:
    if not row.requests:
        return NO_VALUE
    rate = _error_rate(row)
    text = f"{100 * rate:.1f} %" if 0 < rate < 0.1 else f"{100 * rate:.0f} %"
    return Span(
        "<0.1 %" if 0 < rate < 0.001 else text, route_severity(cluster, row) if rate else ""
    )


def _latency_cell(milliseconds: int) -> Span:
    return Span(format_latency(milliseconds)) if milliseconds else NO_VALUE


def route_summary(cluster: ClusterModel, row: RouteRow) -> Span:
    """A route with its figures, as a line of its service's details."""
    parts = [f"{_rate_cell(cluster, row).text} req/s"]
    if row.requests:
        parts.append(f"{_errors_cell(cluster, row).text} errors")
    if row.p95:
        parts.append(f"p95 {format_latency(row.p95)}")
    text = f"{row.name} → {row.port}: {', '.join(parts)}"
    return Span(text, route_severity(cluster, row))


def route_rows(cluster: ClusterModel, scope: ListScope) -> Sequence[RouteRow]:
    """The rows of all routes, or of those of one service, sorted by name."""
    rows = (row for row in cluster.routes.values() if scope.id in {"", row.service})
    return sorted(rows, key=lambda row: row.name)


TABLE: Final[TableSpec[RouteRow]] = TableSpec(
    name="routes",
    columns=(
        ColumnSpec("ROUTE", lambda _, r: Span(r.name, "bold"), 16, 60, grows_first=True),
        ColumnSpec("SERVICE", lambda c, r: Span(_service_name(c, r)), 10, 40, 2),
        ColumnSpec("PORT", lambda _, r: Span(str(r.port)), 5, rank=8, right=True, wide=True),
        numeric_column("REQ/S", _rate_cell, lambda _, r: r.rate or 0, min_width=6, rank=1),
        numeric_column("ERRORS", _errors_cell, lambda _, r: _error_rate(r), min_width=7, rank=1),
        numeric_column("P50", lambda _, r: _latency_cell(r.p50), lambda _, r: r.p50, rank=6),
        numeric_column("P95", lambda _, r: _latency_cell(r.p95), lambda _, r: r.p95, rank=3),
        ColumnSpec("POINTS TO", lambda _, r: Span(r.points_to), 10, 24, 4),
        ColumnSpec("CERTIFICATE", lambda _, r: Span(r.certificate), 16, 50, 4),
        ColumnSpec(
            "OTHER NAMES", lambda _, r: Span(" ".join(r.aliases), "dim"), 12, 60, 7, wide=True
        ),
    ),
    rows=route_rows,
    words=lambda c, r: " ".join((r.name, *r.aliases, _service_name(c, r), r.certificate)),
    severity=route_severity,
    note=_route_note,
    empty="no routes",
)
