"""PostgreSQL as examples/database.yml runs it, and a client that writes to it."""

import shutil
import subprocess
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.e2e import postgres
from tests.e2e.cluster import eventually

MARKS = [
    pytest.mark.skipif(
        not (postgres.HOME.exists() and shutil.which("restic")),
        reason="needs PostgreSQL and restic",
    ),
]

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
        self.task_id = task["ID"]

    def run(self, *words):
        def enter():
            done = self.cluster.engine(self.host, "exec", self.container, *words, check=False)
            return "paused container" not in done.stdout + done.stderr and done

        done = eventually(enter, "the container is not paused for a copy")
        assert done.returncode == 0, done
        return done.stdout

    def rows(self):
        self.run("pg_amcheck", "--install-missing", "--heapallindexed", "--table=t", "postgres")
        return set(self.run("psql", "-Atc", "select id from t").split())

    def acknowledged(self):
        return set(filter(str.isdigit, self._log.read_text().split("\n")[:-1]))

    @contextmanager
    def writes(self):
        """Insert rows from a background client during the block, while the current task runs."""
        engine = self.cluster.playground.layout.host(self.host).engine_socket
        script = "echo 'insert into t default values returning id \\watch 0.05' | psql -qAt"
        argv = ["docker", "-H", f"unix://{engine}", "exec", self.container, "sh", "-c", script]
        with self._log.open("w") as log, ExitStack() as stack:
            clients = []

            def has_written():
                if (
                    not clients or clients[-1].poll()
                ):  # the exec failed because the container was paused
                    clients.append(stack.enter_context(subprocess.Popen(argv, stdout=log)))
                    stack.callback(clients[-1].kill)
                return self.acknowledged()

            eventually(has_written, "the first write")
            yield

    def locations(self):
        rows = self.cluster.client("m1").get("/swarmlet/volumes")["Volumes"]
        rows.sort(key=lambda row: (row["Name"], row["Role"] != "primary"))
        return [(row["Node"], row["Role"]) for row in rows]

    def wait_locations(self, *expected):
        def is_reached():
            time.sleep(0.5)  # each poll costs a TLS handshake with each node
            return self.locations() == list(expected)

        eventually(
            is_reached,
            str(expected),
            within=WITHIN,
            seen=lambda: self.cli("volume", "inspect", "app_data"),
        )


def _example_in(folder):
    """Copy the example, with its nightly backup half a day away: tests count the backups.

    Its volume is at first protected like any other. The tests of the database's setting add that.
    """
    text, nightly = EXAMPLE.read_text(), '"0 3 * * *"'
    assert nightly in text
    assert "database: postgres" in text
    text = text.replace("database: postgres", "policy: move, every: 10m, failover-after: 5m")
    hour = (time.gmtime().tm_hour + 12) % 24
    copy = folder / EXAMPLE.name
    copy.write_text(text.replace(nightly, f'"0 {hour} * * *"'))
    return copy


def deploy(hosts, tmp_path, monkeypatch):
    """Deploy the example database on w1, with an empty table of times in microseconds."""
    postgres.import_image(hosts, tmp_path)
    monkeypatch.setenv("POSTGRES_IMAGE", postgres.IMAGE)
    monkeypatch.setenv("BACKUPS", str(tmp_path / "backups"))
    for name in ("backup", "db-password"):
        hosts.docker("m1", "secret", "create", name, "-", stdin="RESTIC_PASSWORD=open sesame\n")
    hosts.engine("w1", "volume", "create", "--label=com.docker.stack.namespace=app", "app_data")
    db = Database(hosts, tmp_path)
    db.cli(
        "stack", "deploy", "-d", "--resolve-image=never", "-c", str(_example_in(tmp_path)), "app"
    )
    db.wait_on("w1")
    now = "(extract(epoch from clock_timestamp()) * 1e6)::bigint"
    db.run("psql", "-c", f"create table t (id bigint primary key default {now})")
    return db
