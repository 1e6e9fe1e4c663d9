"""``swarmlet doctor --fix``: the repairs that need no confirmation.

No repair stops anything. Each reports what it did, so that an operator can undo it.
"""

import os
import shutil
import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from swarmlet.config import DEFAULT_FILE, load
from swarmlet.engine.core import dialect
from swarmlet.errors import SwarmletError
from swarmlet.runtime import durable, systemd

#: The high number makes it override other files.
SYSCTL_FILE: Final = Path("/etc/sysctl.d/99-swarmlet.conf")

_IP_FORWARD: Final = Path("/proc/sys/net/ipv4/ip_forward")

#: Seconds for systemd to start something.
_STARTED_WITHIN: Final = 60.0


class FixFailed(SwarmletError):
    code = "not-mended"


def enable_ip_forward(file: Path = SYSCTL_FILE, setting: Path = _IP_FORWARD) -> str:
    """Enable IPv4 forwarding, now and after each boot, and describe what was done."""
    try:
        file.write_text("# By swarmlet doctor --fix ip-forward.\nnet.ipv4.ip_forward = 1\n")
        setting.write_text("1\n")
    except OSError as exc:
        raise FixFailed(
            f"{exc.filename or setting} cannot be written: {exc.strerror}",
            advice="run the command with sudo",
        ) from exc
    return f"net.ipv4.ip_forward is 1 now, and after each boot ({file})"


def _clock() -> str:
    _run("timedatectl", "set-ntp", "true")
    return "systemd now synchronises the clock; this may take a minute"


def detect_engine(config_file: Path) -> str:
    """Write Podman's socket into the settings if they name no engine and there is no Docker.

    Returns the socket that it wrote, or "". It is a setting and not a default, so that a node keeps
    its engine when Docker is installed later. Raises OSError.
    """
    settings = load({}, {}, config_file)
    if (
        settings.sources["engine_socket"] != "default"
        or os.path.lexists(settings.config.engine_socket)
        or shutil.which("dockerd")
        or not shutil.which("podman")
    ):
        return ""
    previous = config_file.read_text() if config_file.exists() else ""
    config_file.parent.mkdir(parents=True, exist_ok=True)
    mode = config_file.stat().st_mode & 0o777 if config_file.exists() else 0o644
    # Written in place, the user's settings would be lost in a power cut.
    text = f'engine_socket = "{dialect.PODMAN_SOCKET}"\n{previous}'
    durable.replace_file(config_file.resolve(), text.encode(), mode=mode)
    return dialect.PODMAN_SOCKET


def engine_unit(config_file: Path, environ: Mapping[str, str]) -> str:
    """The full name of the systemd unit that serves the engine's socket."""
    # The package podman-docker makes Docker's socket a link to Podman's.
    name = dialect.systemd_unit(Path(load({}, environ, config_file).config.engine_socket).resolve())
    return name if "." in name else f"{name}.service"


def uses_podman(config_file: Path) -> bool:
    return engine_unit(config_file, {}) == dialect.PODMAN_UNIT


def _engine() -> str:
    engine = engine_unit(DEFAULT_FILE, os.environ).removesuffix(".service")
    _run("systemctl", "enable", "--now", engine)
    return f"{engine} was started and will start at each boot"


def _daemon() -> str:
    if not systemd.is_installed():
        raise FixFailed(
            "this machine has no service swarmletd",
            advice=f"run sudo {systemd.program_path()} install",
        )
    _run("systemctl", "enable", "swarmletd.service")
    _run("systemctl", "restart", "swarmletd.service")  # it may hang; containers are not affected
    return "swarmletd.service was started and will start at each boot"


def _run(*words: str) -> None:
    """Run a program that must succeed. Raises FixFailed."""
    command = " ".join(words)
    try:
        process = subprocess.run(  # noqa: S603  # the words are ours
            words,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=False,
            text=True,
            timeout=_STARTED_WITHIN,
        )
    except (OSError, subprocess.TimeoutExpired) as exc:
        raise FixFailed(f"{command}: {exc}", advice=_BY_HAND) from exc
    if process.returncode:
        message = " ".join(process.stderr.split()) or f"exit status {process.returncode}"
        raise FixFailed(f"{command}: {message}", advice=_BY_HAND)


_BY_HAND: Final = "do that by hand, as this machine needs it, then repeat the command"

#: The repair for each check, by name. Each returns what it did, or raises FixFailed.
FIXES: Final[Mapping[str, Callable[[], str]]] = {
    "engine": _engine,
    "ip-forward": enable_ip_forward,
    "clock": _clock,
    "daemon": _daemon,
}
