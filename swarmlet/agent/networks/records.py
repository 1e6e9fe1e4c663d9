"""The forwarding records of this node: updated by managers, and saved for a boot without them."""

from pathlib import Path
from typing import Final, TypeVar

import msgspec
import structlog
import trio
from msgspec.structs import replace

from swarmlet import durable
from swarmlet.model.forwarding import ForwardingRecord, ForwardingTables
from swarmlet.rpc.core.messages import ForwardingUpdate

log = structlog.get_logger(__name__)


# --- records ------------------------------------------------------------------------------------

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


# --- the file -----------------------------------------------------------------------------------
# A node that boots without managers forwards by the records that it saved.

#: Version of the file's form: its first byte.
VERSION: Final = 1
FILE: Final = "forwarding"


class ForwardingFile:
    """The file, in a directory that is made when it is first needed."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE
        self._write_lock = trio.Lock()

    def load(self) -> ForwardingTables:
        """What was kept; nothing if it is not there or damaged: managers will say it again."""
        try:
            raw = self._path.read_bytes()
            if raw[:1] == bytes([VERSION]):
                return msgspec.msgpack.decode(raw[1:], type=ForwardingTables)
        except FileNotFoundError:
            return ForwardingTables()
        except (OSError, msgspec.MsgspecError, ValueError) as exc:
            log.warning("forwarding-damaged", reason=str(exc))
        return ForwardingTables()

    async def save(self, tables: ForwardingTables) -> None:
        """Keep this. Raises DiskFailed."""
        data = bytes([VERSION]) + msgspec.msgpack.encode(tables)
        async with self._write_lock:
            await trio.to_thread.run_sync(durable.save_private_file, self._path, data)

    async def remove(self) -> None:
        """Keep nothing any more. A write that is under way would bring the file back."""
        async with self._write_lock:
            self._path.unlink(missing_ok=True)
