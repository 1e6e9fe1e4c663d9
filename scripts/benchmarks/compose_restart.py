"""The benchmark of ``compose restart``, beside Docker Compose on the same engine."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

from scripts.benchmarks.figures import Figure, at_most, ratio
from scripts.benchmarks.lab import Lab
from swarmlet.errors import FailedPrecondition

HOST: Final = "m1"


def measure(lab: Lab, trials: int) -> list[Figure]:
    """Time the restart of a project with a web server, and a database that has a volume."""
    real = shutil.which("docker-compose")
    if real is None:
        raise FailedPrecondition("this benchmark needs docker-compose")
    host = lab.playground.layout.host(HOST)
    image = lab.engine(HOST).get("/images/busybox:lab/json")["Id"]  # an ID needs no registry
    own = (sys.executable, "-m", "swarmlet", "-H", f"unix://{host.socket}", "compose")
    ours = _restarts((*own, "-p", "ours"), host.socket, image, trials)
    theirs = _restarts((real, "-p", "theirs"), host.engine_socket, image, trials)
    return [
        Figure("compose restart", "s", ours),
        Figure("compose restart under Docker Compose", "s", theirs),
        ratio("compose restart : Docker Compose", ours, theirs, at_most(1.3)),
    ]


def _restarts(program: tuple[str, ...], socket: Path, image: str, trials: int) -> tuple[float, ...]:
    server = {"image": image, "init": True, "restart": "always", "command": "httpd -f"}
    services = {"web": server | {"depends_on": ["db"]}, "db": server | {"volumes": ["data:/data"]}}
    with tempfile.TemporaryDirectory() as folder:
        project = {"services": services, "volumes": {"data": {}}}
        Path(folder, "compose.yml").write_text(json.dumps(project))
        environ = {"PATH": os.environ["PATH"], "HOME": folder, "DOCKER_HOST": f"unix://{socket}"}

        def seconds_for(*words: str) -> float:
            started = time.monotonic()
            argv = (*program, *words)
            subprocess.run(argv, cwd=folder, env=environ, capture_output=True, check=True)
            return time.monotonic() - started

        seconds_for("up", "-d")
        try:
            return tuple(seconds_for("restart") for _ in range(trials))
        finally:
            seconds_for("down")
