"""What the examination makes of a real PostgreSQL, which runs as a plain process."""

import os
import re
import shutil
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from scripts.practice_hosts.images import POSTGRES_HOME
from swarmlet.engine.core.lines import FRAME_HEADER
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node.postgres import examiner
from swarmlet.features.volumes.node.postgres.folder import DataFolder
from swarmlet.features.volumes.node.postgres.server import PostgresServer
from swarmlet.model.volumes import postgres_examination, postgres_settings

from tests.needs import needs
from tests.ports import free_port

#: The variable names the programs of another version.
PROGRAMS = Path(os.environ.get("SWARMLET_POSTGRES_PROGRAMS", POSTGRES_HOME / "bin"))
GUIDE = Path(__file__).parents[4] / "docs" / "postgres.md"
NOBODY = 65534

pytestmark = needs("root", str(PROGRAMS / "postgres"))


class LocalExec(trio.abc.Stream):
    """A process with the stream that an engine gives to a command in a container."""

    def __init__(self, process):
        self._process = process

    async def send_all(self, data):
        await self._process.stdin.send_all(data)

    async def wait_send_all_might_not_block(self):
        await self._process.stdin.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes=None):
        data = await self._process.stdout.receive_some(max_bytes)
        return data and FRAME_HEADER.pack(1, len(data)) + data

    async def aclose(self):
        with trio.CancelScope(shield=True):
            await self._process.stdio.aclose()
            await self._process.wait()


class Database:
    """A server on loopback, and the engine through which swarmlet reaches it."""

    def __init__(self, folder, stack):
        self.folder, self._stack = folder, stack
        self.port = free_port()
        self.variables = {
            "PATH": f"{PROGRAMS}:/usr/bin:/bin",
            "PGDATA": str(folder),
            "PGHOST": "127.0.0.1",
            "PGPORT": str(self.port),
            "PGUSER": "postgres",
        }
        stack.callback(self.run, "pg_ctl", "stop", "-m", "immediate", check=False)

    def run(self, *argv, check=True):
        options = {"env": self.variables, "cwd": "/", "user": NOBODY, "timeout": 120}
        return subprocess.run(argv, check=check, stdout=subprocess.PIPE, text=True, **options)

    def start(self, options=""):
        self.run("pg_ctl", "stop", "-m", "fast", check=False)
        usual = "-c unix_socket_directories= -c shared_buffers=1MB -c fsync=off"
        self.run("pg_ctl", "start", "-l", f"{self.folder}.log", "-o", f"{usual} {options}")

    def sql(self, *statements):
        return self.run("psql", "-qAt", *(f"--command={text}" for text in statements)).stdout

    def client(self, *words):
        """Start a psql that stays connected until it is ended."""
        process = subprocess.Popen(("psql", *words), env=self.variables, stdin=subprocess.PIPE)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def append(self, line, file="postgresql.conf"):
        with (self.folder / file).open("a") as text:
            text.write(f"{line}\n")

    def wait_for_copy(self, term):
        """Change the file as swarmlet does, and reload."""
        folder = DataFolder(self.folder, "data")
        text = folder.read_settings()
        folder.change_settings(text, postgres_settings.with_settings(text, [term], keeps_log=True))
        self.run("pg_ctl", "reload")

    async def create_exec(self, _container, argv, **_):
        return argv

    async def attach_exec(self, argv):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return LocalExec(await trio.lowlevel.open_process(argv, env=self.variables, **pipes))

    @property
    def server(self):
        folder = DataFolder(self.folder, "data")
        return PostgresServer(self, SimpleNamespace(id=""), folder, folder.ready_server())

    async def examined(self, holds=lambda _: True):
        with trio.fail_after(60):
            while not holds(examination := await examiner.examine_once(self.server)):  # noqa: ASYNC110
                await trio.sleep(0.05)
        return examination


@pytest.fixture(scope="module")
def fresh():
    with tempfile.TemporaryDirectory() as top, ExitStack() as stack:
        os.chown(top, NOBODY, NOBODY)
        database = Database(Path(top, "fresh"), stack)
        database.run("initdb", "-A", "trust", "-U", "postgres", "-N", "--wal-segsize=1")
        yield database


@pytest.fixture
def db(fresh):
    with ExitStack() as stack:
        folder = fresh.folder.with_name("data")
        fresh.run("cp", "-a", fresh.folder, folder)
        stack.callback(shutil.rmtree, folder)
        database = Database(folder, stack)
        database.start()
        yield database


async def test_only_a_line_that_would_keep_the_server_from_starting_gets_a_warning(db):
    file = db.folder / "postgresql.conf"
    usual = file.read_text()
    for line, warning, is_rejected in (
        ("max_wal_senders = 3", "", False),  # it needs a restart
        ("default_text_search_config = 'public.of_the_app'", "", False),
        ("app.key = 'x'", "", False),
        ("Work_Mem = 'secret'", "could not be applied (work_mem)", False),
        ("work_men = 'secret'", "unrecognized configuration parameter", True),
        ("work mem is 4", "syntax error", True),
        ("include 'missing.conf'", "missing.conf", True),
    ):
        file.write_text(f"{usual}{line}\n")
        examination = await db.examined()
        assert bool(examination.file_warning) == bool(warning), examination.file_warning
        assert warning in examination.file_warning
        assert "secret" not in examination.file_warning
        assert bool(examination.rejection) == is_rejected
    file.write_text(usual)
    db.append("hostssl all all all trust", "pg_hba.conf")  # it is only of no use without TLS
    assert not (await db.examined()).file_warning
    db.append("host all all all trussed", "pg_hba.conf")
    assert "pg_hba.conf: invalid authentication method" in (await db.examined()).file_warning


async def test_an_unfit_value_is_found_in_every_scope_and_spelling(db):
    db.sql("create database shop", "create role app")
    for owner, value, scope in (
        ("database shop", "LOCAL", "for database shop"),
        ("role app", "'False'", "for role app"),
        ("role app in database shop", "0", "for role app in database shop"),
        ("role all", "no", "for all roles"),
        ("role all in database shop", "Remote_Apply", "for database shop"),
    ):
        db.sql(f'alter {owner} set "Synchronous_Commit" = {value}')
        (period,) = postgres_examination.unfit_periods([], await db.examined(), 0)
        assert f" {scope}, so" in period.obstacle
        db.sql(f"alter {owner} set synchronous_commit = yes")
        assert not postgres_examination.unfit_periods([], await db.examined(), 0)


async def test_a_value_of_swarmlets_own_role_does_not_hide_the_servers(db):
    db.sql("alter role postgres set synchronous_commit = on")
    assert not (await db.examined()).obstacle
    db.append("Synchronous_Commit = OFF")
    assert "synchronous_commit is OFF" in (await db.examined()).obstacle
    db.start("-c synchronous_commit=on")
    assert not (await db.examined()).obstacle
    db.append("synchronous_commit = on")
    db.start("--synchronous-commit=local")
    assert "synchronous_commit is local" in (await db.examined()).obstacle


async def test_only_a_session_that_began_under_a_setting_is_an_obstacle_after_its_reset(db):
    async def sessions(count):
        async with db.server.session() as session:
            while len(found := await examiner.client_sessions(session)) != count:  # noqa: ASYNC110
                await trio.sleep(0.05)
        return found

    db.sql("create database shop", "alter database shop set synchronous_commit = off")
    periods = postgres_examination.unfit_periods([], await db.examined(), 0)
    hasty = db.client("shop")
    db.client("postgres")
    await sessions(2)
    db.sql("alter database shop reset all")
    periods = postgres_examination.unfit_periods(periods, await db.examined(), 0)
    db.client("shop")
    (period,) = postgres_examination.still_felt(periods, await sessions(3))
    assert "sessions that began" in period.obstacle
    hasty.kill()
    assert not postgres_examination.still_felt(periods, await sessions(2))


async def test_the_setup_changes_with_the_users_settings_and_with_nothing_else(db):
    db.append("wal_keep_size = 2GB\nwal_keep_size = 64")
    db.start()
    first = (await db.examined()).setup("image")
    db.wait_for_copy(7)
    examination = await db.examined(lambda e: e.awaited_terms == {7})
    assert (examination.setup("image"), examination.users_kept_log) == (first, 64)
    db.start()
    assert (await db.examined()).setup("image") == first
    assert examination.setup("other") != first
    db.append("recovery_target = 'immediate'", postgres_settings.FILE)  # the server ignores it
    assert (await db.examined()).setup("image") != first


async def test_a_command_that_keeps_less_log_than_swarmlets_line_gets_a_warning(db):
    db.wait_for_copy(7)
    db.start("-c wal_keep_size=0.5GB")
    examination = await db.examined()
    assert "wal_keep_size to 512MB" in examination.keeping_warning
    assert not examination.ignored_setting([7], keeps_log=True)


async def test_commits_that_hold_all_connections_are_seen_with_the_rejected_line(db):
    db.wait_for_copy(7)
    db.start("-c max_connections=2 -c superuser_reserved_connections=0")
    db.append("work_men = 1")
    db.wait_for_copy(8)
    for name in "ab":
        db.client("-c", f"create table {name} ()")
    titles = ("pgrep", "-cf", "-P", str(db.server.file.pid), "waiting for")
    while db.run(*titles, check=False).stdout != "2\n":  # noqa: ASYNC110
        await trio.sleep(0.05)
    examination = await db.examined()
    assert (len(examination.waiting), examination.lacks_standby) == (2, True)
    assert examination.awaited_terms == {7}
    assert "work_men" in examination.reason_to_wait


async def test_swarmlets_session_makes_way_for_dropping_its_database(db):
    """A dump of ``pg_dumpall --clean`` does that."""

    async def take(*_):
        nonlocal drop
        drop = drop or db.client("template1", "-c", "drop database postgres")

    drop = None
    await examiner.Examiner(db.server, take).run_session()
    assert drop.wait() == 0


async def test_a_refused_password_is_named_as_the_reason(db):
    db.sql("alter role postgres password 'new'")
    (db.folder / "pg_hba.conf").write_text("host all all all scram-sha-256\n")
    db.start()
    db.variables["POSTGRES_PASSWORD"] = "old"
    with pytest.raises(FailedPrecondition, match="password authentication failed"):
        await db.examined()
    db.variables["POSTGRES_PASSWORD"] = "new"
    await db.examined()


async def test_the_guides_command_lets_a_server_from_a_users_own_backup_commit(db):
    db.wait_for_copy(7)
    with ExitStack() as stack:
        folder = db.folder.with_name("restored")
        db.run("pg_basebackup", "-D", folder, "-c", "fast", "-N")
        stack.callback(shutil.rmtree, folder)
        restored = Database(folder, stack)
        restored.start()
        insert = restored.client("-c", "create table t ()")
        await restored.examined(lambda examination: examination.waiting)
        restored.run("sh", "-c", re.search(r"(?m)^psql .*ALTER SYSTEM.*", GUIDE.read_text())[0])
        assert insert.wait(60) == 0
        restored.sql("insert into t default values")
