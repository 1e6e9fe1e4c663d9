"""A program that pauses containers until its input ends or its time is up, then unpauses them.

It outlives a daemon that crashes or hangs. Arguments: the engine's socket, seconds, containers.
Before it unpauses, it ends its process group: those programs rely on the pause.
"""

import os
import select
import signal
import socket
import sys

#: The exit status if the time was up.
EXPIRED = 3


def _post(engine: str, container: str, action: str) -> bool:
    with socket.socket(socket.AF_UNIX) as connection:
        try:
            connection.connect(engine)
            connection.sendall(f"POST /containers/{container}/{action} HTTP/1.0\r\n\r\n".encode())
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
