"""One host as it is now, read from the machine: nothing of it is remembered."""

from pathlib import Path
from typing import Literal

import msgspec

from swarmlet.playground import cgroups, machine
from swarmlet.playground.layout import HostLayout, HostRole
from swarmlet.playground.records import HostRecord

HostState = Literal["running", "daemon stopped", "engine stopped", "off"]


class HostStatus(msgspec.Struct, frozen=True):
    """One host as it is now; the fields of ``status --format json``."""

    name: str
    role: HostRole
    state: HostState
    address: str
    cable: Literal["up", "cut"]
    socket: Path
    engine_socket: Path
    netns: str
    daemon_pid: int | None
    engine_pid: int | None
    state_dir: Path
    log: Path
    engine_log: Path


def read_host_status(record: HostRecord, paths: HostLayout, *, expects_daemon: bool) -> HostStatus:
    """Return a host as it is now."""
    alive = cgroups.list_pids(paths.processes_cgroup)
    engine = machine.pid_in(paths.engine_pidfile, alive)
    daemon = machine.pid_in(paths.daemon_pidfile, alive)
    return HostStatus(
        name=record.name,
        role=record.role,
        state=state_of(engine, daemon, expects_daemon=expects_daemon),
        address=record.address,
        cable="up" if machine.link_is_up(paths.cable) else "cut",
        socket=paths.socket,
        engine_socket=paths.engine_socket,
        netns=paths.netns,
        daemon_pid=daemon,
        engine_pid=engine,
        state_dir=paths.state_dir,
        log=paths.log,
        engine_log=paths.engine_log,
    )


def state_of(engine: int | None, daemon: int | None, *, expects_daemon: bool) -> HostState:
    """Return the word for what runs."""
    if engine is None and daemon is None:
        return "off"
    if engine is None:
        return "engine stopped"
    return "daemon stopped" if daemon is None and expects_daemon else "running"


__all__ = ["HostState", "HostStatus", "read_host_status", "state_of"]
