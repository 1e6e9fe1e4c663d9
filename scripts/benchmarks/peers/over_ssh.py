"""Times everyday commands from a laptop that reaches the leader by ssh, over a long line."""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from scripts.benchmarks import laptop, line
from scripts.benchmarks.lab import COMMAND, IMAGE, PATIENCE
from scripts.benchmarks.peers.hosts import LABEL, Hosts
from scripts.benchmarks.peers.systems import DockerSwarm, System
from scripts.benchmarks.peers.table import Sample
from swarmlet.errors import FailedPrecondition

_STACK: Final = "far"
_SERVICES: Final = tuple(f"s{number}" for number in range(10))

#: Each is looked up in the registry at every deployment.
_IMAGES: Final = 5


def over_ssh(system: System, trials: int) -> Iterator[list[Sample]]:
    """Time ``service ls`` and an unchanged deployment: with a new login, then again."""
    from tests.e2e import registry  # noqa: PLC0415 - it needs pytest, which --help does not

    assert isinstance(system, DockerSwarm)
    laptop.require_programs(registry.PROGRAM)
    hosts, leader = system.hosts, system.wait_healthy()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        server = stack.enter_context(registry.running(hosts.playground.record.gateway, folder))
        far = stack.enter_context(_Laptop.beside(system, leader, folder))
        file = _write_stack(folder, _push_images(hosts, leader, server.address))
        commands = {"ssh-list": ("service", "ls"), "ssh-deploy": ("stack", "deploy", file, _STACK)}
        far.time(commands["ssh-deploy"])
        hosts.wait_running(len(_SERVICES), lambda container: container.label == _STACK)
        for trial in range(trials + 1):  # the first one only fills the caches
            samples = []
            for quantity, words in commands.items():
                far.end_login()
                samples.append(Sample(system.name, f"{quantity}-login", far.time(words)))
                samples.append(Sample(system.name, quantity, far.time(words)))
            yield samples if trial else []
        for service in _SERVICES:
            system.remove(leader, f"{_STACK}_{service}")
        hosts.wait_empty()


def _push_images(hosts: Hosts, host: str, registry: str) -> list[str]:
    docker = ("docker", "-H", f"unix://{hosts.playground.layout.host(host).engine_socket}")
    images = [f"{registry}/app{number}:1" for number in range(_IMAGES)]
    for image in images:
        hosts.playground.run(host, *docker, "tag", IMAGE, image)
        hosts.playground.run(host, *docker, "push", image)
    return images


def _write_stack(folder: Path, images: Sequence[str]) -> str:
    """Write the stack's file, and return the option that names it."""
    common = {"command": COMMAND, "stop_signal": "SIGKILL", "labels": {LABEL: _STACK}}
    services = {
        name: common | {"image": images[number % len(images)]}
        for number, name in enumerate(_SERVICES)
    }
    file = folder / "stack.yml"
    file.write_text(json.dumps({"version": "3.8", "services": services}))  # JSON is YAML
    return f"--compose-file={file}"


class _Laptop:
    """The network namespace at the far end of a host's long line, with a system's command line."""

    def __init__(self, program: str, far_end: int, programs: Path) -> None:
        self._enter = ("nsenter", f"--net=/proc/{far_end}/ns/net")
        self._program = program
        self._home = programs.parent
        self._path = f"{programs}:{os.environ['PATH']}"

    @classmethod
    @contextmanager
    def beside(cls, system: DockerSwarm, host: str, folder: Path) -> Iterator["_Laptop"]:
        playground = system.hosts.playground
        command, environment = playground.command_on(host, (sys.executable, line.__file__))
        with ExitStack() as stack:
            programs = stack.enter_context(laptop.reachable_by_ssh(playground, [host], folder))
            far_end = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE)
            stack.enter_context(far_end)
            stack.callback(far_end.terminate)
            if not (far_end.stdout and far_end.stdout.readline()):
                raise FailedPrecondition("the line with a delay could not be made")
            far = cls(system.program, far_end.pid, programs)
            stack.callback(far.end_login)
            yield far

    def end_login(self) -> None:
        """End the login that swarmlet has ssh keep for a minute. Docker's client keeps none."""
        self._run(("ssh", "-O", "exit", line.SERVER))

    def time(self, words: Sequence[str]) -> float:
        """The seconds of a whole command, which must name all services."""
        command = (self._program, "-H", laptop.url(line.SERVER), *words)
        began = time.monotonic()
        done = self._run(command)
        took = time.monotonic() - began
        output = done.stdout + done.stderr
        if done.returncode or not all(f"{_STACK}_{name}" in output for name in _SERVICES):
            raise FailedPrecondition(f"{' '.join(command)} failed or missed a service: {output}")
        return took

    def _run(self, command: Sequence[str]) -> subprocess.CompletedProcess[str]:
        environ = {
            "PATH": self._path,
            "HOME": str(self._home),
            # swarmlet's own name for this socket would hide it from ``end_login``.
            "SSH_OPTIONS": f"-oControlPath={self._home}/login",
        }
        return subprocess.run(
            [*self._enter, *command],
            env=environ,
            capture_output=True,
            text=True,
            check=False,
            timeout=PATIENCE,
        )
