"""Replays of a real PostgreSQL's log, whatever its administrator has left in its settings."""

import os
import shutil
import time

import pytest
from swarmlet.engine.client import Engine
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.node.postgres import replay, tablespaces
from swarmlet.features.volumes.node.postgres.folder import DataFolder
from swarmlet.features.volumes.node.postgres.programs import ProgramRunner
from swarmlet.model.volumes import wal
from swarmlet.model.volumes.databases import DatabaseAccess

from tests.e2e import postgres

pytestmark = pytest.mark.skipif(not postgres.HOME.exists(), reason="needs PostgreSQL")

#: It leaves ``base`` and ``log`` beside the data, as a copy's node has them.
#: The server still runs then, so the log ends with the last statement.
HISTORY = """\
set -e
export PGDATA=/lab/live
sql() { psql -Xq -v ON_ERROR_STOP=1 -c "$1"; }
initdb -A trust -N --wal-segsize="$3" >/dev/null
eval "$1"
postgres -c shared_buffers=8MB -c wal_keep_size=100 -c autovacuum=off 2>/lab/server.log &
until pg_isready -q; do kill -0 $!; sleep 0.1; done
sql 'create table t (id int)'
pg_basebackup -D /lab/base -c fast -N -X fetch
eval "$2"
cp -r /lab/live/pg_wal /lab/log
"""


class History:
    """A base backup of a database with a table ``t``, and the log that follows it."""

    def __init__(self, host, top):
        self.host, self.top = host, top
        self.base, self.log = top / "base", top / "log"
        os.chown(top, 70, 70)

    def _run(self, *words):
        options = ("--rm", "-i", "--network=none", f"--volume={self.top}:/lab")
        done = self.host.docker("run", *options, postgres.IMAGE, *words, check=False)
        assert not done.returncode, done.stderr.decode()
        return done.stdout.decode()

    def make(self, after_backup, before_start="", segment_size="1"):
        self._run("sh", "-c", HISTORY, "sh", before_start, after_backup, segment_size)

    async def replay(self, moment=None, **access):
        (work := self.top / "work").mkdir()
        runner = ProgramRunner(Engine(self.host.socket))
        database = DatabaseAccess(image=postgres.IMAGE, **access)
        run = replay.Replay(runner, database, DataFolder(self.base, "data"), work, "replay")
        return await run.run(self.log, moment, is_streamed=not moment)

    def rows(self, database="postgres", table="t"):
        script = 'echo "select count(*) from $2" | postgres --single -D /lab/base "$1"'
        return int(self._run("sh", "-c", script, "sh", database, table).split('count = "')[1][0])

    def moment(self):
        return int((self.top / "moment").read_text()) * 1000


NOTE_MOMENT = (
    "psql -XAtc 'select (extract(epoch from clock_timestamp()) * 1e6)::bigint' >/lab/moment"
)
THREE_COMMITS = 'for n in 1 2 3; do sql "insert into t values ($n)"; done'


@pytest.fixture(scope="module")
def with_image(engine_host, tmp_path_factory):
    postgres.write_root(root := tmp_path_factory.mktemp("image") / "root.tar")
    engine_host.docker("import", *postgres.CHANGES, str(root), postgres.IMAGE)
    root.unlink()
    return engine_host


@pytest.fixture
def history(with_image, tmp_path):
    yield History(with_image, tmp_path)
    shutil.rmtree(tmp_path)


async def test_no_setting_of_the_user_ends_a_replay_early_and_the_settings_stay(history):
    history.make(THREE_COMMITS)
    leftovers = (
        "recovery_target_time = '2020-01-01 00:00:00+00'\n"
        "recovery_min_apply_delay = '1d'\n"
        "shared_preload_libraries = 'not_in_this_image'\n"
    )
    for name in ("postgresql.conf", "postgresql.auto.conf"):
        (history.base / name).write_text(leftovers)
    assert await history.replay() == ""
    assert (history.base / "postgresql.auto.conf").read_text() == leftovers
    for name in ("postgresql.conf", "postgresql.auto.conf"):
        (history.base / name).write_text("")
    assert history.rows() == 3


async def test_a_replay_that_leaves_out_only_the_last_commit_is_noticed(history, monkeypatch):
    history.make(f"{THREE_COMMITS}; {NOTE_MOMENT}; sql 'insert into t values (4)'")
    last = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(history.moment() // 10**9))
    target = f"{last}.{history.moment() // 1000 % 10**6:06}+00"
    monkeypatch.setitem(replay._SETTINGS, "recovery_target_time", target)
    assert "the replay has ended at" in await history.replay()
    assert history.rows() == 3


NEW_TABLESPACE = (
    "mkdir /lab/space; sql \"create tablespace s location '/lab/space'\"; "
    f"sql 'alter table t set tablespace s'; {THREE_COMMITS}"
)


async def test_a_tablespace_that_has_come_and_gone_is_replayed_and_leaves_nothing(history):
    drop = "sql 'alter table t set tablespace pg_default'; sql 'drop tablespace s'"
    history.make(f"{NEW_TABLESPACE}; {drop}")
    assert await history.replay() == ""
    assert history.rows() == 3
    assert not DataFolder(history.base, "data").obstacle()
    assert not (history.base / tablespaces.FOLDER).exists()


async def test_the_rows_of_a_tablespace_that_remains_are_kept_in_the_data_folder(history):
    history.make(NEW_TABLESPACE)
    shutil.rmtree(history.top / "space")
    assert await history.replay() == ""
    assert history.rows() == 3


async def test_a_log_with_large_segments_is_replayed(history):
    history.make(THREE_COMMITS, segment_size="64")
    assert await history.replay() == ""
    assert history.rows() == 3


async def test_a_database_without_template1_is_replayed(history):
    drop = "sql 'alter database template1 is_template false'; sql 'drop database template1'"
    history.make(f"{drop}; {THREE_COMMITS}")
    assert await history.replay() == ""
    assert history.rows() == 3


def test_an_unlogged_table_is_found_by_its_files(history):
    history.make("sql 'alter table t set unlogged'")
    assert not DataFolder(history.base, "data").has_unlogged_tables()
    assert DataFolder(history.top / "live", "data").has_unlogged_tables()


async def test_a_damaged_record_in_the_last_page_is_noticed(history):
    history.make(f"sql \"select pg_logical_emit_message(true, 'm', 'needle')\"; {THREE_COMMITS}")
    (file,) = (p for p in history.log.glob("0*") if b"needle" in p.read_bytes())
    file.write_bytes(file.read_bytes().replace(b"needle", b"noodle"))
    assert "has a gap or is damaged" in await history.replay()


@pytest.mark.parametrize("where", ["file", "command"])
async def test_a_replay_takes_the_settings_without_which_the_log_is_unreadable(history, where):
    setting = "echo 'allow_in_place_tablespaces = on' >>$PGDATA/postgresql.conf"
    leftover = "echo \"recovery_target = 'immediate'\" >>$PGDATA/postgresql.conf"
    history.make(THREE_COMMITS, f"{setting}; {leftover}")
    (tablespace := history.base / "pg_tblspc/20000").mkdir()
    os.chown(tablespace, 70, 70)
    settings = {}
    if where == "command":
        (history.base / "postgresql.conf").write_text("")
        with pytest.raises(FailedPrecondition, match=r"cannot be replayed: .*PANIC.*pg_tblspc"):
            await history.replay()
        shutil.rmtree(history.top / "work")
        settings = {"allow_in_place_tablespaces": "on"}
    assert await history.replay(extension_settings=settings) == ""
    assert history.rows() == 3


@pytest.mark.parametrize("is_dropped", [True, False], ids=["dropped", "only marked"])
async def test_a_replay_to_before_drop_database_gives_a_database_that_opens(history, is_dropped):
    history.make(
        f"sql 'create database shop'; {THREE_COMMITS}; {NOTE_MOMENT}; sql 'drop database shop'"
    )
    if not is_dropped:
        dump = ("pg_waldump", "-p", "/lab/log", "-r", "Database", "-s", first_position(history))
        script = '"$@" 2>/dev/null | sed -n "s/.* lsn: \\([^,]*\\),.*desc: DROP.*/\\1/p"'
        cut_log_at(history.log, wal.parse_position(history._run("sh", "-c", script, "sh", *dump)))
    assert await history.replay(history.moment()) == ""
    assert history.rows() == 3
    assert history.rows("shop", "pg_am") > 0


def first_position(history):
    return (history.base / "backup_label").read_text().split()[3]


def cut_log_at(log, position):
    for file in log.glob("0" * 7 + "1" + "?" * 16):
        data = file.read_bytes()
        if header := wal.header_of(file.name, data):
            file.write_bytes(data[: max(position - header.position, 0)].ljust(len(data), b"\0"))


async def test_a_replay_to_a_time_without_any_commit_since_the_backup_gives_the_backup(history):
    history.make(f"{NOTE_MOMENT}; {THREE_COMMITS}")
    assert await history.replay(history.moment()) == ""
    assert history.rows() == 0
