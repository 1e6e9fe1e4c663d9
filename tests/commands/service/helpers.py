"""Short ways to make a service, which is called web by default, and to look at it."""

import shlex
from itertools import dropwhile

from swarmlet.runtime.clock import SECOND

from tests.sim.cluster.laptop.command import Command


def run(cluster, line: str, **options) -> Command:
    """Run a command line to its end. The result also has its ``requests``."""
    command = cluster.start(*shlex.split(line), **options)
    cluster.finish(command)
    return command


def writes(command: Command) -> list[str]:
    return [repr(request) for request in command.requests if request.method != "GET"]


def create(cluster, options: str = "", *, name: str = "web", image: str = "serves:1") -> str:
    """Create a service without a registry, and return its ID at once."""
    line = f"service create -d --no-resolve-image --name {name} {options}"
    return cluster.ok(*shlex.split(line), image).out.strip()


def start(cluster, options: str = "", **how: str) -> str:
    """Create a service, and return its ID when its tasks run."""
    ident = create(cluster, options, **how)
    cluster.until(lambda: health(cluster, ident)["Converged"] and tasks(cluster, ident))
    return ident


def update(cluster, options: str, name: str = "web"):
    """Update a service without a registry, and do not wait."""
    return cluster.ok("service", "update", "-d", "--no-resolve-image", *shlex.split(options), name)


def deploy(cluster, services: str) -> None:
    """Deploy the stack shop without a registry, and wait until it runs."""
    line = "stack deploy --resolve-image never -c - shop"
    cluster.ok(*line.split(), stdin=f"services: {services}")


def spec(cluster, name: str = "web") -> dict:
    return cluster.get(f"/services/{name}")["Spec"]


def template(cluster, name: str = "web") -> dict:
    return spec(cluster, name)["TaskTemplate"]


def container_spec(cluster, name: str = "web") -> dict:
    return template(cluster, name)["ContainerSpec"]


def health(cluster, name: str = "web") -> dict:
    return cluster.get(f"/services/{name}?health=true")["Health"]


def tasks(cluster, name: str = "web", *, state: str = "") -> list[dict]:
    """A service's tasks by their slots, and in each slot the oldest first."""
    ident = cluster.get(f"/services/{name}")["ID"]
    own = [task for task in cluster.get("/tasks") if task["ServiceID"] == ident]
    own.sort(key=lambda task: (task.get("Slot", 0), task["CreatedAt"]))
    return [task for task in own if state in {"", task["Status"]["State"]}]


def why(cluster, name: str = "web") -> list[str]:
    """The lines of ``service why``, without the cluster's problems that may come first."""
    lines = cluster.ok("service", "why", name).out.splitlines()
    return list(dropwhile(lambda line: not line.startswith(name), lines))


def skip_time(cluster, seconds: int) -> None:
    """Set all wall clocks forward, which costs nothing."""
    cluster.world.time_skipped += seconds * SECOND
