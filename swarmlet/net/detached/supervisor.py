"""Supervises a detached process: starts it, writes its table, replaces and stops it.

The process is nobody's child, in a session of its own, so it outlives the daemon; the next daemon
finds it by its record and keeps it, unless it is of another version.

It stays in the daemon's cgroup: what ends all of a host ends it as well.
"""

# Log events begin with the name of the process.
# ruff: noqa: G004

import abc
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import structlog
import trio

import swarmlet
from swarmlet.errors import DiskFailed
from swarmlet.net.detached import files
from swarmlet.net.detached.files import ProcessRecord

#: For a process to listen. It takes half a second; a busy machine is no reason to start another.
READY_WITHIN: Final = 30.0

#: For a process to listen before a container starts.
PUBLISHED_WITHIN: Final = 5.0

#: For a process to end: the resolver answers for two seconds what is under way.
ENDS_WITHIN: Final = 5.0

#: Pauses between starts of a process that does not live, doubled each time.
FIRST_PAUSE: Final = 0.2
LONGEST_PAUSE: Final = 10.0

#: A process that lived so long was a good one.
STABLE_UPTIME: Final = 10.0

#: What the process must not inherit: it is not systemd's service.
_NOT_INHERITED: Final = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID", "LISTEN_FDS")

log = structlog.get_logger(__name__)


class ProcessSupervisor(abc.ABC):
    """Keeps one process of the module ``swarmlet.net.<name>`` running, once it has a table.

    ``extra`` are further arguments for it.
    """

    def __init__(
        self, name: str, table: Path, record: Path, version: str, extra: tuple[str, ...] = ()
    ) -> None:
        self.table = table
        self.record = record
        self._name = name
        self._version = version
        self._extra = extra
        self._runs = False
        self._requested = trio.Event()
        self._running = trio.Event()
        self._files = trio.Lock()  # tables are written in the order in which they were published
        self._lifecycle_lock = trio.Lock()  # a start and a stop do not cross
        self._written = b""
        if self.table.exists():  # of an earlier daemon
            self._requested.set()

    @abc.abstractmethod
    async def _health_problem(self, pid: int) -> str:
        """Why the running process does not do its work, or nothing."""

    async def _write(self, data: bytes) -> None:
        """Replace the table, and ask for a process. Needs ``_files``; raises DiskFailed."""
        if data != self._written or not self._requested.is_set():
            try:
                await trio.to_thread.run_sync(files.replace, self.table, data)
            except OSError as exc:
                message = f"the table for the {self._name} cannot be written to {self.table}: {exc}"
                raise DiskFailed(message) from exc
            self._written = data
        self._requested.set()

    async def _wait_started(self) -> None:
        """Wait a while for the process to listen, if somebody is there to start it."""
        if self._runs:
            with trio.move_on_after(PUBLISHED_WITHIN):
                await self._running.wait()

    async def run(self) -> None:
        """Keep a process running once it is needed, until cancelled; it stays then."""
        self._runs = True
        try:
            await self._supervise()
        finally:
            self._runs = False

    async def _supervise(self) -> None:
        pause = FIRST_PAUSE
        while True:
            await self._requested.wait()
            with self._open_process() as process:
                if process is not None and process.version == self._version:
                    uptime = await self._watch(process)
                    pause = FIRST_PAUSE if uptime else pause
                    if uptime:
                        continue
                elif await self._start():
                    continue
            await trio.sleep(pause)
            pause = min(2 * pause, LONGEST_PAUSE)

    async def wait_running(self) -> None:
        """Wait until a process of this version listens."""
        await self._running.wait()

    async def problem(self) -> str:
        """Why no process of this version works now, or nothing: also while none is needed."""
        if not self._requested.is_set():
            return ""
        with self._open_process() as process:
            if process is None:
                return f"the {self._name} does not run"
            if process.version != self._version:
                return f"the running {self._name} has version {process.version}"
            return await self._health_problem(process.pid)

    async def restart(self) -> None:
        """End a process that is no good, and wait for its successor for a while."""
        with self._open_process() as process:
            if process is not None:
                await process.terminate()
        with trio.move_on_after(PUBLISHED_WITHIN):
            while await self.problem():  # noqa: ASYNC110 - its end and a start are seen from outside
                await trio.sleep(FIRST_PAUSE)

    async def stop(self) -> None:
        """End the process and remove its table. The next table starts another."""
        async with self._lifecycle_lock, self._files:
            if self._requested.is_set():
                self._requested = trio.Event()
            self._written = b""
            self.table.unlink(missing_ok=True)
            with self._open_process() as process:
                if process is not None:
                    await process.terminate()
            self.record.unlink(missing_ok=True)

    async def _watch(self, process: "_Process") -> bool:
        """Wait until a process ends; says whether it had lived well."""
        self._running.set()
        started_at = trio.current_time()
        log.info(f"{self._name}-runs", pid=process.pid)
        await process.wait_ended()
        self._running = trio.Event()
        if self._requested.is_set():
            log.warning(f"{self._name}-ended", pid=process.pid)
        return trio.current_time() - started_at >= STABLE_UPTIME

    async def _start(self) -> bool:
        """Start a process; says whether it listens."""
        async with self._lifecycle_lock:
            if not self._requested.is_set():
                return True  # stopped meanwhile: nothing to start
            read_end, write_end = os.pipe()
            async with trio.lowlevel.FdStream(read_end) as ready:
                try:
                    await self._launch(write_end)
                except (OSError, subprocess.CalledProcessError) as exc:
                    log.warning(f"{self._name}-not-started", reason=str(exc))
                    return False
                finally:
                    os.close(write_end)
                with trio.move_on_after(READY_WITHIN):
                    if await ready.receive_some(64):
                        return True
            log.warning(
                f"{self._name}-not-ready", why="it ended or hangs: the log lines above say why"
            )
            return False

    async def _launch(self, ready: int) -> None:
        command = [
            *("setsid", "--fork", sys.executable, "-m", f"swarmlet.net.{self._name}"),
            *("--table", str(self.table), "--record", str(self.record)),
            *("--version", self._version, "--ready-fd", str(ready), *self._extra),
        ]
        await trio.run_process(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            pass_fds=(ready,),
            env=_environ(),
            cwd="/",
        )

    @contextmanager
    def _open_process(self) -> "Iterator[_Process | None]":
        """The process that runs, held so that its number cannot become another's."""
        process = _Process.find(self.record)
        try:
            yield process
        finally:
            if process is not None:
                process.close()


class _Process:
    """A process that is not our child."""

    def __init__(self, record: ProcessRecord, pidfd: int) -> None:
        self.pid = record.pid
        self.version = record.version
        self._pidfd = pidfd

    @classmethod
    def find(cls, path: Path) -> "_Process | None":
        """The process that a record names, if it runs."""
        record = files.read_record(path)
        if record is None:
            return None
        try:
            pidfd = os.pidfd_open(record.pid)
        except OSError:
            return None
        if files.read_record(path) != record:  # it ended before we held it
            os.close(pidfd)
            return None
        return cls(record, pidfd)

    async def wait_ended(self) -> None:
        """Wait until it has ended."""
        await trio.lowlevel.wait_readable(self._pidfd)

    async def terminate(self) -> None:
        """SIGTERM, and SIGKILL if that does not help."""
        for number in (signal.SIGTERM, signal.SIGKILL):
            with trio.move_on_after(ENDS_WITHIN):
                self._send(number)
                await self.wait_ended()
                return

    def _send(self, number: signal.Signals) -> None:
        try:
            signal.pidfd_send_signal(self._pidfd, number)
        except ProcessLookupError:
            return

    def close(self) -> None:
        """Let go of it."""
        os.close(self._pidfd)


def _environ() -> dict[str, str]:
    """Ours, with this code first on the path: the daemon may run from a checkout."""
    package = str(Path(swarmlet.__file__ or "").parents[1])
    path = [package, *filter(None, [os.environ.get("PYTHONPATH")])]
    inherited = {key: value for key, value in os.environ.items() if key not in _NOT_INHERITED}
    return inherited | {"PYTHONPATH": os.pathsep.join(path)}
