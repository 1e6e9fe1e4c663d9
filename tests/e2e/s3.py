"""A real S3 server for the hosts of a playground: rclone's, on the machine's side of the bridge."""

import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from ipaddress import IPv4Network
from pathlib import Path
from typing import NamedTuple

from swarmlet.playground.layout import gateway
from swarmlet.playground.playground import Playground

from tests.e2e.cluster import eventually
from tests.ports import free_port


class Bucket(NamedTuple):
    """A place for backups, and the variables with the keys for it."""

    place: str
    keys: dict[str, str]

    def env_file(self, path: Path, password: str) -> str:
        lines = (f"{name}={value}\n" for name, value in self.variables(password).items())
        path.write_text("".join(lines))
        return str(path)

    def variables(self, password: str) -> dict[str, str]:
        return {"RESTIC_PASSWORD": password, **self.keys}


def has_server() -> bool:
    """Whether rclone is there, in a version that serves S3 (1.65 or later)."""
    with suppress(OSError):
        done = subprocess.run(["rclone", "serve", "--help"], capture_output=True, check=False)
        return b" s3 " in done.stdout
    return False


@contextmanager
def serving(playground: Playground, folder: Path, key: str) -> Iterator[Bucket]:
    """Serve a folder as a bucket, at a new port, to clients that have this access key."""
    (folder / "bucket").mkdir(parents=True, exist_ok=True)
    host = str(gateway(IPv4Network(playground.record.network)))
    port = free_port()
    keys = {"AWS_ACCESS_KEY_ID": key, "AWS_SECRET_ACCESS_KEY": f"{key}-secret"}
    options = (f"--addr={host}:{port}", f"--auth-key={','.join(keys.values())}", "--config=")
    # Without hashes, or it would read each file once more for each request.
    command = ["rclone", "serve", "s3", "--quiet", "--etag-hash=", *options, str(folder)]
    # It logs an error whenever restic removes a file from a folder that has others.
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as server:
        try:
            eventually(lambda: _listens(host, port), "the S3 server listens")
            yield Bucket(f"s3:http://{host}:{port}/bucket/prod", keys)
        finally:
            server.terminate()


def _listens(host: str, port: int) -> bool:
    with suppress(OSError), socket.create_connection((host, port), timeout=5):
        return True
    return False
