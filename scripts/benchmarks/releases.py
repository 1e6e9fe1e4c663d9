"""Benchmark of a blue-green rollback, compared with an ordinary one."""

import time
import urllib.request

from scripts.benchmarks.figures import Figure, at_most, ratio
from scripts.benchmarks.lab import Lab, spec, until
from swarmlet.model.json_types import Json
from swarmlet.model.releases import STEPS

PORT = 8097


def rollback(lab: Lab, trials: int) -> list[Figure]:
    """Time from the rollback call until the old version answers on every node."""
    warm = tuple(_roll_back(lab, {STEPS.name: "100%:1h"}) for _ in range(trials))
    cold = tuple(_roll_back(lab, {}) for _ in range(trials))
    return [
        Figure("blue-green rollback → old version answers", "s", warm),
        Figure("ordinary rollback → old version answers", "s", cold),
        ratio("blue-green : ordinary rollback", warm, cold, at_most(0.25)),
    ]


def _roll_back(lab: Lab, labels: dict[str, str]) -> float:
    client, name = lab.client("m1"), lab.name()

    def update(**query: str) -> None:
        query["version"] = str(client.get(f"/services/{name}")["Version"]["Index"])
        client.post(f"/services/{name}/update", _server(name, "new", labels), query)

    client.post("/services/create", _server(name, "old", labels))
    until(lambda: _answers(lab, "old"), "the old version answers")
    update()
    until(lambda: _answers(lab, "new"), "the new version answers")
    started = time.monotonic()
    update(rollback="previous")
    until(lambda: _answers(lab, "old"), "the old version answers again")
    took = time.monotonic() - started
    client.delete(f"/services/{name}")
    until(lambda: not client.get("/tasks"), "its tasks are gone")
    return took


def _server(name: str, page: str, labels: dict[str, str]) -> Json:
    service = spec(name, 1)
    script = f"mkdir /w; echo -n {page} >/w/index.html; exec httpd -f -h /w"
    service["TaskTemplate"]["ContainerSpec"]["Command"] = ["sh", "-c", script]
    ports = [{"PublishedPort": PORT, "TargetPort": 80}]
    return service | {"Labels": labels, "EndpointSpec": {"Ports": ports}}


def _answers(lab: Lab, page: str) -> bool:
    try:
        for host in lab.playground.record.hosts:
            with urllib.request.urlopen(f"http://{host.address}:{PORT}", timeout=0.5) as answer:
                if answer.read().decode() != page:
                    return False
    except OSError:
        return False
    return True
