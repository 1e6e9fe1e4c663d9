"""Finds a machine's running daemon, and starts one where systemd does not."""

import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from swarmlet import config
from swarmlet.cli.errors import CliError
from swarmlet.runtime import systemd

LOG: Final = Path("/var/log/swarmletd.log")

_STOP_WITHIN: Final = 60.0


class DaemonProcess(NamedTuple):
    """A running daemon: its Python, its script (or ""), and the arguments after ``daemon``."""

    pid: int
    python: str
    program: str
    arguments: list[str]
    environ: dict[str, str]

    def option(self, name: str) -> str | None:
        """Return the value of an option such as ``--socket``, or None."""
        words = [part for word in self.arguments for part in word.split("=", 1)]
        return words[words.index(name) + 1] if name in words[:-1] else None

    @property
    def is_in_unit(self) -> bool:
        """Whether systemd runs the daemon as swarmletd.service."""
        return systemd.FILE.name in Path(f"/proc/{self.pid}/cgroup").read_text()

    @property
    def is_current(self) -> bool:
        """Whether it runs this process's version, whose files and Python were not replaced."""
        is_stale = re.search(rb"python.* \(deleted\)", Path(f"/proc/{self.pid}/maps").read_bytes())
        return Path(self.python).is_relative_to(sys.prefix) and not is_stale


def _shares_namespaces(process: Path) -> bool:
    own = Path("/proc/self")
    return all((process / n).readlink() == (own / n).readlink() for n in ("ns/net", "ns/pid"))


def has_systemd() -> bool:
    """Whether systemd manages this machine, and not only a machine around it."""
    return Path("/run/systemd/system").exists() and _shares_namespaces(Path("/proc/1"))


def find_daemon() -> DaemonProcess | None:
    """Return the daemon that root runs on this machine, outside containers, or None."""
    for process in sorted(Path("/proc").glob("[0-9]*"), key=lambda path: int(path.name)):
        with suppress(OSError, ValueError):
            words = _read_words(process / "cmdline")
            index = words.index("daemon", 2)
            if (
                Path(words[0]).name.startswith("python")
                and Path(words[index - 1]).name == "swarmlet"
                and "\nUid:\t0\t0\t" in (process / "status").read_text()
                and _shares_namespaces(process)
            ):
                variables = (word.partition("=") for word in _read_words(process / "environ"))
                environ = {name: value for name, _, value in variables}
                program = words[index - 1] if "/" in words[index - 1] else ""
                arguments = words[index + 1 :]
                return DaemonProcess(int(process.name), words[0], program, arguments, environ)
    return None


def _read_words(file: Path) -> list[str]:
    return os.fsdecode(file.read_bytes()).split("\0")[:-1]


def find_config() -> config.DaemonConfig:
    """Return the socket and state directory of the running daemon, or those of a new one."""
    if (daemon := find_daemon()) is None:
        return config.load({}, os.environ, config.DEFAULT_FILE).config
    file = Path(daemon.option("--config") or config.DEFAULT_FILE)
    flags = {"socket": daemon.option("--socket"), "state_dir": daemon.option("--state-dir")}
    return config.load(flags, daemon.environ, file).config


def start_detached(
    program: Path, previous: DaemonProcess | None
) -> tuple[subprocess.Popen[bytes], Path]:
    """Start a program's daemon in place of ``previous``, with its options and its log file."""
    arguments, environ, log, folder = [], dict(os.environ), LOG, Path("/")
    if previous is not None:
        arguments, environ = previous.arguments, previous.environ
        environ.pop("PYTHONPATH", None)  # the daemon's helpers would load the previous version
        output = Path(f"/proc/{previous.pid}/fd/2").resolve()
        log = output if output.is_file() else LOG
        folder = Path(f"/proc/{previous.pid}/cwd").resolve()
        stop(previous.pid)
    with open(log, "ab", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
        process = subprocess.Popen(  # noqa: S603 - the arguments of root's own daemon
            [program, "daemon", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            env=environ,
            cwd=folder if folder.is_dir() else "/",
            start_new_session=True,
        )
    return process, log


def stop(pid: int) -> None:
    os.kill(pid, signal.SIGTERM)
    deadline = time.monotonic() + _STOP_WITHIN
    while (daemon := find_daemon()) and daemon.pid == pid:
        if time.monotonic() > deadline:
            raise CliError(
                f"the daemon did not stop within {_STOP_WITHIN:g} s",
                advice=f"end process {pid}, then repeat the command",
            )
        time.sleep(0.02)
