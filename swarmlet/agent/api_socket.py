"""Remounts the API's sockets in running containers after a restart of the daemon.

Binding the socket again creates a new file, while a bind mount keeps the old, dead one. Restarting
such containers (Traefik, for example) would cut their connections.
"""

import sys
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import trio

from swarmlet.agent.viewer_sockets import ViewerSockets
from swarmlet.engine import remount
from swarmlet.engine.client import Engine
from swarmlet.errors import EngineUnavailable, PreparationFailed, SwarmletError
from swarmlet.runtime import log
from swarmlet.runtime.backoff import Backoff

#: Isolated and without site packages: it needs neither, and starts in half the time.
_PROGRAM: Final = (sys.executable, "-I", "-S", remount.__file__)


async def remount_sockets(
    engine: Engine, socket: Path, viewers: ViewerSockets, retry: Backoff
) -> None:
    """Mount the newly bound API ``socket``, and new viewer sockets, in running containers.

    Waits for an unavailable engine. A failure for one container is logged and skipped.
    """
    for container in await _list_containers(engine, retry):
        if container["State"] not in {"running", "paused"}:
            continue
        targets: defaultdict[Path, list[str]] = defaultdict(list)
        for mount in container["Mounts"]:
            source = Path(mount.get("Source") or "")
            if source == socket or source.parent == viewers.directory:
                targets[source].append(mount["Destination"])
        for source, destinations in targets.items():
            if source != socket:
                with suppress(PreparationFailed):  # then the remount fails, and is logged
                    await viewers.open(source.name, container["Names"][0].lstrip("/"))
            await _renew_in(engine, container["Id"], source, destinations, viewers)
    viewers.remove_unserved()


async def _list_containers(engine: Engine, retry: Backoff) -> list[dict[str, Any]]:
    while True:
        try:
            return list(await engine.containers())
        except EngineUnavailable:
            await retry.wait()


async def _renew_in(
    engine: Engine, container: str, socket: Path, targets: list[str], viewers: ViewerSockets
) -> None:
    try:
        pid = (await engine.inspect(container))["State"]["Pid"]
    except SwarmletError as exc:
        error = str(exc)
    else:
        argv = [*_PROGRAM, str(pid), str(socket), *targets]
        done = await trio.run_process(argv, check=False, capture_stderr=True)
        if done.returncode == 0:
            return
        error = done.stderr.decode(errors="replace").strip()
        viewers.not_remounted[pid] = f"container {container[:12]}: {error}"
    log.warning("api-socket-not-remounted", container=container, error=error,
                advice="restart the container: Docker's API does not answer in it")  # fmt: skip
