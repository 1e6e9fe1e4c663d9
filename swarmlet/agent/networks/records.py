"""The forwarding records of this node: updated by managers, and saved for a boot without them."""

import stat
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.model.forwarding import ForwardingRecord, ForwardingTables, NetworkPolicy
from swarmlet.net.dns.files import with_encoded_tasks
from swarmlet.net.plan.planner import is_large
from swarmlet.rpc.core.messages import ForwardingUpdate
from swarmlet.runtime import fallback, log
from swarmlet.runtime.durable import OWNER_ONLY
from swarmlet.runtime.pacing import compute

R = TypeVar("R", bound=ForwardingRecord)


class ForwardingReceiver:
    """Assembles the forwarding tables from updates. An update applies after its last piece."""

    def __init__(self, tables: ForwardingTables | None = None) -> None:
        self.tables = tables or ForwardingTables()
        self._pieces: list[ForwardingUpdate] = []

    def apply(self, message: ForwardingUpdate) -> bool:
        """Add one piece of an update. Returns whether :attr:`tables` changed."""
        if message.full:
            self._pieces.clear()
        self._pieces.append(message)
        if message.last:
            pieces = self._pieces
            self._pieces = []
            self.tables = merge_tables(
                ForwardingTables() if pieces[0].full else self.tables, pieces
            )
        return message.last


def merge_tables(tables: ForwardingTables, pieces: Sequence[ForwardingUpdate]) -> ForwardingTables:
    return replace(
        tables,
        me=pieces[-1].me,
        data_port=pieces[-1].data_port,
        peers=_merge_table(tables.peers, [(p.peers, p.gone) for p in pieces]),
        networks=_merge_table(tables.networks, [(p.networks, p.gone) for p in pieces]),
        services=_merge_table(tables.services, [(p.services, p.gone) for p in pieces]),
        tasks=_merge_table(tables.tasks, [(p.tasks, p.gone) for p in pieces]),
    )


def _merge_table(
    table: dict[str, R], changes: Iterable[tuple[tuple[R, ...], tuple[str, ...]]]
) -> dict[str, R]:
    """Apply changed and removed records to a table, which is copied at most once."""
    new = table
    for changed, removed in changes:
        if new is table:
            if not changed and table.keys().isdisjoint(removed):
                continue
            new = table.copy()
        new.update({record.id: record for record in changed})
        for ident in removed:
            new.pop(ident, None)
    return new


# A node that boots without managers uses the records that it saved.

#: The version of the file format, stored in the first byte.
VERSION: Final = 1
FILE: Final = "forwarding"

#: The mode of a file whose policies are outdated. A full disk can still change a mode.
_OUTDATED: Final = stat.S_ISVTX | OWNER_ONLY
_CLOSED: Final = NetworkPolicy(sources=(), destinations=(), closes_host=True)


def has_new_policy(old: ForwardingTables, new: ForwardingTables) -> bool:
    """Whether a service that both tables know has got a policy, or another one."""
    services = () if old.services is new.services else new.services.values()
    return any(s.policy and s.policy != old.services.get(s.id, s).policy for s in services)


class ForwardingFile:
    """The file with this node's forwarding records. Its directory is created on first use."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE
        self._write_lock = trio.Lock()

    def load(self) -> ForwardingTables:
        """Read the saved forwarding tables; empty ones if the file is missing or damaged.

        If their policies are outdated, all services are closed.
        """
        try:
            raw = (path := fallback.locate(self._path)).read_bytes()
            if raw[:1] == bytes([VERSION]):
                tables = msgspec.msgpack.decode(raw[1:], type=ForwardingTables)
                if not path.stat().st_mode & stat.S_ISVTX:
                    return tables
                closed = {key: replace(s, policy=_CLOSED) for key, s in tables.services.items()}
                return replace(tables, services=closed)
        except FileNotFoundError:
            return ForwardingTables()
        except (OSError, msgspec.MsgspecError, ValueError) as exc:
            log.warning("forwarding-records-damaged", reason=str(exc))
        return ForwardingTables()

    async def save(self, tables: ForwardingTables) -> None:
        """Write the forwarding tables. Raises DiskFailed if they will not survive a boot."""
        async with self._write_lock:
            if is_large(tables):
                tables = await compute(partial(with_encoded_tasks, tables), is_long=True)
            data = bytes([VERSION]) + msgspec.msgpack.encode(tables)
            await trio.to_thread.run_sync(fallback.save, self._path, data)

    async def mark_outdated(self) -> None:
        """Note on the disk that a policy has changed since the file was written."""
        with suppress(OSError):
            await trio.Path(self._path).chmod(_OUTDATED)

    async def remove(self) -> None:
        """Delete the file, after any write in progress, which would recreate it."""
        async with self._write_lock:
            fallback.remove(self._path)
