"""The PostgreSQL in a task's container, with clients that commit as long as it lets them."""

import contextvars
import json
import re
from contextlib import suppress
from typing import NamedTuple

import msgspec
import trio
from swarmlet.errors import FailedPrecondition
from swarmlet.runtime.clock import SECOND
from swarmlet.runtime.wakeup import Wakeup

from tests.sim.cluster.postgres.data import (
    LABEL,
    SEGMENT,
    SETTINGS,
    Damaged,
    Data,
    format_position,
    segment_name,
    start_of,
)

#: The number of clients, and the mean seconds between two of their commits.
CLIENTS = 4
COMMIT_EVERY = 0.4

_PID_FILE = "postmaster.pid"

#: The user's own file of settings, and a name that makes the server reject all of its files.
USERS_SETTINGS = "postgresql.conf"
TYPO = "work_men"


class Commit(NamedTuple):
    number: int
    #: The end of its record in the log.
    position: int
    begun_at: float


class Standby:
    """What a server knows of one connected receiver."""

    def __init__(self, name: str, position: int) -> None:
        self.name, self.sent, self.flushed = name, position, 0
        self.state = "catchup"


async def send_line(socket, *values) -> None:
    await socket.send_all(json.dumps(values).encode() + b"\n")


class Lines:
    """The messages that arrive on a socket, until its end."""

    def __init__(self, socket) -> None:
        self._socket, self._unread = socket, b""

    def __aiter__(self):
        return self

    async def __anext__(self) -> list:
        while b"\n" not in self._unread:
            if not (data := await self._socket.receive_some()):
                raise StopAsyncIteration
            self._unread += data
        line, _, self._unread = self._unread.partition(b"\n")
        return json.loads(line)


class Server:
    """One run of a container. It goes on while its node has no daemon."""

    def __init__(self, database, machine, container: dict) -> None:
        self.machine, self.container = machine, container
        self.state = "starting"
        self.data = Data(machine.engine.folder(container["Mounts"][0]["Name"]), machine.engine.disk)
        self.waiting: list[Commit] = []
        self.standbys: list[Standby] = []
        #: Its open sessions that hold the log for a backup.
        self.backups: set[Session] = set()
        self.settings: dict[str, str] = {}
        #: The sessions of clients with ``synchronous_commit = local``: when each began.
        self.hasty_sessions: list[float] = []
        #: Whether a database has that setting for its new sessions.
        self.has_hasty_database = False
        self.takes_password = True
        self._database, self._rng = database, database.world.rng
        self._started_at = machine.wall_clock() // SECOND
        #: Whether commits wait at all. The checkpointer sets this, some time after a reload.
        self._waits = False
        self._has_more_log = Wakeup()
        self._life, self._service = trio.CancelScope(), trio.CancelScope()
        self._nursery: trio.Nursery | None = None
        self._read_settings()
        # Not in the context of the daemon that has started the container.
        contextvars.Context().run(database.world.nursery.start_soon, self._run)

    def __repr__(self) -> str:
        return f"the database on {self.machine}"

    @property
    def awaited(self) -> list[str]:
        """The names of the receivers for which a commit waits."""
        names = self.settings.get("synchronous_standby_names", "")
        return re.findall(r"\w+(?=[,)])", names) if self._waits else []

    async def sleep(self, seconds: float) -> None:
        await trio.sleep(seconds)
        while self.machine.stall:  # noqa: ASYNC110
            await trio.sleep(0.1)

    # Its start and its end.

    async def _run(self) -> None:
        engine = self.machine.engine
        with self._life:
            with self._service:
                if before_start := self._database.before_start:
                    await before_start(self)
                    self._read_settings()
                if not self._open():
                    engine.end(self.container["Id"], 1)
                    return
                await self.sleep(self._rng.uniform(*self._database.start_seconds))
                async with trio.open_nursery() as self._nursery:
                    self._set_state("ready")
                    self._follow_settings()
                    await self._commit_regularly()
            await self.sleep(self._rng.uniform(0.1, 2.0))
            self.data.remove(_PID_FILE)
            engine._stopped(self.container, 0)

    def _open(self) -> bool:
        if self._life.cancel_called:
            return True
        try:
            if self.data.exists():
                self.data.recover()
                self.data.checkpoint()
                self.data.remove(LABEL)
            else:
                self.data.create(self._rng.getrandbits(32))
        except Damaged as error:
            self._database.world.checks.fail(31, f"{self} cannot start: {error}")
            return False
        self._set_state(self.state)
        return True

    def _set_state(self, state: str) -> None:
        self.state = state
        self.data.write(_PID_FILE, f"1\n/data\n{self._started_at}\n5432\n/run\n*\n0\n{state}\n")

    def shut_down(self) -> None:
        """Begin a fast shutdown. The clients that wait get an error."""
        if self.state in {"starting", "ready"}:
            self._set_state("stopping")
            self.waiting.clear()
            self._service.cancel()

    def kill(self) -> None:
        self.state = "ended"
        self.waiting.clear()
        self._life.cancel()

    # Its settings.

    def lines(self) -> list[tuple[str, str]]:
        text = self.data.read(USERS_SETTINGS) + self.data.read(SETTINGS)
        return re.findall(r"(?m)^(\w+) = '(.*)'$", text)

    @property
    def rejects_files(self) -> bool:
        return TYPO in dict(self.lines())

    def _read_settings(self) -> None:
        if not self.rejects_files:
            self.settings = dict(self.lines())

    def reload(self) -> None:
        self._read_settings()
        self._acknowledge()
        if self.state == "ready":
            contextvars.Context().run(self._nursery.start_soon, self._follow_settings_later)

    async def _follow_settings_later(self) -> None:
        await self.sleep(self._rng.uniform(*self._database.checkpointer_seconds))
        self._follow_settings()

    def _follow_settings(self) -> None:
        self._waits = "synchronous_standby_names" in self.settings
        self._acknowledge()

    # Its log.

    def append(self, record: str) -> int:
        self._has_more_log.notify()
        return self.data.append(record)

    def checkpoint(self) -> None:
        self._follow_settings()
        self.data.checkpoint()
        self._has_more_log.notify()
        if not (self.backups or "wal_keep_size" in self.settings):
            self.data.remove_old_log()

    async def _commit_regularly(self) -> None:
        while True:
            await self.sleep(self._rng.uniform(0, 2 * COMMIT_EVERY))
            self._database.clients.check_wait(self)
            if len(self.waiting) < CLIENTS and self.machine not in self._database.clients.avoided:
                self.commit()
            if self.data.end - self.data.redo > 3 * SEGMENT:
                self.checkpoint()

    def commit(self) -> int:
        number = next(self._database.clients.numbers)
        self.data.rows.add(number)
        commit = Commit(number, self.append(f"commit {number}"), trio.current_time())
        if self.hasty_sessions:
            self._database.clients.on_acknowledged(self, commit)
        else:
            self.waiting.append(commit)
        self._acknowledge()
        return number

    def _acknowledge(self) -> None:
        flushed = {standby.name: standby.flushed for standby in self.standbys}
        reached = min((flushed.get(name, 0) for name in self.awaited), default=self.data.end)
        while self.waiting and self.waiting[0].position <= reached:
            self._database.clients.on_acknowledged(self, self.waiting.pop(0))

    # Its receivers.

    def accept(self, socket) -> None:
        if self.state != "ready":
            raise ConnectionRefusedError("Connection refused")
        contextvars.Context().run(self._nursery.start_soon, self._serve_receiver, socket)

    async def _serve_receiver(self, socket) -> None:
        with socket, suppress(trio.BrokenResourceError, StopAsyncIteration):
            lines = Lines(socket)
            name, segment = await anext(lines)
            await trio.lowlevel.checkpoint_if_cancelled()
            standby = Standby(name, start_of(segment))
            if segment != segment_name(self.data.timeline, standby.sent):
                return
            self.standbys.append(standby)
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._send_log, standby, socket, nursery.cancel_scope)
                    async for (flushed,) in lines:
                        await self.sleep(0)
                        standby.flushed = flushed
                        self._acknowledge()
                    nursery.cancel_scope.cancel()
            finally:
                self.standbys.remove(standby)

    async def _send_log(self, standby: Standby, socket, connection: trio.CancelScope) -> None:
        with suppress(trio.BrokenResourceError):
            while standby.sent <= self.data.end:
                await self.sleep(0)
                if standby.sent == self.data.end:
                    standby.state = "streaming"
                    await self._has_more_log.wait()
                    continue
                position = standby.sent
                if not (data := self.data.segment(position)[position % SEGMENT :]):
                    break  # the segment has been removed
                standby.sent += len(data)
                await send_line(socket, position, data.hex())
        connection.cancel()


class Session:
    """Answers the few queries that a daemon has."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._backup_start = 0
        self._is_refused = not server.takes_password

    async def row(self, select: str, kind, *, after: str = ""):
        server = self._server
        is_slow = after or "pg_backup_start" in select
        await trio.sleep(server.machine.world.rng.uniform(0.001, 0.5 if is_slow else 0.01))
        server.machine.step()
        await trio.lowlevel.checkpoint_if_cancelled()
        if server.state != "ready":
            raise FailedPrecondition("psql has ended")
        if self._is_refused:
            raise FailedPrecondition('FATAL: password authentication failed for user "postgres"')
        if after:
            assert after == "CHECKPOINT", after
            server.checkpoint()
        return msgspec.convert(self._answer(select), kind)

    def _examination(self) -> dict:
        server = self._server
        lines = [
            {"name": name, "value": value, "is_applied": not server.rejects_files}
            | ({"error": "unrecognized configuration parameter"} if name == TYPO else {})
            for name, value in server.lines()
        ]
        settings = {
            name: {"value": value.removesuffix("MB"), "source": "configuration file"}
            for name, value in server.settings.items()
        }
        names = re.findall(r"\w+(?=[,)])", server.settings.get("synchronous_standby_names", ""))
        hasty = {"name": "synchronous_commit", "value": "local", "database_id": 1, "database": "db"}
        return {
            "at": trio.current_time(),
            "version": "170000",
            "system": str(server.data.system),
            "lines": lines,
            "settings": settings,
            "scoped": [hasty] if server.has_hasty_database else [],
            "waiting": [str(commit.number) for commit in server.waiting],
            "synchronous": sum(standby.name in names for standby in server.standbys),
        }

    def _answer(self, select: str) -> dict:
        server, data = self._server, self._server.data
        standbys = server.settings.get("synchronous_standby_names", "")
        if "pg_settings" in select:
            return self._examination()
        if "backend_start" in select:
            began = server.hasty_sessions
            return {"sessions": [{"database_id": 1, "role_id": 1, "began_at": at} for at in began]}
        if "pg_stat_replication" in select:
            position, name = re.search(r"'0/(\w+)' -.*name = '(\w+)'", select).groups()
            own = [standby for standby in server.standbys if standby.name == name]
            return {
                "state": min((standby.state for standby in own), default=None),
                "behind": max(
                    (int(position, 16) - s.flushed for s in own if s.flushed), default=None
                ),
                "standbys": standbys,
            }
        if "pg_current_wal_flush_lsn" in select:
            return {"position": format_position(data.end)}
        if "pg_create_physical_replication_slot" in select:
            server.backups.add(self)
            return {"version": 170_000}
        if "pg_backup_start" in select:
            server.append("switch")
            server.checkpoint()
            self._backup_start = data.redo
            return {"first": segment_name(data.timeline, data.redo)}
        assert "pg_backup_stop" in select, select
        last = segment_name(data.timeline, server.append(f"backup-end {self._backup_start}") - 1)
        server.append("switch")
        return {"last": last, "labelfile": str(self._backup_start), "spcmapfile": None}
