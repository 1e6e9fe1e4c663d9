"""The requests about containers of a script that runs under ``swarmlet as-docker``.

Only its connections see all nodes, and Compose's names. A proxy or a log shipper at the same socket
must go on seeing the containers of its own node.
"""

from collections.abc import Callable
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.api.access.permissions import require_permission
from swarmlet.api.core import compose_containers, filters
from swarmlet.api.core.compose_containers import NamedReplica, has_process, health_of
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.api.routes import containers, detached_one_offs, services
from swarmlet.api.routes.remote_containers import (
    COMMAND_SECONDS,
    find_container_task,
    find_detached,
)
from swarmlet.control.kept_containers import outlasts_restart
from swarmlet.engine.core.attachments import is_detached
from swarmlet.engine.core.convert import task_id_of
from swarmlet.engine.core.volumes import anonymous_volumes
from swarmlet.engine.remote_proxy import MAY_ASK, MAY_ASK_OF_ONE_OFFS
from swarmlet.errors import EngineError, FailedPrecondition, NotFound, Unavailable
from swarmlet.model.access.roles import Permission
from swarmlet.model.api.services import StartQuery
from swarmlet.model.api_routes import Nothing
from swarmlet.model.ids import ENGINE_ID
from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import TaskState
from swarmlet.model.volumes.labels import is_opted_out
from swarmlet.runtime.pacing import run_steps
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView

#: Seconds for a service to stop or to start. A database may take minutes to write its files.
_CHANGE_TIMEOUT: Final = 600.0

_OWN_ENDS: Final = frozenset({TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED})

#: The command of Compose for a refused request. Any other change needs ``up``.
_INSTEAD: Final = {"rm": "rm -sf", "kill": "kill", "pause": "stop", "unpause": "start"}


async def begin_script(call: ApiCall, _request: Nothing) -> Nothing:
    """Let this connection find containers by Compose's names."""
    call.backend.view()  # only a manager knows the containers of all nodes
    call.exchange.mark_as_script()
    return Nothing()


def find_replica(view: StoreView, reference: str) -> NamedReplica | None:
    if task := find_container_task(view, reference):
        return compose_containers.find_by_task(view, task)
    return compose_containers.find_by_name(view, reference.removeprefix("/"))


def container_of(replica: NamedReplica) -> str:
    """The ID of a replica's container, which is safe in a path. Raises FailedPrecondition."""
    if replica.task is None or not ENGINE_ID.fullmatch(replica.task.container_id):
        raise FailedPrecondition(
            f"{replica.name} has no container now; "
            f"see swarmlet service why {replica.service.spec.name}"
        )
    return replica.task.container_id


async def intercept(call: ApiCall, segments: tuple[str, ...]) -> ApiResponse | str | None:
    """Handle a script's request about a Compose container.

    Returns a response, or another path to use for the request, or None to leave it as it is.
    """
    request = call.exchange.request
    if request.header(b"user-agent").startswith(("compose/", "docker-compose/")):
        # Its ``stop`` would find nothing, and report success.
        raise FailedPrecondition(containers.NOT_THE_CLUSTERS)
    if (request.method, segments) == ("GET", ("containers", "json")):
        return await _list_containers(call)
    is_removal = request.method == "DELETE" and len(segments) == 2
    if segments[:1] != ("containers",) or not (is_removal or len(segments) == 3):
        return None
    view = await fresh_view(call)
    replica = find_replica(view, segments[1])
    if replica is None:
        return _path_of_one_off(view, request.method, segments)
    action = "rm" if is_removal else segments[2]
    if action in MAY_ASK["containers"]:
        return f"/containers/{container_of(replica)}/{action}"
    if request.method == "POST" and action in {"stop", "start", "restart"}:
        await _change(call, replica, action)
        return ApiResponse(status=204)
    verb = _INSTEAD.get(action, "up -d")
    raise FailedPrecondition(
        f"the cluster manages the container {replica.name}; "
        f"use docker compose -p {replica.project} {verb} {replica.service_name}"
    )


def _path_of_one_off(view: StoreView, method: str, segments: tuple[str, ...]) -> str | None:
    """The path for a request about a detached one-off; None if it is about another container."""
    one_off = find_detached(view, segments[1], by_name=True)
    if one_off is None:
        return None
    action = "".join(segments[2:])
    if method not in MAY_ASK_OF_ONE_OFFS.get(action, ()):
        # A second start would bypass the checks of who else writes to its volumes.
        raise FailedPrecondition(
            f"{segments[1]} is a one-off, which runs once; repeat docker compose run"
        )
    return "/".join(("/containers", one_off.container_id, *segments[2:]))


def with_compose_names(view: StoreView, details: Json) -> Json:
    """Give an inspected container the name, labels and health that ``as-docker`` lists."""
    if replica := find_replica(view, details["Id"]):
        details["Name"] = f"/{replica.name}"
        details["Config"]["Labels"] |= replica.labels
        # An engine that ignores start_interval does not know that the agent's check has passed.
        health = details["State"].get("Health") or {}
        has_passed = replica.task is not None and health_of(replica.task) == "healthy"
        if has_passed and health.get("Status") == "starting":
            health["Status"] = "healthy"
    elif (found := find_detached(view, details["Id"])) and found.one_off:
        details["Name"] = f"/{found.one_off.detached_as}"
        details["Config"]["Labels"] |= compose_containers.one_off_labels(view, found.one_off)
    return details


async def _list_containers(call: ApiCall) -> ApiResponse:
    """The replicas of all stacks, and the other containers of this node."""
    criteria = filters.parse_filters(call.query.get("filters", ""))
    limit = call.query.get("limit", "")
    last = int(limit[:9]) if limit.isdecimal() else 0
    view = await fresh_view(call)
    listed = await run_steps(compose_containers.list_entries(view, criteria, call.backend.now()))
    listed += await detached_one_offs.list_entries(call, criteria)
    if not (call.flag("all") or last or "status" in criteria):
        listed = [entry for entry in listed if entry["State"] == "running"]
    network_ids = await containers.cluster_network_ids(call)
    for local in await containers.local_containers(call, criteria, network_ids):
        is_replica = task_id_of(local) and STACK_LABEL in local["Labels"]
        if not is_replica and not is_detached(local):
            listed.append(local)
    listed.sort(key=lambda entry: entry.get("Created", 0), reverse=True)
    return ApiResponse(listed[: last or None])


async def _change(call: ApiCall, replica: NamedReplica, action: str) -> None:
    """Stop, start or restart the whole service of a replica.

    A container that was stopped alone would be replaced, perhaps in the middle of a backup.
    """
    require_permission(call.caller, Permission.DEPLOY)
    service = replica.service
    view = call.backend.view()
    active = view.active_tasks(service.id)
    slots = {task.slot_key for task in active}
    own = {replica.task.slot_key} if replica.task else slots
    is_running = own <= slots and any(map(has_process, active)) and not is_stopped(view, service)
    if action == "start" and is_running:
        return
    # A replica that has ended counts too, or its stop would hit the one that still runs.
    if slots and len(slots | own) > 1:
        raise FailedPrecondition(
            f"{replica.name} is one of several replicas, which {action} together; "
            f"use docker compose -p {replica.project} {action} {replica.service_name}"
        )
    await _require_lasting_volumes(call, replica)
    call = replace(call, params={"id": service.id}, query={})

    def has_ended(view: StoreView) -> bool:
        members = (service, *view.sidecars_naming(service.spec.name))
        return not any(t.is_placed for each in members for t in view.tasks_of_service(each.id))

    if action == "stop" or (action == "restart" and active):
        await services.stop_service(call, Nothing())
        await _wait(call, replica, has_ended, "stopped")
    if action != "stop":
        await _start(call, replica)


async def _require_lasting_volumes(call: ApiCall, replica: NamedReplica) -> None:
    """Refuse a container with anonymous volumes, which its successor would not get."""
    task = replica.task
    if task is None or is_opted_out(replica.service.spec.labels):
        return
    if outlasts_restart(call.unfiltered.view(), task, is_stopped_first=True):
        return
    is_local = task.node_id == call.backend.local_state().node_id
    path = f"/containers/{container_of(replica)}/json"
    try:
        engine = call.engine if is_local else await call.backend.engine_of(task.node_id)
        answer = await engine.request("GET", path, seconds=COMMAND_SECONDS)
    except (NotFound, EngineError) as exc:
        if isinstance(exc, NotFound) or exc.status == NotFound.http_status:
            return  # the restore or the move of a volume removes its stopped containers
        raise
    if paths := anonymous_volumes(msgspec.json.decode(answer.body)):
        raise FailedPrecondition(
            f"{replica.name} has an anonymous volume at {', '.join(paths)}, which would be "
            "empty after a start; save its files with docker cp, and mount a named volume there"
        )


async def _start(call: ApiCall, replica: NamedReplica) -> None:
    service = replica.service
    earlier = {t.id for t in call.backend.view().tasks_of_service(service.id) if not t.is_active}

    def has_started(view: StoreView) -> bool:
        for task in view.tasks_of_service(service.id):
            if task.id in earlier:
                continue
            if task.status.state in {TaskState.REJECTED, TaskState.FAILED}:
                raise FailedPrecondition(f"{replica.name} has failed: {task.status.reason}")
            # A task is starting before it has a process, in which an exec would fail.
            has_pid = bool(task.status.container and task.status.container.pid)
            if has_pid or task.status.state in {TaskState.RUNNING, TaskState.COMPLETE}:
                return True
        return False

    view = call.backend.view()
    newest = max(view.tasks_of_service(service.id), key=lambda task: task.created_at, default=None)
    # The start of a stopped service forgets its failures, but not that it has completed.
    ends = (
        {TaskState.COMPLETE} if is_stopped(view, service) and not service.spec.is_job else _OWN_ENDS
    )
    if newest and newest.status.state in ends and not view.active_tasks(service.id):
        # Without this, the service would get no new task, and the script would wait in vain.
        await services.restart_service(call)
    await services.start_service(call, StartQuery())
    await _wait(call, replica, has_started, "started")


async def _wait(
    call: ApiCall, replica: NamedReplica, is_done: Callable[[StoreView], bool], outcome: str
) -> None:
    with trio.move_on_after(_CHANGE_TIMEOUT), call.backend.changes() as next_change:
        while not is_done(call.backend.view()):
            await next_change()
        return
    raise Unavailable(
        f"{replica.name} has not {outcome} yet; "
        f"see swarmlet service why {replica.service.spec.name}"
    )
