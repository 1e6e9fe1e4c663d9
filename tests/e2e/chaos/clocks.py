"""Faults that give a daemon a wrong wall clock."""

import random
from functools import partial
from typing import Final

from tests.e2e.chaos import faults, launcher
from tests.e2e.chaos.monkey import Broken
from tests.e2e.cluster import Cluster

#: Seconds: a drift, a wrong time zone, a month, and more than a certificate lasts.
OFFSETS: Final = (40, 2 * 3600, 30 * 86_400, 365 * 86_400)


def set_offset(cluster: Cluster, host: str, seconds: int) -> None:
    """Set a daemon's clock ``seconds`` ahead, now and for later starts."""
    path = cluster.playground.layout.host(host).data_dir / launcher.CLOCK_OFFSET
    draft = path.with_suffix(".new")
    draft.write_text(str(seconds))
    draft.replace(path)


def shift_clock(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Step a clock ahead or back. A manager with a wrong clock may refuse every other node."""
    seconds = rng.choice(OFFSETS) * rng.choice((-1, 1))
    set_offset(cluster, host, seconds)
    return Broken(
        f"by {seconds:+} s", partial(set_offset, cluster, host, 0), silenced=cluster.hosts
    )


def boot_with_wrong_clock(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Reboot a host with a wrong clock, as after a dead clock battery."""
    faults.kill(cluster, host, rng)
    shifted = shift_clock(cluster, host, rng)
    faults.try_to_start(cluster, host)

    def correct() -> None:
        set_offset(cluster, host, 0)
        faults.start(cluster, host)

    return shifted._replace(undo=correct)
