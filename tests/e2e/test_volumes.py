"""PostgreSQL under writes is moved, drained, restored, and started from its copy."""

import json
import shutil
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.e2e import postgres
from tests.e2e.cluster import eventually

pytestmark = [
    pytest.mark.netns,
    pytest.mark.docker,
    pytest.mark.slow,
    pytest.mark.skipif(
        not (postgres.HOME.exists() and shutil.which("restic")),
        reason="needs PostgreSQL and restic",
    ),
]

#: Managers and workers of its playground.
HOSTS = (1, 1)

EXAMPLE = Path(__file__).parents[2] / "examples" / "database.yml"
WITHIN = 180


class Database:
    def __init__(self, cluster, folder):
        self.cluster, self._log = cluster, folder / "acknowledged"

    def cli(self, *words):
        return self.cluster.swarmlet("m1", *words).stdout

    def wait_on(self, host):
        node_id = self.cluster.nodes()[host]["ID"]

        def only_task():
            tasks = self.cluster.running("app_db")
            return [task["NodeID"] for task in tasks] == [node_id] and tasks[0]

        task = eventually(only_task, f"db on {host}", within=WITHIN)
        self.host, self.container = host, task["Status"]["ContainerStatus"]["ContainerID"]

    def run(self, *words):
        return self.cluster.engine(self.host, "exec", self.container, *words).stdout

    def rows(self):
        self.run("pg_amcheck", "--install-missing", "--heapallindexed", "--table=t", "postgres")
        return set(self.run("psql", "-Atc", "select id from t").split())

    def acknowledged(self):
        return set(self._log.read_text().split("\n")[:-1]) - {""}

    @contextmanager
    def writes(self):
        """Inside, a client inserts rows for as long as the present task runs."""
        engine = self.cluster.playground.layout.host(self.host).engine_socket
        script = "echo 'insert into t default values returning id \\watch 0.05' | psql -qAt"
        argv = ["docker", "-H", f"unix://{engine}", "exec", self.container, "sh", "-c", script]
        with self._log.open("w") as log, subprocess.Popen(argv, stdout=log) as client:
            try:
                eventually(self.acknowledged, "the first write")
                yield
            finally:
                client.kill()

    def locations(self):
        rows = self.cluster.client("m1").get("/swarmlet/volumes")["Volumes"]
        rows.sort(key=lambda row: (row["Name"], row["Role"] != "primary"))
        return [(row["Node"], row["Role"]) for row in rows]

    def wait_locations(self, *expected):
        def is_reached():
            time.sleep(0.5)  # each look costs a TLS handshake with each node
            return self.locations() == list(expected)

        eventually(
            is_reached,
            str(expected),
            within=WITHIN,
            seen=lambda: self.cli("volume", "inspect", "app_data"),
        )


@pytest.fixture
def db(hosts, tmp_path, monkeypatch):
    postgres.write_root(root := tmp_path / "root.tar")
    for host in hosts.hosts:
        hosts.engine(host, "import", *postgres.CHANGES, str(root), postgres.IMAGE)
    root.unlink()
    monkeypatch.setenv("POSTGRES_IMAGE", postgres.IMAGE)
    monkeypatch.setenv("BACKUPS", str(tmp_path / "backups"))
    for name in ("backup", "db-password"):
        hosts.docker("m1", "secret", "create", name, "-", stdin="RESTIC_PASSWORD=open sesame\n")
    hosts.engine("w1", "volume", "create", "--label=com.docker.stack.namespace=app", "app_data")
    db = Database(hosts, tmp_path)
    db.cli("stack", "deploy", "-d", "--resolve-image=never", "-c", str(EXAMPLE), "app")
    db.wait_on("w1")
    db.wait_locations(("w1", "primary"), ("m1", "copy"))
    db.run("psql", "-c", "create table t (id uuid primary key default gen_random_uuid())")
    return db


@pytest.mark.timeout(900)
def test_a_database_keeps_its_rows_through_move_drain_restore_and_power_cut(db):
    cluster = db.cluster
    with db.writes():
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
        db.cli("volume", "backup", "--command", "pg_dump -f $PGDATA/dump.sql", "app_data")
    db.run("psql", "-c", "drop table t")
    assert "set aside as volume app_data-aside-" in db.cli("volume", "restore", "-y", "app_data")
    db.wait_on("w1")
    assert before <= db.rows()
    assert min(before) in db.run("sh", "-c", "cat $PGDATA/dump.sql")

    with db.writes():
        before = db.acknowledged()
        db.cli("node", "activate", "m1")
        db.wait_locations(("w1", "primary"), ("m1", "copy"), ("w1", "set aside"))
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
