"""Do planned work in a random order while etcd, NATS and PostgreSQL acknowledge writes.

The stack files of examples/clustered run on three workers. Each kind of work is done once with all
members up, and once while a worker has no power. Prints a line for each step, and then the figures.
The exit status is 1 if a write or a quorum was lost, or if a command failed.
"""

import argparse
import itertools
import json
import os
import random
import subprocess
import sys
import time
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

from scripts.benchmarks import runs
from scripts.benchmarks.figures import Figure, at_most, table
from scripts.benchmarks.lab import say, until
from scripts.benchmarks.planned import image
from scripts.benchmarks.planned.programs import PASSWORD, PROGRAMS
from scripts.benchmarks.planned.witness import Witness
from swarmlet.errors import SwarmletError
from swarmlet.playground.playground import Playground, PlaygroundOptions
from tests.e2e.rebooting import Reboots

EXAMPLES: Final = Path(__file__).resolve().parents[3] / "examples/clustered"
MANAGER: Final = "a"
WORKERS: Final = ("b", "c", "d")

#: The commands of one kind of work run at the same time.
WORK: Final = ("update", "rollback", "drain", "drain+drain", "update+drain", "rebalance", "reboot")

#: Seconds before a power cut, in which Patroni chooses the replica that may take over.
REST: Final = 10
#: Seconds for which a worker stays off after the work has begun, unless that ends sooner.
OFF_FOR: Final = 40
TIMEOUT: Final = "--timeout=5m"


class Stack:
    """The three examples as one stack, and the work on it."""

    def __init__(self, playground: Playground, *, has_budgets: bool) -> None:
        self._playground = playground
        self._has_budgets = has_budgets
        self._versions = itertools.count(1)
        folder = str(playground.layout.data_dir / "client")
        self._environ = {
            k: v for k, v in os.environ.items() if not k.endswith(("_HOST", "_CONTEXT"))
        }
        self._environ |= {"XDG_CONFIG_HOME": folder, "XDG_STATE_HOME": folder}
        self._environ["PATH"] = playground.ssh_path()
        self.swarmlet("setup", "--managers=1", MANAGER, *WORKERS)
        self.swarmlet("update", "--suspect-after=10s", "--down-after=15s")  # hosts share the cores
        archive = playground.layout.data_dir / "image.tar"
        archive.write_bytes(image.build())
        playground.load_image(archive, WORKERS)
        secret = {"Name": "pg-password", "Data": b64encode(PASSWORD.encode()).decode()}
        playground.client(MANAGER).post("/secrets/create", secret)

    def swarmlet(self, *words: str) -> None:
        """Run a command on this machine, with the context that ``setup`` saved."""
        argv = [sys.executable, "-m", "swarmlet", *words]
        done = subprocess.run(argv, env=self._environ, capture_output=True, text=True, check=False)
        if done.returncode:
            raise SwarmletError(f"swarmlet {' '.join(words)}: {done.stderr}")

    def update(self) -> None:
        """Deploy a version that replaces all members. Each publishes its ports on its host."""
        version = next(self._versions)
        services: dict[str, Any] = {}
        for program in PROGRAMS:
            ports = sorted({program.port, program.probe[0]})
            deploy: dict[str, Any] = {"placement": {"constraints": ["node.role==worker"]}}
            if not self._has_budgets:
                deploy["x-swarmlet"] = {"min-available": 0}
            for name in program.services:
                services[name] = {
                    "environment": {"VERSION": str(version)},
                    "ports": [{"target": p, "published": p, "mode": "host"} for p in ports],
                    "deploy": deploy,
                }
        override = self._playground.layout.data_dir / "version.yml"
        override.write_text(json.dumps({"services": services}))
        files = [f"-c{EXAMPLES / program.name}.yml" for program in PROGRAMS]
        options = ("--resolve-image=never", "--quiet", TIMEOUT)
        self.swarmlet("stack", "deploy", *options, *files, f"-c{override}", "data")

    def do(self, command: str, nodes: list[str]) -> None:
        """Do one piece of work to its end. A drain takes the first node, and a reboot all."""
        if command == "update":
            self.update()
        elif command == "rollback":
            self.swarmlet("stack", "rollback", "--quiet", TIMEOUT, "data")
        elif command == "drain":
            self.swarmlet("node", "drain", "--wait", TIMEOUT, nodes[0])
            self.swarmlet("node", "activate", nodes[0])
        elif command == "reboot":
            self.swarmlet("node", "reboot", "--yes", TIMEOUT, *nodes)
        else:
            self.swarmlet("rebalance", TIMEOUT)

    def is_down(self, node: str) -> bool:
        """Whether the manager has noticed the loss of a node."""
        return self._playground.client(MANAGER).get(f"/nodes/{node}")["Status"]["State"] == "down"

    def is_settled(self) -> bool:
        """Whether all tasks that should run do so."""
        services = self._playground.client(MANAGER).get("/services", {"status": "true"})
        return sum(s["ServiceStatus"]["RunningTasks"] for s in services) == 3 * len(PROGRAMS)


class Trial:
    """Takes steps, and keeps what the witnesses saw."""

    def __init__(self, playground: Playground, stack: Stack) -> None:
        self._playground = playground
        self._stack = stack
        addresses = [playground.host(worker).address for worker in WORKERS]
        self.witnesses = [Witness(program, addresses) for program in PROGRAMS]
        self._pauses: dict[Witness, list[float]] = {witness: [] for witness in self.witnesses}

    def step(self, work: str, nodes: list[str], *, one_down: bool) -> None:
        """Do the work on the first nodes, optionally while the last one is off."""
        if one_down:
            time.sleep(REST)
            self._playground.kill(nodes[-1])
            until(lambda: self._stack.is_down(nodes[-1]), "the node is down", poll=1)
            for witness in self.witnesses:
                until(partial(witness.works_with, 2), f"{witness.program.name} fails over")
        for witness in self.witnesses:
            witness.take_pause()  # the power cut is no planned work
        began = time.monotonic()
        with ThreadPoolExecutor() as pool:
            up = nodes[:-1] if one_down else nodes
            commands = [
                pool.submit(self._stack.do, c, up[i:]) for i, c in enumerate(work.split("+"))
            ]
            if one_down:
                wait(commands, timeout=OFF_FOR)
                self._playground.start(nodes[-1])
            for command in commands:
                command.result()
        until(self._is_whole, "all members are back", poll=1)
        line = f"{work}{f', {nodes[-1]} off' if one_down else ''}"
        line = f"{line:22}{time.monotonic() - began:4.0f} s"
        for witness, pauses in self._pauses.items():
            pauses.append(witness.take_pause())
            line += f"   {witness.program.name}: pause {pauses[-1]:4.1f} s"
            line += f", lost {witness.quorums_lost} quorums, {witness.lost_writes()} writes"
        say(line)

    def _is_whole(self) -> bool:
        return self._stack.is_settled() and all(w.works_with(3) for w in self.witnesses)

    def figures(self) -> list[Figure]:
        """The totals of all steps."""
        figures = []
        for witness, pauses in self._pauses.items():
            name = witness.program.name
            figures += [
                Figure(f"{name}: acknowledged", "writes", (len(witness.acknowledged),)),
                Figure(f"{name}: lost", "writes", (witness.lost_writes(),), at_most(0)),
                Figure(f"{name}: quorum lost", "times", (witness.quorums_lost,), at_most(0)),
                Figure(f"{name}: longest pause of writes in a step", "s", tuple(pauses)),
            ]
        return figures


def measure(playground: Playground, options: argparse.Namespace) -> list[Figure]:
    """Deploy the stack, and take the steps of the seed."""
    chance = random.Random(options.seed)
    steps = list(itertools.product(options.work or WORK, (False, True)))
    chance.shuffle(steps)
    stack = Stack(playground, has_budgets=not options.no_budgets)
    stack.update()
    trial = Trial(playground, stack)
    with ExitStack() as watching:
        for witness in trial.witnesses:
            watching.enter_context(witness.watching())
        for work, one_down in (("update", False), *steps):  # a rollback needs two versions
            trial.step(work, chance.sample(WORKERS, len(WORKERS)), one_down=one_down)
    return trial.figures()


def main() -> int:
    """Return 1 unless all work was done and nothing was lost."""
    parser = argparse.ArgumentParser(prog="scripts/bench planned", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="chooses the order and the nodes")
    parser.add_argument("--work", action="append", choices=WORK, help="only these kinds")
    parser.add_argument("--no-budgets", action="store_true", help="compare: min-available is 0")
    options = parser.parse_args()
    runs.require_playground()
    runs.exit_on_signals()
    try:
        with (
            Playground.up(
                f"bench-{os.getpid()}",
                managers=1,
                workers=len(WORKERS),
                options=PlaygroundOptions(ssh=True),
            ) as playground,
            Reboots(playground),
        ):
            figures = measure(playground, options)
    except SwarmletError as exc:
        say(f"error: {exc.message}" + (f"\n  fix:  {exc.advice}" if exc.advice else ""))
        return 1
    print(table(figures))
    return int(any(figure.verdict == "MISSED" for figure in figures))


if __name__ == "__main__":
    sys.exit(main())
