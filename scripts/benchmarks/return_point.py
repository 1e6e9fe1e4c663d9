"""What the point to return to adds to an ordinary deployment, which copies a small database."""

import json
from functools import partial
from pathlib import Path

from scripts.benchmarks.figures import Figure, at_most, ratio
from scripts.benchmarks.rehearsal import node_with_postgres, project, seconds_of
from swarmlet.errors import SwarmletError
from tests.e2e.cluster import Cluster


def measure(trials: int) -> list[Figure]:
    """Time a release with a migration and a web server, in turns with and without a point."""
    with node_with_postgres("point") as (hosts, folder):
        deploy = partial(_deploy, hosts, folder / "compose.yml")
        deploy(0, has_point=False)
        times = [deploy(n, has_point=n % 2 == 1) for n in range(1, 2 * trials + 1)]
    with_point, without = tuple(times[::2]), tuple(times[1::2])
    return [
        Figure("deployment with a point to return to", "s", with_point),
        Figure("deployment without one", "s", without),
        ratio("with a point : without", with_point, without, at_most(1.1)),
    ]


def _deploy(hosts: Cluster, file: Path, version: int, *, has_point: bool) -> float:
    model = json.loads(project(version))
    if not has_point:
        model["services"]["db"]["deploy"]["x-swarmlet"]["return-point"] = False
    file.write_text(json.dumps(model))

    def deploy() -> None:
        said = hosts.swarmlet("m1", "compose", "-f", str(file), "up", "--wait").stderr
        if ("point to return to, until" in said) != has_point:
            raise SwarmletError(f"the deployment is not the one to measure: {said}")

    return seconds_of(deploy)
