"""One project runs under the real Docker Compose and under ``swarmlet compose``.

After each command, its containers say what they see. All must be equal, except ``DIFFERENCES``.
"""

import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.e2e import registry
from tests.e2e.cluster import LONGEST_COMMAND, Cluster, eventually

COMPOSE = shutil.which("docker-compose")

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(COMPOSE is None, reason="needs docker-compose"),
]

HOSTS = (1, 2)

PROJECT = Path(__file__).with_name("compared_project")

#: The services that keep running.
LOOKING = ("db", "web", "worker")
NAMES = ("db", "shop-db", "database", "sql", "web", "front-door")

#: Only the command sees the project at the place from which it runs.
HIDDEN = 'mkdir -p "$0" && mount --bind . "$0" && cd "$0" && exec "$@"'


class Difference(NamedTuple):
    #: A pattern for "STAGE: SERVICE: QUESTION".
    where: str
    compose: str | None
    swarmlet: str | None
    reason: str

    def explains(self, where: str, answers: tuple[str | None, str | None]) -> bool:
        return fnmatchcase(where, self.where) and answers == (self.compose, self.swarmlet)


DIFFERENCES = (
    Difference(
        "*: web: variable NUMBER", "8", "010",
        "a value stays as it was written, where Compose reads it as an octal number",
    ),
    Difference(
        "*: web: /etc/inline is writable", "yes", "",
        "a config is mounted read-only, where Compose copies its content into the container",
    ),
    Difference(
        "*: worker: file /site/page", "regular file 644 0:0", "regular file 644 1000:50",
        "a sent file belongs to the container's user, who could else not read the laptop's keys",
    ),
    Difference(
        "run: web: marks in /cache", "x", "xxxx",
        "an anonymous volume belongs to the service, so its one-offs get the same one",
    ),
    Difference(
        "down and up: web: marks in /cache", "x", "xxxxx",
        "an anonymous volume is data, which down keeps; Compose leaves it behind",
    ),
)  # fmt: skip


class Side:
    """A copy of the project, the program that runs it, and what its containers have seen."""

    def __init__(self, cluster: Cluster, home: Path, image: str, program: list[str]) -> None:
        self.cluster = cluster
        self.name = home.name
        self.folder = home / "project"
        self.program = program
        self.environ = os.environ | {"IMAGE": image, "FROM_SHELL": "the shell"}
        self.seen: dict[str, str] = {}
        make_project(self.folder)

    def compose(self, *words: str) -> str:
        done = subprocess.run(
            [*self.program, "-p", self.name, *words],
            cwd=self.folder,
            env=self.environ,
            input="",
            capture_output=True,
            text=True,
            timeout=LONGEST_COMMAND,
            check=False,
        )
        assert done.returncode == 0, f"{self.name}: {words}: {done.stderr}"
        return done.stdout

    def find(self, service: str) -> tuple[str, str]:
        """The host and the id of a service's one running container."""
        label = f"com.docker.swarm.service.name={self.name}_{service}"
        if self.program[0] == COMPOSE:
            label = f"com.docker.compose.service={service}"
        query = {"filters": json.dumps({"label": [label]})}
        [found] = [
            (host, container["Id"])
            for host in self.cluster.hosts
            for container in self.cluster.client(host).get("/containers/json", query)
        ]
        return found

    def inside(self, service: str, *words: str) -> str:
        host, container = self.find(service)
        return self.cluster.engine(host, "exec", container, *words).stdout

    def look(self, stage: str, *names: str) -> None:
        ask_web = ("timeout", "2", "wget", "-qO-", "web/cgi-bin/name")
        eventually(lambda: self.inside("worker", *ask_web), f"web of {self.name} answers")
        for service in LOOKING:
            self.note(f"{stage}: {service}", self.inside(service, "/look", *names))

    def note(self, place: str, output: str) -> None:
        for line in output.splitlines():
            question, _, answer = line.partition("=")
            self.seen[f"{place}: {question}"] = answer


def make_project(folder: Path) -> None:
    """Copy the project, and add what Git does not keep."""
    shutil.copytree(PROJECT, folder)
    (folder / "site/page").chmod(0o644)
    (folder / ".env").write_text("COLOUR=red\n")
    (folder / "site/empty").touch()
    (folder / "site/nothing").mkdir()
    (folder / "site/link").symlink_to("page")
    (folder / "site/binary").write_bytes(bytes(range(256)))
    (folder / "site/binary").chmod(0o640)
    os.chown(folder / "site/binary", 70, 71)


def live_through(side: Side) -> None:
    side.compose("up", "-d")
    side.look("up", *NAMES)

    side.compose("up", "-d")
    side.look("up again")

    side.inside("web", "sh", "-c", "echo changed by web >/conf/own.conf")
    (side.folder / "conf/app.conf").write_text("second\n")
    (side.folder / ".env").write_text("COLOUR=blue\n")
    side.compose("up", "-d")
    side.look("edit")

    side.compose("run", "--rm", "tools")
    words = ("--rm", "--no-deps", "-e", "ADDED=1", "--entrypoint", "/look", "web", "db", "sql")
    side.note("run: web", side.compose("run", *words))

    side.compose("down")
    side.compose("up", "-d")
    side.look("down and up")


@pytest.fixture
def image(cluster, tmp_path):
    with registry.running(cluster.playground.record.gateway, tmp_path) as reg:
        reg.push(cluster, "app:1", "one")
        yield f"{reg.address}/app:1"


@pytest.mark.timeout(900)
def test_containers_see_what_they_see_under_docker_compose(cluster, tmp_path, defer, image):
    m1 = cluster.playground.layout.host("m1")
    real = Side(cluster, tmp_path / "real", image, [COMPOSE, "-H", f"unix://{m1.engine_socket}"])
    hiding = ["unshare", "-m", "sh", "-c", HIDDEN, str(tmp_path / "view")]
    program = [sys.executable, "-m", "swarmlet", "-H", f"unix://{m1.socket}", "compose"]
    ours = Side(cluster, tmp_path / "ours", image, [*hiding, *program])
    defer(real.compose, "down", "-v")
    defer(cluster.swarmlet, "m1", "stack", "rm", "--yes", "--volumes", "ours")

    with ThreadPoolExecutor() as pool:
        list(pool.map(live_through, (real, ours)))

    # Two containers that see nothing would be equal too.
    assert real.seen["up: db: journal"] == "db migrate web"
    assert real.seen["up: web: name sql"] == "db"
    answers = {key: (real.seen.get(key), ours.seen.get(key)) for key in real.seen | ours.seen}
    differing = {where: pair for where, pair in answers.items() if pair[0] != pair[1]}
    unexplained = [
        f"{where}: {pair[0]!r} under Compose, {pair[1]!r} here"
        for where, pair in differing.items()
        if not any(known.explains(where, pair) for known in DIFFERENCES)
    ]
    assert not unexplained, "\n".join(unexplained)
    for known in DIFFERENCES:
        assert any(known.explains(*each) for each in differing.items()), f"{known} is no more"
