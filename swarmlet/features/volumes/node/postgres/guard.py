"""Keeps one database's replication as the leader has instructed, even without managers.

The database's file of settings is the only record of the receivers for which commits wait. A term
leaves that file only when an order lacks it, unless its copy may not take over by itself.
What the server has made of that file is read back from it.
"""

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from swarmlet.engine.client import Engine
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.postgres.examiner import Examiner, client_sessions
from swarmlet.features.volumes.node.postgres.folder import DataFolder
from swarmlet.features.volumes.node.postgres.sender import LogSender
from swarmlet.features.volumes.node.postgres.server import (
    PostgresServer,
    SqlSession,
    find_container,
    find_server,
    may_write,
)
from swarmlet.features.volumes.node.storage import VolumeStorage
from swarmlet.model.volumes import postgres_examination, postgres_settings
from swarmlet.model.volumes.databases import (
    DatabaseFinding,
    DatabaseOrder,
    DatabaseReport,
    LogReceiver,
    ServerSetup,
    volume_of,
)
from swarmlet.model.volumes.postgres_examination import Examination, UnfitPeriod
from swarmlet.model.volumes.postgres_findings import ServerFindings
from swarmlet.rpc.nodes import NodeCalls
from swarmlet.runtime import log
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.setbacks import Setbacks
from swarmlet.runtime.wakeup import Wakeup

#: Seconds between two looks at the database's files, and for its container.
_TICK: Final = 0.5
_SEARCH_EVERY: Final = 5.0

#: Seconds between two searches for unlogged tables, which list all of the database's files.
_LIST_EVERY: Final = 20.0

#: Seconds before a server that has not taken its settings is told again.
_REMIND_AFTER: Final = 5.0

#: Seconds for which a server may refuse swarmlet; and one that may still run its first scripts.
_PATIENCE: Final = 30.0
_PATIENCE_WITHOUT_TCP: Final = 900.0

#: Seconds by which the end of a connection may come before that of its server.
_SETTLE: Final = 0.3

#: Seconds for which a daemon that stops tries to release the commits.
_EXIT_TIME: Final = 3.0

#: The first and the longest pause in seconds before a receiver is tried again.
_RETRY: Final = (0.5, 5.0)

_LOGIN_HINT: Final = (
    "swarmlet logs in with POSTGRES_PASSWORD, so give that variable the present password"
)


class _Stream(NamedTuple):
    """The log for the receiver of a term, and the term under whose name the server knows it."""

    term: int
    named: int

    @property
    def is_own(self) -> bool:
        return self.term == self.named


class DatabaseGuard:
    """Keeps one database connected to its copies' receivers, as the leader has ordered.

    ``on_change`` is called whenever :meth:`report` may have changed. ``unfit_periods`` must
    outlast the daemon, as the sessions that began in them do; ``save`` is called when they change.
    """

    def __init__(
        self,
        engine: Engine,
        nodes: NodeCalls,
        storage: VolumeStorage,
        order: DatabaseOrder,
        on_change: Callable[[], None],
        save: Callable[[], Awaitable[None]],
    ) -> None:
        self._engine = engine
        self._nodes = nodes
        self._storage = storage
        self.order = order
        self._on_change = on_change
        self.unfit_periods: list[UnfitPeriod] = []
        self._save = save
        #: Notified when a server has ceased to take commits.
        self.server_stops = Wakeup()
        self._wakeup = Wakeup()
        self._settings_lock = trio.Lock()
        self._folder: DataFolder | None = None
        self._server: PostgresServer | None = None
        self._finding: DatabaseFinding | None = None
        self._findings = ServerFindings()
        self._examiner: Examiner | None = None
        #: Since when the server could not be examined.
        self._failing_since = math.inf
        #: The ``wal_keep_size`` that the user's own lines give, in MB, once it is known.
        self._users_kept_log: float | None = None
        #: The text of the settings that the running server is known to have been told of.
        self._loaded: str | None = None
        self._told_at = -math.inf
        self._listed_at = -math.inf
        #: The terms in the file of settings.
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
        required = self._required
        setup = None
        if self._server and (examination := self._findings.latest):
            required &= examination.awaited_terms  # a line in a file makes no commit wait
            setup = ServerSetup(
                digest=examination.setup(self._server.container.image_id),
                started_at=self._server.file.started_at,
                extension_settings=examination.extension_settings,
            )
        return DatabaseReport(
            finding=self._finding,
            setup=setup,
            required=required,
            complete=frozenset(self._complete & required - self._lost),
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
        senders: dict[_Stream, trio.CancelScope] = {}
        try:
            async with trio.open_nursery() as nursery:
                async with files.in_background(partial(self._examine_regularly, server)):
                    while await server.is_running():
                        self._follow_receivers(nursery, server, senders)
                        with suppress(SwarmletError, OSError):  # the next round tries again
                            await self._write_settings(server.folder)
                        await self._pause()
                self.server_stops.notify()
                # A server that stops may let its clients finish, so their receivers stay.
                for stream, scope in senders.items():
                    if stream.is_own and stream.term not in (self._required or ()):
                        scope.cancel()
        except BaseException:
            # The log travels through this daemon. Without it, only a failover would end the wait.
            self._lost.update(self._required or ())
            with trio.move_on_after(_EXIT_TIME, shield=True), suppress(SwarmletError, OSError):
                await self._write_settings(server.folder)
            raise
        finally:
            self._server = None
            self._examiner = None
            self._findings = ServerFindings()
            self._note(None)  # the next server may have other settings

    def _follow_receivers(
        self,
        nursery: trio.Nursery,
        server: PostgresServer,
        senders: dict[_Stream, trio.CancelScope],
    ) -> None:
        terms = {receiver.term for receiver in self.order.receivers}
        stand_ins = self._findings.stand_ins(terms)
        streams = {_Stream(term, stand_ins.get(term, term)) for term in terms}
        for stream in senders.keys() - streams:
            senders.pop(stream).cancel()
            self._setbacks.pop(stream.term, None)
        self._complete &= terms
        self._lost &= terms
        for stream in sorted(streams - senders.keys()):
            senders[stream] = trio.CancelScope()
            nursery.start_soon(self._send_in_term, server, stream, senders[stream])

    # --- the settings ---------------------------------------------------------------------------

    async def _write_settings(self, folder: DataFolder, *added: int) -> None:
        """Update the list of receivers for which PostgreSQL's commits wait.

        The ``added`` ones join the list, and those that may be released leave it.
        """
        async with self._settings_lock:
            text = await trio.to_thread.run_sync(folder.read_settings)
            written = postgres_settings.written_terms(text)
            terms = written.union(added) & self._awaitable_terms()
            wanted = postgres_settings.with_settings(text, terms, keeps_log=self._keeps_log(text))
            # Without a server, only the wait is taken out: a plain container could not commit.
            is_needed = wanted != text if self._server else terms != written
            if is_needed and await self._may_write(folder):
                await trio.to_thread.run_sync(folder.change_settings, text, wanted)
                text = wanted
            else:
                terms &= written
            if terms != self._required:
                self._lost |= (self._required or frozenset()) - terms  # as after ALTER SYSTEM
                self._required = terms
                self._complete &= terms
                self._on_change()
            if self._server and text != self._loaded:
                await self._server.reload()
                self._loaded = text
                self._told_at = trio.current_time()
                if self._examiner:
                    self._examiner.hurry()

    async def _may_write(self, folder: DataFolder) -> bool:
        if not await trio.to_thread.run_sync(folder.has_settings):
            return False
        if self._server and await self._server.is_running():
            return True  # without the engine, which must not hold up the release of commits
        return await may_write(self._engine, self._storage, self.order.service_id, folder)

    def _awaitable_terms(self) -> set[int]:
        return {
            receiver.term
            for receiver in self.order.receivers
            # If this node ended the wait for a copy that may take over, both could acknowledge.
            if receiver.may_take_over or receiver.term not in self._lost
        }

    @property
    def _needs_log(self) -> bool:
        return bool(self.order.receivers or self.order.saves_log)

    def _keeps_log(self, text: str) -> bool:
        if not self._needs_log:
            return False
        if self._users_kept_log is None:
            return postgres_settings.has_kept_log(text)
        return self._users_kept_log <= postgres_settings.KEPT_LOG  # a user's larger value stays

    # --- reading them back ----------------------------------------------------------------------

    async def _examine_regularly(self, server: PostgresServer) -> None:
        self._examiner = examiner = Examiner(server, partial(self._take, server))
        self._failing_since = math.inf
        backoff = Backoff(*_RETRY)
        while True:
            try:
                await examiner.run_session()
                backoff.reset()
            except (SwarmletError, OSError) as exc:
                self._note_unexamined(server, _reason_of(exc))
            await backoff.wait()

    async def _error_of_place(self, server: PostgresServer) -> str:
        """Why a server's container or its folder rules out the protection; "" if neither does."""
        if error := server.container.finding(self.order.mounts).error:
            return error
        with suppress(FileNotFoundError):  # a tablespace has just been dropped
            return await trio.to_thread.run_sync(server.folder.obstacle)
        return ""

    def _note_unexamined(self, server: PostgresServer, reason: str) -> None:
        now = trio.current_time()
        self._failing_since = min(self._failing_since, now)
        patience = _PATIENCE if server.file.has_tcp else _PATIENCE_WITHOUT_TCP
        if now - self._failing_since > patience:  # its settings may have changed in any way
            hint = f"; {_LOGIN_HINT}" if "password" in reason else ""
            error = f"swarmlet cannot query it: {reason}{hint}"
            self._note_examined(DatabaseFinding(self.order.path, error))

    async def _take(
        self, server: PostgresServer, examination: Examination, session: SqlSession
    ) -> None:
        error = await self._error_of_place(server)
        earlier = self._findings.latest
        periods = postgres_examination.unfit_periods(
            self.unfit_periods, examination, earlier.at if earlier else 0
        )
        if any(period.until for period in periods):
            periods = postgres_examination.still_felt(periods, await client_sessions(session))
        has_file = await trio.to_thread.run_sync(server.folder.has_settings)
        if not examination.rejection:  # else the server may have left some files unread
            self._users_kept_log = examination.users_kept_log
        keeps_log = has_file and self._needs_log
        now = trio.current_time()
        self._findings.add(examination, self._required or (), now, keeps_log=keeps_log)
        if self._findings.ignored and now - self._told_at > _REMIND_AFTER:
            self._loaded = None  # as when the user has mended a file, but has not reloaded
            self._wakeup.set()
        path = self.order.path
        finding = self._findings.finding(path, periods, keeps_log=keeps_log, has_file=has_file)
        has_unlogged = await self._has_unlogged_tables(server)
        finding = replace(finding, error=error or finding.error, has_unlogged=has_unlogged)
        self._note_examined(finding)
        self._failing_since = math.inf
        self._on_change()  # its terms or its setup may be new
        if periods != self.unfit_periods:
            self.unfit_periods = periods
            await self._save()

    async def _has_unlogged_tables(self, server: PostgresServer) -> bool:
        if self._finding and trio.current_time() - self._listed_at < _LIST_EVERY:
            return self._finding.has_unlogged
        self._listed_at = trio.current_time()
        return await files.in_own_thread(server.folder.has_unlogged_tables)

    def _note_examined(self, finding: DatabaseFinding) -> None:
        self._note(finding)
        if finding.error or finding.obstacle:
            self._lose(*(self._required or ()))

    # --- the receivers --------------------------------------------------------------------------

    def _receiver(self, term: int) -> LogReceiver | None:
        return next((each for each in self.order.receivers if each.term == term), None)

    def _lose(self, *terms: int) -> None:
        self._lost.update(terms)
        self._wakeup.set()
        self._on_change()

    async def _send_in_term(
        self, server: PostgresServer, stream: _Stream, scope: trio.CancelScope
    ) -> None:
        term = stream.term
        require = partial(self._require, server, term) if stream.is_own else None
        sender = LogSender(self._nodes, server, stream.named, require)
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
        while True:
            finding = self._finding
            if finding and not (finding.error or finding.obstacle):
                await self._write_settings(server.folder, term)
                if term in (self._required or ()):
                    return
            await trio.sleep(_TICK)

    def _note_complete(self, term: int) -> None:
        self._complete.add(term)
        if self._examiner:
            self._examiner.hurry()  # the report has only the terms that an examination has seen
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
