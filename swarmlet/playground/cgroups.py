"""A cgroup for each host, so that exactly its processes can be listed and killed.

One hierarchy is enough to hold the processes: cgroup v2 where it is mounted (alone or beside v1,
"hybrid"), else v1's ``pids``. runc creates the containers' own cgroups in every hierarchy, so
removal covers all of them.
"""

import os
import signal
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from swarmlet.errors import FailedPrecondition

#: Seconds for killed processes to be gone. The kernel needs milliseconds; a process in the middle
#: of a slow disk write may need longer.
GONE_WITHIN: Final = 20.0


def hierarchies() -> list[tuple[Path, str]]:
    """Return mount point and type of every mounted cgroup hierarchy."""
    mounts: list[tuple[Path, str]] = []
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, mountpoint, kind, *_ = line.split()
        if kind in {"cgroup", "cgroup2"}:
            mounts.append((Path(mountpoint), kind))
    return mounts


@cache
def process_hierarchy() -> Path:
    """Return the hierarchy that holds the hosts' processes."""
    mounted = hierarchies()
    for mountpoint, kind in mounted:
        if kind == "cgroup2":
            return mountpoint
    for mountpoint, _ in mounted:
        if mountpoint.name == "pids":
            return mountpoint
    raise FailedPrecondition(
        "no cgroup hierarchy is mounted, but each host needs a cgroup",
        advice="mount one: mount -t cgroup2 none /sys/fs/cgroup",
    )


def create(cgroup: str) -> Path:
    """Create a cgroup in the hierarchy that holds the hosts' processes; returns its folder."""
    folder = process_hierarchy() / cgroup
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def delegate(cgroup: str) -> list[Path]:
    """Create a cgroup with all controllers in every hierarchy, for an init; returns the folders."""
    folders: list[Path] = []
    for root, kind in hierarchies():
        folder = root
        for name in Path(cgroup).parts:
            parent, folder = folder, folder / name
            folder.mkdir(exist_ok=True)
            if kind == "cgroup2":
                for controller in (parent / "cgroup.controllers").read_text().split():
                    with suppress(OSError):  # the host then lacks this controller
                        (parent / "cgroup.subtree_control").write_text(f"+{controller}")
            elif (folder / "cpuset.cpus").exists():  # an empty cpuset takes no process
                for file in ("cpuset.cpus", "cpuset.mems"):
                    (folder / file).write_text((parent / file).read_text())
        folders.append(folder)
    return folders


def list_pids(cgroup: str) -> set[int]:
    pids: set[int] = set()
    for folder in _tree(process_hierarchy() / cgroup):
        with suppress(OSError):
            pids.update(map(int, (folder / "cgroup.procs").read_text().split()))
    return pids


def kill(cgroup: str) -> None:
    """SIGKILL every process in a cgroup and below it, and wait until they are gone.

    ``cgroup.kill`` (Linux 5.14) is atomic. Without it, repeat until no process is left, since one
    may fork while the list is read. A process that v1 has frozen (``docker pause``) must be thawed.
    """
    deadline = time.monotonic() + GONE_WITHIN
    atomic = process_hierarchy() / cgroup / "cgroup.kill"
    while list_pids(cgroup):
        if atomic.exists():
            atomic.write_text("1")
        else:
            _signal(list_pids(cgroup), signal.SIGKILL)
        _thaw(cgroup)
        if time.monotonic() > deadline:
            survivors = " ".join(map(str, sorted(list_pids(cgroup))))
            raise FailedPrecondition(
                f"processes of {cgroup} do not end: {survivors}",
                advice="they hang in the kernel (state D in ps); try again, or reboot",
            )
        time.sleep(0.01)


def freeze(cgroup: str) -> None:
    """SIGSTOP every process in a cgroup and below it, including those forked meanwhile."""
    stopped: set[int] = set()
    while new := list_pids(cgroup) - stopped:
        _signal(new, signal.SIGSTOP)
        stopped |= new


def thaw(cgroup: str) -> None:
    """SIGCONT every process in a cgroup and below it."""
    _signal(list_pids(cgroup), signal.SIGCONT)


def _signal(pids: Iterable[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def _thaw(cgroup: str) -> None:
    for root, _ in hierarchies():
        for folder in _tree(root / cgroup):
            if (folder / "freezer.state").exists():
                with suppress(OSError):
                    (folder / "freezer.state").write_text("THAWED")


def remove(cgroup: str) -> list[Path]:
    """Remove a cgroup and all below it from every hierarchy; returns what could not be removed."""
    folders = [f for root, _ in hierarchies() for f in reversed(_tree(root / cgroup))]
    return [folder for folder in folders if not _remove_folder(folder)]


def remove_if_empty(cgroup: str) -> None:
    """Remove a cgroup that holds nothing from every hierarchy."""
    for root, _ in hierarchies():
        with suppress(OSError):
            (root / cgroup).rmdir()


def _remove_folder(folder: Path) -> bool:
    """Remove a cgroup's folder, with retries: v1 keeps dead processes for a moment."""
    for _ in range(200):
        try:
            folder.rmdir()
        except FileNotFoundError:
            return True
        except OSError:
            time.sleep(0.01)
        else:
            return True
    return False


def _tree(folder: Path) -> list[Path]:
    """A folder and those below it, parents first."""
    return [Path(path) for path, _, _ in os.walk(folder)]
