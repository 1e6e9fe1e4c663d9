"""Benchmark of distributing an image to many nodes: the cluster's store against a registry."""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle
from pathlib import Path

from scripts.benchmarks.figures import Figure, at_most
from scripts.benchmarks.lab import at_once, say
from swarmlet.errors import SwarmletError
from swarmlet.playground.playground import Playground
from swarmlet.playground.progress import ConsoleStepReporter

LAYERS = 5
MIB = 1 << 20
STORE = "127.0.0.1:377"


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--image-mib", type=int, default=500, help="size of the image (500)")
    parser.add_argument("--image-nodes", type=int, default=10, help="images: nodes that pull (10)")
    parser.add_argument("--image-mbit", type=int, help="images: speed of each link (no limit)")
    parser.add_argument(
        "--image-random", action="store_true", help="images: random bytes, not the files of /usr"
    )


def measure(options: argparse.Namespace, trials: int) -> list[Figure]:
    from tests.e2e import registry  # noqa: PLC0415 - it needs pytest, which --help does not

    if shutil.which(registry.PROGRAM) is None:
        raise SwarmletError(f"needs {registry.PROGRAM}: apt-get install {registry.PROGRAM}")
    playground = Playground.create(
        f"bench-{os.getpid()}",
        managers=1,
        workers=options.image_nodes,
        progress=ConsoleStepReporter(),
    )
    try:
        if options.image_mbit:
            _limit_links(playground, options.image_mbit)
        with (
            tempfile.TemporaryDirectory(dir="/var/tmp") as folder,
            registry.running(playground.record.gateway, Path(folder)) as peer,
        ):
            race = ImageRace(playground, Path(folder) / "context", peer.address, options)
            for number in range(trials):
                race.trial(number)
    finally:
        playground.down()
    title = f"{options.image_mib} MiB to {options.image_nodes} nodes"
    title += f" at {options.image_mbit} Mbit/s" if options.image_mbit else ""
    return [
        Figure(f"{title}: {name}", unit, tuple(values), at_most(1) if unit == "×" else None)
        for (name, unit), values in race.values.items()
    ]


def _limit_links(playground: Playground, mbit: int) -> None:
    """Limit what each host sends and receives, and what the registry sends through the bridge."""
    limit = ("root", "tbf", "rate", f"{mbit}mbit", "burst", "1m", "latency", "50ms")
    hosts = [playground.layout.host(host.name) for host in playground.record.hosts]
    for host in hosts:
        playground.run(host.name, "tc", "qdisc", "add", "dev", "eth0", *limit)
    for device in (playground.layout.bridge, *(host.cable for host in hosts)):
        subprocess.run(["tc", "qdisc", "add", "dev", device, *limit], check=True)


def _pieces(*, random: bool) -> Iterator[bytes]:
    """Yield content for image layers: random bytes, or binaries, which compress realistically."""
    while random:
        yield os.urandom(MIB)
    files = sorted([*Path("/usr/bin").iterdir(), *Path("/usr/lib").glob("*/*.so*")])
    for path in cycle(path for path in files if path.is_file() and not path.is_symlink()):
        yield path.read_bytes()


def write_layers(
    folder: Path, layers: range, size: int, pieces: Iterator[bytes] | None = None
) -> None:
    """Write a new file for each of these layers, named by its number."""
    pieces = pieces or _pieces(random=False)
    for layer in layers:
        with (folder / str(layer)).open("wb") as file:
            file.write(os.urandom(16))
            while (room := size - file.tell()) > 0:
                file.write(next(pieces)[:room])


class ImageRace:
    def __init__(
        self, playground: Playground, context: Path, peer: str, options: argparse.Namespace
    ) -> None:
        self.values: dict[tuple[str, str], list[float]] = defaultdict(list)
        self._playground = playground
        self._context = context
        self._peer = peer
        self._layer_size = options.image_mib * MIB // LAYERS
        self._pieces = _pieces(random=options.image_random)
        self._workers = [f"w{number + 1}" for number in range(options.image_nodes)]
        context.mkdir()
        copies = "".join(f"COPY {layer} /\n" for layer in range(LAYERS))
        (context / "Dockerfile").write_text(f"FROM scratch\n{copies}")
        self._swarmlet("update", "--suspect-after=20s", "--down-after=30s")  # all share the cores

    def trial(self, number: int) -> None:
        name = f"app{number}"
        self._build(name, range(LAYERS))
        sides = [self._through_store, self._through_registry]
        times = {side: side(name) for side in (sides[::-1] if number % 2 else sides)}
        store_times, registry_times = (times[side] for side in sides)
        for label, (push, pulls) in (("store", store_times), ("docker-registry", registry_times)):
            say(f"   {label}: push {push:.1f} s, pulls {pulls:.1f} s")
            self.values[f"push, {label}", "s"].append(push)
            self.values[f"pulls, {label}", "s"].append(pulls)
        self.values["pulls, store / docker-registry", "×"].append(
            store_times[1] / registry_times[1]
        )
        self.values["push and pulls, store / docker-registry", "×"].append(
            sum(store_times) / sum(registry_times)
        )
        self._docker("m1", "image", "prune", "--all", "--force")

    def _through_registry(self, name: str) -> tuple[float, float]:
        push = _timed(lambda: self._docker("m1", "push", f"{self._peer}/{name}"))
        pulls = self._pull(f"{self._peer}/{name}", "docker-registry")
        self._on_workers("rmi", f"{self._peer}/{name}")
        return push, pulls

    def _through_store(self, name: str) -> tuple[float, float]:
        before = self._sent()
        push = _timed(lambda: self._swarmlet("image", "push", name))
        pulls = self._pull(f"{STORE}/{name}", "store")
        first = self._sent()
        sent = [after - start for after, start in zip(first, before, strict=True)]
        self.values["share of the busiest sender", "%"].append(100 * max(sent) / sum(sent))
        self._build(f"{name}:2", range(LAYERS - 1, LAYERS))
        self._swarmlet("image", "push", f"{name}:2")
        self._on_workers("pull", f"{STORE}/{name}:2")
        each = (sum(self._sent()) - sum(first)) / len(self._workers) / MIB
        self.values[f"one of {LAYERS} layers changes, for each node", "MiB"].append(each)
        self._on_workers("rmi", f"{STORE}/{name}", f"{STORE}/{name}:2")
        self._swarmlet("image", "rm", name, f"{name}:2")
        for worker in self._workers:
            self._playground.client(worker).post("/swarmlet/images/sweep")
        return push, pulls

    def _pull(self, image: str, side: str) -> float:
        with ThreadPoolExecutor(1) as pool:
            pulls = pool.submit(_timed, lambda: self._on_workers("pull", image))
            slowest = 0.0
            while not pulls.done():
                started = time.monotonic()
                self._playground.client("m1").get("/swarm")
                slowest = max(slowest, time.monotonic() - started)
                time.sleep(0.2)
        self.values[f"slowest answer of the leader, {side}", "ms"].append(slowest * 1000)
        return pulls.result()

    def _build(self, name: str, changed: range) -> None:
        write_layers(self._context, changed, self._layer_size, self._pieces)
        self._docker("m1", "build", "-t", name, "-t", f"{self._peer}/{name}", str(self._context))

    def _sent(self) -> list[float]:
        def of(host: str) -> float:
            text = b"".join(self._playground.client(host).stream("/swarmlet/metrics"))
            return sum(map(float, re.findall(rb"\nswarmlet_image_sent_bytes_total (\S+)", text)))

        return [of(host) for host in ("m1", *self._workers)]

    def _on_workers(self, *words: str) -> None:
        at_once(lambda n: self._docker(self._workers[n], *words), len(self._workers))

    def _docker(self, host: str, *words: str) -> None:
        self._run(host, "docker", *words)

    def _swarmlet(self, *words: str) -> None:
        self._run("m1", sys.executable, "-m", "swarmlet", *words)

    def _run(self, host: str, *words: str) -> None:
        command, environment = self._playground.command_on(host, words)
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        if done.returncode:
            raise SwarmletError(f"{' '.join(words)} failed on {host}: {done.stderr}")


def _timed(work: Callable[[], object]) -> float:
    os.sync()  # flush the previous measurement's writes first
    started = time.monotonic()
    work()
    return time.monotonic() - started
