"""Protects the daemon from tasks that exhaust the machine, beyond what its systemd unit does.

A child inherits the daemon's score for the OOM killer, and the reserves of its cgroup. That is
right for the proxy, the DNS server and the like, and wrong for programs that work in bulk.
Each step is left out where the machine does not permit it, as in a container.
"""

import ctypes
import os
import re
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmlet.runtime import systemd

PROC: Final = Path("/proc")
CGROUPS: Final = Path("/sys/fs/cgroup")

_UNIT: Final = f"system.slice/{systemd.FILE.name}"

#: A cgroup beside that of the daemon, without its reserve of memory and its share of processors.
_BULK_WORK: Final = "system.slice/swarmlet-bulk-work"

#: The program does these steps itself, or it could start children before they are done.
_GO_FIRST: Final = "echo 1000 >/proc/self/oom_score_adj"
_LEAVE_CGROUP: Final = "/bin/mkdir -p {0}; echo $$ >{0}/cgroup.procs"

#: Bytes that stay in memory. The slice's reserve covers the unit's MemoryMin, and that of the
#: engine, without whose answers a node counts as down.
_SLICE_RESERVE: Final = 300 << 20
_ENGINE_RESERVE: Final = 100 << 20

#: A reserve may be filled with old cache, so a small machine must not give it more than this share.
_LARGEST_SHARE: Final = 1 / 3

#: A line of /proc/self/maps for a private mapping of a file: the interpreter, or a library.
_MAPPED_CODE: Final = re.compile(rb"^(\w+)-(\w+) r..p \S+ \S+ \d+ +/", re.MULTILINE)

#: The flag of mlock2(2) that locks a page once it is used, so that unused code takes no memory.
_MLOCK_ONFAULT: Final = 1

#: Timeout in seconds for systemctl.
_SYSTEMCTL_TIMEOUT: Final = 15.0

#: Memory is short if some process has waited for it during this share of the last ten seconds.
_SHORT_FROM_PERCENT: Final = 10.0


def unprotected(*command: str | Path) -> list[str | Path]:
    """Wrap a command so that it is the OOM killer's first choice, and has no reserved memory.

    The program keeps the process id of the child. If it is missing, the status is 127.
    """
    steps = [_GO_FIRST]
    # Any other cgroup is the choice of whoever started the daemon, and must hold its children too.
    if _own_cgroups() == [f"0::/{_UNIT}"]:
        steps.append(_LEAVE_CGROUP.format(CGROUPS / _BULK_WORK))
    script = f'{{ {"; ".join(steps)}; }} 2>/dev/null; exec "$@"'
    return ["/bin/sh", "-c", script, "sh", *command]


def complete() -> None:
    """Do what our unit file cannot: reserve memory for the slice and the engine, and lock our code.

    Processes left by an earlier daemon are protected too. A daemon outside the unit does nothing.
    """
    if any(line.endswith(f":/{_UNIT}") for line in _own_cgroups()):
        memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        _reserve("system.slice", min(_SLICE_RESERVE, int(memory * _LARGEST_SHARE)))
        _reserve("system.slice/docker.service", _ENGINE_RESERVE)
        _protect_survivors()
        _lock_code()


def _lock_code() -> None:
    """Keep the interpreter and the libraries that are loaded so far in memory.

    The reserve is not enough: a library's pages count for the cgroup that read them first, and
    Linux 6.12 also takes pages from within a reserve. While memory is full, reading one page back
    can stop the event loop for a second, and a few of them make the node count as down.
    mlockall(2) would lock the heap too, whose free pages could then not be returned.
    """
    if (lock := getattr(ctypes.CDLL(None), "mlock2", None)) is None:
        return
    with suppress(OSError):
        for addresses in _MAPPED_CODE.findall((PROC / "self/maps").read_bytes()):
            start, end = (int(address, 16) for address in addresses)
            lock(ctypes.c_void_p(start), ctypes.c_size_t(end - start), _MLOCK_ONFAULT)


def _reserve(cgroup: str, size: int) -> None:
    """Set a systemd unit's ``MemoryMin`` until the next boot, unless it has one.

    This needs cgroup v2.
    """
    with suppress(OSError, subprocess.TimeoutExpired):
        if (CGROUPS / cgroup / "memory.min").read_text().strip() == "0":
            # systemd would undo a write to the cgroup at its next reload.
            command = ["systemctl", "set-property", "--runtime", Path(cgroup).name]
            command.append(f"MemoryMin={size}")
            subprocess.run(command, timeout=_SYSTEMCTL_TIMEOUT, check=False)  # noqa: S603 - our words


def _protect_survivors() -> None:
    """Give the daemon's OOM score to the processes that an unprotected daemon left running."""
    # With cgroup v1, systemd has a hierarchy of its own.
    for hierarchy in (CGROUPS, CGROUPS / "systemd"):
        with suppress(OSError):
            for pid in (hierarchy / _UNIT / "cgroup.procs").read_text().split():
                _share_score(PROC / pid / "oom_score_adj")


def _share_score(score: Path) -> None:
    with suppress(OSError):  # the process has ended
        if int(score.read_text()) == 0:  # any other score was chosen, as that of a leftover rsync
            score.write_text((PROC / "self/oom_score_adj").read_text())


def is_memory_short() -> bool:
    """Whether processes have lately had to wait for memory; False if the kernel does not say."""
    try:
        report = (PROC / "pressure/memory").read_text()
    except OSError:
        return False
    percent = re.match(r"some avg10=([\d.]+)", report)
    return percent is not None and float(percent[1]) >= _SHORT_FROM_PERCENT


def _own_cgroups() -> list[str]:
    """The lines of ``/proc/self/cgroup``: one for each hierarchy, so only one with cgroup v2."""
    try:
        return (PROC / "self/cgroup").read_text().splitlines()
    except OSError:
        return []
