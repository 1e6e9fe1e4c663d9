"""Gives containers as many open files as their engine can grant.

Docker sets no limit, so a container inherits that of containerd. Since version 2, containerd's unit
leaves systemd's soft limit of 1,024, at which a busy server refuses clients.
"""

import re
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import trio

from swarmlet.engine.client import Engine
from swarmlet.engine.incarnation import UCRED
from swarmlet.errors import EngineError
from swarmlet.model.json_types import Json
from swarmlet.runtime import log

#: The name of the container that shows the engine's default limits. It is never started.
PROBE_NAME: Final = "swarmlet-default-limits"

#: Podman's default. With a billion, programs that reserve memory for each possible file fail.
MOST_FILES: Final = 1 << 20

#: Where engines before 27, which do not name their containerd, look for it and start it.
_CONTAINERD_SOCKETS: Final = (
    "/run/containerd/containerd.sock",
    "/run/docker/containerd/containerd.sock",
)

_HARD_LIMIT: Final = re.compile(r"^Max open files +\d+ +(\d+)", re.MULTILINE)


class DefaultOpenFiles:
    """Sets the limit of open files for containers for which nobody else has chosen one."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._lock = trio.Lock()
        self._incarnation: str | None = None
        self._limit = 0

    async def add_to(self, body: Json, incarnation: str) -> None:
        """Add the limit to the body of a request that creates a container.

        Raises NotFound if the engine lacks the image, and EngineUnavailable.
        """
        config = body["HostConfig"]
        if _limits_files(config) or (await self._engine.dialect()).limits_open_files:
            return
        async with self._lock:
            if incarnation != self._incarnation:  # an engine reads its settings at its start
                try:
                    self._limit = await self._find_limit(body["Image"])
                except EngineError as exc:
                    log.warning("default-limits-not-read", reason=exc.message)
                    return
                self._incarnation = incarnation
        if self._limit:
            limit = {"Name": "nofile", "Soft": self._limit, "Hard": self._limit}
            config["Ulimits"] = [*config.get("Ulimits", ()), limit]

    async def _find_limit(self, image: str) -> int:
        """The limit for this engine's containers; 0 to leave it to the engine."""
        info = await self._engine.info()
        if "ContainerdCommit" not in info:  # without containerd, its limit would say nothing
            return 0
        named = (info.get("Containerd") or {}).get("Address")
        sockets = [named] if named else [*_CONTAINERD_SOCKETS]
        # A containerd that the engine has started has the engine's limit.
        sockets.append(str(self._engine.socket_path))
        # In a container or without privileges, an engine cannot exceed this, and starts no task.
        hard_limit = await trio.to_thread.run_sync(_first_hard_limit, sockets)
        if not hard_limit or await self._has_own_default(image):
            return 0
        return min(hard_limit, MOST_FILES)

    async def _has_own_default(self, image: str) -> bool:
        """Whether the engine's ``default-ulimits`` limit open files.

        This creates a temporary container, since the engine shows them nowhere else.
        """
        await self._engine.remove(PROBE_NAME)  # an interrupted daemon may have left it
        body = {"Image": image, "Entrypoint": ["true"], "HostConfig": {"NetworkMode": "none"}}
        container_id = await self._engine.create(PROBE_NAME, body)
        details = await self._engine.inspect(container_id)
        await self._engine.remove(container_id)
        return _limits_files(details.get("HostConfig") or {})


def _limits_files(host_config: Json) -> bool:
    return any(limit["Name"] == "nofile" for limit in host_config.get("Ulimits") or ())


def _first_hard_limit(sockets: Iterable[str]) -> int:
    """The hard limit of open files of the first process found behind these sockets, or 0."""
    for path in sockets:
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as sock:
                sock.connect(path)
                peer = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, UCRED.size)
            pid, _, _ = UCRED.unpack(peer)
            if pid <= 1:  # 1: systemd holds the socket; 0: outside this process namespace
                continue
            if found := _HARD_LIMIT.search(Path(f"/proc/{pid}/limits").read_text()):
                return int(found[1])
        except OSError:
            continue
    return 0
