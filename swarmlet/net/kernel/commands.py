"""Runs network tools, and tracks their process identifiers to recognise swarmlet's own changes."""

import collections
import os
import subprocess
import threading
from typing import Final, NamedTuple

import trio

from swarmlet.errors import ForwardingFailed

#: Seconds: ip and nft answer in milliseconds; one that hangs must not hang us for ever.
PATIENCE: Final = 30.0

#: How many of our processes and threads are remembered: a burst of their events is read at once.
REMEMBERED: Final = 256


#: No process has a number with this bit.
_NO_PROCESS: Final = 1 << 30


class CommandOutput(NamedTuple):
    """What a program left."""

    status: int
    stdout: bytes
    stderr: bytes


class CommandRunner:
    """Runs programs, one at a time."""

    def __init__(self) -> None:
        # One at a time, and no more threads than that: what they change is one thing.
        self.limiter = trio.CapacityLimiter(1)
        #: For those that only read the kernel, and long.
        self.reading = trio.CapacityLimiter(1)
        #: Of our own netlink sockets; those of programs have their process's number.
        self.port = _NO_PROCESS | os.getpid()
        self._child_pids: collections.deque[int] = collections.deque(maxlen=REMEMBERED)

    def is_own(self, pid: int) -> bool:
        """Whether this process, thread or port is, or was lately, one of ours."""
        return pid == self.port or pid in self._child_pids

    def register_thread(self) -> None:
        """The calling thread is one of ours."""
        ident = threading.get_native_id()
        if ident not in self._child_pids:
            self._child_pids.append(ident)

    async def run(
        self, *words: str, stdin: str = "", time_limit: float = PATIENCE
    ) -> CommandOutput:
        """Run a program to its end; a failure of it is for the caller to judge."""
        return await trio.to_thread.run_sync(
            self._run, words, stdin, time_limit, limiter=self.limiter
        )

    async def check_output(self, *words: str, stdin: str = "") -> bytes:
        """Run a program that must succeed, and return what it says."""
        output = await self.run(*words, stdin=stdin)
        if output.status:
            raise ForwardingFailed(" ".join(words), output.stderr.decode(errors="replace"))
        return output.stdout

    def _run(self, words: tuple[str, ...], stdin: str, time_limit: float) -> CommandOutput:
        # In a thread, not with trio's own: those cost several times as much CPU for each program.
        try:
            with subprocess.Popen(  # noqa: S603  # no shell, and the words are ours
                words,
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
                        " ".join(words), "the command did not end in time"
                    ) from exc
                return CommandOutput(process.returncode, out, err)
        except OSError as exc:
            raise ForwardingFailed(" ".join(words), str(exc)) from exc
