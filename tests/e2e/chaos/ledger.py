"""A service that appends to a file in its volume, which is copied and moved between hosts."""

import random
from itertools import groupby
from pathlib import Path
from typing import Final

from tests.e2e.chaos import wishes
from tests.e2e.chaos.monkey import Broken
from tests.e2e.cluster import HOST_NETWORK, Cluster

#: The name of the service and of its volume.
LEDGER: Final = "ledger"

#: Appends a new line to the volume each second, and then acknowledges it outside of the volume.
SCRIPT: Final = """
trap 'exit 0' TERM
while read line </proc/sys/kernel/random/uuid; do
  echo $NODE:$line >>/data/lines && echo $NODE:$line >>/outside/acknowledged
  sleep 1 & wait $!
done
"""

#: A copy lacks the latest lines, so none may take over within a run.
SETTINGS: Final = {"policy": "move", "copies": "2", "every": "20s", "failover-after": "24h"}


def create(cluster: Cluster, folder: Path) -> None:
    """Start the ledger service on managers only: workers' releases may lack volumes."""
    workers = [host for host in cluster.hosts if host not in cluster.managers]
    cluster.create(
        *(LEDGER, HOST_NETWORK, "--restart-delay=100ms", "--env=NODE={{.Node.Hostname}}"),
        f"--mount=source={LEDGER},target=/data",
        f"--mount=type=bind,source={folder},target=/outside",
        *(f"--label=swarmlet.volumes.{key}={value}" for key, value in SETTINGS.items()),
        *(f"--constraint=node.hostname!={host}" for host in workers),
        command=("sh", "-c", SCRIPT),
    )


def move_volume(cluster: Cluster, host: str, rng: random.Random) -> Broken:
    """Request a move of the ledger's volume, without waiting for it."""
    target = rng.choice(cluster.managers)
    wishes.manager_client(cluster, host).post(f"/swarmlet/volumes/{LEDGER}/move", {"Node": target})
    return Broken(f"to {target}")


def is_complete(cluster: Cluster, folder: Path) -> bool:
    """Whether one task runs, and its volume has every line that was acknowledged."""
    acknowledged = (folder / "acknowledged").read_text().split()
    [container] = cluster.containers(LEDGER)
    stored = cluster.engine(container["Host"], "exec", container["Id"], "cat", "/data/lines")
    lost = set(acknowledged) - set(stored.stdout.split())
    assert not lost, f"{container['Host']} lacks {len(lost)} of {len(acknowledged)} lines"
    return bool(acknowledged)


def summary(folder: Path) -> str:
    """Describe how many lines were acknowledged, and on which hosts."""
    lines = (folder / "acknowledged").read_text().split()
    hosts = [host for host, _ in groupby(line.partition(":")[0] for line in lines)]
    return f"the volume has all {len(lines)} lines, written on {' '.join(hosts)}"
