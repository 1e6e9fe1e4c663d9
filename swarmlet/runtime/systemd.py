"""Detects swarmletd's systemd unit, and words advice on starting the daemon accordingly.

``sudo swarmlet install`` writes the unit. A daemon can also run without one: in a terminal, in a
container, on a playground.
"""

import sysconfig
from pathlib import Path
from typing import Final

FILE: Final = Path("/etc/systemd/system/swarmletd.service")

#: The slice for the containers of tasks, where systemd manages their cgroups.
TASK_SLICE: Final = FILE.with_name("swarmlet.slice")

#: This directory exists only while systemd runs, so not while a disk image is prepared.
BOOTED: Final = Path("/run/systemd/system")

#: The programs that ``setup`` installs. Not below /opt/swarmlet, which may be a checkout.
VERSIONS: Final = Path("/opt/swarmlet-versions")


def is_installed() -> bool:
    return FILE.exists()


def is_running() -> bool:
    return BOOTED.exists()


def program_path() -> Path:
    """The command ``swarmlet`` of the environment that this process runs in."""
    return Path(sysconfig.get_path("scripts"), "swarmlet")


def start_command() -> str:
    """Advice on how to start this machine's daemon, for an error message."""
    if is_installed():
        return "start it (sudo systemctl start swarmletd)"
    return f"set up its service (sudo {program_path()} install)"


def restart_command(*, installed: bool) -> str:
    return "run sudo systemctl restart swarmletd" if installed else "restart swarmletd"


def log_command(*, installed: bool) -> str:
    """Where to read the daemon's log, with or without a systemd unit."""
    return "journalctl -u swarmletd" if installed else "the output of swarmletd"
