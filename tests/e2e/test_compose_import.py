"""``swarmlet import`` takes over a project of the real Docker Compose, which runs on the host w1.

The cluster is m1, until w1 joins it.
"""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from swarmlet.playground.playground import PlaygroundOptions

from tests.e2e import postgres
from tests.e2e.cluster import eventually

COMPOSE = shutil.which("docker-compose")

pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not postgres.HOME.exists(), reason="needs PostgreSQL"),
    pytest.mark.skipif(COMPOSE is None, reason="needs docker-compose"),
]

HOSTS = (1, 1)
OPTIONS = PlaygroundOptions(init=False)

FILE = f"""
services:
  db:
    image: {postgres.IMAGE}
    restart: always
    stop_signal: SIGINT
    volumes: ["data:/var/lib/postgresql/data"]
  migrate:
    image: busybox:lab
    command: [sh, -c, "echo ran >> /files/runs"]
    volumes: ["./files:/files"]
  web:
    image: busybox:lab
    init: true
    command: [httpd, -f, -h, /www]
    environment: {{GREETING: $GREETING}}
    ports: ["8080:80"]
    volumes: ["./www:/www:ro", "./files:/files", "/cache"]
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
volumes: {{data: {{}}}}
"""


class Project:
    def __init__(self, hosts, folder):
        self.hosts = hosts
        self.folder = folder / "shop"
        self.source = f"unix://{hosts.playground.host('w1').engine_socket}"

    def compose(self, *words):
        environ = os.environ | {"DOCKER_HOST": self.source}
        options = {"cwd": self.folder, "env": environ, "capture_output": True, "text": True}
        done = subprocess.run([COMPOSE, *words], check=False, **options)
        assert done.returncode == 0, done.stderr

    def run_import(self, *words, check=True):
        return self.hosts.swarmlet("m1", "import", self.source, "--yes", *words, check=check)

    def deploy(self, folder, check=True):
        words = ("--project-directory", str(folder), "-f", str(folder / "compose.yaml"), "up", "-d")
        return self.hosts.swarmlet("m1", "compose", *words, check=check)

    def containers(self, service):
        """The running containers of a service, on either side: their hosts and names."""
        words = ("ps", "--format", "{{.Names}}", "-f", f"name=shop.{service}")
        listed = ((host, self.hosts.engine(host, *words).stdout) for host in self.hosts.hosts)
        return [(host, name) for host, names in listed for name in names.split()]

    def execute(self, service, *words):
        [(host, name)] = self.containers(service)
        return self.hosts.engine(host, "exec", name, *words).stdout.strip()

    def sql(self, query):
        return eventually(lambda: self.execute("db", "psql", "-Atc", query), query)

    def check(self, host, rows):
        assert self.sql("select count(*) from t") == str(rows)
        script = "cat /files/runs /cache/note; stat -c %u:%a /files/private; echo $GREETING"
        assert self.execute("web", "sh", "-c", script).split() == ["ran", "kept", "70:600", "hi"]
        command = ["curl", "-sm", "2", "--noproxy", "*", f"http://{self.hosts.address(host)}:8080"]
        eventually(
            lambda: subprocess.run(command, capture_output=True, check=False).stdout == b"hello",
            f"{host} serves the page",
        )


@pytest.fixture
def project(hosts, tmp_path):
    project = Project(hosts, tmp_path)
    (project.folder / "www").mkdir(parents=True)
    (project.folder / "www/index.html").write_text("hello")
    (project.folder / "compose.yaml").write_text(FILE)
    (project.folder / ".env").write_text("GREETING=hi\n")
    shutil.copytree(project.folder, tmp_path / "laptop/shop")
    postgres.write_root(tmp_path / "root.tar")
    hosts.engine("w1", "import", *postgres.CHANGES, str(tmp_path / "root.tar"), postgres.IMAGE)
    project.compose("up", "-d")
    hosts.swarmlet("m1", "init", "--advertise-addr", hosts.address("m1"))
    hosts.use_patient_timers()
    script = (
        "echo kept > /cache/note; cd /files; touch private; chown 70 private; chmod 600 private"
    )
    project.execute("web", "sh", "-c", script)
    project.sql("create table t as select generate_series(1, 5000) id")
    return project


def test_a_project_keeps_all_rows_through_an_import_and_its_undo(project, tmp_path: Path):
    hosts, laptop = project.hosts, tmp_path / "laptop/shop"

    project.run_import()

    assert [host for host, _ in project.containers("db")] == ["m1"]
    project.check("m1", 5000)
    stopped = hosts.inspect("w1", "shop-db-1.imported")
    assert stopped["HostConfig"]["RestartPolicy"]["Name"] == "no"
    project.sql("insert into t values (0)")

    project.run_import("--undo")

    assert project.containers("db") == [("w1", "shop-db-1")]
    project.check("w1", 5001)
    assert hosts.inspect("w1", "shop-db-1")["HostConfig"]["RestartPolicy"]["Name"] == "always"
    assert not hosts.client("m1").get("/services")

    # The project's machine becomes a node, where a trial under its name must not harm it.
    hosts.swarmlet("w1", "join", "--token", hosts.token(), hosts.address("m1"))
    hosts.wait_all_ready()
    assert "the Compose project shop uses" in project.deploy(laptop, check=False).stderr
    project.sql("insert into t values (0)")

    project.run_import()
    running = project.containers("db") + project.containers("web")
    project.check("w1", 5002)
    project.run_import("--finish")
    project.deploy(laptop)

    assert project.containers("db") + project.containers("web") == running
    assert project.execute("web", "cat", "/files/runs").split() == ["ran", "ran"]
    assert not hosts.engine("w1", "ps", "-aq", "-f", "name=shop-").stdout
