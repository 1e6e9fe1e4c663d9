"""Containers of tasks on other nodes: ``/containers/{ref}/…`` and ``/exec/{id}/…``.

On a manager, a task's identifier, its full name, and its container's identifier name its
container, wherever it is; requests about it go to its node's engine (docs/design/api.md). The life
of a container is its task's, so nothing that ends or changes it is passed on. Workers know their
own containers only.

``/swarmlet/nodes/{ref}/…`` is asked of a node itself.
"""

from collections import OrderedDict
from typing import Final, NamedTuple

import msgspec

from swarmlet.api.backend import Backend
from swarmlet.engine.remote_proxy import MAY_ASK, OF_NODES
from swarmlet.errors import NotASwarmManager, Unavailable
from swarmlet.model.ids import ENGINE_ID, SHORT_ID
from swarmlet.model.objects import Task
from swarmlet.state.lookup import find_node
from swarmlet.state.store import StoreView

#: Commands whose node is remembered. Clients ask for theirs within moments.
_REMEMBERED: Final = 10_000


class ProxyTarget(NamedTuple):
    """Where something is, and its path there. ``node_id`` is "" on this node."""

    node_id: str
    path: str

    @property
    def creates_exec(self) -> bool:
        """Whether a POST makes a command (``docker exec``), which has an identifier of its own."""
        return self.path.startswith("/containers/") and self.path.endswith("/exec")


class ContainerRouter:
    """Knows on which node's engine a path is to be asked."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._commands: OrderedDict[str, str] = OrderedDict()

    def resolve(self, segments: tuple[str, ...]) -> ProxyTarget | None:
        """Where a path leads, if it is about a task's container; else None."""
        if len(segments) != 3:
            return None
        kind, ref, action = segments
        if action not in MAY_ASK.get(kind, ()):
            return None
        if kind == "exec":
            exec_target = self._commands.get(ref)
            return ProxyTarget(exec_target, f"/exec/{ref}/{action}") if exec_target else None
        task = self.find_task(ref)
        if task is None or not ENGINE_ID.fullmatch(task.container_id):
            return None  # it is a path's part
        is_local = task.node_id == self._backend.local_state().node_id
        path = f"/containers/{task.container_id}/{action}"
        return ProxyTarget("" if is_local else task.node_id, path)

    def resolve_node_path(self, method: str, segments: tuple[str, ...]) -> ProxyTarget | None:
        """Where ``/swarmlet/nodes/{ref}/…`` leads: what a node's own API is asked; else None.

        Raises NotFound, NotASwarmManager.
        """
        if segments[:2] != ("swarmlet", "nodes") or len(segments) < 4:
            return None
        path = "/" + "/".join(segments[3:])
        if (method, path) not in OF_NODES:
            return None
        node = find_node(self._backend.view(), segments[2])
        return ProxyTarget("" if node.id == self._backend.local_state().node_id else node.id, path)

    def find_task(self, ref: str) -> Task | None:
        """The task that a container's reference means, on a manager.

        See :func:`find_container_task`.
        """
        try:
            return find_container_task(self._backend.view(), ref)
        except (NotASwarmManager, Unavailable):
            return None

    def record_exec(self, body: bytes, node_id: str) -> None:
        """A node's engine answered the wish for a command with its identifier."""
        try:
            ident = msgspec.json.decode(body, type=_Created).Id
        except msgspec.MsgspecError:
            return
        if not ENGINE_ID.fullmatch(ident):
            return
        self._commands[ident] = node_id
        while len(self._commands) > _REMEMBERED:
            self._commands.popitem(last=False)


class _Created(msgspec.Struct):
    Id: str


def is_inspection(segments: tuple[str, ...]) -> bool:
    """Whether a path shows all of one container."""
    return len(segments) == 3 and (segments[0], segments[2]) == ("containers", "json")


def find_container_task(view: StoreView, ref: str) -> Task | None:
    """The task that a container's reference means: whole identifier, name, or container."""
    task_by_name = view.task(ref.rpartition(".")[2])  # a task's name ends with its identifier
    if task_by_name is not None and ref in {task_by_name.id, task_by_name.name}:
        return task_by_name
    return view.task_by_container(ref) if len(ref) >= SHORT_ID else None
