"""Checks that the caller may delete all that a removal names, before any service goes."""

from typing import Final

from swarmlet.api.access.ownership import noun_of
from swarmlet.api.handler import ApiCall
from swarmlet.control.access.ownership import StackObject
from swarmlet.control.stacks import cleanup
from swarmlet.errors import FailedPrecondition, InvalidInput
from swarmlet.features.access.feature import require_changes_allowed
from swarmlet.features.volumes.client import VolumeClient
from swarmlet.model.api.grants import Changes
from swarmlet.model.api.plan_routes import PlanRequest
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.stack_plans import Cleanup, Goal, Plan, PlanKind, StepAction

#: Seconds for which the audit log's list of volumes waits for a node.
_LIST_WITHIN: Final = 3.0


async def admit_cleanup(call: ApiCall, request: PlanRequest) -> list[tuple[str, str]]:
    """Return the actions and objects for the audit log. Raises SwarmletError."""
    stack = call.params["name"]
    wanted = request.cleanup
    if wanted is None:
        return []
    is_removal = (request.kind, request.goal) == (PlanKind.REMOVAL, Goal.SERVING)
    if not is_removal or any(step.action is not StepAction.REMOVE for step in request.steps):
        raise InvalidInput("Cleanup: only a removal that waits for its tasks can have one")
    if wanted.all_volumes and not wanted.is_whole:
        raise InvalidInput("Cleanup: all volumes go only with the whole stack")
    if not stack:  # it would stand for all services outside of stacks
        raise InvalidInput("the name of the stack is empty")
    changes = Changes(
        stacks=(stack,) if wanted.is_whole else (),
        volumes=wanted.volumes,
        stack_volumes=(stack,) if wanted.all_volumes else (),
    )
    await require_changes_allowed(call, changes)
    return await _audit_steps(call, stack, wanted)


async def _audit_steps(call: ApiCall, stack: str, wanted: Cleanup) -> list[tuple[str, str]]:
    view = call.backend.view()
    stored: list[StackObject] = []
    if wanted.is_whole:
        stored += [*cleanup.files_of(view, stack, wanted), *cleanup.networks_of(view, stack)]
    volumes = set(wanted.volumes)
    if wanted.all_volumes:
        survey = await VolumeClient(call.backend.nodes()).survey(seconds=_LIST_WITHIN)
        listed = (volume for each in survey.listings.values() for volume in each)
        volumes.update(v.name for v in listed if v.labels.get(STACK_LABEL) == stack)
    steps = [(f"{noun_of(each)}.remove", each.spec.name) for each in stored]
    return steps + [("volume.remove", name) for name in sorted(volumes)]


def require_replaceable(call: ApiCall, plan: Plan) -> None:
    """Refuse to replace a plan that is removing volumes.

    The deployment in its place would start with a part of the old data.
    """
    if plan.cleanup and plan.cleanup.has_volumes and cleanup.is_due(call.unfiltered.view(), plan):
        raise FailedPrecondition(
            f"{plan.author.name} is removing volumes of {call.params['name']}",
            advice="leave out --replace, to wait for that",
        )
