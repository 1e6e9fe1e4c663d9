"""``/swarmlet/stacks/{name}/lifecycle``: plans a stop, start, restart or removal of services."""

from typing import Final

from swarmlet.api.handler import ApiCall
from swarmlet.api.routing import typed_route
from swarmlet.control.stacks.running import running_stack
from swarmlet.errors import FailedPrecondition
from swarmlet.features.stacks import plans
from swarmlet.features.stacks.contradictions import require_fitting_lifecycle
from swarmlet.model.api.plan_routes import PlanProgress
from swarmlet.model.api.wanted_stacks import CHANGE_LIFECYCLE, LifecycleRequest
from swarmlet.model.stack_planning.lifecycle import plan_lifecycle


async def change_lifecycle(call: ApiCall, request: LifecycleRequest) -> PlanProgress:
    """Stop, start, restart or remove services of a stack, in the order of their dependencies.

    It is a conflict if another plan comes first. Then wait in line, or set ``Replaces``.
    """
    call = plans.for_plan(call, request.id)
    if await plans.repeated_plan(call):
        return await plans.report(call)
    running = running_stack(call.backend.view(), call.params["name"])
    require_fitting_lifecycle(request)
    planned = await call.step(plan_lifecycle, request, running)
    if request.services and not planned.steps:
        raise FailedPrecondition("a job is not restarted; nothing was changed")
    return await plans.begin_plan(call, planned)


ROUTES: Final = (typed_route(CHANGE_LIFECYCLE, change_lifecycle),)
