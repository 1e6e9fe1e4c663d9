"""Starts, configures, replaces and stops a helper process: the DNS resolver or the IPv6 relay.

The process has its own session, so it outlives the daemon. The next daemon finds it by its pid
file, and keeps it unless the version differs. It stays in the daemon's cgroup, and shares its
protection from busy tasks.
"""

# Log events begin with the name of the process.
# ruff: noqa: G004

import abc
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import trio

import swarmlet
from swarmlet.errors import DiskFailed
from swarmlet.net.detached import files
from swarmlet.net.detached.files import ProcessRecord
from swarmlet.runtime import fallback, log
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.setbacks import Setbacks
from swarmlet.runtime.system_calls import pidfd_open, pidfd_send_signal
from swarmlet.runtime.wakeup import Wakeup

#: Timeout in seconds for a new process to listen. It takes half a second on an idle machine.
READY_TIMEOUT: Final = 30.0

#: Seconds that a container's start waits for the process to listen.
PUBLISH_TIMEOUT: Final = 5.0

#: Timeout in seconds for a process to exit. The resolver drains for up to two seconds.
EXIT_TIMEOUT: Final = 5.0

#: The first and the longest pause in seconds before a failed process is restarted.
FIRST_PAUSE: Final = 0.2
LONGEST_PAUSE: Final = 10.0

#: After this uptime in seconds, a process is restarted without a pause.
STABLE_UPTIME: Final = 10.0

#: systemd's variables for the daemon, which the process must not inherit.
_NOT_INHERITED: Final = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID", "LISTEN_FDS")


class ProcessSupervisor(abc.ABC):
    """Keeps a process ``swarmlet.net.<name>`` running, once its config file ``table`` is written.

    ``record`` is its pid file, and ``extra`` are further command-line arguments.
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
        self._requested = Wakeup()
        self._running = Wakeup()
        self._files = trio.Lock()  # tables are written in the order in which they were published
        self._lifecycle_lock = trio.Lock()  # serialises starts and stops
        self._written = b""
        self._write_error = ""
        self._deaths = Setbacks()
        if fallback.locate(table).exists():  # left by an earlier daemon
            self._requested.set()

    @abc.abstractmethod
    async def _health_problem(self, pid: int) -> str:
        """Why the running process does not work, or ""."""

    async def _write(self, data: bytes) -> None:
        """Write the config file and request a start, holding ``_files``. Raises DiskFailed."""
        if data != self._written or not self._requested.is_set():
            try:
                await trio.to_thread.run_sync(files.replace, self.table, data)
            except OSError as exc:
                self._written = b""
                self._write_error = (
                    f"the {self._name} gets no changes, because {self.table} cannot be written "
                    f"({exc.strerror}), nor its copy in {fallback.MEMORY}; make room in either"
                )
                raise DiskFailed(self._write_error) from exc
            self._written, self._write_error = data, ""
        self._requested.set()

    async def _wait_started(self) -> None:
        """Wait with a timeout for the process to listen, if the supervisor is running."""
        if self._runs:
            with trio.move_on_after(PUBLISH_TIMEOUT):
                await self._running.wait()

    async def run(self) -> None:
        """Keep a process running once it is needed. The process stays when this is cancelled."""
        self._runs = True
        try:
            await self._supervise()
        finally:
            self._runs = False

    async def _supervise(self) -> None:
        backoff = Backoff(FIRST_PAUSE, LONGEST_PAUSE)
        while True:
            await self._requested.wait()
            with self._open_process() as process:
                if process is not None and process.version == self._version:
                    if await self._watch(process):
                        backoff.reset()
                        continue
                elif await self._start():
                    continue
            await backoff.wait()

    async def problem(self) -> str:
        """Why no process of this version works; "" if one does, or if none is needed."""
        if (problem := await self._table_problem()) or not self._requested.is_set():
            return problem
        with self._open_process() as process:
            if process is None:
                return f"the {self._name} does not run"
            if process.version != self._version:
                return f"the running {self._name} has version {process.version}"
            return await self._health_problem(process.pid) or self._deaths.lasting

    async def _table_problem(self) -> str:
        """Why the process cannot read the latest table, or ""."""
        async with self._files:
            if not self._written:
                return self._write_error
            try:
                if await trio.Path(fallback.locate(self.table)).read_bytes() == self._written:
                    return ""
                reason = "another program has changed it"
            except OSError as exc:
                reason = str(exc.strerror)
        return f"the {self._name} cannot use its table {self.table}: {reason}"

    async def restart(self) -> None:
        """Write the table again, stop the process, and wait with a timeout for its replacement."""
        async with self._files:
            if data := self._written:
                self._written = b""
                with suppress(DiskFailed):
                    await self._write(data)
            if self._write_error:
                return  # an old table is better than no process
        with self._open_process() as process:
            if process is not None:
                await process.terminate()
        with trio.move_on_after(PUBLISH_TIMEOUT):
            while await self.problem():  # noqa: ASYNC110 - no event announces it
                await trio.sleep(FIRST_PAUSE)

    async def stop(self) -> None:
        """Stop the process and remove its config file. Writing a new one starts it again."""
        async with self._lifecycle_lock, self._files:
            self._requested.clear()
            self._written, self._write_error = b"", ""
            fallback.remove(self.table)
            with self._open_process() as process:
                if process is not None:
                    await process.terminate()
            fallback.remove(self.record)

    async def _watch(self, process: "_Process") -> bool:
        """Wait until a process exits; return whether it ran for at least STABLE_UPTIME."""
        self._running.set()
        self._deaths.succeeded()
        started_at = trio.current_time()
        log.info(f"{self._name}-runs", pid=process.pid)
        await process.wait_ended()
        self._running.clear()
        if self._requested.is_set():
            log.warning(f"{self._name}-ended", pid=process.pid)
            self._deaths.failed(f"the {self._name} keeps dying; journalctl -u swarmletd says why")
        return trio.current_time() - started_at >= STABLE_UPTIME

    async def _start(self) -> bool:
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
                with trio.move_on_after(READY_TIMEOUT):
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
        """The running process, held by a pidfd so that a reused id cannot be mistaken for it."""
        record = files.read_record(self.record)
        pidfd = None
        if record is not None:
            with suppress(OSError):
                pidfd = pidfd_open(record.pid)
        if record is None or pidfd is None:
            yield None
            return
        try:
            # It may have exited before the pidfd was opened.
            yield _Process(record, pidfd) if files.read_record(self.record) == record else None
        finally:
            os.close(pidfd)


class _Process:
    """A process that is not our child."""

    def __init__(self, record: ProcessRecord, pidfd: int) -> None:
        self.pid = record.pid
        self.version = record.version
        self._pidfd = pidfd

    async def wait_ended(self) -> None:
        await trio.lowlevel.wait_readable(self._pidfd)

    def send(self, number: signal.Signals) -> None:
        """Send a signal, unless the process has exited."""
        with suppress(ProcessLookupError):
            pidfd_send_signal(self._pidfd, number)

    async def terminate(self) -> None:
        """Send SIGTERM, and SIGKILL after a timeout."""
        for number in (signal.SIGTERM, signal.SIGKILL):
            self.send(number)
            with trio.move_on_after(EXIT_TIMEOUT):
                await self.wait_ended()
                return


def _environ() -> dict[str, str]:
    """Our environment, with this package first on PYTHONPATH, in case it is a checkout."""
    package = str(Path(swarmlet.__file__ or "").parents[1])
    path = [package, *filter(None, [os.environ.get("PYTHONPATH")])]
    inherited = {key: value for key, value in os.environ.items() if key not in _NOT_INHERITED}
    return inherited | {"PYTHONPATH": os.pathsep.join(path)}
