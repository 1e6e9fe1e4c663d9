"""Whether this host forwards packets for swarmlet alone, or its operator wants a router."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

_ETC: Final = Path("/etc")

#: The file in ``sysctl.d`` by which ``doctor --fix`` switches forwarding on at each boot.
OWN_SYSCTL_FILE: Final = "99-swarmlet.conf"

_SWITCHES_ON: Final = re.compile(
    rb"^\s*-?net[./]ipv4[./](?:ip_forward|conf[./]all[./]forwarding)\s*=\s*1\s*$", re.MULTILINE
)


def is_ours_alone(*, switched_on: bool, etc: Path = _ETC) -> bool:
    """Whether the daemon (``switched_on``) or doctor asked for forwarding, and nobody else."""
    if not switched_on and not (etc / "sysctl.d" / OWN_SYSCTL_FILE).exists():
        return False
    files = (etc / "sysctl.conf", *etc.glob("sysctl.d/*.conf"))
    return not any(_switches_on(path) for path in files if path.name != OWN_SYSCTL_FILE)


def _switches_on(path: Path) -> bool:
    with suppress(OSError):
        return _SWITCHES_ON.search(path.read_bytes()) is not None
    return False
