"""The requests about containers that viewers and deployers may send to an engine.

Only the containers of visible tasks are reached. The request that an engine gets is rebuilt from
checked parts: the container's full ID, listed parameters and headers, and a parsed body.
"""

from contextlib import suppress
from typing import Final, NamedTuple
from urllib.parse import quote, urlencode

import msgspec

from swarmlet.api.access import policy
from swarmlet.api.access.containers import shows_container
from swarmlet.api.access.permissions import require_permission
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view, manager_view, parse_query
from swarmlet.api.routes.remote_containers import (
    COMMAND_SECONDS,
    ProxyTarget,
    RecentExecs,
    find_container_task,
)
from swarmlet.engine.core.versions import format_version
from swarmlet.errors import About, Concealed, EngineError, NotAllowed, NotFound
from swarmlet.model.access.roles import Permission
from swarmlet.model.ids import ENGINE_ID
from swarmlet.model.objects import Task


class EngineRule(NamedTuple):
    """The permission that a request to an engine needs, and the parameters that are passed on.

    A request that ``enters`` a container is refused if its task exceeds its stack's grants.
    """

    permission: Permission
    parameters: tuple[str, ...] = ()
    enters: bool = False


_LOG_PARAMETERS: Final = ("follow", "stdout", "stderr", "since", "until", "timestamps", "tail")
_ARCHIVE: Final = EngineRule(
    Permission.OPERATE, ("path", "noOverwriteDirNonDir", "copyUIDGID"), enters=True
)

#: By method, resource and action. Every other request to an engine needs an admin.
ENGINE_RULES: Final = {
    ("GET", "containers", "json"): EngineRule(Permission.VIEW, ("size",)),
    ("GET", "containers", "logs"): EngineRule(Permission.VIEW, _LOG_PARAMETERS),
    ("GET", "containers", "stats"): EngineRule(Permission.VIEW, ("stream", "one-shot")),
    **{(method, "containers", "archive"): _ARCHIVE for method in ("GET", "HEAD", "PUT")},
    ("POST", "containers", "exec"): EngineRule(Permission.OPERATE, enters=True),
    ("POST", "exec", "start"): EngineRule(Permission.OPERATE, enters=True),
    ("POST", "exec", "resize"): EngineRule(Permission.OPERATE, ("h", "w")),
    ("GET", "exec", "json"): EngineRule(Permission.OPERATE),
}

_HEADERS: Final = frozenset(
    {b"host", b"user-agent", b"accept", b"content-type", b"content-length", b"transfer-encoding"}
)
_UPGRADE: Final = [(b"connection", b"Upgrade"), (b"upgrade", b"tcp")]


class ExecBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal", omit_defaults=True):
    """The fields of ``POST /containers/{id}/exec`` that are passed on."""

    cmd: tuple[str, ...] = ()
    env: tuple[str, ...] = ()
    user: str = ""
    working_dir: str = ""
    attach_stdin: bool = False
    attach_stdout: bool = False
    attach_stderr: bool = False
    tty: bool = False
    console_size: tuple[int, ...] | None = None
    detach_keys: str = ""
    privileged: bool = False


class PermittedRequest(NamedTuple):
    """A request that may go to an engine. ``task`` is None if this node lacks the task's record."""

    target: ProxyTarget
    query: bytes
    task: Task | None


class ContainerGate:
    """Checks the engine requests of viewers and deployers, and stores who created each exec."""

    def __init__(self) -> None:
        #: The name of the client and the ID of the task, by the ID of the exec.
        self._execs = RecentExecs[tuple[str, str]]()

    async def permit(
        self, call: ApiCall, segments: tuple[str, ...], query: bytes
    ) -> PermittedRequest:
        """Check a request, and drop its unlisted headers. Raises NotAllowed, NotFound."""
        request = call.exchange.request
        if request.method == "GET" and _inspects_engine_object(segments):
            # ``docker inspect`` tries the next kind of object only after a 404.
            raise Concealed(f"only an admin sees the {segments[0]} of a node's engine")
        kind, reference, action = segments if len(segments) == 3 else ("", "", "")
        rule = ENGINE_RULES.get((request.method, kind, action), EngineRule(Permission.ADMIN))
        require_permission(call.caller, rule.permission)
        if rule.enters:
            await call.backend.barrier()  # a manager that is cut off may have outdated rights
        if kind == "exec":
            ident, task = reference, self._task_of_exec(call, reference)
        else:
            ident, task = await _find_container(call, reference)
        if rule.enters:
            assert task is not None  # a deployer's containers are found through their tasks
            await policy.require_enterable(call, task)
        upgrade = _UPGRADE if request.upgrade and action == "start" else []
        request.headers = [*(pair for pair in request.headers if pair[0] in _HEADERS), *upgrade]
        parameters = {k: v for k, v in parse_query(query).items() if k in rule.parameters}
        node_id = (
            task.node_id if task and task.node_id != call.backend.local_state().node_id else ""
        )
        target = ProxyTarget(node_id, f"/{kind}/{ident}/{action}")
        return PermittedRequest(target, urlencode(parameters).encode(), task)

    def _task_of_exec(self, call: ApiCall, ident: str) -> Task | None:
        client, task_id = self._execs.get(ident, (None, ""))
        task = call.backend.view().task(task_id)
        if client != call.caller.name or task is None:
            error = NotFound if client in {None, call.caller.name} else Concealed
            raise error(f"No such exec instance: {ident}")
        return task

    async def create_exec(self, call: ApiCall, permitted: PermittedRequest) -> ApiResponse:
        """Create an exec that only this client can use. Raises NotAllowed for a privileged one."""
        body, (node_id, path) = await call.body(ExecBody), permitted.target
        if body.privileged:
            raise NotAllowed("Privileged: only an admin can run a command with extended privileges")
        if node_id:  # that node adapts the API version
            engine = await call.backend.engine_of(node_id)
            path = f"/v{format_version(call.version)}{path}"
        else:
            engine, path = call.engine, await call.engine_path(path)
        encoded = msgspec.json.encode(body)
        response = await engine.request("POST", path, seconds=COMMAND_SECONDS, body=encoded)
        if permitted.task:
            self._execs.record(response.body, (call.caller.name, permitted.task.id))
        return ApiResponse(response.body, response.status)


def _inspects_engine_object(segments: tuple[str, ...]) -> bool:
    """Whether a path names one image or plugin of an engine."""
    match segments:
        case ("images" | "plugins", _, *_, "json"):
            return True
        case _:
            return False


async def _find_container(call: ApiCall, reference: str) -> tuple[str, Task | None]:
    """The full ID and the task of a visible container. Raises NotFound for all others."""
    view = await fresh_view(call) if manager_view(call) else None
    task = find_container_task(view, reference) if view else None
    if task and ENGINE_ID.fullmatch(task.container_id):
        return task.container_id, task
    about = About("container", (reference,))
    with suppress(EngineError):  # its message could name foreign containers
        response = await call.request_engine("GET", f"/containers/{quote(reference, safe='')}/json")
        details = msgspec.json.decode(response.body)
        ident, labels = details["Id"], details["Config"].get("Labels") or {}
        if shows_container(call, {"Id": ident, "Labels": labels}):
            return ident, call.backend.view().task_by_container(ident) if view else None
        raise Concealed(f"No such container: {reference}", about=about)
    raise NotFound(f"No such container: {reference}", about=about)
