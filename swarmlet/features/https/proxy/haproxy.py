"""Starts, reloads, commands and stops the HAProxy of this node.

HAProxy detaches itself, so it outlives the daemon. A reload starts a new process, which takes the
listening sockets from the old one; the old one ends with its last connection. Two names of the
control socket take turns, so that no command reaches a process that is being replaced.
"""

import errno
import fcntl
import os
import pwd
import resource
import shutil
import signal
import socket
import subprocess
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from io import FileIO
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

import trio

from swarmlet.errors import DiskFailed, FailedPrecondition, Unavailable
from swarmlet.features.https.proxy.core.config import CONFIG_FILE, JAIL, ProxyHost
from swarmlet.host.listeners import listening_sockets, socket_owners
from swarmlet.model.https.routes import PROXY_PORTS
from swarmlet.net.detached.files import short_socket_path
from swarmlet.runtime import durable, fallback, packages, protection
from swarmlet.runtime.system_calls import pidfd_getfd, pidfd_open

#: Timeouts in seconds for an answer to commands, and for loading a configuration.
ANSWER_TIMEOUT: Final = 10.0
LOAD_TIMEOUT: Final = 60.0

#: The timeout for an answer while the machine is short of memory.
LONGEST_WAIT: Final = 600.0

#: The steps in which ANSWER_TIMEOUT is counted.
_STEPS: Final = 10

#: The most client connections. Each takes two file descriptors, and buffers while data moves.
MAX_CONNECTIONS: Final = 30_000
_SPARE_DESCRIPTORS: Final = 1000

#: Commands in one line, which must fit HAProxy's buffer.
_COMMANDS_PER_LINE: Final = 100

#: The beginnings of HAProxy's answers to ``set`` commands that worked. Most have none.
_CONFIRMATIONS: Final = ("IP changed from", "no need to change", "nothing changed")

#: The bytes of the pipe for HAProxy's log. It also holds the lines while no daemon runs.
_LOG_BYTES: Final = 1 << 20

#: glibc keeps this much freed memory (mallopt(3)). With its default of 128 kB, it would return
#: HAProxy's large buffers to the kernel after each request, and fault them in again for the next.
_MALLOC: Final = {"MALLOC_TRIM_THRESHOLD_": str(16 << 20)}

_CONTROL_SOCKETS: Final = ("control-a.sock", "control-b.sock")
_CONTROL_VARIABLE: Final = "SWARMLET_CONTROL"
_PATH: Final = "/usr/local/sbin:/usr/sbin:/sbin"


class ProxyFailed(Unavailable):
    """HAProxy did not start, did not answer, or refused a command."""


class ProxyPortTaken(ProxyFailed):
    def __init__(self, port: str) -> None:
        super().__init__(
            f"another program listens at port {port}",
            advice=f"stop that program; sudo ss -ltnp 'sport = {port}' names it",
        )
        self.port = port


class RunningProxy(NamedTuple):
    """The HAProxy process that accepts new clients, and the name of its control socket."""

    pid: int
    version: str
    control: str


def find_haproxy() -> str | None:
    return shutil.which("haproxy") or shutil.which("haproxy", path=_PATH)


def this_host() -> ProxyHost:
    """The user, the limit of connections and the address families for this machine's proxy."""
    uid = gid = 65534  # nobody
    with suppress(KeyError):
        _, _, uid, gid, *_ = pwd.getpwnam("haproxy")
    descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    connections = min(MAX_CONNECTIONS, max(descriptors - _SPARE_DESCRIPTORS, descriptors // 2) // 2)
    with suppress(OSError), socket.socket(socket.AF_INET6):
        return ProxyHost(uid, gid, connections, has_ipv6=True)
    return ProxyHost(uid, gid, connections, has_ipv6=False)


class HaProxy:
    """The HAProxy whose files are in ``directory``. ``running`` is the process loaded last."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.running: RunningProxy | None = None
        #: The descriptor of the pipe to which all processes log; -1 before the first load.
        self.log = -1
        self._written: dict[str, bytes] = {}

    @property
    def jail(self) -> Path:
        """HAProxy's chroot directory. If it had to be created in memory, it stays there."""
        return fallback.locate(self.directory / JAIL)

    async def load(self, files: Mapping[str, bytes]) -> RunningProxy:
        """Start a process with these files, in place of any running one. Raises SwarmletError.

        After a failure, the running process continues.
        """
        program = find_haproxy()
        if program is None:
            advice = packages.install_command(["haproxy"], packages.detect_package_manager())
            raise FailedPrecondition("HAProxy is not installed", advice=advice)
        with ExitStack() as cleanup:
            old = await self.find()
            control = next(name for name in _CONTROL_SOCKETS if old is None or name != old.control)
            command = [program, "-D", "-f", CONFIG_FILE]
            with durable.write_errors(self.directory):
                if old is not None:
                    old_socket = cleanup.enter_context(self._control_path(old.control))
                    command += ["-x", old_socket, "-sf", str(old.pid)]
                elif self.jail.parent == self.directory:
                    await trio.to_thread.run_sync(fallback.write, self.jail, _make_jail)
                if self.log < 0:
                    self.log = _open_pipe(self.jail / "requests")
                folder = await trio.to_thread.run_sync(self._write_anywhere, files, cleanup)
                path = await trio.to_thread.run_sync(fallback.socket_path, self.directory / control)
                new_socket = cleanup.enter_context(short_socket_path(path))
            try:
                await self._run(command, folder, new_socket)
            except ProxyPortTaken as taken:
                if old is not None or not await _end_forgotten_proxy(taken.port):
                    raise
                await self._run(command, folder, new_socket)
        self.running = await self._identify(control)
        return self.running

    async def _run(self, command: Sequence[str], folder: Path, control: str) -> None:
        try:
            with trio.fail_after(LOAD_TIMEOUT):
                result = await trio.run_process(
                    command,
                    stdin=subprocess.DEVNULL,
                    capture_stdout=True,
                    stderr=subprocess.STDOUT,
                    check=False,
                    cwd=folder,
                    env={_CONTROL_VARIABLE: control, "SWARMLET_LOG": str(self.log), **_MALLOC},
                    pass_fds=(self.log,),
                    start_new_session=True,
                )
        except (OSError, trio.TooSlowError) as exc:
            raise ProxyFailed(f"HAProxy does not start: {str(exc) or 'it hangs'}") from exc
        if result.returncode:
            raise _start_failure(result.stdout.decode(errors="replace"), result.returncode)

    def _write_anywhere(self, files: Mapping[str, bytes], cleanup: ExitStack) -> Path:
        """Write the files to disk, or else to memory; return their folder. Raises OSError."""
        if self.jail.parent == self.directory:
            with suppress(DiskFailed):
                self._write(files)
                return self.directory
        memory = fallback.mirror(self.directory)
        durable.make_directory(memory)
        folder = Path(cleanup.enter_context(TemporaryDirectory(dir=memory)))
        (folder / JAIL).symlink_to(self.jail.absolute())
        for name, data in files.items():
            (folder / name).write_bytes(data)
        return folder

    def _write(self, files: Mapping[str, bytes]) -> None:
        """Replace the files. They are not synced, since each daemon writes all of them anew."""
        durable.make_directory(self.directory)
        with durable.write_errors(self.directory):
            written = self._written
            self._written = {}
            present = {path.name for path in self.directory.iterdir() if path.is_file()}
            for name in present - files.keys():
                (self.directory / name).unlink()
            for name, data in files.items():
                if name not in present or written.get(name) != data:
                    (self.directory / name).touch(durable.OWNER_ONLY)
                    (self.directory / name).write_bytes(data)
            self._written = dict(files)

    async def find(self) -> RunningProxy | None:
        """The process that accepts clients, also one of an earlier daemon. Kills one that hangs."""
        for control in _CONTROL_SOCKETS:
            try:
                return await self._identify(control)
            except ProxyFailed as exc:
                if isinstance(exc.__cause__, trio.TooSlowError):
                    await self.kill()
        return None

    async def _identify(self, control: str) -> RunningProxy:
        lines = (await self._exchange(control, "show info")).splitlines()
        info = {key: value for key, _, value in (line.partition(": ") for line in lines)}
        if not info.get("Pid", "").isdigit():
            raise ProxyFailed("HAProxy ended while it answered")
        return RunningProxy(int(info["Pid"]), info.get("Version", ""), control)

    async def is_unchanged(self) -> bool:
        """Whether the process loaded last still answers, and nobody has replaced it."""
        return self.running is not None and await self.find() == self.running

    async def ask(self, *commands: str) -> str:
        """Send commands to the running process and return all answers. Raises ProxyFailed."""
        answers = []
        for start in range(0, len(commands), _COMMANDS_PER_LINE):
            if self.running is None:
                raise ProxyFailed("HAProxy does not run")
            line = ";".join(commands[start : start + _COMMANDS_PER_LINE])
            answers.append(await self._exchange(self.running.control, line))
        return "".join(answers)

    async def change(self, commands: Sequence[str]) -> None:
        """Run ``set`` commands in their order. Raises ProxyFailed if one is refused."""
        for line in (await self.ask(*commands)).splitlines():
            if line and not line.startswith(_CONFIRMATIONS):
                raise ProxyFailed(f"HAProxy refused a change: {line}")

    def _control_path(self, control: str) -> AbstractContextManager[str]:
        return short_socket_path(fallback.locate(self.directory / control))

    async def _exchange(self, control: str, line: str) -> str:
        try:
            with trio.fail_after(LONGEST_WAIT), self._control_path(control) as path:
                async with await trio.open_unix_socket(path) as stream:
                    await stream.send_all(f"{line}\n".encode())
                    return (await _read_answer(stream)).decode(errors="replace")
        except (OSError, trio.BrokenResourceError, trio.TooSlowError) as exc:
            raise ProxyFailed(f"HAProxy does not answer: {str(exc) or 'timeout'}") from exc

    async def retire(self) -> None:
        """Close the ports and delete the files. Open connections are served to their end."""
        if running := await self.find():
            with suppress(ProcessLookupError):
                os.kill(running.pid, signal.SIGUSR1)
        self.running = None
        await trio.to_thread.run_sync(self._write, {})

    async def close_replaced(self, peers: Collection[tuple[str, int]]) -> None:
        """Shut down the connections of replaced processes with these peers. Raises OSError.

        A peer with port 0 is a client.
        """
        for pid in await trio.to_thread.run_sync(_jailed_processes, self.jail):
            if self.running and pid != self.running.pid:
                await trio.to_thread.run_sync(_shut_down, pid, peers)

    async def kill(self) -> None:
        """End all processes at once, also those that a reload has replaced."""
        self.running = None
        for pid in await trio.to_thread.run_sync(_jailed_processes, self.jail):
            await _kill(pid)


async def _kill(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
    with trio.move_on_after(ANSWER_TIMEOUT):
        await wait_ended(pid)


async def _end_forgotten_proxy(port: str) -> bool:
    """End a proxy of swarmlet that listens at a port; return whether there was one.

    Its state folder was renamed or deleted. So it takes no commands, and would answer 503 for ever.
    """

    def find() -> set[str]:
        inodes = [sock.inode for sock in listening_sockets("tcp") if str(sock.port) == port]
        return set(socket_owners(inodes, _pid_if_ours).values()) - {""}

    pids = await trio.to_thread.run_sync(find)
    for pid in pids:
        await _kill(int(pid))
    return bool(pids)


def _pid_if_ours(process: Path) -> str:
    """The ID of a process that a daemon has started as its proxy, else "". Raises OSError."""
    variables = (process / "environ").read_bytes().split(b"\0")
    is_ours = any(variable.startswith(f"{_CONTROL_VARIABLE}=".encode()) for variable in variables)
    return process.name if is_ours else ""


async def _read_answer(stream: trio.SocketStream) -> bytes:
    """Read to the end. Raises TooSlowError after a silence that only HAProxy can be blamed for.

    A proxy that seems to hang is killed, with all its connections. So a stall of the daemon counts
    as one step, and time in which the machine is short of memory does not count.
    """
    answer = bytearray()
    silent_steps = 0
    while silent_steps < _STEPS:
        with trio.move_on_after(ANSWER_TIMEOUT / _STEPS) as step:
            async for data in stream:
                answer += data
        if not step.cancelled_caught:
            return bytes(answer)
        if not protection.is_memory_short():
            silent_steps += 1
    raise trio.TooSlowError


async def wait_ended(pid: int) -> None:
    with suppress(ProcessLookupError), FileIO(pidfd_open(pid)) as process:
        await trio.lowlevel.wait_readable(process)


def _shut_down(pid: int, peers: Collection[tuple[str, int]]) -> None:
    with suppress(ProcessLookupError, FileNotFoundError), FileIO(pidfd_open(pid)) as process:
        for entry in list(Path(f"/proc/{pid}/fd").iterdir()):
            try:
                copy = pidfd_getfd(process.fileno(), int(entry.name))
            except OSError as error:
                if error.errno == errno.EBADF:
                    continue  # it was closed meanwhile
                raise
            with ExitStack() as cleanup, suppress(OSError):  # no socket, or not connected
                cleanup.callback(os.close, copy)
                sock = socket.socket(fileno=copy)
                cleanup.callback(sock.detach)
                address, port = sock.getpeername()[:2] if sock.family == socket.AF_INET else ("", 0)
                is_client = (
                    address and (address, 0) in peers and sock.getsockname()[1] in PROXY_PORTS
                )
                if is_client or (address, port) in peers:
                    sock.shutdown(socket.SHUT_RDWR)


def _make_jail(path: Path) -> None:
    """Make a folder in which HAProxy can bind sockets. Raises OSError."""
    path.mkdir(exist_ok=True)
    path.chmod(0o711)
    fallback.require_writable(path / "probe")


def _open_pipe(path: Path) -> int:
    """Open a named pipe at both ends, so that it outlasts each of its users. Raises OSError."""
    with suppress(FileExistsError):
        os.mkfifo(path, durable.OWNER_ONLY)
    descriptor = os.open(path, os.O_RDWR | os.O_NONBLOCK)
    with suppress(PermissionError):
        fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, _LOG_BYTES)
    return descriptor


def _jailed_processes(jail: Path) -> list[int]:
    """The processes whose root folder is ``jail``."""
    pids: list[int] = []
    for root in Path("/proc").glob("[0-9]*/root") if jail.exists() else ():
        with suppress(OSError):
            if root.samefile(jail):
                pids.append(int(root.parent.name))
    return pids


def _start_failure(output: str, status: int) -> ProxyFailed:
    alerts = [line.partition(" : ")[2] for line in output.splitlines() if line.startswith("[ALERT")]
    if taken := next((alert for alert in alerts if "Address already in use" in alert), None):
        return ProxyPortTaken(taken.rpartition(":")[2].strip("]. "))
    return ProxyFailed(f"HAProxy does not start: {next(iter(alerts), f'exit status {status}')}")
