"""The API sockets with a viewer's rights: one for each task with the label, while it runs."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Protocol

import trio
from msgspec.structs import replace

from swarmlet.errors import PreparationFailed, SwarmletError
from swarmlet.model.access import viewer_socket
from swarmlet.model.specs import Mount
from swarmlet.rpc.core.messages import Assignment


class ViewerSocketServer(Protocol):
    """Binds a socket for a task and serves it, until it is cancelled."""

    def __call__(
        self, path: Path, task_name: str, *, task_status: trio.TaskStatus[None]
    ) -> Awaitable[None]:
        """Report the start once the socket is bound. Raises OSError, SwarmletError."""


class ViewerSockets:
    """Opens and closes the sockets in ``directory``, which are named after their tasks' IDs."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._scopes: dict[str, trio.CancelScope] = {}
        self._lock = trio.Lock()
        self._start: Callable[[Path, str], Awaitable[trio.CancelScope]] | None = None
        #: Why containers did not get an API socket back, by the ID of their main process.
        self.not_remounted: dict[int, str] = {}

    @property
    def remount_problem(self) -> str:
        """Why containers that still run have no working socket, or ""."""
        for pid in list(self.not_remounted):
            if not Path(f"/proc/{pid}").exists():
                del self.not_remounted[pid]
        return "; ".join(self.not_remounted.values())

    def serve_with(self, server: ViewerSocketServer, nursery: trio.Nursery) -> None:
        """Set the server of all sockets, and the nursery that runs it."""

        async def serve(
            path: Path, task_name: str, *, task_status: trio.TaskStatus[trio.CancelScope]
        ) -> None:
            async with trio.open_nursery() as inner:
                await inner.start(server, path, task_name)
                task_status.started(inner.cancel_scope)

        self._start = partial(nursery.start, serve)

    async def provide(self, task: Assignment, first_task: str = "") -> Assignment:
        """Open a task's socket if it has the label, and return the task with the socket mounted.

        ``first_task`` is the ID of the task that created its container. Raises PreparationFailed.
        """
        container = task.spec.container
        if not viewer_socket.is_requested(container.labels):
            return task
        source = str(await self.open(first_task or task.task_id, task.name))
        kept = [mount for mount in container.mounts if not viewer_socket.is_replaced(mount)]
        targets = [mount.target for mount in container.mounts if viewer_socket.is_replaced(mount)]
        sockets = (
            Mount(type="bind", source=source, target=target, read_only=True)
            for target in targets or [viewer_socket.DOCKER_SOCKET]
        )
        container = replace(container, mounts=(*kept, *sockets))
        return replace(task, spec=replace(task.spec, container_spec=container))

    async def open(self, task_id: str, task_name: str) -> Path:
        """Serve a task's socket unless it is served, and return it. Raises PreparationFailed."""
        path = self.directory / task_id
        if self._start is None:
            raise PreparationFailed("this daemon serves no viewer sockets")
        async with self._lock:
            if task_id not in self._scopes:
                try:
                    # Any user of the container may connect; this keeps the host's users out.
                    self.directory.mkdir(mode=0o700, exist_ok=True)
                    self._scopes[task_id] = await self._start(path, task_name)
                except* (OSError, SwarmletError) as group:
                    reason = group.exceptions[0]
                    raise PreparationFailed(f"cannot listen on {path}: {reason}") from None
        return path

    def close(self, task_id: str) -> None:
        """Stop serving a task's socket, if it has one."""
        if scope := self._scopes.pop(task_id, None):
            scope.cancel()

    def remove_unserved(self) -> None:
        """Delete the socket files that a daemon left when it was killed."""
        with suppress(OSError):
            for path in self.directory.iterdir():
                if path.name not in self._scopes and not self._lock.locked():
                    path.unlink()
