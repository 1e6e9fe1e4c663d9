"""What visitors lose in reboots and power cuts, with each stack file of ``examples/way-in``."""

import os
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from scripts.benchmarks.figures import Figure, at_most
from swarmlet.errors import SwarmletError
from swarmlet.playground.playground import Playground, PlaygroundOptions
from tests.e2e.cluster import Cluster
from tests.e2e.laptop import Laptop
from tests.e2e.way_in.site import HOSTS, WAYS, Site, missing_programs


def measure(trials: int) -> list[Figure]:
    """Reboot three managers with default settings once, and cut the power in each trial."""
    if missing := missing_programs():
        raise SwarmletError(f"needs {', '.join(missing)}: scripts/install --test")
    options = PlaygroundOptions(ssh=True)
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as scratch,
        Playground.up(f"bench-{os.getpid()}", managers=3, workers=0, options=options) as playground,
        ExitStack() as stack,
    ):
        site = Site(Laptop(playground, Path(scratch)), Path(scratch), stack)
        try:
            site.set_up()
            return [*_reboots(site), *_power_cuts(site, trials)]
        except (AssertionError, pytest.fail.Exception) as exc:
            raise SwarmletError(str(exc)) from exc


def _reboots(site: Site) -> list[Figure]:
    with site.visited(patience=10) as visitors:
        site.laptop.run("node", "reboot", "--all", "--yes")
    figures = []
    for way in WAYS:
        sent = sum(len(visitor.requests) for visitor in visitors[way])
        lost = sum(len(visitor.failures) for visitor in visitors[way])
        name = f"{way}: node reboot --all, lost of {sent}"
        figures.append(Figure(name, "requests", (lost,), at_most(0)))
    return figures


def _power_cuts(site: Site, trials: int) -> list[Figure]:
    """Cut the power of the node with the floating address, which the other ways use too."""
    playground = site.laptop.playground
    seconds: dict[str, list[float]] = {way: [] for way in WAYS}
    lost: dict[str, list[int]] = {way: [] for way in WAYS}
    for _ in range(trials):
        with site.visited(patience=1) as visitors:
            host = site.provider.holder
            cut = time.monotonic()
            playground.kill(host)
        for way in WAYS:
            ends = [request.ended for visitor in visitors[way] for request in visitor.failures]
            seconds[way].append(max(ends, default=cut) - cut)
            lost[way].append(len(ends))
        playground.start(host)
        Cluster(playground).wait_all_ready(*HOSTS, at=host)
    figures = []
    for way in WAYS:
        name = f"{way}: power cut"
        figures.append(Figure(f"{name} → last failure", "s", tuple(seconds[way]), at_most(10)))
        figures.append(Figure(f"{name}, lost", "requests", tuple(lost[way])))
    return figures
