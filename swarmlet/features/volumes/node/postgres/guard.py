"""Keeps one database's replication as the leader has instructed, even without managers.

The database's file of settings is the only record of the receivers for which commits wait. A term
leaves that file only when an order lacks it, unless its copy may not take over by itself.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec
import trio

from swarmlet.engine.client import Engine
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.postgres.folder import DataFolder
from swarmlet.features.volumes.node.postgres.sender import LogSender
from swarmlet.features.volumes.node.postgres.server import (
    PostgresServer,
    find_container,
    find_server,
)
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.volumes import postgres_settings
from swarmlet.model.volumes.databases import (
    DatabaseFinding,
    DatabaseOrder,
    DatabaseReport,
    LogReceiver,
    volume_of,
)
from swarmlet.rpc.nodes import NodeCalls
from swarmlet.runtime import log
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.setbacks import Setbacks
from swarmlet.runtime.wakeup import Wakeup

#: Seconds between two looks at the database's files, for its container, and at its settings.
_TICK: Final = 0.5
_SEARCH_EVERY: Final = 5.0
_EXAMINE_EVERY: Final = 60.0

#: Seconds for which a new server may refuse swarmlet; and one that may still run its first scripts.
_PATIENCE: Final = 30.0
_PATIENCE_WITHOUT_TCP: Final = 900.0

#: Seconds by which the end of a connection may come before that of its server.
_SETTLE: Final = 0.3

#: Seconds for which a daemon that stops tries to release the commits.
_EXIT_TIME: Final = 3.0

#: The first and the longest pause in seconds before a receiver is tried again.
_RETRY: Final = (0.5, 5.0)

_EXAMINATION: Final = """\
SELECT json_object_agg(name, setting) AS settings, pg_is_in_recovery() AS is_standby,
  bool_or(name = 'synchronous_standby_names' AND source = 'command line') AS has_fixed_standbys,
  EXISTS (SELECT FROM pg_db_role_setting
    WHERE 'synchronous_commit=remote_apply' = ANY (setconfig)) AS awaits_replay,
  (SELECT coalesce(max(pg_size_bytes(setting || CASE WHEN setting ~ 'B' THEN '' ELSE 'MB' END)), 0)
    >> 20 FROM pg_file_settings WHERE lower(name) = 'wal_keep_size'
    AND setting ~ '^[0-9]+ *([kMGT]B)?$') AS most_kept_log
FROM pg_settings WHERE name IN ('wal_level', 'max_wal_senders', 'max_replication_slots',
  'synchronous_commit', 'synchronous_standby_names')"""


class _Examination(msgspec.Struct):
    settings: dict[str, str]
    is_standby: bool
    has_fixed_standbys: bool
    awaits_replay: bool
    most_kept_log: int = 0

    def finding(self, path: str) -> DatabaseFinding:
        if self.is_standby:
            return DatabaseFinding(path, "it is a standby of another server")
        settings = self.settings
        if self.awaits_replay:  # for one user, or in one database
            settings = settings | {"synchronous_commit": "remote_apply"}
        obstacle = postgres_settings.obstacle_to_waiting(settings)
        if self.has_fixed_standbys:
            obstacle = postgres_settings.FIXED_STANDBYS
        return DatabaseFinding(path, postgres_settings.obstacle_to_log(settings), obstacle)


class DatabaseGuard:
    """Keeps one database connected to its copies' receivers, as the leader has ordered.

    ``on_change`` is called whenever :meth:`report` may have changed.
    """

    def __init__(
        self,
        engine: Engine,
        nodes: NodeCalls,
        storage: VolumeStorage,
        order: DatabaseOrder,
        on_change: Callable[[], None],
    ) -> None:
        self._engine = engine
        self._nodes = nodes
        self._storage = storage
        self.order = order
        self._on_change = on_change
        self._wakeup = Wakeup()
        self._settings_lock = trio.Lock()
        self._folder: DataFolder | None = None
        self._server: PostgresServer | None = None
        self._finding: DatabaseFinding | None = None
        #: The largest ``wal_keep_size`` in its files of settings, in MB, once it is known.
        self._most_kept_log: int | None = None
        #: The text of the settings that the running server is known to have been told of.
        self._loaded: str | None = None
        self._required: frozenset[int] | None = None
        self._complete: set[int] = set()
        self._lost: set[int] = set()
        self._setbacks: dict[int, Setbacks] = {}

    def follow(self, order: DatabaseOrder) -> None:
        if order != self.order:
            self.order = order
            self._wakeup.set()

    def report(self) -> DatabaseReport | None:
        """The report for the leader; None until the database's settings have been read."""
        if self._required is None:
            return None
        terms = {receiver.term for receiver in self.order.receivers}
        failures = {term: setbacks.lasting for term, setbacks in self._setbacks.items()}
        return DatabaseReport(
            finding=self._finding,
            required=self._required,
            complete=frozenset(self._complete & self._required - self._lost),
            lost=frozenset(self._lost & terms),
            failures={t: why for t, why in failures.items() if why},
        )

    async def folder(self) -> DataFolder:
        path = self.order.path
        self._folder = self._folder or DataFolder(await self._storage.folder(volume_of(path)), path)
        return self._folder

    async def run(self) -> None:
        searched_at = -math.inf
        while True:
            try:
                folder = await self.folder()
                await self._write_settings(folder)
                # The file spares the engine a question each tick while the service is stopped.
                may_run = await trio.to_thread.run_sync(folder.ready_server) is not None
                if may_run or trio.current_time() - searched_at > _SEARCH_EVERY:
                    searched_at = trio.current_time()
                    if server := await self._find_server(folder):
                        await self._guard(server)
            except (SwarmletError, OSError) as exc:
                log.debug("database-not-reached", volume=self.order.path, reason=str(exc))
            await self._pause()

    async def _pause(self) -> None:
        await self._wakeup.wait_until(trio.current_time() + _TICK)
        self._wakeup.clear()

    async def _find_server(self, folder: DataFolder) -> PostgresServer | None:
        order = self.order
        container = await find_container(self._engine, order.service_id, order.names)
        finding = container and container.finding(order.mounts)
        if container and finding and finding.path == order.path:
            self._note(None)
            return await find_server(self._engine, container, folder)
        self._note(finding)  # an update has given it another data folder
        return None

    def _note(self, finding: DatabaseFinding | None) -> None:
        if finding != self._finding:
            self._finding = finding
            self._on_change()

    async def _guard(self, server: PostgresServer) -> None:
        """Keep a server connected to its receivers for as long as it takes connections."""
        self._server = server
        self._loaded = None
        senders: dict[int, trio.CancelScope] = {}
        try:
            async with trio.open_nursery() as nursery:
                async with files.in_background(partial(self._examine_regularly, server)):
                    while await server.is_running():
                        self._follow_receivers(nursery, server, senders)
                        with suppress(SwarmletError, OSError):  # the next round tries again
                            await self._write_settings(server.folder)
                        await self._pause()
                # A server that stops may let its clients finish, so their receivers stay.
                for term in senders.keys() - (self._required or frozenset()):
                    senders[term].cancel()
        except BaseException:
            # The log travels through this daemon. Without it, only a failover would end the wait.
            self._lost.update(self._required or ())
            with trio.move_on_after(_EXIT_TIME, shield=True), suppress(SwarmletError, OSError):
                await self._write_settings(server.folder)
            raise
        finally:
            self._server = None
            self._note(None)  # the next server may have other settings

    def _follow_receivers(
        self, nursery: trio.Nursery, server: PostgresServer, senders: dict[int, trio.CancelScope]
    ) -> None:
        terms = {receiver.term for receiver in self.order.receivers}
        for term in senders.keys() - terms:
            senders.pop(term).cancel()
            self._setbacks.pop(term, None)
        self._complete &= terms
        self._lost &= terms
        for term in sorted(terms - senders.keys()):
            senders[term] = trio.CancelScope()
            nursery.start_soon(self._send_in_term, server, term, senders[term])

    # --- the settings ---------------------------------------------------------------------------

    async def _write_settings(self, folder: DataFolder, *added: int) -> None:
        """Update the list of receivers for which PostgreSQL's commits wait.

        The ``added`` ones join the list, and those that may be released leave it.
        """
        async with self._settings_lock:
            text = await trio.to_thread.run_sync(folder.read_settings)
            terms = postgres_settings.required_terms(text).union(added) & self._awaitable_terms()
            wanted = postgres_settings.with_settings(text, terms, keeps_log=self._keeps_log(text))
            if wanted != text:
                await trio.to_thread.run_sync(folder.write_settings, wanted)
            if terms != self._required:
                self._lost |= (self._required or frozenset()) - terms  # as after ALTER SYSTEM
                self._required = terms
                self._complete &= terms
                self._on_change()
            if self._server and wanted != self._loaded:
                await self._server.reload()
                self._loaded = wanted

    def _awaitable_terms(self) -> set[int]:
        return {
            receiver.term
            for receiver in self.order.receivers
            # If this node ended the wait for a copy that may take over, both could acknowledge.
            if receiver.may_take_over or receiver.term not in self._lost
        }

    def _keeps_log(self, text: str) -> bool:
        if not (self.order.receivers or self.order.saves_log):
            return False
        if self._most_kept_log is None:
            return postgres_settings.has_kept_log(text)
        return self._most_kept_log <= postgres_settings.KEPT_LOG  # a user's larger value stays

    async def _examine_regularly(self, server: PostgresServer) -> None:
        patience = _PATIENCE if server.file.has_tcp else _PATIENCE_WITHOUT_TCP
        deadline = trio.current_time() + patience
        backoff = Backoff(*_RETRY)
        was_examined = False
        while True:
            try:
                self._note(await self._examine(server))
            except (SwarmletError, OSError) as exc:
                # A later failure is more likely a lack of connections, and changes nothing.
                if not was_examined and trio.current_time() > deadline:
                    error = f"swarmlet cannot query it: {_reason_of(exc)}"
                    self._note(DatabaseFinding(self.order.path, error))
                await backoff.wait()
                continue
            was_examined = True
            if self._finding and self._finding.obstacle:
                self._lose(*(self._required or ()))
            await trio.sleep(_EXAMINE_EVERY)

    async def _examine(self, server: PostgresServer) -> DatabaseFinding:
        if (finding := server.container.finding(self.order.mounts)).error:
            return finding
        if obstacle := await files.in_own_thread(server.folder.obstacle):
            return DatabaseFinding(self.order.path, obstacle)
        async with server.session() as session:
            examination = await session.row(_EXAMINATION, _Examination)
        self._most_kept_log = examination.most_kept_log
        return examination.finding(self.order.path)

    # --- the receivers --------------------------------------------------------------------------

    def _receiver(self, term: int) -> LogReceiver | None:
        return next((each for each in self.order.receivers if each.term == term), None)

    def _lose(self, *terms: int) -> None:
        self._lost.update(terms)
        self._wakeup.set()
        self._on_change()

    async def _send_in_term(
        self, server: PostgresServer, term: int, scope: trio.CancelScope
    ) -> None:
        sender = LogSender(self._nodes, server, term, partial(self._require, server, term))
        backoff = Backoff(*_RETRY)
        with scope:
            while (receiver := self._receiver(term)) and await server.is_running():
                is_required = term in (self._required or ())
                try:
                    on_complete = partial(self._note_complete, term)
                    await sender.send(receiver, is_required=is_required, on_complete=on_complete)
                    reason = sender.earlier_ending or "the connection has ended"
                except (SwarmletError, OSError) as exc:
                    reason = _reason_of(exc)
                await trio.sleep(_SETTLE)
                # A database that stops has sent all of its log. Its copy must stay complete, or it
                # could not take over from a node that is switched off.
                if not await server.is_running():
                    return
                self._note_failure(receiver, reason)
                await backoff.wait()

    async def _require(self, server: PostgresServer, term: int) -> None:
        self._setbacks.pop(term, None)
        while self._finding != DatabaseFinding(self.order.path):  # noqa: ASYNC110 - rarely waits
            await trio.sleep(_TICK)
        await self._write_settings(server.folder, term)

    def _note_complete(self, term: int) -> None:
        self._complete.add(term)
        self._on_change()

    def _note_failure(self, receiver: LogReceiver, reason: str) -> None:
        if receiver.addr:
            self._setbacks.setdefault(receiver.term, Setbacks()).failed(reason)
        else:  # when its node is back, that must not count as a reason for a new snapshot
            self._setbacks.pop(receiver.term, None)
        if receiver.term in (self._required or ()):
            log.warning("database-receiver-lost", node=receiver.node_id, reason=reason)
            self._lose(receiver.term)
        self._on_change()


def _reason_of(exc: SwarmletError | OSError) -> str:
    return exc.message if isinstance(exc, SwarmletError) else exc.strerror or str(exc)
