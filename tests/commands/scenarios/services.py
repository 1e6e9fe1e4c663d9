"""Steps of scenarios that create services, and look at their tasks and containers."""

import json
from collections import Counter
from pathlib import Path
from urllib.parse import quote

from tests.sim.cluster.engine import service_of


def create(cluster, name: str, *options: str, image: str = "serves:1", on: str = "n1") -> None:
    """Create a service, and wait for it unless the options say ``--detach``."""
    cluster.ok("service", "create", "--no-resolve-image", f"--name={name}", *options, image, on=on)


def service_names(cluster, on: str = "n1") -> set[str]:
    return set(cluster.ok("service", "ls", "--format={{.Name}}", on=on).out.split())


def tasks(cluster, service: str, state: str = "") -> list[dict]:
    """The tasks of a service in one state, or in any."""
    listed = cluster.get("/tasks?filters=" + quote(json.dumps({"service": [service]})))
    return [task for task in listed if state in {"", task["Status"]["State"]}]


def containers(cluster, service: str, on: str = "") -> list[dict]:
    """The containers of a service in the engines, ended ones too."""
    engines = [cluster.machines[name].engine for name in cluster.machines if on in {"", name}]
    return [c for engine in engines for c in engine.containers.values() if service_of(c) == service]


def running(cluster, service: str, on: str = "") -> list[dict]:
    return [c for c in containers(cluster, service, on) if c["State"]["Running"]]


def starts(cluster, service: str, on: str = "") -> set[tuple[str, str]]:
    """The name and start time of each running container, so that a restart shows."""
    return {(c["Name"], c["State"]["StartedAt"]) for c in running(cluster, service, on)}


def places(cluster, service: str) -> Counter[str]:
    """How many containers of a service run on each machine."""
    return Counter(machine.name for machine in cluster.world.running(service))


def wait_places(cluster, service: str, **counts: int) -> None:
    cluster.until(lambda: places(cluster, service) == counts)


def wait_one_in_each_slot(cluster, service: str, replicas: int) -> None:
    """Wait until each slot has one running container, whose task the managers list as running."""

    def is_settled() -> bool:
        names = sorted(container["Name"] for container in running(cluster, service))
        if not len(names) == len({name.split(".")[1] for name in names}) == replicas:
            return False
        wanted = [t for t in tasks(cluster, service, "running") if t["DesiredState"] == "running"]
        return names == sorted(f"/{service}.{task['Slot']}.{task['ID']}" for task in wanted)

    cluster.until(is_settled)


def mounted_text(container: dict, target: str) -> str:
    """The content of a secret or a config, as the container would read it."""
    for mount in container["HostConfig"]["Mounts"]:
        if Path(target).is_relative_to(mount["Target"]):
            return Path(mount["Source"], Path(target).relative_to(mount["Target"])).read_text()
    raise AssertionError(f"nothing is mounted at {target}")
