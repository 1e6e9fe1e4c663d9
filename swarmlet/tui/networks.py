"""What is shown of networks. Pure."""

from collections.abc import Sequence
from ipaddress import ip_network
from typing import Final

from swarmlet.model.board import NetworkRow
from swarmlet.tui import amounts
from swarmlet.tui.cluster import ClusterModel
from swarmlet.tui.table import ColumnSpec, ListScope, TableSpec, figure
from swarmlet.tui.text import Span

#: Share of taken addresses above which somebody should think of another subnet.
FULL: Final = 0.9


def room(row: NetworkRow) -> int:
    """Addresses of its subnet; 0 where that is not known."""
    try:
        return ip_network(row.subnet, strict=False).num_addresses
    except ValueError:
        return 0


def level(_: ClusterModel, row: NetworkRow) -> str:
    """``warn`` when hardly an address is left."""
    return "warn" if row.taken > FULL * room(row) > 0 else ""


def kind(_: ClusterModel, row: NetworkRow) -> Span:
    """What is special about it."""
    names = ("ingress", "internal", "attachable", "encrypted")
    return Span(", ".join(name for name in names if getattr(row, name)), "dim")


def _services(cluster: ClusterModel, row: NetworkRow) -> int:
    return sum(row.id in service.networks for service in cluster.services.values())


def rows(cluster: ClusterModel, scope: ListScope) -> Sequence[NetworkRow]:
    """Networks by name."""
    del scope
    return sorted(cluster.networks.values(), key=lambda row: row.name)


TABLE: Final[TableSpec] = TableSpec(
    name="networks",
    columns=(
        ColumnSpec("NETWORK", lambda _, r: Span(r.name, "bold"), 14, 40),
        ColumnSpec("SUBNET", lambda _, r: Span(r.subnet), 12, 24, 1),
        figure("SERVICES", lambda c, r: Span(str(_services(c, r))), _services, min_width=8, rank=2),
        figure(
            "ADDRESSES", lambda _, r: Span(str(r.taken)), lambda _, r: r.taken, min_width=9, rank=3
        ),
        figure(
            "USED",
            lambda _, r: Span(amounts.share(r.taken, room(r))),
            lambda _, r: r.taken / (room(r) or 1),
            rank=4,
        ),
        ColumnSpec("KIND", kind, 10, 40, 5),
    ),
    rows=rows,
    words=lambda c, r: f"{r.name} {r.subnet} {kind(c, r).text}",
    level=level,
    empty="no networks",
)
