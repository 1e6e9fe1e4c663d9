"""The checks before files are copied into a task's stopped container, or out of it."""

import posixpath

from swarmlet.api.core.compose_containers import find_by_task, has_process
from swarmlet.api.handler import ApiCall
from swarmlet.api.routes.remote_containers import COMMAND_SECONDS
from swarmlet.control.kept_containers import outlasts_restart
from swarmlet.errors import DataOutOfReach, EngineError, NotFound
from swarmlet.model.ids import ENGINE_ID
from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.model.objects import Task
from swarmlet.model.system_paths import is_within


async def require_copy(call: ApiCall, task: Task, path: str) -> None:
    """Refuse a copy that would be lost, or for which the engine would name a wrong reason."""
    view = call.unfiltered.view()
    replica = find_by_task(view, task)
    if replica is None or has_process(task) or not ENGINE_ID.fullmatch(task.container_id):
        return
    if not (call.exchange.is_from_script or AS_COMPOSE_LABEL in replica.service.spec.labels):
        return  # as in Swarm, the engine alone answers
    folder = posixpath.normpath(posixpath.join("/", path))
    is_mounted = any(is_within(folder, mount.target) for mount in task.spec.container.mounts)
    is_lasting = is_mounted or outlasts_restart(view, task, is_stopped_first=True)
    if call.exchange.request.method == "PUT" and not is_lasting:
        raise DataOutOfReach(
            f"{replica.name} is stopped, and will start in a new container without the files in "
            f"{folder}; copy them after its start, or into a volume: "
            f"docker cp FOLDER/. {replica.name}:MOUNT"
        )
    # The node removes sent files and secrets at a stop. Without the source of one mount, the engine
    # says of every path that it does not exist.
    if await _is_found(call, task, "HEAD", "archive?path=/"):
        return
    reason = "has no container any more"
    if await _is_found(call, task, "GET", "json"):
        reason = "cannot be opened without the files that it mounts while it runs"
    raise DataOutOfReach(
        f"{replica.name} is stopped, and {reason}; start it first, or reach its volumes with "
        f"swarmlet compose -p {replica.project} run --no-deps {replica.service_name} COMMAND"
    )


async def _is_found(call: ApiCall, task: Task, method: str, action: str) -> bool:
    engine = await call.backend.engine_of(task.node_id)
    path = f"/containers/{task.container_id}/{action}"
    try:
        await engine.request(method, path, seconds=COMMAND_SECONDS)
    except EngineError as exc:
        return exc.status != NotFound.http_status  # the copy itself gets any other error
    return True
