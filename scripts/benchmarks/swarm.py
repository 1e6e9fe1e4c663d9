"""Docker Swarm to compare with: the same engines, the same machine, the same minute."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from scripts.benchmarks.lab import say, until
from swarmlet.client import Client
from swarmlet.playground.playground import Playground, PlaygroundOptions
from swarmlet.playground.progress import ConsoleStepReporter

MANAGERS: Final = 3
_PORT: Final = 2377


@contextmanager
def up() -> Iterator[Path]:
    """Have three managers of Docker Swarm meanwhile; yields the socket of their leader."""
    playground = Playground.create(
        f"bench-swarm-{os.getpid()}",
        managers=MANAGERS,
        workers=0,
        options=PlaygroundOptions(init=False, daemon=None),
        progress=ConsoleStepReporter(),
    )
    try:
        hosts = playground.status()
        first, *others = (Client(playground.layout.host(h.name).engine_socket) for h in hosts)
        seed = f"{hosts[0].address}:{_PORT}"
        first.post("/swarm/init", {"ListenAddr": seed, "AdvertiseAddr": seed})
        token = first.get("/swarm")["JoinTokens"]["Manager"]
        for host, engine in zip(hosts[1:], others, strict=True):
            addr = f"{host.address}:{_PORT}"
            wish = {"ListenAddr": addr, "AdvertiseAddr": addr, "RemoteAddrs": [seed]}
            engine.post("/swarm/join", wish | {"JoinToken": token})
        until(lambda: len(first.get("/nodes")) == MANAGERS, "Docker Swarm has its managers")
        say(f" ✓ formed a Docker Swarm of {MANAGERS} managers")
        yield playground.layout.host(hosts[0].name).engine_socket
    finally:
        playground.down()
