"""Runs commands on this machine, reads its state, and checks a playground's requirements."""

import fcntl
import json
import os
import shutil
import subprocess
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from ipaddress import IPv4Network
from pathlib import Path
from typing import Final

from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.playground.layout import PlaygroundLayout, PlaygroundRoots
from swarmlet.runtime import packages

#: Timeout in seconds for the commands that set up a playground.
COMMAND_TIMEOUT: Final = 30.0


class CommandFailed(SwarmletError):
    code = "playground-command"

    def __init__(self, argv: Sequence[str], output: str) -> None:
        super().__init__(
            f"{' '.join(argv)}: {output.strip() or 'failed without a message'}",
            advice="see docs/playground.md; swarmlet playground down removes what was made",
        )


def run(argv: Sequence[str], *, stdin: str = "") -> str:
    """Run a command to its end; returns its output, raises CommandFailed."""
    try:
        process = subprocess.run(
            argv, input=stdin, capture_output=True, text=True, check=False, timeout=COMMAND_TIMEOUT
        )
    except (OSError, subprocess.TimeoutExpired) as exc:
        raise CommandFailed(argv, str(exc)) from exc
    if process.returncode:
        raise CommandFailed(argv, process.stderr or process.stdout)
    return process.stdout


def run_quietly(argv: Sequence[str]) -> bool:
    """Run a command that may fail because there is nothing to do; returns whether it succeeded."""
    try:
        run(argv)
    except CommandFailed:
        return False
    return True


def launch(
    argv: Sequence[str],
    *,
    log: Path,
    env: Mapping[str, str],
    cwd: Path,
    pass_fds: Collection[int] = (),
) -> None:
    """Start a detached program, in a session of its own, as a child of init."""
    with log.open("ab") as output:
        subprocess.run(
            ["setsid", "--fork", *argv],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=dict(env),
            cwd=cwd,
            pass_fds=pass_fds,
            check=True,
            timeout=COMMAND_TIMEOUT,
        )


def links(layout: PlaygroundLayout) -> list[str]:
    """Return this playground's links in the root namespace."""
    names = sorted(p.name for p in Path("/sys/class/net").iterdir())
    return [name for name in names if name.startswith(layout.link_prefix)]


def link_is_up(link: str) -> bool:
    """Return whether a link exists and is up (flag IFF_UP)."""
    try:
        return bool(int(Path(f"/sys/class/net/{link}/flags").read_text(), 16) & 1)
    except OSError:
        return False


def namespaces(layout: PlaygroundLayout) -> list[str]:
    folder = Path("/run/netns")
    names = sorted(p.name for p in folder.iterdir()) if folder.is_dir() else []
    return [name for name in names if layout.netns_pattern.fullmatch(name)]


def networks_in_use() -> list[IPv4Network]:
    """Return the networks of this machine's addresses and routes."""
    routes: list[dict[str, str]] = json.loads(run(["ip", "-j", "-4", "route", "show"]))
    links: list[dict[str, list[dict[str, str]]]] = json.loads(run(["ip", "-j", "-4", "addr"]))
    infos = [info for link in links for info in link.get("addr_info", [])]
    return [
        *[IPv4Network(route["dst"]) for route in routes if route["dst"] != "default"],
        *[IPv4Network(f"{i['local']}/{i['prefixlen']}", strict=False) for i in infos],
    ]


def mounts_below(folder: Path) -> list[Path]:
    """Return the mount points below a folder, deepest first."""
    mounts: list[Path] = []
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        mountpoint = Path(line.split()[4].replace("\\040", " "))
        if mountpoint.is_relative_to(folder):
            mounts.append(mountpoint)
    return sorted(mounts, key=lambda path: len(path.parts), reverse=True)


def pid_in(pidfile: Path, alive: set[int]) -> int | None:
    """Read the PID in a pid file; None if it is unreadable or not in ``alive``."""
    try:
        pid = int(pidfile.read_text())
    except (OSError, ValueError):
        return None
    return pid if pid in alive else None


def is_written(pidfile: Path) -> bool:
    """Return whether a pid file has content: a shell creates it first and fills it later."""
    try:
        return pidfile.stat().st_size > 0
    except FileNotFoundError:
        return False


def tail(log: Path, *, lines: int = 12) -> list[str]:
    """Return the last lines of a log; none when there is no log."""
    try:
        return log.read_text(errors="replace").splitlines()[-lines:]
    except OSError:
        return []


@contextmanager
def locked(roots: PlaygroundRoots) -> Iterator[None]:
    """Hold the machine-wide lock that keeps two playgrounds from taking one name or subnet."""
    descriptor = _lock_folder(roots.run)
    try:
        yield
    finally:
        os.close(descriptor)


def _lock_folder(folder: Path) -> int:
    """Lock a folder itself, so that no lock file is left when the last playground is removed."""
    while True:
        folder.mkdir(parents=True, exist_ok=True)
        descriptor = -1
        try:
            descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            if folder.stat().st_ino == os.fstat(descriptor).st_ino:
                return descriptor
        except FileNotFoundError:
            pass  # removed while we waited: lock the new one
        if descriptor >= 0:
            os.close(descriptor)


# The requirements of a playground, and one error that names all that are unmet.

#: The programs that a playground needs.
PROGRAMS: Final = (
    "dockerd",
    "containerd",
    "iptables",
    "ip",
    "nft",
    "nsenter",
    "unshare",
    "setsid",
)


class CannotRunHere(FailedPrecondition):
    code = "playground-unsupported"


def preflight_error(uid: int, programs: list[str], *, namespaces: bool) -> CannotRunHere | None:
    """Return one error that names all unmet requirements of a playground, or None."""
    unmet: list[str] = []
    fixes: list[str] = []
    if uid != 0:
        unmet.append(f"root (you are uid {uid})")
        fixes.append("run it with sudo")
    if programs:
        unmet.append(f"the programs {', '.join(programs)}")
        fixes.append(packages.install_command(programs, packages.detect_package_manager()))
    if uid == 0 and not namespaces:
        unmet.append("the right to make network and mount namespaces")
        fixes.append("run it on a machine or VM, or in a privileged container")
    if not unmet:
        return None
    return CannotRunHere(
        f"a playground cannot run here, it needs {' and '.join(unmet)}",
        advice="; ".join(fixes),
    )


def check_requirements(more: Iterable[str] = ()) -> None:
    """Raise CannotRunHere unless a playground can run on this machine, with ``more`` programs."""
    uid = os.geteuid()
    programs = [name for name in (*PROGRAMS, *more) if shutil.which(name) is None]
    namespaces = uid != 0 or run_quietly(["unshare", "--net", "--mount", "--uts", "true"])
    error = preflight_error(uid, programs, namespaces=namespaces)
    if error is not None:
        raise error


def check_root() -> None:
    """Raise CannotRunHere unless the user is root, as all changes to a playground require."""
    if os.geteuid() != 0:
        raise CannotRunHere(
            f"a playground needs root (you are uid {os.geteuid()})", advice="run it with sudo"
        )
