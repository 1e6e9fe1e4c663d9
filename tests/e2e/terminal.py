"""Runs the docker or swarmlet client on a pseudo terminal."""

import os
import pty
import subprocess
from collections.abc import Mapping, Sequence

from tests.e2e.cluster import Cluster


def exit_status_of_a_shell(
    cluster: Cluster,
    host: str,
    container: str,
    environment: Mapping[str, str] | None = None,
    client: Sequence[str] = ("docker", "exec", "-it"),
) -> int:
    """Exec a shell that confirms its terminal and exits with 5; returns the client's status.

    ``environment`` points the client to another endpoint than the host's socket.
    """
    near, far = pty.openpty()
    socket = f"unix://{cluster.client(host).path}"
    there = environment or {"DOCKER_HOST": socket, "SWARMLET_HOST": socket}
    argv = [*client, container, "sh"]
    with subprocess.Popen(
        argv, stdin=far, stdout=far, stderr=far, close_fds=True, env={**os.environ, **there}
    ) as process:
        os.close(far)
        os.write(near, b"test -t 0 && echo is-a-$((40+2))-terminal; exit 5\n")
        seen = b""
        while b"is-a-42-terminal" not in seen:
            seen += os.read(near, 1024)
        status = process.wait(timeout=30)
    os.close(near)
    return status
