"""Checks this machine, installs its packages, and starts this version's daemon."""

import os
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.errors import CliError
from swarmlet.cli.machines.bundle import read_build
from swarmlet.cli.machines.core.facts import Build, NodeFacts, build_of_folder
from swarmlet.cli.machines.remote import daemon_process
from swarmlet.cli.machines.ssh import last_line
from swarmlet.cli.system.doctor import check_this_machine
from swarmlet.cli.system.install import (
    DAEMON_START,
    LINKS,
    Uninstaller,
    is_swarmlet_link,
    local_install_paths,
    sync_installation,
    systemctl,
)
from swarmlet.client.api import FORMING, Client, DaemonUnreachable
from swarmlet.client.error_record import ASKS_FOR_RECORD, find_error_record
from swarmlet.client.system import get_info, get_versions
from swarmlet.config import DEFAULT_FILE
from swarmlet.errors import Damaged, SwarmletError
from swarmlet.host import repair
from swarmlet.host.core.checks import PROBLEM, HostCheckResult
from swarmlet.model import older_texts
from swarmlet.model.api.docker.system import SwarmInfo
from swarmlet.model.json_types import Json
from swarmlet.node.state_dir import StateDir
from swarmlet.runtime import durable, systemd
from swarmlet.runtime.systemd import VERSIONS
from swarmlet.security.identity import Identity

#: Seconds for a new daemon to answer.
_START_WITHIN: Final = 90.0

_JOURNAL: Final = "journalctl -u swarmletd -n 50"


def check() -> NodeFacts:
    """Run doctor's checks, and find out which daemon runs. Changes nothing."""
    daemon, settings = daemon_process.find_daemon(), daemon_process.find_config()
    socket = Path(settings.socket)
    facts, results = check_this_machine(App(socket))
    if os.path.lexists(LINKS[0]) and not is_swarmlet_link(LINKS[0]):
        detail = f"{LINKS[0]} is another program"
        results.append(HostCheckResult("command", PROBLEM, detail, "remove or rename it"))
    version = ""
    swarm = SwarmInfo()
    if facts.daemon:
        client = Client(socket)
        version = get_versions(client).version_of("swarmlet")
        swarm = get_info(client).swarm
    program, uses_systemd = _installed_program(daemon), _uses_systemd(daemon)
    if not _can_run(program):
        results = [_without_own_command(result, facts.engine.advice) for result in results]
    has_unit = systemd.is_installed() or not uses_systemd
    state = StateDir(Path(settings.state_dir))
    node_id, managers = _read_membership(state)
    was_damaged = state.damaged.exists() and not facts.remains
    identity = _read_identity(StateDir(state.damaged) if was_damaged else state)
    has_files = facts.remains or state.has_member_files()  # its identity may be what is lost
    return NodeFacts(
        socket=str(socket),
        pid=daemon.pid if daemon else 0,
        program=program if _can_run(program) else "",
        version=version,
        build=_installed_build(Path(program).parent.parent),
        is_broken=has_files and not (version and has_unit and _can_run(_command())),
        is_current=bool(daemon and version and daemon.is_current),
        is_from_setup=Path(program).is_relative_to(VERSIONS),
        has_systemd=uses_systemd,
        has_engine=not facts.engine.error,
        has_state=facts.remains,
        is_in_swarm=facts.engine.swarm not in {"", "inactive"},
        node_id=swarm.node_id if facts.daemon else node_id,
        was_damaged=was_damaged,
        damaged_id=identity.node_id if identity and was_damaged else "",
        cluster_id=identity.cluster_id if identity else "",
        managers=managers,
        is_member=swarm.local_node_state != "inactive",
        is_manager=swarm.control_available,
        firewalls=facts.suspects,
        checks=tuple(results),
    )


def _without_own_command(result: HostCheckResult, engine_advice: str) -> HostCheckResult:
    """Replace the advice of the engine's check, for a machine that has no ``swarmlet`` yet."""
    if result.check == "engine" and engine_advice:
        return result._replace(fix=engine_advice)
    return result


def _read_membership(state: StateDir) -> tuple[str, list[str]]:
    """Return the IDs of the node and its managers, which a locked or dead daemon cannot tell."""
    with suppress(SwarmletError):
        if identity := _read_identity(state):
            return identity.node_id, [peer.id for peer in state.load_node().managers]
    return "", []


def _read_identity(state: StateDir) -> Identity | None:
    with suppress(SwarmletError):
        return state.identity.load(locked=True)
    return None


def _command() -> str:
    return os.path.realpath(shutil.which("swarmlet") or LINKS[0])


def _installed_program(daemon: daemon_process.DaemonProcess | None) -> str:
    """Return the program of the daemon, of the unit, or else of the command ``swarmlet``."""
    if daemon and daemon.program:
        return os.path.realpath(daemon.program)
    unit = systemd.FILE.read_text() if systemd.is_installed() else ""
    start = re.search(r"^ExecStart=(.+)", unit, re.MULTILINE)
    return os.path.realpath(shlex.split(start[1])[0]) if start else _command()


@cache
def _can_run(program: str) -> bool:
    with suppress(OSError):
        return not _run([program, "--version"])[0]
    return False


def _installed_build(prefix: Path) -> Build:
    """Return the build of a virtual environment, which may be that of a checkout."""
    for folder in (*prefix.glob("lib/python*/site-packages"), prefix.parent):
        if (folder / "swarmlet/__init__.py").exists():
            return read_build(folder / "swarmlet")
    return build_of_folder(prefix.name)  # its files were deleted


def _uses_systemd(daemon: daemon_process.DaemonProcess | None) -> bool:
    return daemon_process.has_systemd() and (daemon is None or daemon.is_in_unit)


def install_packages(script: str, *, start_engine: bool) -> tuple[int, str]:
    """Run the script that installs packages; returns its exit status and output."""
    status, output = _run(["bash", "-c", script])
    if start_engine and not status:
        repair.detect_engine(DEFAULT_FILE)
        repair.FIXES["engine"]()
    sync_installation()
    return status, output


def _run(command: Sequence[str], variables: Mapping[str, str] = {}) -> tuple[int, str]:
    inherited = {name: value for name, value in os.environ.items() if name != "SWARMLET_HOST"}
    process = subprocess.run(  # noqa: S603 - the client's own commands
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env={**inherited, **variables},
        check=False,
    )
    return process.returncode, process.stdout.decode(errors="replace")


def activate(unlock_key: str = "", installed: str = "", *, restarts: bool = True) -> None:
    """Make this version, or an ``installed`` one, the command and daemon; wait until it answers.

    It is one request, so that the machine completes it even if the client is interrupted.
    """
    daemon = daemon_process.find_daemon()
    client = Client(Path(daemon_process.find_config().socket), timeout=_START_WITHIN)
    program = Path(installed or systemd.program_path())
    if _uses_systemd(daemon):
        install = [str(program), "--quiet", "--context", "default", "install"]
        status, output = _run(install, {ASKS_FOR_RECORD: "1"})
        log = _JOURNAL
        if status:
            raise install_failure(output, log)
        started = daemon_process.find_daemon()
        if restarts and not (started and started.is_current):
            try:
                systemctl("restart", systemd.FILE.name)
            except CliError as error:
                raise _start_failure(log) from error
        _wait_for_daemon(client, log, has_exited=lambda: False)
    else:
        for link in LINKS:
            if link == LINKS[0] or is_swarmlet_link(link):
                link.parent.mkdir(parents=True, exist_ok=True)
                durable.replace_link(link, program)
        if restarts or daemon is None:
            process, file = daemon_process.start_detached(program, daemon)
            _wait_for_daemon(client, f"tail {file}", has_exited=lambda: process.poll() is not None)
    sync_installation()  # an earlier version's install does not, and the daemon has made folders
    if unlock_key and get_info(client).swarm.local_node_state == "locked":
        client.post("/swarm/unlock", {"UnlockKey": unlock_key})


def install_failure(output: str, log: str) -> SwarmletError:
    """The error for a failed ``swarmlet install``, which may be that of an older release."""
    if record := find_error_record(output):
        has_failed_to_start = record.about == DAEMON_START.kind
        why = f"{record.message}: {record.why}" if record.why else record.message
    else:
        has_failed_to_start = older_texts.install_failed_to_start(output)
        why = older_texts.install_failure(output) or last_line(output)
    if has_failed_to_start:
        return _start_failure(log)
    advice = "correct that, then repeat the command"
    return CliError("cannot install the service", why=why, advice=advice)


def _wait_for_daemon(client: Client, log: str, *, has_exited: Callable[[], bool]) -> None:
    deadline = time.monotonic() + _START_WITHIN
    while time.monotonic() < deadline and not has_exited():
        with suppress(DaemonUnreachable):
            client.node_id()
            return
        time.sleep(0.1)
    raise _start_failure(log)


def _start_failure(log: str) -> SwarmletError:
    """Build the error of a daemon that does not start. ``log`` is the command for its log."""
    why = find_start_error(_run(log.split())[1])
    return CliError("swarmletd does not start", why=why, advice=f"read its log there: {log}")


def find_start_error(log: str) -> str:
    """Return the daemon's last error in its log. A journal ends with lines of systemd instead."""
    errors = re.findall(r"\] fatal .*?\breason=(.*)|(?:^|\]: )(\w*[Ee]rror: .*)", log, re.MULTILINE)
    return "".join(errors[-1]).strip("'\"") if errors else last_line(log)


def is_refusing_state(log: str) -> bool:
    """Whether a daemon's log says that its last start has failed for damaged files."""
    ends = re.findall(r'^.*(?:\] |"event": ?")(?:starting|fatal)\b.*', log, re.MULTILINE)
    return bool(ends and re.search(rf'\bcode(=|": ?"){Damaged.code}\b', ends[-1]))


def set_damaged_state_aside() -> str:
    """Take this machine out of its cluster if its state keeps the daemon from starting.

    Returns the folder that has the state then; "" if the daemon fails for another reason.
    """
    uses_systemd = _uses_systemd(daemon_process.find_daemon())
    if uses_systemd:
        systemctl("stop", systemd.FILE.name)  # it restarts the daemon again and again
    log = _JOURNAL if uses_systemd else f"tail {daemon_process.LOG}"
    state = StateDir(Path(daemon_process.find_config().state_dir))
    is_damaged = not daemon_process.find_daemon() and is_refusing_state(_run(log.split())[1])
    if is_damaged:
        state.set_member_aside()
    if uses_systemd:
        systemctl("start", "--no-block", systemd.FILE.name)
    return str(state.damaged) if is_damaged else ""


def uninstall() -> None:
    """Leave the cluster, and remove swarmlet with the files that this process runs."""
    daemon = daemon_process.find_daemon()
    if daemon and not _uses_systemd(daemon):
        if check().is_member:
            call_api("POST", "/swarm/leave?force=1", None)
        daemon_process.stop(daemon.pid)
    Uninstaller(App(), local_install_paths(), systemctl).run(force=True, assume_yes=True)


def call_api(method: str, path: str, body: Json, timeout: float = FORMING) -> Json:
    socket = Path(daemon_process.find_config().socket)
    return Client(socket, timeout=timeout).call(method, path, body=body)
