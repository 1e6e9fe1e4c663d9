"""Whether IP forwarding is enabled only for swarmlet, or the operator has enabled it too."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

_ROOT: Final = Path("/")

#: The file in ``sysctl.d`` by which ``doctor --fix`` switches forwarding on at each boot.
OWN_SYSCTL_FILE: Final = "99-swarmlet.conf"

#: The files that may switch it on for sysctl, ufw and systemd-networkd.
_SETTINGS: Final = (
    "etc/sysctl.conf",
    *(f"{top}/sysctl.d/*.conf" for top in ("etc", "run", "usr/local/lib", "usr/lib")),
    "etc/ufw/sysctl.conf",
    "etc/systemd/networkd.conf",
    "etc/systemd/network/*.network",
)

_SWITCHES_ON: Final = re.compile(
    rb"^\s*(?:-?net[./]ipv4[./](?:ip_forward|conf[./]all[./]forwarding)\s*=\s*1"
    rb"|(?:IPForward|IPv4Forwarding|IPMasquerade)\s*=\s*(?:1|yes|true|on|ipv4|both))\s*$",
    re.MULTILINE,
)


def is_ours_alone(*, switched_on: bool, root: Path = _ROOT) -> bool:
    """Whether only swarmlet enabled IP forwarding: by ``swarmlet doctor``, or ``switched_on``."""
    if not switched_on and not (root / "etc/sysctl.d" / OWN_SYSCTL_FILE).exists():
        return False
    files = (path for pattern in _SETTINGS for path in root.glob(pattern))
    return not any(_switches_on(path) for path in files if path.name != OWN_SYSCTL_FILE)


def _switches_on(path: Path) -> bool:
    with suppress(OSError):
        return _SWITCHES_ON.search(path.read_bytes()) is not None
    return False
