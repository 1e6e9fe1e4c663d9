"""Runs a function of :mod:`.key_operations` in a short-lived child process.

Python cannot unload a library, and a worker needs this one only to join and to replace its keys.
Arguments and results travel through pipes. If the child fails, the daemon does the work itself.
"""

import sys
from collections.abc import Callable
from typing import Final, TypeVar, TypeVarTuple

import msgspec
import structlog
import trio

from swarmlet.security import key_operations, library

log = structlog.get_logger()

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")

#: Timeout in seconds for the child, which needs less than a tenth. A daemon's start waits for it.
TIMEOUT: Final = 2.0

PROGRAM: Final = (sys.executable, "-I", "-S", key_operations.__file__)

#: Set by the daemon. Simulated nodes share a process, and call the functions directly.
enabled = False


async def run(result: type[T], operation: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Run a key operation, in a child unless ``cryptography`` is loaded. Raises RestartNeeded."""
    if enabled and not library.is_loaded():
        request = msgspec.json.encode((list(map(str, sys.path)), operation.__name__, arguments))
        try:
            return msgspec.json.decode(await _run_child(request), type=result)
        except (OSError, msgspec.DecodeError) as exc:
            log.warning("key-process-failed", operation=operation.__name__, reason=str(exc))
    library.load()
    return operation(*arguments)


async def _run_child(request: bytes) -> bytes:
    """Run a key operation in a child process, and return its JSON result. Raises OSError."""
    with trio.move_on_after(TIMEOUT):
        child = await trio.run_process(
            PROGRAM,
            stdin=request,
            capture_stdout=True,
            capture_stderr=True,
            check=False,
            deliver_cancel=_kill,
        )
        if child.returncode:
            last_line = child.stderr.decode(errors="replace").strip().rpartition("\n")[2]
            raise ChildProcessError(last_line or f"it ended with status {child.returncode}")
        return child.stdout
    raise TimeoutError(f"it did not finish within {TIMEOUT:g} s")


async def _kill(child: trio.Process) -> None:
    child.kill()
