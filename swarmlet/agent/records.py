"""What this node forwards by, as managers tell it in pieces: pure."""

from typing import TypeVar

from msgspec.structs import replace

from swarmlet.model.forwarding import ForwardingRecord, ForwardingTables
from swarmlet.rpc.core.messages import ForwardingUpdate

R = TypeVar("R", bound=ForwardingRecord)


class ForwardingReceiver:
    """The tables so far. A change counts when its last piece is there."""

    def __init__(self, tables: ForwardingTables | None = None) -> None:
        self.tables = tables or ForwardingTables()
        self._next: ForwardingTables | None = None

    def apply(self, message: ForwardingUpdate) -> bool:
        """Take in one message; returns whether :attr:`tables` changed."""
        base = ForwardingTables() if message.full else self._next or self.tables
        self._next = merge_tables(base, message)
        if message.last:
            self.tables, self._next = self._next, None
        return message.last


def merge_tables(tables: ForwardingTables, message: ForwardingUpdate) -> ForwardingTables:
    """The tables with a message's changes."""
    removed = message.gone
    return replace(
        tables,
        me=message.me,
        data_port=message.data_port,
        peers=_merge_table(tables.peers, message.peers, removed),
        networks=_merge_table(tables.networks, message.networks, removed),
        services=_merge_table(tables.services, message.services, removed),
        tasks=_merge_table(tables.tasks, message.tasks, removed),
    )


def _merge_table(
    table: dict[str, R], changed: tuple[R, ...], removed: tuple[str, ...]
) -> dict[str, R]:
    if not changed and not any(ident in table for ident in removed):
        return table
    new = table | {record.id: record for record in changed}
    for ident in removed:
        new.pop(ident, None)
    return new
