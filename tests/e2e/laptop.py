"""A user's laptop, which reaches the empty hosts of a playground by ssh."""

import os
import subprocess
import sys
from pathlib import Path

from swarmlet.playground.playground import Playground

PATIENT = ("update", "--suspect-after=30s", "--down-after=60s")


class Laptop:
    """Runs swarmlet with a configuration of its own, and with the playground's ssh."""

    def __init__(self, playground: Playground, home: Path) -> None:
        self.playground = playground
        self.environ = {k: v for k, v in os.environ.items() if not k.startswith("SWARMLET_")}
        self.environ["PATH"] = playground.ssh_path()
        self.environ["XDG_CONFIG_HOME"] = self.environ["XDG_STATE_HOME"] = str(home)

    def start(self, *words: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, "-m", "swarmlet", *words],
            env=self.environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, *words: str, fails: bool = False) -> str:
        with self.start(*words) as process:
            output, _ = process.communicate()
        assert bool(process.returncode) == fails, output
        return output

    def shell(self, host: str, script: str) -> str:
        return self.playground.run(host, "sh", "-c", script).stdout

    def on_all(self, script: str) -> list[str]:
        return [self.shell(host.name, script) for host in self.playground.record.hosts]

    def roles(self) -> dict[str, bool]:
        rows = self.run("node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}").splitlines()
        return {row.split()[0]: len(row.split()) > 1 for row in rows}
