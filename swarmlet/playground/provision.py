"""Brings up a host (network, engine, daemon), and takes down whatever is left of a playground."""

import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import swarmlet
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.playground import api_calls, cgroups, commands, machine, state, wiring
from swarmlet.playground.layout import CGROUP_ROOT, HostLayout, PlaygroundLayout
from swarmlet.playground.state import HostRecord, PlaygroundRecord

# --- boot ---------------------------------------------------------------------------------------

#: Seconds for an engine to answer. Under a second on a quiet machine; with five starting at once
#: on two busy cores a hundred times that is still no reason to give up.
ENGINE_WITHIN: Final = 90.0

#: Seconds for a containerd to end after its engine, as the kernel has it do. An engine that finds
#: it dying waits for its answer, and gives up.
CONTAINERD_ENDS_WITHIN: Final = 5.0

#: Seconds for swarmletd to answer its first ping.
DAEMON_WITHIN: Final = 60.0

#: A freshly launched program writes its pid file within milliseconds; past this it never will.
PIDFILE_WITHIN: Final = 10.0

#: The command that is the daemon, unless a playground is asked for another.
DAEMON: Final = (sys.executable, "-m", "swarmlet", "daemon")

#: Names of processes that outlive an engine: Docker's, and Podman's.
_ENGINE_HELPERS: Final = ("containerd", "conmon")


#: What the daemon must not inherit from whoever runs the playground: where another daemon is, and
#: the systemd unit whose watchdog it is not.
_NOT_INHERITED: Final = frozenset(
    {"DOCKER_HOST", "SWARMLET_HOST", "NOTIFY_SOCKET", "WATCHDOG_USEC"}
)


class StartupFailed(FailedPrecondition):
    """A program of a host was started, and ended or hangs. The end of its log is a note."""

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


def connect_host(site: PlaygroundLayout, record: PlaygroundRecord, host: HostRecord) -> None:
    """Make a host's network namespace, and its cable to the bridge."""
    for command in wiring.connect_commands(site, record, host.name, host.address):
        machine.run(command)


def wipe_volatile(paths: HostLayout) -> None:
    """Remove what no boot finds again: the network stack with all its settings, and /run."""
    machine.run_quietly(["ip", "link", "del", paths.cable])
    machine.run_quietly(["ip", "netns", "del", paths.netns])
    for mount in machine.mounts_below(paths.run_dir):
        machine.run_quietly(["umount", "-l", str(mount)])
    shutil.rmtree(paths.run_dir, ignore_errors=True)


def _make_run_dir(paths: HostLayout) -> None:
    """Make a host's /run, which is in memory, and the same for its engine and its daemon."""
    if not paths.run_dir.exists():
        paths.run_dir.mkdir(parents=True)
        machine.run(["mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", str(paths.run_dir)])


def start_engine(site: PlaygroundLayout, record: PlaygroundRecord, paths: HostLayout) -> None:
    """Start a host's Docker Engine and wait until it answers."""
    _make_run_dir(paths)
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
            site, paths, commands.engine_command(record, paths), environ, namespaces=namespaces
        )
    program.wait_ready(paths, ENGINE_WITHIN)


def _path(engine: str) -> str:
    """Where an engine finds its containerd: beside it, if it is named with a folder."""
    path = os.environ.get("PATH", os.defpath)
    folder = str(Path(engine).parent)
    return path if folder == "." else f"{folder}{os.pathsep}{path}"


@contextmanager
def _surviving_namespaces(paths: HostLayout) -> Iterator[dict[str, int] | None]:
    """Hold the namespaces of what an earlier engine left: its containerd, or who minds a container.

    Containers' namespaces are mounted where only these see them. The next engine must, too: it
    cleans up by them, as it would on a machine of its own. Descriptors, not a process's id: a
    containerd dies with its engine, a moment later.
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


def start_daemon(site: PlaygroundLayout, record: PlaygroundRecord, host: HostRecord) -> None:
    """Start a host's swarmletd and wait until it answers."""
    paths = site.host(host.name)
    paths.state_dir.mkdir(parents=True, exist_ok=True)
    paths.socket.unlink(missing_ok=True)
    command = commands.daemon_command(record.daemon or DAEMON, paths, record.advertised(host))
    program = _Program("daemon", paths.daemon_pidfile, paths.log, paths.socket)
    program.launch(site, paths, command, daemon_environ())
    program.wait_ready(paths, DAEMON_WITHIN)


def daemon_environ() -> dict[str, str]:
    """Return the daemon's environment: ours, with the code that started the playground first."""
    inherited = {key: value for key, value in os.environ.items() if key not in _NOT_INHERITED}
    package = Path(swarmlet.__file__ or "").parents[1]
    path = [str(package), *filter(None, [inherited.get("PYTHONPATH")])]
    return inherited | {"PYTHONPATH": os.pathsep.join(path), "PYTHONUNBUFFERED": "1"}


def wait_until(seconds: float, done: Callable[[], bool]) -> bool:
    """Wait until ``done()``; False if it is not within the time."""
    deadline = time.monotonic() + seconds
    while not done():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.02)
    return True


class _Program:
    """A server of a host: where its id, its output and its API are."""

    def __init__(self, what: str, pidfile: Path, log: Path, socket: Path) -> None:
        self.what, self.pidfile, self.log, self.socket = what, pidfile, log, socket

    def launch(
        self,
        site: PlaygroundLayout,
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
            site, paths, command, procs=procs, pidfile=self.pidfile, namespace_fds=namespaces
        )
        machine.launch(
            argv,
            log=self.log,
            env=environ,
            cwd=paths.data_dir,
            pass_fds=(namespaces or {}).values(),
        )

    def wait_ready(self, paths: HostLayout, within: float) -> None:
        """Wait until the program answers; one that ended is not waited for."""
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
            raise StartupFailed(self.what, paths.name, self.socket, self.log)


# --- cleanup ------------------------------------------------------------------------------------
# Take a playground down: by its name alone, whatever is left of it, as often as wanted.

#: A host hides the machine's folder of this name behind its own, and may have had to make it.
_CONTAINERD: Final = Path("/run/containerd")


def destroy(site: PlaygroundLayout) -> None:
    """Take a playground down; waits for others that are being made or taken down."""
    with machine.locked(site.roots):
        remove(site)


def remove(site: PlaygroundLayout) -> None:
    """Remove everything that has this playground's name.

    The order matters: processes hold namespaces and mounts, mounts hold folders; the state file
    goes last. A step that fails does not stop the others.
    """
    record = state.find_record(site)
    directories = {site.data_dir, site.run_dir}
    if record is not None:
        directories.add(Path(record.data_root) / site.name)
    steps: list[Callable[[], None]] = [
        lambda: cgroups.kill(site.cgroup),
        lambda: _remove_network(site),
        lambda: _remove_cgroups(site),
        *[_folder_remover(directory) for directory in sorted(directories)],
    ]
    failed: list[str] = []
    for step in steps:
        try:
            step()
        except (SwarmletError, OSError) as exc:
            failed.append(str(exc))
    if failed:
        raise FailedPrecondition(
            f"playground {site.name} was not removed completely: {'; '.join(failed)}",
            advice=f"repeat the command: swarmlet playground down --name {site.name}",
        )
    site.state_file.unlink(missing_ok=True)
    if any(site.roots.state.glob("*.json")):
        return  # removing an empty folder would detach what other playgrounds' hosts mount on it
    cgroups.remove_if_empty(CGROUP_ROOT)
    for folder in (site.roots.run, site.roots.data, site.roots.state, _CONTAINERD):
        with suppress(OSError):  # others still live there, or it is gone already
            folder.rmdir()


def exists(site: PlaygroundLayout) -> bool:
    """Say whether anything with this playground's name is left on the machine."""
    return bool(
        site.state_file.exists()
        or site.run_dir.exists()
        or site.data_dir.exists()
        or machine.links(site)
        or machine.namespaces(site)
        or cgroups.list_pids(site.cgroup)
    )


def _remove_network(site: PlaygroundLayout) -> None:
    machine.run_quietly(["nft", "delete", "table", "bridge", site.filter_table])
    bridges = {site.bridge, *[name for name in machine.links(site) if name.startswith(site.bridge)]}
    for bridge in sorted(bridges):
        for program in ("iptables", "ip6tables"):
            while machine.run_quietly([program, "-w", "-D", *wiring.forward_rule(bridge)]):
                pass  # a run that crashed may have left more than one
    for link in machine.links(site):
        machine.run_quietly(["ip", "link", "del", link])
    for netns in machine.namespaces(site):
        machine.run(["ip", "netns", "del", netns])
    remaining = machine.links(site)
    if remaining:
        raise FailedPrecondition(f"these links still exist: {', '.join(remaining)}")


def _remove_cgroups(site: PlaygroundLayout) -> None:
    remaining = cgroups.remove(site.cgroup)
    # somebody moved in after all were killed: what `up` was starting when it was stopped
    if remaining:
        cgroups.kill(site.cgroup)
        remaining = cgroups.remove(site.cgroup)
    if remaining:
        raise FailedPrecondition(f"these cgroups still exist: {', '.join(map(str, remaining))}")


def _folder_remover(folder: Path) -> Callable[[], None]:
    def remove() -> None:
        for mount in machine.mounts_below(folder):
            machine.run(["umount", "-l", str(mount)])
        if folder.exists():
            shutil.rmtree(folder)

    return remove
