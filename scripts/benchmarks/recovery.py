"""How long ``setup --restore`` takes beside plain restic, and how much memory its daemon needs."""

import os
import re
import shutil
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Final, NamedTuple

from scripts.benchmarks.figures import Figure, at_most, ratio
from scripts.benchmarks.lab import say
from swarmlet.errors import SwarmletError
from swarmlet.playground.images import TAGS
from swarmlet.playground.playground import Playground, PlaygroundOptions
from tests.e2e import s3
from tests.e2e.laptop import Laptop

#: The volumes have files of this many random bytes: none for the memory's baseline, then 2 GB.
FILE_BYTES: Final = 250_000_000
FILES: Final = 8

#: In the last case, the same files are in this many volumes, each with a service of its own.
VOLUMES: Final = 4

_PASSWORD: Final = "bench"

#: The line of the command that ends the installing.
_INSTALLED: Final = re.compile(r": swarmlet \S+ runs")


class _Recovery(NamedTuple):
    """The seconds after the installing until the command ends, and the daemon's most memory."""

    seconds: float
    peak_mib: float


class _Backup(NamedTuple):
    """A place, and the lost host's state there. Each recovery adds a later state of its own."""

    place: str
    state: str


def measure(trials: int) -> list[Figure]:
    """Lose a host with one service, a pushed image and a volume, and recover on another."""
    if not (s3.has_server() and shutil.which("restic")):
        raise SwarmletError("needs restic, and rclone 1.65 or later, which conda-forge has")
    options = PlaygroundOptions(ssh=True)
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as scratch,
        Playground.up(f"bench-{os.getpid()}", managers=2, workers=0, options=options) as playground,
        s3.serving(playground, Path(scratch, "storage"), "bench") as bucket,
    ):
        folder = Path(scratch)
        laptop = Laptop(playground, folder)
        laptop.environ |= bucket.variables(_PASSWORD)
        empty, single, spread = _back_up(laptop, bucket, folder)
        playground.kill("a")
        baseline = _recover(laptop, empty)
        recoveries = []
        plain = []
        for _ in range(trials):
            plain.append(_restore_plainly(bucket, folder))
            recoveries.append(_recover(laptop, single))
            say(f"   restic {plain[-1]:.1f} s, {recoveries[-1]}")
        side_by_side = _recover(laptop, spread)
    whole, peaks = zip(*recoveries, strict=True)
    return [
        Figure("2 GB: restic restore", "s", tuple(plain)),
        Figure("2 GB: setup --restore", "s", whole),
        Figure("no data: setup --restore", "s", (baseline.seconds,)),
        Figure(f"2 GB in {VOLUMES} volumes: setup --restore", "s", (side_by_side.seconds,)),
        ratio("recovery : restic restore", whole, plain, at_most(2)),
        Figure("2 GB: most memory of the daemon", "MiB", peaks),
        ratio("that memory, 2 GB : no data", peaks, [baseline.peak_mib] * trials, at_most(1.1)),
    ]


def _back_up(laptop: Laptop, bucket: s3.Bucket, folder: Path) -> tuple[_Backup, _Backup, _Backup]:
    """Save a cluster in three places: without data, with 2 GB in one volume, and in several."""
    laptop.run("setup", "--skip-traffic-check", "root@a")
    laptop.shell("a", f"docker tag {TAGS[0]} app:1 && swarmlet image push app:1")
    env_file = bucket.env_file(folder / "backup.env", _PASSWORD)

    def add_service(number: int) -> None:
        options = (f"--name=app{number}", "--init", f"--mount=src=data{number},dst=/data")
        laptop.run("service", "create", *options, "app:1", "sleep", "1d")
        laptop.shell("a", f"date >{_folder_of(number)}/date")

    def save(place: str) -> _Backup:
        laptop.run("backup", "enable", "--env-file", env_file, place)
        return _Backup(place, laptop.run("backup", "ls", "--states", "--quiet").split()[-1])

    add_service(0)
    empty = save(f"{bucket.place}-empty")
    for number in range(FILES):
        laptop.shell("a", f"head -c {FILE_BYTES} /dev/urandom >{_folder_of(0)}/{number}")
    single = save(bucket.place)
    for volume in range(1, VOLUMES):
        add_service(volume)
        for number in range(volume, FILES, VOLUMES):
            laptop.shell("a", f"mv {_folder_of(0)}/{number} {_folder_of(volume)}")
    return empty, single, save(f"{bucket.place}-spread")


def _folder_of(volume: int) -> str:
    return f"/var/lib/docker/volumes/data{volume}/_data"


def _restore_plainly(bucket: s3.Bucket, folder: Path) -> float:
    target = folder / "plain"
    command = ["restic", "restore", "--quiet", "--no-cache", "latest", f"--target={target}"]
    variables = {**bucket.variables(_PASSWORD), "RESTIC_REPOSITORY": f"{bucket.place}/volumes"}
    os.sync()
    began = time.monotonic()
    subprocess.run(command, env=os.environ | variables, check=True, stdout=subprocess.DEVNULL)
    seconds = time.monotonic() - began
    shutil.rmtree(target)
    return seconds


def _recover(laptop: Laptop, backup: _Backup) -> _Recovery:
    """Recover on the host ``b``, and empty that again."""
    os.sync()
    output = ""
    installed_at = 0.0
    command = ("setup", "--restore", backup.place, f"--backup={backup.state}", "root@b")
    with laptop.start(*command) as process:
        for line in process.stdout or ():
            output += line
            if _INSTALLED.search(line):
                installed_at = time.monotonic()
    ended_at = time.monotonic()
    if process.returncode or not installed_at:
        raise SwarmletError(f"the recovery has failed: {output}")
    status = laptop.shell("b", "cat /proc/$(systemctl show -P MainPID swarmletd)/status")
    peak_kib = int(re.findall(r"VmHWM:\s*(\d+)", status)[0])
    # With its daemon, so that the next one begins without a peak, a cache or an image.
    laptop.shell(
        "b",
        "swarmlet leave --force --yes && docker system prune -af && "
        "docker volume rm $(docker volume ls -q) && "
        "rm -rf /var/lib/docker/swarmlet-snapshots && systemctl restart swarmletd",
    )
    return _Recovery(ended_at - installed_at, peak_kib / 1024)
