"""Decides whether a deployment has nothing to do or to wait for, and so needs no turn."""

from msgspec.structs import replace

from swarmlet.control.stacks import turns
from swarmlet.control.stacks.plan_runner import PlanRunner
from swarmlet.control.stacks.plan_timers import PlanTimers
from swarmlet.model.api.plan_routes import StepRequest
from swarmlet.model.api.wanted_stacks import DeployRequest
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.stack_planning.deployment import PlannedDeployment
from swarmlet.model.stack_plans import Plan, PlanKind, PlanStep, StepEffect, TakenStep
from swarmlet.model.stacks import Deployment
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import EndPlan
from swarmlet.state.stacks.deployments import stack_services
from swarmlet.state.store import StoreView


def may_pass(
    view: StoreView, stack: str, asked: DeployRequest, planned: PlannedDeployment, now: Instant
) -> bool:
    """Whether a deployment writes nothing, and its services stay as it wants them, and are up."""
    if asked.kind is not PlanKind.DEPLOYMENT or not planned.report.writes_nothing:
        return False
    if any(renews_login(view, step) for step in planned.steps):
        return False
    names = [step.service for step in planned.steps]

    def is_concerned(name: str) -> bool:
        return name in names or (asked.prune and name not in asked.spared)

    # Otherwise a revert would succeed just before the deployment that it is meant to undo.
    ahead: list[Plan | Deployment] = turns.ahead_of(view, stack, asked.id)
    version = turns.unfinished_version(view, stack)
    if version is not None and version.atomic and version.state.is_open:
        ahead.append(replace(version, state=DeploymentState.CONVERGING))  # its plan has the rest
    if any(turns.may_be_changed_by(work, is_concerned) for work in ahead):
        return False
    done = Plan(
        id=asked.id,
        kind=asked.kind,
        goal=asked.goal,
        began_index=max((each.written for each in stack_services(view, stack)), default=0),
        steps=tuple(PlanStep(service=name) for name in names),
        taken=tuple(TakenStep(name, StepEffect.UNCHANGED) for name in names),
    )
    ending = PlanRunner(view, stack, done, PlanTimers(done.id, now), now).await_goal()
    return isinstance(ending, EndPlan) and ending.failure is None and not ending.unsettled


def renews_login(view: StoreView, step: StepRequest) -> bool:
    """Whether a step creates its service, or gives it another registry login."""
    service = view.service_by_name(step.service)
    return service is None or step.registry_auth not in {"", service.registry_auth}
