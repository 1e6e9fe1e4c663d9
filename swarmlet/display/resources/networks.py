"""The dashboard's table of networks. Pure."""

from collections.abc import Sequence
from ipaddress import ip_network
from typing import Final

from swarmlet.display import amounts
from swarmlet.display.cells import Span
from swarmlet.display.cluster import ClusterModel, problems_of
from swarmlet.display.resources.problems import mark_of, note_of
from swarmlet.display.table import ColumnSpec, ListScope, TableSpec, count_column, numeric_column
from swarmlet.model.dashboard import NetworkRow
from swarmlet.model.problems import ClusterProblem, ProblemKind


def subnet_capacity(row: NetworkRow) -> int:
    """The number of addresses in a network's subnet; 0 if it has no valid subnet."""
    try:
        return ip_network(row.subnet, strict=False).num_addresses
    except ValueError:
        return 0


def _network_problems(cluster: ClusterModel, row: NetworkRow) -> Sequence[ClusterProblem]:
    return problems_of(cluster, ProblemKind.NETWORK_FULL, row.name)


def network_flags(_: ClusterModel, row: NetworkRow) -> Span:
    names = ("ingress", "internal", "attachable", "encrypted")
    return Span(", ".join(name for name in names if getattr(row, name)), "dim")


def _count_services(cluster: ClusterModel, row: NetworkRow) -> int:
    return sum(row.id in service.networks for service in cluster.services.values())


def network_rows(cluster: ClusterModel, _: ListScope) -> Sequence[NetworkRow]:
    return sorted(cluster.networks.values(), key=lambda row: row.name)


TABLE: Final[TableSpec[NetworkRow]] = TableSpec(
    name="networks",
    columns=(
        ColumnSpec("NETWORK", lambda _, r: Span(r.name, "bold"), 14, 40),
        ColumnSpec("SUBNET", lambda _, r: Span(r.subnet), 12, 24, 1),
        count_column("SERVICES", _count_services, 2),
        count_column("ADDRESSES", lambda _, r: r.taken, 3),
        numeric_column(
            "USED",
            lambda _, r: Span(amounts.format_percent(r.taken, subnet_capacity(r))),
            lambda _, r: r.taken / (subnet_capacity(r) or 1),
            rank=4,
        ),
        ColumnSpec("KIND", network_flags, 10, 40, 5),
    ),
    rows=network_rows,
    words=lambda c, r: f"{r.name} {r.subnet} {network_flags(c, r).text}",
    severity=lambda c, r: mark_of(_network_problems(c, r)),
    note=lambda c, r: note_of(_network_problems(c, r)),
    empty="no networks",
)
