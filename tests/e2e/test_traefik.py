"""Traefik itself, set up as its manual says for a Swarm, finds tasks and loses no request.

Needs the program ``traefik`` (conda-forge has it).
"""

import http.client
import shutil
import threading
import urllib.request
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.e2e.cluster import HEALTH_INTERVAL, IMAGE, PATIENCE, Cluster, eventually

pytestmark = pytest.mark.release

#: Managers and workers of its playground.
HOSTS = (1, 1)

SOCKET = "/var/run/docker.sock"
PORT = 8080
START_FIRST = (
    "--update-order=start-first",
    "--health-cmd=wget -qO- http://127.0.0.1:8000/",
    HEALTH_INTERVAL,
)


def mounted(source: Path, target: str) -> str:
    return f"--mount=type=bind,readonly,src={source.resolve()},dst={target}"


@pytest.fixture
def program():
    """The path of the traefik program; skips the test if it is not installed."""
    path = shutil.which("traefik")
    if path is None:
        pytest.skip("needs traefik: micromamba install -c conda-forge traefik")
    return Path(path)


def run_traefik(
    cluster: Cluster, program: Path, *more_settings: str, options: Iterable[str] = ()
) -> None:
    """Run this machine's traefik binary as a service, with the dynamic loader mounted."""
    words = [
        *options,
        "--constraint=node.role==manager",
        "--network=front",
        f"--publish={PORT}:80",
        f"--mount=type=bind,src={SOCKET},dst={SOCKET}",
        mounted(program, "/traefik"),
        *(mounted(path, str(path)) for path in Path("/lib64").glob("ld-linux*")),
    ]
    settings = (
        "--entrypoints.web.address=:80",
        f"--providers.swarm.endpoint=unix://{SOCKET}",
        "--providers.swarm.network=front",
        "--providers.swarm.exposedbydefault=false",
        *more_settings,
    )
    cluster.create("traefik", *words, command=("/traefik", *settings))


def run_page(cluster: Cluster, name: str, *options: str, replicas: int = 2) -> None:
    """Run a web service that Traefik routes as NAME.example; tasks return their hostname."""
    serve = "hostname >/tmp/index.html; exec httpd -f -p 8000 -h /tmp"
    labels = {
        "traefik.enable": "true",
        f"traefik.http.routers.{name}.rule": f"Host(`{name}.example`)",
        f"traefik.http.services.{name}.loadbalancer.server.port": "8000",
    }
    words = [f"--label={key}={value}" for key, value in labels.items()]
    words += [f"--name={name}", f"--replicas={replicas}", "--network=front", "--init", *options]
    create = ("service", "create", "--detach", "--no-resolve-image")
    cluster.swarmlet("m1", *create, *words, IMAGE, "sh", "-c", serve)


def fetch(address: str, name: str) -> str:
    """The page of NAME.example. Raises OSError or HTTPException."""
    headers = {"Host": f"{name}.example"}
    request = urllib.request.Request(f"http://{address}:{PORT}/", headers=headers)
    with urllib.request.urlopen(request, timeout=10) as response:
        return response.read().decode().strip()


def answers(cluster: Cluster, name: str) -> set[str]:
    """Return the distinct responses to four requests through a worker; empty if one fails."""
    try:
        return {fetch(cluster.address("w1"), name) for _ in range(4)}
    except (OSError, http.client.HTTPException):
        return set()


@contextmanager
def visited(cluster: Cluster, names: Iterable[str]) -> Iterator[Counter[str]]:
    """Ask for each page up to ten times a second; yields the failures."""
    address, stop, failures = cluster.address("w1"), threading.Event(), Counter[str]()

    def visit(name: str) -> None:
        while not stop.wait(0.1):
            try:
                fetch(address, name)
            except (OSError, http.client.HTTPException) as exc:
                failures[f"{name}: {exc}"] += 1

    threads = [threading.Thread(target=visit, args=(name,)) for name in names]
    for thread in threads:
        thread.start()
    try:
        yield failures
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def living(cluster: Cluster, name: str) -> set[str]:
    """Return the ids of a service's running tasks, whatever their desired state."""
    return {task["ID"] for task in cluster.tasks(name) if task["Status"]["State"] == "running"}


def test_traefik_finds_services_also_after_the_daemon_was_replaced(cluster, program):
    cluster.docker("m1", "network", "create", "-d", "overlay", "front")
    run_traefik(cluster, program, "--providers.swarm.refreshseconds=1")
    run_page(cluster, "one")
    eventually(lambda: len(answers(cluster, "one")) == 2, "both tasks of one.example")

    cluster.bounce_daemon("m1")
    run_page(cluster, "two")
    eventually(lambda: len(answers(cluster, "two")) == 2, "both tasks of two.example")


def test_updates_and_a_scale_down_lose_no_request_behind_traefik(cluster, program):
    """Traefik polls at its default interval, and no service has a swarmlet label."""
    replicas = {"single": 1, "together": 2, "shrinks": 2, "vip": 1}
    cluster.docker("m1", "network", "create", "-d", "overlay", "front")
    run_page(cluster, "single", *START_FIRST, replicas=1)
    run_page(cluster, "together", *START_FIRST, "--update-parallelism=0")
    run_page(cluster, "shrinks")
    run_page(cluster, "vip", *START_FIRST, "--label=traefik.swarm.lbswarm=true", replicas=1)
    old = {task["ID"] for name, n in replicas.items() for task in cluster.wait_running(name, n)}
    run_traefik(cluster, program)
    eventually(lambda: all(answers(cluster, name) for name in replicas), "all pages")

    with visited(cluster, replicas) as failures:
        cluster.docker("m1", "service", "scale", "-d", "shrinks=1")
        for name in ("single", "together", "vip"):
            cluster.docker("m1", "service", "update", "-d", "--env-add=VERSION=2", name)
        eventually(
            lambda: sum(len(old & living(cluster, name)) for name in replicas) == 1,
            "all old tasks but one of shrinks have stopped",
            within=PATIENCE + 20,
        )
        for name, count in (replicas | {"shrinks": 1}).items():
            assert len(answers(cluster, name)) == count, name
    assert not failures
