"""Routes ``/containers/{ref}/…``, ``/exec/{id}/…`` and ``/swarmlet/nodes/{ref}/…`` to other nodes.

On a manager, a task's ID, its full name and its container's ID all name the container, on any node
(docs/design/api.md). Requests that would stop or change a task's container are not routed.
"""

from collections import OrderedDict
from contextlib import suppress
from typing import Final, NamedTuple, TypeVar

import msgspec

from swarmlet.api.backend import Backend
from swarmlet.control.one_offs import detached_one_offs
from swarmlet.engine.remote_proxy import MAY_ASK, MAY_ASK_OF_ONE_OFFS, OF_NODES
from swarmlet.errors import Unavailable
from swarmlet.model.ids import ENGINE_ID, SHORT_ID
from swarmlet.model.objects import AttachedContainer, Task
from swarmlet.state import lookup
from swarmlet.state.store import StoreView

T = TypeVar("T")

# Timeout in seconds for an engine to inspect a container or create an exec; both take its lock.
COMMAND_SECONDS: Final = 30.0

# The most execs that are remembered. Clients use an ID within moments.
MAX_EXECS: Final = 10_000


class ProxyTarget(NamedTuple):
    """The node and path to which a request is forwarded. ``node_id`` is "" for this node."""

    node_id: str
    path: str

    @property
    def creates_exec(self) -> bool:
        """Whether a POST to this path creates an exec instance (``docker exec``)."""
        return self.path.startswith("/containers/") and self.path.endswith("/exec")


class _Created(msgspec.Struct):
    Id: str


class RecentExecs(OrderedDict[str, T]):
    """A value for each of the latest execs, by their IDs."""

    def record(self, response: bytes, value: T) -> None:
        """Add the exec in an engine's response to its creation, if that has a valid ID."""
        with suppress(msgspec.MsgspecError):
            if ENGINE_ID.fullmatch(ident := msgspec.json.decode(response, type=_Created).Id):
                self[ident] = value
        while len(self) > MAX_EXECS:
            self.popitem(last=False)


class ContainerRouter:
    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self.exec_nodes = RecentExecs[str]()

    def resolve(self, segments: tuple[str, ...]) -> ProxyTarget | None:
        """The target of a request about a task's container or exec; None for other requests."""
        if len(segments) != 3:
            return None
        kind, ref, action = segments
        if action not in MAY_ASK.get(kind, ()):
            return None
        if kind == "exec":
            exec_target = self.exec_nodes.get(ref)
            return ProxyTarget(exec_target, f"/exec/{ref}/{action}") if exec_target else None
        task = self.find_task(ref)
        if task is None or not ENGINE_ID.fullmatch(task.container_id):
            return None  # the ID becomes part of a path
        is_local = task.node_id == self._backend.local_state().node_id
        path = f"/containers/{task.container_id}/{action}"
        return ProxyTarget("" if is_local else task.node_id, path)

    def resolve_one_off(self, method: str, segments: tuple[str, ...]) -> ProxyTarget | None:
        """The target of a request about a detached one-off's container; None for others."""
        if segments[:1] != ("containers",) or len(segments) not in {2, 3}:
            return None
        reference, action = (*segments, "")[1:3]
        if method not in MAY_ASK_OF_ONE_OFFS.get(action, ()):
            return None
        try:
            container = find_detached(self._backend.view(), reference)
        except Unavailable:
            return None
        if container is None:
            return None
        is_local = container.node_id == self._backend.local_state().node_id
        path = f"/containers/{container.container_id}/{action}".removesuffix("/")
        return ProxyTarget("" if is_local else container.node_id, path)

    def resolve_node_path(self, method: str, segments: tuple[str, ...]) -> ProxyTarget | None:
        """The target of a ``/swarmlet/nodes/{ref}/…`` request to a node's own API; else None.

        Raises NotFound, NotASwarmManager.
        """
        if segments[:2] != ("swarmlet", "nodes") or len(segments) < 4:
            return None
        path = "/" + "/".join(segments[3:])
        if (method, path) not in OF_NODES:
            return None
        node = lookup.find_node(self._backend.view(), segments[2])
        return ProxyTarget("" if node.id == self._backend.local_state().node_id else node.id, path)

    def find_task(self, ref: str) -> Task | None:
        """The task that a container reference names; None on a node that is no manager."""
        try:
            return find_container_task(self._backend.view(), ref)
        except Unavailable:
            return None


def is_inspection(segments: tuple[str, ...]) -> bool:
    """Whether a path is ``/containers/{ref}/json``."""
    return len(segments) == 3 and (segments[0], segments[2]) == ("containers", "json")


def find_container_task(view: StoreView, ref: str) -> Task | None:
    """Find a task by its full ID, its full name, or its container's ID."""
    task_by_name = view.task(ref.rpartition(".")[2])  # a task's name ends with its identifier
    if task_by_name is not None and ref in {task_by_name.id, task_by_name.name}:
        return task_by_name
    return view.task_by_container(ref) if len(ref) >= SHORT_ID else None


def find_detached(view: StoreView, ref: str, *, by_name: bool = False) -> AttachedContainer | None:
    """Find a detached one-off by its container's ID. That ID is then safe in a path.

    Only scripts find it ``by_name``: elsewhere, a plain container of this node may have that name.
    """
    for container, one_off in detached_one_offs(view):
        has_id = len(ref) >= SHORT_ID and container.container_id.startswith(ref)
        has_name = by_name and ref.removeprefix("/") == one_off.detached_as
        if (has_id or has_name) and ENGINE_ID.fullmatch(container.container_id):
            return container
    return None
