"""Decides what a plan must wait for, so that a stack has one writer at a time."""

from itertools import takewhile

from swarmlet.control.stacks import verdict
from swarmlet.control.stacks.conditions import is_at_work
from swarmlet.control.stacks.verdict import Readiness
from swarmlet.model.dependencies import dependencies_in
from swarmlet.model.stack_plans import Plan, PlanKind, StepAction
from swarmlet.model.stacks import Deployment, DeploymentState, decode_spec
from swarmlet.state.plans import open_plans
from swarmlet.state.stacks import is_same_version, latest, stack_services
from swarmlet.state.store import StoreView


def ahead_of(view: StoreView, stack: str, plan_id: str) -> list[Plan | Deployment]:
    """What must end before a plan may begin. One without a place in line comes last."""
    line = open_plans(view, stack)
    plans = list(takewhile(lambda plan: plan.id != plan_id, line))
    version = unfinished_version(view, stack)
    if version is None or any(plan.id == version.id for plan in line):
        return [*plans]
    return [version, *plans]


def unfinished_version(view: StoreView, stack: str) -> Deployment | None:
    """The newest version, if services may still be written for it or somebody awaits its end."""
    last = latest(view, stack)
    if last is None or last.needs_rollback or last.state is DeploymentState.APPLYING:
        return last
    if not last.state.is_open or not (last.atomic or last.returns_to is not None):
        return None
    worst = verdict.judge(view, stack, last)
    if worst.progress in {Readiness.IN_RELEASE, Readiness.STOPPED}:
        return None  # that may last for days
    # The next deployment may be the cure for a rollback that does not come up.
    return None if worst.is_stuck and not last.atomic else last


def awaited_jobs(view: StoreView, stack: str, plan: Plan) -> list[str]:
    """The running jobs of earlier deployments that the remaining steps of a plan would cut."""
    if plan.kind in {PlanKind.STOP, PlanKind.REMOVAL}:
        return []  # that is what they are asked for
    pending = {step.service: step for step in plan.pending()}
    disturbed = {name for name, s in pending.items() if s.writes or s.action is StepAction.REMOVE}
    taken = {step.service for step in plan.steps} - pending.keys()
    names = []
    for job in stack_services(view, stack) if disturbed else ():
        name = job.spec.name
        if name in taken or not is_at_work(view, job):
            continue
        spec = decode_spec(pending[name].spec) if name in pending else None
        # With the same spec, the run that is under way is the one that the plan asks for.
        is_replaced = name in disturbed and not (spec and is_same_version(spec, job.spec))
        needs = dependencies_in(job.spec.labels)
        if is_replaced or any(need.service in disturbed for need in needs):
            names.append(name)
    return sorted(names)
