"""Identifies one run of the engine, to recognise containers that ended with it.

An incarnation is the process behind the socket (SO_PEERCRED), its start time, and the kernel's boot
identifier, because process numbers repeat after a reboot. If systemd holds the socket, ``dockerd``
is looked up by name. If containers outlive their engine, the boot identifier alone counts.
"""

import os
import struct
import time
from pathlib import Path
from typing import Final

import msgspec

from swarmlet.runtime import clock
from swarmlet.runtime.clock import Instant

#: struct ucred: pid, uid, gid.
UCRED: Final = struct.Struct("3i")

_PROC: Final = Path("/proc")


class Incarnation(msgspec.Struct, frozen=True):
    """One run of an engine, from start to exit. ``started_at`` is 0 if it is unknown."""

    name: str
    started_at: Instant


def engine_incarnation(peer: bytes) -> Incarnation:
    """Identify the run of the engine whose socket has these peer credentials."""
    boot = _boot()
    pid, _, _ = UCRED.unpack(peer)
    ticks = {p: t for p in engine_processes(pid) if (t := _start_ticks(p)) is not None}
    name = ",".join([boot, *(f"{p}@{t}" for p, t in sorted(ticks.items()))])
    if len(ticks) != 1:
        return Incarnation(name=name, started_at=Instant(0))
    (since_boot,) = ticks.values()
    return Incarnation(
        name=name, started_at=_boot_offset_to_instant(since_boot / os.sysconf("SC_CLK_TCK"))
    )


def engine_processes(peer: int) -> list[int]:
    """The processes that may be the engine, if this process is behind its socket."""
    return [peer] if peer > 1 else _engines()  # 1: systemd; 0: outside this process namespace


def host_incarnation() -> Incarnation:
    """Identify this host's current boot, for engines whose containers outlive them."""
    return Incarnation(name=_boot(), started_at=_boot_offset_to_instant(0))


def _boot() -> str:
    return (_PROC / "sys/kernel/random/boot_id").read_text().strip()


def _boot_offset_to_instant(since_boot: float) -> Instant:
    """Convert seconds since the boot to wall-clock time."""
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - since_boot
    return Instant(clock.wall_clock() - int(age * 1e9))


def _command(pid: int) -> bytes:
    """A process's name, as bytes because it need not be valid UTF-8; b"" if it is unreadable."""
    try:
        return (_PROC / str(pid) / "comm").read_bytes().strip()
    except OSError:
        return b""


def _engines() -> list[int]:
    pids = (int(p.name) for p in _PROC.iterdir() if p.name.isdigit())
    return [pid for pid in pids if _command(pid) == b"dockerd"]


def _start_ticks(pid: int) -> int | None:
    """Field 22 of /proc/PID/stat: clock ticks from boot to the process's start."""
    try:
        stat = (_PROC / str(pid) / "stat").read_bytes()  # the name is in it: see above
    except OSError:
        return None
    return int(stat.rpartition(b")")[2].split()[19])
