"""Traefik itself, set up as its manual says for a Swarm, finds services and their tasks.

Needs the program ``traefik`` (conda-forge has it).
"""

import http.client
import shutil
import urllib.request
from pathlib import Path

import pytest

from tests.e2e.cluster import Cluster, diagnosed, eventually

pytestmark = [pytest.mark.netns, pytest.mark.docker]

SOCKET = "/var/run/docker.sock"
PORT = 8080


def mounted(source: Path, target: str) -> str:
    return f"--mount=type=bind,readonly,src={source.resolve()},dst={target}"


@pytest.fixture
def program():
    """Traefik itself."""
    found = shutil.which("traefik")
    if found is None:
        pytest.skip("needs traefik: micromamba install -c conda-forge traefik")
    return Path(found)


def run_traefik(cluster: Cluster, program: Path) -> None:
    """Run the machine's own program, with the loader that it names, in a service."""
    words = [
        "--constraint=node.role==manager",
        "--network=front",
        f"--publish={PORT}:80",
        f"--mount=type=bind,src={SOCKET},dst={SOCKET}",
        mounted(program, "/traefik"),
        *(mounted(found, str(found)) for found in Path("/lib64").glob("ld-linux*")),
    ]
    settings = (
        "--entrypoints.web.address=:80",
        f"--providers.swarm.endpoint=unix://{SOCKET}",
        "--providers.swarm.network=front",
        "--providers.swarm.exposedbydefault=false",
        "--providers.swarm.refreshseconds=1",
    )
    cluster.create("traefik", *words, command=("/traefik", *settings))


def run_page(cluster: Cluster, name: str) -> None:
    """Run two tasks that Traefik is to find as NAME.example; each answers with its host name."""
    serve = "hostname >/tmp/index.html; exec httpd -f -p 8000 -h /tmp"
    labels = {
        "traefik.enable": "true",
        f"traefik.http.routers.{name}.rule": f"Host(`{name}.example`)",
        f"traefik.http.services.{name}.loadbalancer.server.port": "8000",
    }
    words = [f"--label={key}={value}" for key, value in labels.items()]
    cluster.create(name, "--replicas=2", "--network=front", *words, command=("sh", "-c", serve))


def answers(cluster: Cluster, name: str) -> set[str]:
    """What four requests to a worker's published port get; nothing while one fails."""
    url = f"http://{cluster.address('w1')}:{PORT}/"
    request = urllib.request.Request(url, headers={"Host": f"{name}.example"})
    try:
        return {urllib.request.urlopen(request, timeout=5).read().decode() for _ in range(4)}
    except (OSError, http.client.HTTPException):
        return set()


def test_traefik_finds_services_also_after_the_daemon_was_replaced(make_playground, program):
    playground = make_playground(managers=1, workers=1)
    cluster = Cluster(playground)
    with diagnosed(playground):
        cluster.docker("m1", "network", "create", "-d", "overlay", "front")
        run_traefik(cluster, program)
        run_page(cluster, "one")
        eventually(lambda: len(answers(cluster, "one")) == 2, "both tasks of one.example")

        cluster.bounce_daemon("m1")
        run_page(cluster, "two")
        eventually(lambda: len(answers(cluster, "two")) == 2, "both tasks of two.example")
