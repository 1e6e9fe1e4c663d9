"""``/tasks``: lists, inspects and restarts tasks."""

from swarmlet.api import streaming
from swarmlet.api.access import policy
from swarmlet.api.core import filters, json_stream, shapes
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.control.decision import shut_down
from swarmlet.errors import FailedPrecondition, NotFound
from swarmlet.model.api_routes import Nothing
from swarmlet.model.objects import Task
from swarmlet.runtime.pacing import run_step
from swarmlet.state.commands import ChangeTasks
from swarmlet.state.lookup import find_node, find_service, find_task
from swarmlet.state.store import StoreView


async def list_tasks(call: ApiCall) -> ApiResponse:
    """``GET /tasks``."""
    criteria = dict(filters.parse_filters(call.query.get("filters", ""), filters.TASK_FILTERS))
    view = await fresh_view(call)
    if "service" in criteria:
        criteria["service"] = tuple(_service_id(view, name) for name in criteria["service"])
    if "node" in criteria:
        criteria["node"] = tuple(find_node(view, name).id for name in criteria["node"])
    shape = shapes.TaskSerializer(view).api_task
    tasks = (task and shape(task) for task in filters.filter_tasks(view, criteria))
    return await streaming.respond_json(call, json_stream.json_array(tasks))


def _service_id(view: StoreView, name: str) -> str:
    """The ID of a service, even of a removed service that still has tasks."""
    try:
        return find_service(view, name).id
    except NotFound:
        if any(True for _ in view.tasks_of_service(name)):
            return name
        raise


async def restart_task(call: ApiCall, _: Nothing) -> Nothing:
    """Stop a task, so that its service replaces it."""
    task = await named_task(call)
    policy.require_changeable(call, call.backend.view().service(task.service_id))
    if not task.is_active:
        raise FailedPrecondition(
            f"task {task.id} has already stopped or been replaced",
            advice="swarmlet task ls lists the current tasks",
        )
    await call.backend.propose(ChangeTasks(changes=(shut_down(task.id),)))
    return Nothing()


async def inspect_task(call: ApiCall) -> ApiResponse:
    """``GET /tasks/{id}``."""
    return ApiResponse(shapes.api_task(await named_task(call), call.backend.view()))


async def named_task(call: ApiCall) -> Task:
    """The task that the request's path names. An ID prefix costs a scan of all tasks."""
    view = await fresh_view(call)
    return await run_step(lambda: find_task(view, call.params["id"]))
