"""Disk faults: a host's state directory fills up, or is rolled back to an earlier copy."""

import errno
import json
import random
import shutil
import subprocess
import time
from collections import defaultdict
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from swarmlet.model.json_types import Json
from swarmlet.playground import machine

from tests.e2e.chaos import faults, recovery, wishes
from tests.e2e.chaos.monkey import NOT_DONE, Broken, Refused
from tests.e2e.cluster import Cluster

#: Bytes of a disk: a node joins only with 100 MiB free.
SIZE: Final = 192 << 20

#: What the mount table shows as the source of a disk.
SOURCE: Final = "swarmlet-chaos"

#: The file that takes all free space.
FILLER: Final = "filler"

#: Write attempts, one second apart: enough to outlast an election.
ELECTION: Final = 4


def mount(folder: Path, size: int = SIZE) -> None:
    """Mount an empty disk. A playground that is taken down unmounts those below its folders."""
    folder.mkdir(parents=True, exist_ok=True)
    machine.run(["mount", "-t", "tmpfs", "-o", f"size={size},mode=700", SOURCE, str(folder)])


def fill(folder: Path) -> None:
    """Take all free space of a disk. Fails for any folder that :func:`mount` did not mount."""
    mounts = [line.split()[:3] for line in Path("/proc/self/mounts").read_text().splitlines()]
    is_ours = [SOURCE, str(folder.resolve()), "tmpfs"] in mounts
    assert is_ours, f"{folder} is no disk of this run"
    assert shutil.disk_usage(folder).total <= SIZE, f"{folder} is too large to fill"
    block = bytes(1 << 20)
    with (folder / FILLER).open("ab", buffering=0) as filler:
        try:
            for _ in range(SIZE // len(block) + 2):
                filler.write(block)
        except OSError as exc:
            if exc.errno != errno.ENOSPC:
                raise


def fill_disk(cluster: Cluster, host: str, _rng: random.Random) -> Broken:
    """Fill a host's disk. A manager may stop then; it is started again once there is room."""
    folder = cluster.playground.layout.host(host).state_dir
    fill(folder)

    def make_room() -> None:
        (folder / FILLER).unlink(missing_ok=True)
        faults.start(cluster, host)

    return Broken("", make_room)


class Rollbacks:
    """Keeps copies of state directories in ``folder``, and boots hosts from them.

    Raft survives a rollback only if the other managers hold all that was acknowledged. So one host
    is rolled back at a time, and only after the others have committed a write without it.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._copies: defaultdict[str, list[Path]] = defaultdict(list)
        self._rolled_back = ""

    def copy_all(self, cluster: Cluster) -> None:
        """Copy the disks of all hosts, as a snapshot of a running VM does."""
        for host in cluster.hosts:
            node_id = recovery.node_id_of(cluster, host)
            with faults.stopped(cluster.playground.host(host).daemon_pid):
                self._copy(cluster, host, node_id)

    def roll_back(self, cluster: Cluster, host: str, rng: random.Random) -> Broken:
        """Cut a host's power and boot it from an earlier copy of its state directory."""
        if self._rolled_back:
            raise Refused(f"{self._rolled_back} is still rolled back")
        faults.require(cluster, host, "running")
        node_id = recovery.node_id_of(cluster, host)
        earlier = list(self._copies[node_id])
        power_cut = faults.kill(cluster, host, rng)
        self._copy(cluster, host, node_id)
        if not earlier or not _commits_a_write(cluster, rng):
            reason = "the other managers commit nothing" if earlier else "there is no earlier copy"
            return power_cut._replace(what=f"{NOT_DONE}: {reason}, so it is only a power cut")
        copy, state_dir = rng.choice(earlier), cluster.playground.layout.host(host).state_dir
        _empty(state_dir)
        _copy_files(copy, state_dir)
        operator = recovery.Operator(cluster, host, node_id)
        self._rolled_back = host
        faults.try_to_start(cluster, host)
        return Broken(f"to {copy.name}", partial(self._mend, operator), asks=True)

    def _mend(self, operator: recovery.Operator) -> str:
        outcome = operator.recover()
        self._rolled_back = ""
        return outcome

    def _copy(self, cluster: Cluster, host: str, node_id: str) -> None:
        """Copy a host's state, unless it lists too few managers: it would form its own cluster."""
        state_dir = cluster.playground.layout.host(host).state_dir
        with suppress(FileNotFoundError):  # it is in no cluster
            managers = json.loads((state_dir / "node.json").read_text())["managers"]
            if node_id and len(managers) >= 3:
                copy = self._folder / f"{host}-copy-{sum(map(len, self._copies.values()))}"
                _copy_files(state_dir, copy)
                self._copies[node_id].append(copy)


def _empty(mount_point: Path) -> None:
    for path in mount_point.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()


def _copy_files(source: Path, target: Path) -> None:
    target.mkdir(parents=True, exist_ok=True)
    if names := [str(path) for path in source.iterdir() if path.name != FILLER]:
        subprocess.run(["cp", "-a", *names, str(target)], check=True)


def _commits_a_write(cluster: Cluster, rng: random.Random) -> bool:
    """Whether the managers commit a write within the time of an election."""

    def relabel(spec: Json) -> None:
        spec["Labels"] = {"written": str(rng.getrandbits(32))}

    for _ in range(ELECTION):
        with suppress(Refused):
            wishes.change(wishes.manager_client(cluster), f"/services/{faults.STEADY}", relabel)
            return True
        time.sleep(1.0)
    return False
