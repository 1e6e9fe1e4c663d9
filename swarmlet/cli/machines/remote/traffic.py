"""The steps of the traffic test that run on a machine: load an image, connect, clean up.

The client has a network namespace of its own. A process of the host would not do: it gets its
node's overlay address, so its packets are not forwarded, and replies find it by an ordinary route.
Replies to a real client need the rules that lead back to the node that it connected to.
"""

import ctypes
import os
import platform
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmlet.cli.errors import CliError
from swarmlet.cli.machines.core.traffic import LABEL, NAME, TASK_PORT
from swarmlet.cli.machines.remote import daemon_process
from swarmlet.cli.machines.ssh import last_line
from swarmlet.cli.stacks.idempotent import remove_if_present
from swarmlet.client.api import Client, RemoteError, encode_filters
from swarmlet.client.objects import (
    list_objects,
)
from swarmlet.client.system import get_info
from swarmlet.model.api.docker.services import SERVICES
from swarmlet.model.constraints import normalize_architecture
from swarmlet.model.json_types import Json
from swarmlet.playground.images import build_archive

#: The host's end of the client's link, and the addresses of both ends. They are private, because
#: many firewalls let only private addresses connect to all containers, and in no default pool.
_LINK: Final = "swarmlet-check"
_HOST_ADDRESS: Final = "172.16.255.252"
_CLIENT_ADDRESS: Final = "172.16.255.253"

#: udev replaces the MAC address of a link that was made without one. A client that had asked for
#: the address by then would send to the old one for half a minute, and blame the cluster.
_HOST_MAC: Final = "02:73:77:6c:00:01"

_CLONE_NEWNET: Final = 0x4000_0000

#: A task answers with its node's ID this many times, so that packets of the full size must pass.
_REPEATS: Final = 400

_SERVER: Final = f"""
import contextlib, socket, sys
server = socket.create_server(("", {TASK_PORT}))
while True:
    with contextlib.suppress(OSError), server.accept()[0] as client:
        client.settimeout(5)
        client.sendall(sys.argv[1].encode() * {_REPEATS})
"""

#: Seconds for one connection, and between two attempts.
_ATTEMPT_SECONDS: Final = 3.0
_PAUSE: Final = 0.2

#: Seconds for a task's container to go. The next run waits longer for this machine's lock.
_GONE_WITHIN: Final = 45.0

_needs_cleaning: Final = threading.Event()


def _client() -> Client:
    return Client(Path(daemon_process.find_config().socket))


def prepare_task(node_id: str) -> Json:
    """Load an empty image; returns a container spec that runs this machine's Python in it."""
    client = _client()
    _needs_cleaning.set()
    _remove_services(client)  # of a run that a power cut has ended
    no_files = bytes(1024)  # the end of a tar archive
    architecture = normalize_architecture(platform.machine())
    archive = build_archive(no_files, [f"{NAME}:latest"], {}, architecture)
    client.post("/images/load", archive, {"quiet": "1"}, {"Content-Type": "application/x-tar"})
    folders = [folder for folder in ("/usr", "/lib", "/lib64") if Path(folder).exists()]
    if not Path(sys.base_prefix).is_relative_to("/usr"):
        folders.append(sys.base_prefix)
    return {
        "Image": client.get(f"/images/{NAME}/json")["Id"],  # for an ID, no registry is asked
        "Command": [os.path.realpath(sys.executable), "-I", "-S", "-c", _SERVER, node_id],
        "User": "65534:65534",
        "StopSignal": "SIGKILL",
        "Mounts": [{"Type": "bind", "Source": f, "Target": f, "ReadOnly": True} for f in folders],
    }


def visit(tasks: Sequence[tuple[int, str]], within: float) -> list[str]:
    """Connect to published ports, and return for each why that failed, or "".

    Each port comes with the ID of the node whose task must answer.
    """
    with ThreadPoolExecutor(1) as pool:  # only this thread leaves the host's namespace
        return pool.submit(_visit_from_outside, tasks, time.monotonic() + within).result()


def _visit_from_outside(tasks: Sequence[tuple[int, str]], deadline: float) -> list[str]:
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
        raise CliError(f"cannot make a network namespace: {os.strerror(ctypes.get_errno())}")
    # The link ends with the namespace, so also if this process is killed.
    _run(f"ip link add client type veth peer name {_LINK} address {_HOST_MAC} netns {os.getpid()}")
    try:
        on_host = f"nsenter --target {os.getpid()} --net"
        _run(f"{on_host} ip address add {_HOST_ADDRESS}/31 dev {_LINK} scope link")
        _run(f"{on_host} ip link set {_LINK} up")
        _run(f"ip address add {_CLIENT_ADDRESS}/31 dev client")
        _run("ip link set client up")
        with ThreadPoolExecutor(len(tasks)) as pool:  # its threads inherit the namespace
            answers = [pool.submit(_fetch_until, port, node, deadline) for port, node in tasks]
            return [answer.result() for answer in answers]
    finally:
        _run("ip link delete client")


def _run(command: str) -> None:
    done = subprocess.run(command.split(), capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise CliError(f"{command} failed: {last_line(done.stderr)}")


def _fetch_until(port: int, node_id: str, deadline: float) -> str:
    """Try until the task answers: it may not listen yet, and this node may not know it yet."""
    while (failure := _fetch(port, node_id)) and time.monotonic() < deadline:
        time.sleep(_PAUSE)
    return failure


def _fetch(port: int, node_id: str) -> str:
    expected = node_id.encode() * _REPEATS
    try:
        with (
            socket.create_connection((_HOST_ADDRESS, port), _ATTEMPT_SECONDS) as connection,
            connection.makefile("rb") as stream,
        ):
            answer = stream.read(len(expected))
    except OSError as exc:
        return (exc.strerror or str(exc)).lower()
    return "" if answer == expected else "wrong answer"


def clean_up() -> None:
    """Remove the services, if this is a manager, and the image, once its container has gone."""
    if not _needs_cleaning.is_set():
        return
    _needs_cleaning.clear()
    client = _client()
    _remove_services(client)
    deadline = time.monotonic() + _GONE_WITHIN
    users = {"all": "1", **encode_filters(ancestor=[NAME])}
    while time.monotonic() < deadline:
        with suppress(RemoteError):  # the engine may not have released the image yet
            # Each removal that is refused would be an entry in the audit log.
            if not client.get("/containers/json", users):
                remove_if_present(client, f"/images/{NAME}")
                return
        time.sleep(_PAUSE)
    remove_if_present(client, f"/images/{NAME}")


def _remove_services(client: Client) -> None:
    if get_info(client).swarm.control_available:
        for service in list_objects(client, SERVICES, encode_filters(label=[LABEL])):
            remove_if_present(client, f"/services/{service.id}")
