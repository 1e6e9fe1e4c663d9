"""PostgreSQL under writes is moved, drained, restored, and started from its copy."""

import json

import pytest

from tests.e2e import database, postgres
from tests.e2e.cluster import NO_STALLS, eventually

pytestmark = database.MARKS

#: Managers and workers of its playground.
HOSTS = (1, 1)

#: It leaves a background process, which prints long after Docker has closed a command's output.
BEFORE_BACKUP = "(sleep 10; echo late; : >/tmp/late) & pg_dump -f $PGDATA/dump.sql"


@pytest.fixture
def db(hosts, tmp_path, monkeypatch):
    db = database.deploy(hosts, tmp_path, monkeypatch)
    db.wait_locations(("w1", "primary"), ("m1", "copy"))
    return db


def try_the_backup_beside_production(db):
    eventually(
        lambda: "the service passed its health check" in db.cli("service", "why", "app_db"),
        "the backup is verified",
        within=database.WITHIN,
    )
    verify = ("m1", "volume", "verify", "app_data", "--command")
    assert "and the command" in db.cluster.swarmlet(*verify, "psql -c 'table t'").stdout
    wrong = db.cluster.swarmlet(*verify, "psql -c 'table missing'", check=False)
    assert "was restored, but the command ended with status 1" in wrong.stderr
    assert 'relation "missing" does not exist' in wrong.stderr
    assert len(db.cli("volume", "backups", "-q", "app_data").split()) == 1
    db.cli("volume", "restore", "--as", "beside", "app_data")
    db.cli("volume", "rm", "--yes", "beside")


def move_files_to_and_from_the_client(db, folder):
    db.cli("cp", "--backup", "latest", "app_data:dump.sql", str(folder))
    assert "CREATE TABLE public.t" in (folder / "dump.sql").read_text()
    db.cli(
        "volume", "restore", "-y", "--node", "w1", "--upload", str(folder / "dump.sql"), "beside"
    )
    into = db.cli("volume", "restore", "-y", "--discard", "--into", "beside", "app_data")
    assert "restored on node w1" in into
    db.cli("volume", "rm", "--yes", "beside")


def wait_for_the_background_process(db):
    has_ended = ("m1", "exec", "app_db", "sh", "-c", "test -e /tmp/late")
    eventually(lambda: not db.cluster.swarmlet(*has_ended, check=False).returncode, "it goes on")


def try_a_second_server_on_the_volume(db):
    mount = "--mount=src=app_data,dst=/var/lib/postgresql/data"
    options = (
        "-d",
        "--no-resolve-image",
        "--name=second",
        f"--constraint=node.hostname=={db.host}",
    )
    db.cli("service", "create", *options, mount, postgres.IMAGE)
    eventually(
        lambda: "waiting for a task of app_db" in db.cli("service", "ps", "--no-trunc", "second"),
        "the second server waits",
    )
    db.cluster.docker("m1", "service", "rm", "second")


@pytest.mark.timeout(900)
def test_a_database_keeps_its_rows_through_move_drain_restore_and_power_cut(db, tmp_path):
    cluster = db.cluster
    with db.writes():
        try_a_second_server_on_the_volume(db)
        assert "moved from node w1 to m1" in db.cli("volume", "move", "app_data", "m1")
    db.wait_on("m1")
    db.wait_locations(("m1", "primary"), ("w1", "copy"))
    assert db.acknowledged() <= db.rows()

    with db.writes():
        db.cli("node", "drain", "--wait", "m1")
        assert db.locations()[0] == ("w1", "primary")
    db.wait_on("w1")
    assert db.acknowledged() <= db.rows()

    with db.writes():
        before = db.acknowledged()
        db.cli("volume", "backup", "--command", BEFORE_BACKUP, "app_data")
    try_the_backup_beside_production(db)
    move_files_to_and_from_the_client(db, tmp_path)
    wait_for_the_background_process(db)
    db.run("psql", "-c", "drop table t")
    assert "set aside as volume app_data-aside-" in db.cli("volume", "restore", "-y", "app_data")
    db.wait_on("w1")
    assert before <= db.rows()
    assert min(before) in db.run("sh", "-c", "cat $PGDATA/dump.sql")

    with db.writes():
        before = db.acknowledged()
        db.cli("node", "activate", "m1")
        db.wait_locations(("w1", "primary"), ("m1", "copy"), ("w1", "set aside"))
        db.cli(*NO_STALLS)
        cluster.playground.kill("w1")
    db.cli("service", "update", "-d", "--volume-failover-after=1s", "app_db")
    db.wait_on("m1")
    assert before <= db.rows()
    assert "the copy on node m1 took over from w1 with the data of" in db.cli(
        "service", "why", "app_db"
    )

    cluster.playground.start("w1")
    asides = [("w1", "set aside")] * 2
    db.wait_locations(("m1", "primary"), ("w1", "copy"), *asides)
    cluster.client("w1").post("/volumes/prune", query={"filters": '{"all": ["true"]}'})
    db.cli("stack", "rm", "--volumes", "--yes", "app")
    rows = map(json.loads, db.cli("volume", "ls", "--format", "json").splitlines())
    assert [(row["Node"], row["Role"]) for row in rows] == asides
