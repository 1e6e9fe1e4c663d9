"""Refuses a request for a plan whose parts contradict each other.

One of the parts would be dropped, and the plan would succeed without doing what its kind says.
"""

from typing import Final

from swarmlet.errors import InvalidInput
from swarmlet.model.api.plan_routes import PlanRequest
from swarmlet.model.api.wanted_stacks import LifecycleRequest, Treatment, WantedStack
from swarmlet.model.stack_plans import PlanKind, StepAction

_ENDING_KINDS: Final = frozenset({PlanKind.STOP, PlanKind.REMOVAL})
_ENDING_ACTIONS: Final = frozenset({StepAction.STOP, StepAction.REMOVE})


def require_fitting_steps(request: PlanRequest) -> None:
    """Raises InvalidInput."""
    if request.obsolete and request.kind is not PlanKind.DEPLOYMENT:
        raise InvalidInput(
            f"Obsolete: only a deployment removes these services, and no {request.kind}"
        )
    for step in request.steps:
        is_ending = step.action in _ENDING_ACTIONS
        if request.kind in _ENDING_KINDS and not is_ending:
            raise InvalidInput(
                f"Steps: {step.service} would go on running after this {request.kind}",
                advice="give its step the Action stop or remove",
            )
        if is_ending and (step.spec is not None or step.restarts):
            raise InvalidInput(
                f"Steps: with the Action {step.action}, {step.service} gets no Spec and no restart"
            )


def require_fitting_treatments(wanted: WantedStack) -> None:
    """Raises InvalidInput."""
    treatments = {service.treatment for service in wanted.services}
    if wanted.kind is PlanKind.RESTART and treatments and Treatment.RESTART not in treatments:
        raise InvalidInput(
            "Services: this restart would restart none of them",
            advice="give them the Treatment restart",
        )


def require_fitting_lifecycle(request: LifecycleRequest) -> None:
    """Raises InvalidInput."""
    if request.kind is PlanKind.DEPLOYMENT:
        raise InvalidInput(
            "Kind: a deployment needs specs", advice="use POST /swarmlet/stacks/{name}/deploy"
        )
    if not request.services and request.cleanup is None:
        raise InvalidInput(f"Services: there is none, so this {request.kind} would do nothing")
    if unknown := sorted(set(request.depends_on or ()) - set(request.services)):
        raise InvalidInput(f"DependsOn: {unknown[0]} is not among the Services")
