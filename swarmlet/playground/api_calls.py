"""A playground's API calls to engines and daemons: ping, load images, form a cluster."""

import http.client
import json
import tarfile
import time
from collections.abc import Collection, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final
from urllib.parse import urlencode

from swarmlet.client.api import Client, DaemonUnreachable, RemoteError
from swarmlet.client.connections import dial
from swarmlet.errors import (
    EngineError,
    EngineUnavailable,
    FailedPrecondition,
    InvalidInput,
    SwarmletError,
)
from swarmlet.model.json_types import Json
from swarmlet.playground.layout import PlaygroundLayout
from swarmlet.playground.state import HostRecord

# --- engines ------------------------------------------------------------------------------------

#: Timeout in seconds for loading an image into an engine.
LOAD_TIMEOUT: Final = 600.0


def ping(path: Path, *, timeout: float = 2.0) -> bool:
    """Return whether ``GET /_ping`` on a unix socket gives 200."""
    try:
        with closing(dial(path, timeout)) as connection:
            connection.request("GET", "/_ping")
            return connection.getresponse().status == 200
    except (SwarmletError, OSError, http.client.HTTPException):
        return False


def is_saved_image(tar: Path) -> bool:
    """Return whether a tar file is a ``docker save`` archive, not a root file system."""
    try:
        with tarfile.open(tar) as archive:
            return any(member.name == "manifest.json" for member in archive)
    except (OSError, tarfile.TarError) as exc:
        raise InvalidInput(
            f"{tar} cannot be read as a tar file: {exc}",
            advice="make one with docker save IMAGE -o FILE",
        ) from exc


def load_archive(path: Path, tar: Path) -> list[str]:
    """Load a ``docker save`` archive into an engine; returns the names it holds."""
    lines = _send(path, "/images/load?quiet=1", tar)
    messages = [str(line.get("stream", "")).strip() for line in lines]
    return [text.split(": ", 1)[1] for text in messages if text.startswith("Loaded image")]


def import_root(path: Path, tar: Path, reference: str) -> list[str]:
    """Import a root file system into an engine as an image; returns the image's name."""
    name, _, tag = reference.rpartition(":") if ":" in reference else (reference, "", "latest")
    _send(path, f"/images/create?{urlencode({'fromSrc': '-', 'repo': name, 'tag': tag})}", tar)
    return [f"{name}:{tag}"]


def _send(path: Path, target: str, tar: Path) -> list[dict[str, object]]:
    """POST a tar file to an engine, and return its JSON lines. Raises if one is an error."""
    headers = {"Content-Type": "application/x-tar", "Content-Length": str(tar.stat().st_size)}
    try:
        with closing(dial(path, LOAD_TIMEOUT)) as connection, tar.open("rb") as body:
            connection.request("POST", target, body=body, headers=headers)
            response = connection.getresponse()
            text = response.read().decode(errors="replace")
    except (SwarmletError, OSError, http.client.HTTPException) as exc:
        reason = exc.__cause__ or exc
        raise EngineUnavailable(f"the engine on {path} could not load {tar}: {reason}") from exc
    lines = [json.loads(line) for line in text.splitlines() if line.startswith("{")]
    failed = [line for line in lines if "error" in line or response.status >= 400]
    if failed:
        reason = failed[0].get("error") or failed[0].get("message")
        raise EngineError(f"the engine refused {tar}: {reason}", status=response.status)
    return lines


# --- cluster ------------------------------------------------------------------------------------
# Form a cluster out of running daemons, through the API that every client uses.

LISTEN: Final = "0.0.0.0:2377"

#: Seconds for all nodes to be ready once they joined; a node needs one heartbeat.
READY_WITHIN: Final = 60.0


def form_cluster(
    layout: PlaygroundLayout, hosts: Sequence[HostRecord], behind_nat: Collection[str] = ()
) -> None:
    """Make the first host a cluster of one and join the others, managers first.

    Managers join one at a time, as Raft changes its membership one member at a time.
    """
    first, *others = hosts
    seed = Client(layout.host(first.name).socket)
    seed.post("/swarm/init", {"ListenAddr": LISTEN, "AdvertiseAddr": first.address})
    tokens = seed.get("/swarm")["JoinTokens"]
    for host in others:
        body = {
            "RemoteAddrs": [f"{first.address}:2377"],
            "JoinToken": tokens["Manager" if host.role == "manager" else "Worker"],
            "ListenAddr": LISTEN,
            "AdvertiseAddr": "" if host.name in behind_nat else host.address,
        }
        Client(layout.host(host.name).socket).post("/swarm/join", body)
    wait_ready(seed, {host.name for host in hosts})


def wait_ready(client: Client, expected: set[str]) -> None:
    """Wait until the cluster shows every host as a ready node."""
    deadline = time.monotonic() + READY_WITHIN
    seen: set[str] = set()
    while time.monotonic() < deadline:
        try:
            seen = _ready(client.get("/nodes"))
        except (RemoteError, DaemonUnreachable):
            seen = set()
        if expected <= seen:
            return
        time.sleep(0.05)
    raise FailedPrecondition(
        f"these hosts are not ready after {READY_WITHIN:g} s: {', '.join(sorted(expected - seen))}",
        advice="read the daemon's log: its path is in swarmlet playground status --format json",
    )


def _ready(nodes: Json) -> set[str]:
    """Return the hostnames of the nodes that are ready, and of managers that are reachable."""
    hostnames: set[str] = set()
    for node in nodes:
        manager = node.get("ManagerStatus")
        if node["Status"]["State"] == "ready" and (
            node["Spec"]["Role"] != "manager"
            or (manager and manager.get("Reachability") == "reachable")
        ):
            hostnames.add(node["Description"]["Hostname"])
    return hostnames
