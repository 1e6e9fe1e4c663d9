"""Applies the commands that begin a plan, take its steps and end it."""

from typing import Final

from msgspec.structs import replace

from swarmlet.errors import FailedPrecondition
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.stack_plans import (
    FailureCause,
    Plan,
    PlanFailure,
    PlanKind,
    PlanState,
    PlanStep,
    StepAction,
)
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state import formats
from swarmlet.state.commands import (
    STALE,
    AddPlanPart,
    BeginDeployment,
    BeginPlan,
    CleanUp,
    Command,
    DeleteSecret,
    EndPlan,
    JoinLine,
    Outcome,
    Refusal,
    SetDeploymentState,
    TakeSteps,
)
from swarmlet.state.plans import close_plan, find_plan, open_plans, running_plan, store_plan
from swarmlet.state.stacks import standing, standing_rules
from swarmlet.state.stacks.deployments import (
    current,
    latest,
    service_versions,
    stack_services,
)
from swarmlet.state.stacks.origins import record_origins
from swarmlet.state.store import APPLY_FUNCTIONS, Store, applies

#: The most plans of one stack that run or wait.
MAX_LINE: Final = 20

#: The plans of a removed stack are forgotten after this time.
_FORGOTTEN_AFTER: Final = 3600 * SECOND


@applies
def _join_line(store: Store, command: JoinLine, _now: Instant) -> Outcome:
    if store.effective_format < formats.V0_6:
        return STALE
    if known := find_plan(store, command.stack, command.plan.id):
        # It keeps its place, and may be behind other work by now.
        renewed = replace(known, changes_nothing=command.plan.changes_nothing)
        if known.state is PlanState.WAITING and renewed != known:
            store_plan(store, command.stack, renewed)
        return None
    if len(open_plans(store, command.stack)) >= MAX_LINE:
        message = f"{MAX_LINE} commands wait for stack {command.stack} already"
        return Refusal(FailedPrecondition.code, message)
    _add(store, command.stack, command.plan, PlanState.WAITING)
    return None


@applies
def _add_plan_part(store: Store, command: AddPlanPart, _now: Instant) -> Outcome:
    plan = find_plan(store, command.stack, command.id)
    if store.effective_format < formats.V0_7 or plan is None:
        return STALE
    if plan.state is not PlanState.WAITING or not 0 <= command.position <= len(plan.parts):
        return STALE
    parts = (*plan.parts[: command.position], command.part)
    store_plan(store, command.stack, replace(plan, parts=parts))
    return None


@applies
def _begin_plan(store: Store, command: BeginPlan, _now: Instant) -> Outcome:
    stack = command.stack
    plan = command.plan
    known = find_plan(store, stack, plan.id)
    has_begun = known is not None and known.state is not PlanState.WAITING
    if has_begun:
        return None  # a repeated handover must not run the steps again
    if store.effective_format < formats.V0_6 or _is_outdated(store, command):
        return STALE
    origins = dict(command.service_origins)
    if command.part_count:
        if known is None or len(known.parts) != command.part_count:
            return STALE  # a plan without some of its steps would succeed, and leave a mix
        plan = replace(plan, steps=tuple(step for part in known.parts for step in part.steps))
        for part in known.parts:
            origins |= part.service_origins
    line = open_plans(store, stack)
    staying = [each for each in line if each.id not in command.replaced]
    has_turn = not staying or staying[0].id == plan.id
    if not has_turn:
        return STALE  # two plans at once would leave a mix of their versions
    for other in line:
        if other.id in command.replaced and other.id != plan.id:
            _replace_plan(store, stack, other, plan)
    removes_stack = plan.cleanup is not None and plan.cleanup.is_whole
    if removes_stack:
        plan = _with_all_services(store, stack, plan)
        _supersede_version(store, stack)
    if command.deployment is not None:
        _apply(store, BeginDeployment(stack=stack, deployment=command.deployment))
    record_origins(store, stack, origins)
    _add(store, stack, plan, PlanState.RUNNING)
    standing.record(store, stack, standing_rules.plan_begun, plan)
    return None


def _with_all_services(store: Store, stack: str, removal: Plan) -> Plan:
    """Give a removal plan a step for every service that the stack has now.

    The deployment that the removal replaces may have created services up to this moment.
    """
    steps = {step.service: step for step in removal.steps}
    for service in sorted(stack_services(store, stack), key=lambda each: each.spec.name):
        name = service.spec.name
        step = steps.get(name) or PlanStep(service=name, action=StepAction.REMOVE)
        steps[name] = replace(step, service_id=service.id)
    return replace(removal, steps=tuple(steps.values()))


def _supersede_version(store: Store, stack: str) -> None:
    """Mark the running deployment of a stack that is being removed as superseded.

    If it were a rollback and went on, it would bring removed services back.
    """
    last = current(store, stack)
    if last is not None and last.state is DeploymentState.APPLYING:
        state = DeploymentState.SUPERSEDED
        message = "somebody has removed the stack"
        _apply(store, SetDeploymentState(stack=stack, id=last.id, state=state, message=message))


def _is_outdated(store: Store, command: BeginPlan) -> bool:
    """Whether the stack has changed since a plan was computed, so the plan would undo a change."""
    last = latest(store, command.stack)
    if command.after_deployment != (last.id if last else ""):
        return True
    return command.seen is not None and command.seen != service_versions(store, command.stack)


def _replace_plan(store: Store, stack: str, old: Plan, new: Plan) -> None:
    failure = PlanFailure(FailureCause.OVERTAKEN, f"a {new.kind} by {new.author.name} replaced it")
    # A stop brings no version of its own. So an atomic deployment must fail, to be taken back.
    is_failure = new.kind is PlanKind.STOP
    state = DeploymentState.FAILED if is_failure else DeploymentState.SUPERSEDED
    _set_version_state(store, stack, old, state, failure)
    close_plan(store, stack, old, failure)


def _add(store: Store, stack: str, plan: Plan, state: PlanState) -> None:
    for other, plans in list(store.plans.items()):
        is_old = all(not p.is_open and store.at - p.ended_at > _FORGOTTEN_AFTER for p in plans)
        if is_old and other not in store.deployments:
            store.delete(store.plans, other)
    store_plan(store, stack, replace(plan, state=state, began_at=store.at, began_index=store.index))


@applies
def _take_steps(store: Store, command: TakeSteps, _now: Instant) -> Outcome:
    stack = command.stack
    plan = running_plan(store, stack)
    if plan is None or (plan.id, len(plan.taken)) != (command.id, command.expect):
        return STALE
    for write in command.writes:
        refusal = _apply(store, write)
        if refusal == STALE:
            return STALE
        if refusal is not None:
            # The leader's loop would repeat a refused command for ever, and nobody would learn why.
            service = command.taken[-1].service if command.taken else ""
            failure = PlanFailure(FailureCause.REFUSED, refusal.message, service, code=refusal.code)
            _set_version_state(store, stack, plan, DeploymentState.FAILED, failure)
            close_plan(store, stack, plan, failure)
            return None
    plan = replace(plan, taken=plan.taken + command.taken)
    store_plan(store, stack, plan)
    standing.record(store, stack, standing_rules.plan_advanced, plan)
    if not any(plan.pending()):
        _set_version_state(store, stack, plan, DeploymentState.CONVERGING)
    return None


@applies
def _clean_up(store: Store, command: CleanUp, _now: Instant) -> Outcome:
    stack = command.stack
    plan = running_plan(store, stack)
    if plan is None or plan.id != command.id or plan.cleanup is None:
        return STALE
    if command.generation is not None:
        if plan.generation is None:
            store_plan(store, stack, replace(plan, generation=command.generation))
        return None
    if plan.cleanup.is_whole and any(stack_services(store, stack)):
        # Docker's client waits for no plan. What is left of the stack is now its deployment's.
        message = f"somebody has deployed {stack} again, so the rest of it stays"
        return Refusal(FailedPrecondition.code, message)
    if command.leftover is not None and (refusal := _apply(store, command.leftover)):
        return refusal
    noted = plan
    if command.cleaned:
        noted = replace(noted, cleaned=(*plan.cleaned, command.cleaned))
    if command.begun_volume not in {"", *plan.begun_volumes}:
        noted = replace(noted, begun_volumes=(*plan.begun_volumes, command.begun_volume))
    if noted is not plan:
        store_plan(store, stack, noted)
    return None


@applies
def _end_plan(store: Store, command: EndPlan, _now: Instant) -> Outcome:
    plan = find_plan(store, command.stack, command.id)
    if plan is None or not plan.is_open or plan.state is not command.expect:
        return STALE
    if command.version_state is not None:
        _set_version_state(store, command.stack, plan, command.version_state, command.failure)
    cleaned = list(plan.cleaned)
    for removal in command.unused_files:
        is_secret = isinstance(removal, DeleteSecret)
        file = store.secrets.get(removal.id) if is_secret else store.configs.get(removal.id)
        if file is not None and _apply(store, removal) is None:
            cleaned.append(f"{'secret' if is_secret else 'config'} {file.spec.name}")
    plan = replace(
        plan, unsettled=command.unsettled, is_unproven=command.is_unproven, cleaned=tuple(cleaned)
    )
    close_plan(store, command.stack, plan, command.failure)
    if command.failure is None:
        standing.record(store, command.stack, standing_rules.plan_succeeded, plan)
    return None


def _set_version_state(
    store: Store, stack: str, plan: Plan, state: DeploymentState, failure: PlanFailure | None = None
) -> None:
    """Set the state of a plan's version in the history, if it has one that is still open."""
    last = latest(store, stack)
    if last is None or last.id != plan.id or not last.state.is_open:
        return
    command = SetDeploymentState(stack=stack, id=plan.id, state=state)
    if failure is not None:
        command = replace(
            command,
            message=failure.message,
            plain_message=failure.plain_message or failure.message,
            failed_service=failure.service,
        )
    _apply(store, command)


def _apply(store: Store, command: Command) -> Outcome:
    return APPLY_FUNCTIONS[type(command)](store, command, store.at)
