"""The requests and bytes that saving a database's log costs in a month.

A real PostgreSQL commits, and the real shipper saves its log with the restic in ``PATH`` to
``rclone serve s3``. Only the clock is not real: it jumps from one round to the next.
"""

import http.client
import os
import pwd
import socket
import subprocess
import tempfile
import threading
import time
from base64 import b64encode
from collections import Counter
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Final
from unittest import mock

import trio
from scripts.benchmarks.figures import Figure
from swarmlet.features.volumes.node.postgres import log_repository, shipper
from swarmlet.features.volumes.node.postgres.folder import DataFolder
from swarmlet.features.volumes.node.restic import Repository
from swarmlet.model.volumes.databases import DatabaseAccess, DatabaseOrder, LogPlace
from swarmlet.runtime import clock
from swarmlet.runtime.clock import SECOND, Instant
from tests.fakes import restic, s3
from trio.testing import MockClock

#: Seconds before the count begins, and those that are counted. Each hour has one tidying.
WARM_UP: Final = 900
COUNTED: Final = 3 * 3600
MONTH: Final = 30 * 86_400

CHECKPOINT_EVERY: Final = 300

#: With its index and the pages after each checkpoint, it writes about 1.5 kB of log.
COMMIT: Final = (
    "insert into t (text) select string_agg(md5(random()::text), '') from generate_series(1, 40);"
)

_WRITE_CLASS: Final = ("PUT", "LIST", "DELETE")


class _Counter(ThreadingHTTPServer):
    """Passes requests on to the store, and counts them by method, and their bytes."""

    def __init__(self, store_port: int) -> None:
        super().__init__(("127.0.0.1", 0), _Relay)
        self.store_port = store_port
        self.counts = Counter[str]()
        self.lock = threading.Lock()


class _Relay(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: _Counter

    def log_message(self, *_: object) -> None:
        """Log nothing."""

    def relay(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with self.server.lock:
            self.server.counts["LIST" if "prefix=" in self.path else self.command] += 1
            self.server.counts["uploaded"] += len(body)
        store = http.client.HTTPConnection("127.0.0.1", self.server.store_port)
        store.request(self.command, self.path, body, dict(self.headers))
        answer = store.getresponse()
        data = answer.read()
        store.close()
        self.send_response_only(answer.status)
        for name, value in answer.getheaders():
            if name not in {"Transfer-Encoding", "Content-Length"}:
                self.send_header(name, value)
        self.send_header("Content-Length", answer.getheader("Content-Length", str(len(data))))
        self.end_headers()
        self.wfile.write(data)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = relay  # noqa: N815 - names of http.server


@contextmanager
def _counting_store(folder: Path) -> Generator[_Counter]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    argv = ("rclone", "serve", "s3", f"--addr=127.0.0.1:{port}", "--auth-key=key,secret", folder)
    with subprocess.Popen(argv, stderr=subprocess.DEVNULL) as rclone, _Counter(port) as counter:
        threading.Thread(target=counter.serve_forever, daemon=True).start()
        try:
            while rclone.poll() is None and not _is_listening(port):
                time.sleep(0.1)
            yield counter
        finally:
            counter.shutdown()
            rclone.terminate()


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return not probe.connect_ex(("127.0.0.1", port))


class _Database:
    """A PostgreSQL that listens only on a socket in its folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
        # PostgreSQL refuses to run as root.
        self._user = os.getuid() or pwd.getpwnam("nobody").pw_uid

    def run(self, program: str, *arguments: str, text: str = "") -> str:
        variables = {"PGDATA": str(self.folder), "PGHOST": str(self.folder), "PGUSER": "postgres"}
        argv = (self._programs / program, *arguments)
        return subprocess.check_output(
            argv, input=text, text=True, env=variables, user=self._user, cwd="/"
        )

    def sql(self, text: str) -> str:
        return self.run("psql", "-qAt", text=text)

    def written(self) -> int:
        return int(self.sql("select pg_current_wal_lsn() - '0/0'"))

    @contextmanager
    def running(self) -> Generator[None]:
        self.folder.mkdir(parents=True)
        os.chown(self.folder, self._user, -1)
        self.run("initdb", "--username=postgres", "--auth=trust", "--no-sync")
        options = f"-h '' -k {self.folder} -c fsync=off -c wal_keep_size=1008"
        self.run("pg_ctl", "start", f"--options={options}", f"--log={self.folder}/server.log")
        try:
            self.sql("create table t (id bigserial primary key, text text)")
            yield
        finally:
            self.run("pg_ctl", "stop", "--mode=immediate")


class _Storage:
    """The folders that a shipper asks its node for."""

    def __init__(self, scratch: Path) -> None:
        self._scratch = scratch

    async def restic_cache(self) -> Path:
        return self._scratch / "cache"

    @asynccontextmanager
    async def work_folder(self) -> AsyncGenerator[Path]:
        with tempfile.TemporaryDirectory(dir=self._scratch) as folder:
            yield Path(folder)


def measure(_trials: int) -> list[Figure]:
    """Commit once a second for some hours, and scale what reaches the store to a month."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        scratch = Path(name)
        scratch.chmod(0o755)
        # Keys that open quickly change no request.
        key = restic.create_repository(scratch / "store/bucket/app", "bench")
        log_password = b64encode(key[:32]).decode()
        restic.create_repository(scratch / "store/bucket/app/log/data", log_password)
        database = _Database(scratch / "data/_data")
        jumping = MockClock()
        start = clock.wall_clock()

        def wall_clock() -> Instant:
            return Instant(start + int(jumping.current_time() * SECOND))

        with (
            _counting_store(scratch / "store") as counter,
            database.running(),
            mock.patch.object(clock, "wall_clock", wall_clock),
        ):
            counts = trio.run(_count, scratch, database, counter, jumping, clock=jumping)

    def monthly(title: str, unit: str, scale: float, *kinds: str) -> Figure:
        total = sum(counts[kind] for kind in kinds)
        return Figure(f"a month: {title}", unit, (total * MONTH / COUNTED / scale,))

    return [
        monthly("log written", "GB", 1e9, "log"),
        monthly("uploaded", "GB", 1e9, "uploaded"),
        monthly("write-class requests", "thousand", 1e3, *_WRITE_CLASS),
        *(monthly(kind, "thousand", 1e3, kind) for kind in _WRITE_CLASS),
        monthly("GET and HEAD", "thousand", 1e3, "GET", "HEAD"),
    ]


async def _first_backup(scratch: Path, top: Path, location: str) -> LogPlace:
    secret = s3.KEYS + b"RESTIC_PASSWORD=bench\n"
    backups = Repository(location, secret, scratch / "cache")
    tags = await log_repository.backup_tags(DatabaseAccess(path="data"), top)
    ident = await backups.save("unchecked", [top], parent="", after=Instant(0), own_tags=tags)
    backup = (await backups.confirm(ident, ["data"], None))[-1]
    return LogPlace(
        repository=location,
        repository_id="",
        secret=secret,
        backup_id=backup.id,
        takes_additions=True,
    )


async def _count(
    scratch: Path, database: _Database, counter: _Counter, jumping: MockClock
) -> Counter[str]:
    location = f"s3:http://127.0.0.1:{counter.server_port}/bucket/app"
    place = await _first_backup(scratch, database.folder, location)
    order = DatabaseOrder(names=("data",), attempt=1, service_id="", path="data", log_place=place)

    async def folder() -> DataFolder:
        return DataFolder(database.folder, "data")

    saver = shipper.LogShipper(_Storage(scratch), folder, lambda: order, lambda: None)
    period = int(shipper.PERIOD)

    async def go_on(seconds: int) -> None:
        for second in range(0, seconds, period):
            has_checkpoint = second % CHECKPOINT_EVERY < period
            database.sql(COMMIT * period + ("checkpoint;" if has_checkpoint else ""))
            jumping.jump(period)
            await saver.ship_now()
            await _until_it_sleeps(period)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(saver.run)
        await go_on(WARM_UP)
        counter.counts.clear()
        before = database.written()
        await go_on(COUNTED)
        nursery.cancel_scope.cancel()
    return counter.counts + Counter(log=database.written() - before)


async def _until_it_sleeps(period: int) -> None:
    """Wait for the end of a round's check, which a jump of the clock would cut short."""
    while trio.lowlevel.current_statistics().seconds_to_next_deadline != period:
        await trio.to_thread.run_sync(time.sleep, 0.02)
