"""The systemd unit of swarmletd: where it is, and advice that is right with and without it.

``sudo swarmlet install`` writes it. A daemon also runs without one: in a terminal, in a container,
on a playground.
"""

from pathlib import Path
from typing import Final

FILE: Final = Path("/etc/systemd/system/swarmletd.service")


def is_installed() -> bool:
    """Whether this machine has it."""
    return FILE.exists()


def program_path() -> Path:
    """The command ``swarmlet`` of the environment that this process runs in."""
    import sysconfig  # noqa: PLC0415 - only errors and install need it

    return Path(sysconfig.get_path("scripts"), "swarmlet")


def start_command() -> str:
    """How the daemon of this machine is started."""
    if is_installed():
        return "start it (sudo systemctl start swarmletd)"
    return f"set up its service (sudo {program_path()} install)"


def restart_command(*, installed: bool) -> str:
    """How the daemon is restarted on a machine with a unit, or without one."""
    return "run sudo systemctl restart swarmletd" if installed else "restart swarmletd"


def log_command(*, installed: bool) -> str:
    """What the daemon has said on such a machine."""
    return "journalctl -u swarmletd" if installed else "the output of swarmletd"
