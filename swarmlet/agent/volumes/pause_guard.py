"""A program that pauses containers until its input ends or its time is up, then unpauses them.

It outlives a daemon that crashes or hangs. Arguments: the engine's socket, seconds, containers.
Before it unpauses, it ends its process group: those programs rely on the pause.
"""

import os
import select
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path

#: The exit status if the time was up.
EXPIRED = 3

#: Seconds after which an engine that does not answer may be blocked by a frozen exec.
_BLOCKED_AFTER = 0.5

#: With cgroup v1, a frozen process dies only after it has moved here.
_THAWED = Path("/sys/fs/cgroup/freezer/cgroup.procs")


def _kill_starting_execs(container: str) -> None:
    """End each ``runc init`` in a container: an exec or health check that has not begun yet.

    If the pause freezes one, containerd waits for it, and cannot unpause the container.
    """
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            command = (process / "cmdline").read_bytes()
            if command.endswith(b"runc\0init\0") and container in (process / "cgroup").read_text():
                os.kill(int(process.name), signal.SIGKILL)
                _THAWED.write_text(process.name)


def _post(engine: str, container: str, action: str) -> bool:
    with socket.socket(socket.AF_UNIX) as connection:
        try:
            connection.connect(engine)
            connection.sendall(f"POST /containers/{container}/{action} HTTP/1.0\r\n\r\n".encode())
            while (
                action == "unpause" and not select.select([connection], [], [], _BLOCKED_AFTER)[0]
            ):
                _kill_starting_execs(container)
            return connection.recv(4096)[9:12] == b"204"
        except OSError:
            return False


def main(engine: str, seconds: str, *containers: str) -> int:
    """Write one byte when all are paused. Returns 0 if they were until the input ended."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    try:
        if not all(_post(engine, container, "pause") for container in containers):
            return 1
        os.write(1, b"!")
        return 0 if select.select([0], [], [], float(seconds))[0] else EXPIRED
    finally:
        os.killpg(os.getpid(), signal.SIGTERM)
        for container in containers:
            _post(engine, container, "unpause")


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
