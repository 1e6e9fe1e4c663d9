"""A real Docker Swarm on the same machine and engines, for comparison."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from scripts.benchmarks.lab import say, until
from swarmlet.client.api import Client
from swarmlet.playground.playground import Playground, PlaygroundOptions
from swarmlet.playground.progress import ConsoleStepReporter

MANAGERS: Final = 3
_PORT: Final = 2377


@contextmanager
def up(workers: int = 0) -> Iterator[Path]:
    """Run a Docker Swarm with three managers; yields the leader's socket."""
    playground = Playground.create(
        f"bench-swarm-{os.getpid()}",
        managers=MANAGERS,
        workers=workers,
        options=PlaygroundOptions(init=False, daemon=None),
        progress=ConsoleStepReporter(),
    )
    try:
        hosts = playground.status()
        first, *others = (Client(playground.layout.host(h.name).engine_socket) for h in hosts)
        seed = f"{hosts[0].address}:{_PORT}"
        first.post("/swarm/init", {"ListenAddr": seed, "AdvertiseAddr": seed})
        tokens = first.get("/swarm")["JoinTokens"]
        for host, engine in zip(hosts[1:], others, strict=True):
            addr = f"{host.address}:{_PORT}"
            body = {"ListenAddr": addr, "AdvertiseAddr": addr, "RemoteAddrs": [seed]}
            engine.post("/swarm/join", body | {"JoinToken": tokens[host.role.title()]})
        until(lambda: len(first.get("/nodes")) == len(hosts), "Docker Swarm has its nodes")
        say(f" ✓ formed a Docker Swarm of {len(hosts)} nodes")
        yield playground.layout.host(hosts[0].name).engine_socket
    finally:
        playground.down()
