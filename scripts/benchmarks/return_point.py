"""What the point to return to adds to an ordinary deployment, which copies a small database."""

import json
import os
import tempfile
from functools import partial
from pathlib import Path
from unittest import mock

from scripts.benchmarks.figures import Figure, at_most, ratio
from scripts.benchmarks.rehearsal import project, seconds_of
from swarmlet.errors import SwarmletError
from swarmlet.playground.playground import DATA_VARIABLE, Playground
from tests.e2e import postgres
from tests.e2e.cluster import Cluster


def measure(trials: int) -> list[Figure]:
    """Time a release with a migration and a web server, in turns with and without a point."""
    if not postgres.HOME.exists():
        raise SwarmletError("needs: apt-get install postgresql-15")
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as folder,
        mock.patch.dict(os.environ, {DATA_VARIABLE: folder}),
    ):
        playground = Playground.create(f"point-{os.getpid()}", managers=1, workers=0)
        try:
            hosts = Cluster(playground)
            postgres.import_image(hosts, Path(folder))
            deploy = partial(_deploy, hosts, Path(folder, "compose.yml"))
            deploy(0, has_point=False)
            times = [deploy(n, has_point=n % 2 == 1) for n in range(1, 2 * trials + 1)]
        finally:
            playground.down()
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
