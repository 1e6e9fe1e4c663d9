"""Gives the containers of tasks a slice of their own, where systemd manages an engine's cgroups.

There, Docker would put them beside the machine's services, and Podman beside its virtual machines,
so they could have no common cap. With the driver cgroupfs, containers share a cgroup anyway.
"""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import trio

from swarmlet.engine.client import Engine
from swarmlet.engine.incarnation import engine_processes
from swarmlet.model.json_types import Json
from swarmlet.runtime import systemd

_DOCKER_SETTINGS: Final = "/etc/docker/daemon.json"
_SETTING: Final = "cgroup-parent"


class TaskSlice:
    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._incarnation: str | None = None
        self._suits_engine = False

    async def add_to(self, body: Json, incarnation: str) -> None:
        """Add the slice to the body of a request that creates a container.

        Raises EngineUnavailable.
        """
        # Without its file, systemd would stop the slice at a shutdown, before the daemon has taken
        # the tasks out of the load balancers.
        if not systemd.TASK_SLICE.exists():
            return
        if incarnation != self._incarnation:  # an engine reads its settings at its start
            self._suits_engine = await self._check_engine()
            self._incarnation = incarnation
        if self._suits_engine:
            body["HostConfig"].setdefault("CgroupParent", systemd.TASK_SLICE.name)

    async def _check_engine(self) -> bool:
        info = await self._engine.info()
        is_rootless = "name=rootless" in (info.get("SecurityOptions") or ())
        if info.get("CgroupDriver") != "systemd" or is_rootless:
            return False
        if not (await self._engine.dialect()).has_parent_setting:
            return True
        return await trio.to_thread.run_sync(_uses_default_parent, await self._engine.pid())


def _uses_default_parent(peer: int) -> bool:
    """Whether Docker is known to have no ``cgroup-parent``, which its API does not show.

    Tasks must not escape from a slice that an admin has chosen, and perhaps limited.
    """
    pids = engine_processes(peer)
    try:
        return bool(pids) and not any(declared_parent(Path(f"/proc/{pid}")) for pid in pids)
    except (OSError, ValueError):
        return False


def declared_parent(process: Path) -> str:
    """The ``cgroup-parent`` of a dockerd, by its folder in /proc. Raises OSError or ValueError."""
    words = (process / "cmdline").read_text(errors="replace").split("\0")
    if parent := _option(words, _SETTING):
        return parent
    file = _option(words, "config-file") or _DOCKER_SETTINGS
    try:
        text = (process / "root" / file.lstrip("/")).read_text()
    except FileNotFoundError:
        return ""
    settings = json.loads(text.strip() or "null") or {}
    return str(settings.get(_SETTING) or "")


def _option(words: Sequence[str], name: str) -> str:
    for word, following in zip(words, [*words[1:], ""], strict=True):
        option, has_value, value = word.partition("=")
        if option == f"--{name}":
            return value if has_value else following
    return ""
