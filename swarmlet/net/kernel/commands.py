"""Runs network tools, and tracks their process identifiers to recognise swarmlet's own changes."""

import collections
import os
import subprocess
import threading
from typing import Final, NamedTuple

import trio

from swarmlet.errors import ForwardingFailed

#: Timeout in seconds for a program; ip and nft take milliseconds.
TIMEOUT: Final = 30.0

#: How many of our process and thread ids are kept: their events may be read in a burst.
_MAX_OWN_IDS: Final = 256


#: No process has a number with this bit.
_NO_PROCESS: Final = 1 << 30


class CommandOutput(NamedTuple):
    status: int
    stdout: bytes
    stderr: bytes


class CommandRunner:
    """Runs network tools one at a time, and records their process ids."""

    def __init__(self) -> None:
        # Serialises changes to the kernel.
        self.limiter = trio.CapacityLimiter(1)
        #: Serialises long reads, so that they do not delay changes.
        self.reading = trio.CapacityLimiter(1)
        #: The port id of our netlink sockets. A program's sockets have its process id.
        self.port = _NO_PROCESS | os.getpid()
        self._child_pids: collections.deque[int] = collections.deque(maxlen=_MAX_OWN_IDS)

    def is_own(self, pid: int) -> bool:
        """Whether a process id, thread id or netlink port id is ours, or recently was."""
        return pid == self.port or pid in self._child_pids

    def register_thread(self) -> None:
        """Record the calling thread's id, so that its changes count as ours."""
        ident = threading.get_native_id()
        if ident not in self._child_pids:
            self._child_pids.append(ident)

    async def run(self, *argv: str, stdin: str = "", time_limit: float = TIMEOUT) -> CommandOutput:
        """Run a program and return its output, whatever its exit status."""
        return await trio.to_thread.run_sync(
            self._run, argv, stdin, time_limit, limiter=self.limiter
        )

    async def check_output(self, *argv: str, stdin: str = "") -> bytes:
        """Run a program and return its standard output. Raises ForwardingFailed if it fails."""
        output = await self.run(*argv, stdin=stdin)
        if output.status:
            raise ForwardingFailed(" ".join(argv), output.stderr.decode(errors="replace"))
        return output.stdout

    def _run(self, argv: tuple[str, ...], stdin: str, time_limit: float) -> CommandOutput:
        # Not trio.run_process, which costs several times as much CPU for each program.
        try:
            with subprocess.Popen(  # noqa: S603  # no shell, and the arguments are ours
                argv,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
            ) as process:
                self._child_pids.append(process.pid)
                try:
                    out, err = process.communicate(stdin.encode(), timeout=time_limit)
                except subprocess.TimeoutExpired as exc:
                    process.kill()
                    raise ForwardingFailed(
                        " ".join(argv), "the command did not end in time"
                    ) from exc
                return CommandOutput(process.returncode, out, err)
        except OSError as exc:
            raise ForwardingFailed(" ".join(argv), str(exc)) from exc
