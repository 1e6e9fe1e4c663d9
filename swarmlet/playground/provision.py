"""Brings up a host (network, engine, daemon), and takes down whatever is left of a playground."""

import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import swarmlet
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.playground import api_calls, cgroups, commands, machine, state, wiring
from swarmlet.playground.layout import CGROUP_ROOT, HostLayout, PlaygroundLayout
from swarmlet.playground.state import HostRecord, PlaygroundRecord

#: Timeout in seconds for an engine's start. It takes under a second on an idle machine, but far
#: longer when five start at once on two busy cores.
ENGINE_WITHIN: Final = 90.0

#: Seconds for a containerd to exit after its engine, when the kernel kills it. A new engine that
#: finds it dying waits for its response, and gives up.
CONTAINERD_ENDS_WITHIN: Final = 5.0

#: Seconds for swarmletd to answer its first ping.
DAEMON_WITHIN: Final = 60.0

#: A freshly launched program writes its pid file within milliseconds; past this it never will.
PIDFILE_WITHIN: Final = 10.0

#: The default command of the daemon.
DAEMON: Final = (sys.executable, "-m", "swarmlet", "daemon")

#: Names of processes that outlive an engine: Docker's, and Podman's.
_ENGINE_HELPERS: Final = ("containerd", "conmon")


#: Variables that the daemon must not inherit: the address of another daemon, and the notification
#: settings of the caller's systemd unit.
_NOT_INHERITED: Final = frozenset(
    {"DOCKER_HOST", "SWARMLET_HOST", "NOTIFY_SOCKET", "WATCHDOG_USEC"}
)


class StartupFailed(FailedPrecondition):
    """A host's engine or daemon exited or hung at its start. The log's end is added as a note."""

    code = "playground-no-answer"

    def __init__(self, program: str, host: str, socket: Path, log: Path) -> None:
        super().__init__(
            f"the {program} of {host} does not answer on {socket}",
            advice=f"read {log}; if playground up failed, repeat it with --retain to keep this "
            "file",
        )
        last = machine.tail(log)
        self.why = last[-1] if last else f"its log {log} is empty"
        self.add_note("\n".join(f"      | {line}" for line in last))


def connect_host(layout: PlaygroundLayout, record: PlaygroundRecord, host: HostRecord) -> None:
    """Create a host's network namespace, and connect it to the bridge by a veth pair."""
    for command in wiring.connect_commands(layout, record, host.name, host.address):
        machine.run(command)


def wipe_volatile(paths: HostLayout) -> None:
    """Remove a host's state that does not survive a boot: its network stack and its /run."""
    machine.run_quietly(["ip", "link", "del", paths.cable])
    machine.run_quietly(["ip", "netns", "del", paths.netns])
    for mount in machine.mounts_below(paths.run_dir):
        machine.run_quietly(["umount", "-l", str(mount)])
    shutil.rmtree(paths.run_dir, ignore_errors=True)


def make_run_dir(paths: HostLayout) -> None:
    """Mount a tmpfs as a host's /run, which its engine and its daemon share."""
    if not paths.run_dir.exists():
        paths.run_dir.mkdir(parents=True)
        machine.run(["mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", str(paths.run_dir)])


def start_engine(layout: PlaygroundLayout, record: PlaygroundRecord, paths: HostLayout) -> None:
    """Start a host's Docker Engine and wait until it answers."""
    make_run_dir(paths)
    paths.data_dir.mkdir(parents=True, exist_ok=True)
    containerd = paths.run_dir / "exec/containerd/containerd.pid"
    exited = wait_until(
        CONTAINERD_ENDS_WITHIN,
        lambda: machine.pid_in(containerd, cgroups.list_pids(paths.processes_cgroup)) is None,
    )
    stale = [paths.run_dir / "docker.pid", paths.engine_socket, *([containerd] if exited else [])]
    for path in stale:
        path.unlink(missing_ok=True)
    (paths.run_dir / "daemon.json").write_text("{}\n")
    environ = {"PATH": _path(record.engine_of(paths.name)), "HOME": "/root"}
    if "GOGC" in os.environ:  # the tests give engines more memory, to save processor time
        environ["GOGC"] = os.environ["GOGC"]
    program = _Program("Docker Engine", paths.engine_pidfile, paths.engine_log, paths.engine_socket)
    with _surviving_namespaces(paths) as namespaces:
        program.launch(
            layout, paths, commands.engine_command(record, paths), environ, namespaces=namespaces
        )
    program.wait_ready(paths, ENGINE_WITHIN)


def _path(engine: str) -> str:
    """The PATH for an engine, with its own folder first, so that it finds its containerd."""
    path = os.environ.get("PATH", os.defpath)
    folder = str(Path(engine).parent)
    return path if folder == "." else f"{folder}{os.pathsep}{path}"


@contextmanager
def _surviving_namespaces(paths: HostLayout) -> Iterator[dict[str, int] | None]:
    """Open the namespaces of a containerd or conmon that an earlier engine left running.

    The next engine must run in them to clean up the containers' mounts. They are held by file
    descriptors, not by a PID, because a containerd dies shortly after its engine.
    """
    for pid in sorted(cgroups.list_pids(paths.processes_cgroup)):
        with ExitStack() as stack:
            try:
                if not Path(f"/proc/{pid}/comm").read_text().startswith(_ENGINE_HELPERS):
                    continue
                handles = {
                    kind: stack.enter_context(Path(f"/proc/{pid}/ns/{kind}").open("rb")).fileno()
                    for kind in commands.NAMESPACES
                }
            except OSError:
                continue  # it ended meanwhile
            yield handles
            return
    yield None


def start_daemon(layout: PlaygroundLayout, record: PlaygroundRecord, host: HostRecord) -> None:
    """Start a host's swarmletd and wait until it answers."""
    paths = layout.host(host.name)
    paths.state_dir.mkdir(parents=True, exist_ok=True)
    paths.socket.unlink(missing_ok=True)
    command = commands.daemon_command(record.daemon or DAEMON, paths, record.advertised(host))
    program = _Program("daemon", paths.daemon_pidfile, paths.log, paths.socket)
    program.launch(layout, paths, command, daemon_environ())
    program.wait_ready(paths, DAEMON_WITHIN)


def daemon_environ() -> dict[str, str]:
    """Return the daemon's environment: this process's, with this swarmlet first in PYTHONPATH."""
    inherited = {key: value for key, value in os.environ.items() if key not in _NOT_INHERITED}
    package = Path(swarmlet.__file__ or "").parents[1]
    path = [str(package), *filter(None, [inherited.get("PYTHONPATH")])]
    return inherited | {
        "PYTHONPATH": os.pathsep.join(path),
        "PYTHONUNBUFFERED": "1",
        # No public CA. A variable, because the daemons of older releases refuse an unknown flag.
        "SWARMLET_DEFAULT_ACME_DIRECTORY": "internal",
    }


def wait_until(seconds: float, done: Callable[[], bool]) -> bool:
    """Poll until ``done()`` is true; returns False after ``seconds``."""
    deadline = time.monotonic() + seconds
    while not done():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.02)
    return True


class _Program:
    """A host's engine or daemon, with its pid file, log file and API socket."""

    def __init__(self, name: str, pidfile: Path, log: Path, socket: Path) -> None:
        self.name, self.pidfile, self.log, self.socket = name, pidfile, log, socket

    def launch(
        self,
        layout: PlaygroundLayout,
        paths: HostLayout,
        command: Sequence[str],
        environ: dict[str, str],
        *,
        namespaces: Mapping[str, int] | None = None,
    ) -> None:
        """Start the program in its host, in these namespaces if any are given."""
        self.pidfile.unlink(missing_ok=True)
        procs = cgroups.create(paths.processes_cgroup) / "cgroup.procs"
        argv = commands.nsenter_command(
            layout, paths, command, procs=procs, pidfile=self.pidfile, namespace_fds=namespaces
        )
        machine.launch(
            argv,
            log=self.log,
            env=environ,
            cwd=paths.data_dir,
            pass_fds=(namespaces or {}).values(),
        )

    def wait_ready(self, paths: HostLayout, within: float) -> None:
        """Wait until the program answers a ping. Raises StartupFailed, at once if it exits."""
        started = time.monotonic()

        def settled() -> bool:
            if api_calls.ping(self.socket):
                return True
            if not machine.is_written(self.pidfile):
                return time.monotonic() - started > PIDFILE_WITHIN
            alive = cgroups.list_pids(paths.processes_cgroup)
            return machine.pid_in(self.pidfile, alive) is None

        wait_until(within, settled)
        if not api_calls.ping(self.socket):
            raise StartupFailed(self.name, paths.name, self.socket, self.log)


# Removal needs only a playground's name, handles partial leftovers, and can be repeated.

#: A host mounts its own folder over this one, and may have had to create it.
_CONTAINERD: Final = Path("/run/containerd")


def destroy(layout: PlaygroundLayout) -> None:
    """Take a playground down; waits for others that are being made or taken down."""
    with machine.locked(layout.roots):
        remove(layout)


def remove(layout: PlaygroundLayout) -> None:
    """Remove everything that has this playground's name.

    The order matters: processes hold namespaces and mounts, mounts hold folders; the state file
    goes last. A step that fails does not stop the others.
    """
    record = state.find_record(layout)
    directories = {layout.data_dir, layout.run_dir}
    if record is not None:
        directories.add(Path(record.data_root) / layout.name)
    steps: list[Callable[[], None]] = [
        lambda: cgroups.kill(layout.cgroup),
        lambda: _remove_network(layout),
        lambda: _remove_cgroups(layout),
        *[partial(_remove_folder, directory) for directory in sorted(directories)],
    ]
    failed: list[str] = []
    for step in steps:
        try:
            step()
        except (SwarmletError, OSError) as exc:
            failed.append(str(exc))
    if failed:
        raise FailedPrecondition(
            f"playground {layout.name} was not removed completely: {'; '.join(failed)}",
            advice=f"repeat the command: swarmlet playground down --name {layout.name}",
        )
    layout.state_file.unlink(missing_ok=True)
    if any(layout.roots.state.glob("*.json")):
        return  # removing an empty folder would detach what other playgrounds' hosts mount on it
    cgroups.remove_if_empty(CGROUP_ROOT)
    for folder in (layout.roots.run, layout.roots.data, layout.roots.state, _CONTAINERD):
        with suppress(OSError):  # still in use, or already gone
            folder.rmdir()


def exists(layout: PlaygroundLayout) -> bool:
    """Return whether anything with this playground's name is left on the machine."""
    return bool(
        layout.state_file.exists()
        or layout.run_dir.exists()
        or layout.data_dir.exists()
        or machine.links(layout)
        or machine.namespaces(layout)
        or cgroups.list_pids(layout.cgroup)
    )


def _remove_network(layout: PlaygroundLayout) -> None:
    machine.run_quietly(["nft", "delete", "table", "bridge", layout.filter_table])
    bridges = {
        layout.bridge,
        *[name for name in machine.links(layout) if name.startswith(layout.bridge)],
    }
    for bridge in sorted(bridges):
        for program in ("iptables", "ip6tables"):
            while machine.run_quietly([program, "-w", "-D", *wiring.forward_rule(bridge)]):
                pass  # a run that crashed may have left more than one
    for link in machine.links(layout):
        machine.run_quietly(["ip", "link", "del", link])
    for netns in machine.namespaces(layout):
        machine.run(["ip", "netns", "del", netns])
    remaining = machine.links(layout)
    if remaining:
        raise FailedPrecondition(f"these links still exist: {', '.join(remaining)}")


def _remove_cgroups(layout: PlaygroundLayout) -> None:
    remaining = cgroups.remove(layout.cgroup)
    # An interrupted `up` may have started a process after all were killed.
    if remaining:
        cgroups.kill(layout.cgroup)
        remaining = cgroups.remove(layout.cgroup)
    if remaining:
        raise FailedPrecondition(f"these cgroups still exist: {', '.join(map(str, remaining))}")


def _remove_folder(folder: Path) -> None:
    for mount in machine.mounts_below(folder):
        machine.run(["umount", "-l", str(mount)])
    if folder.exists():
        shutil.rmtree(folder)
