"""``/swarmlet/stacks/{name}/plans``: accepts plans for a stack, and reports their progress."""

import re
from collections.abc import Iterator
from typing import Final

import trio
from msgspec.structs import asdict, replace

from swarmlet.api.access.ownership import require_may_end, require_own_stack
from swarmlet.api.core import shapes
from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.api.routes import admission, service_history, services
from swarmlet.api.routing import typed_route
from swarmlet.control.decision import without_rpc_prefix
from swarmlet.control.stacks import parts, turns
from swarmlet.control.stacks.cleanup import stopping_tasks
from swarmlet.control.stacks.executor import StepExecutor
from swarmlet.control.stacks.plan_verdict import PlanJudge
from swarmlet.control.stacks.pulls import pulls_of
from swarmlet.control.stacks.verdict import Readiness
from swarmlet.control.stacks.waiting import failure_by
from swarmlet.control.volumes import other_writers
from swarmlet.errors import FailedPrecondition, InvalidInput, NotFound, NotSupported, OutOfSequence
from swarmlet.features.stacks import repeats
from swarmlet.features.stacks.handover import admit_plan
from swarmlet.features.stacks.points.reports import point_before
from swarmlet.features.stacks.removals import admit_cleanup, require_replaceable
from swarmlet.model import capabilities
from swarmlet.model.access.roles import Permission
from swarmlet.model.api import plan_routes
from swarmlet.model.api.plan_routes import (
    FailureReport,
    PlanProgress,
    PlanRequest,
    PlanSummary,
    ProgressQuery,
    StackTurns,
    StepReport,
    TurnRequest,
)
from swarmlet.model.api_routes import Nothing
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.notices import SpecNotice
from swarmlet.model.origins import Origin, dotenv_config, stack_of_dotenv
from swarmlet.model.stack_plans import (
    FailureCause,
    Goal,
    Plan,
    PlanFailure,
    PlanKind,
    PlanState,
    StepAction,
    StepEffect,
    TakenStep,
)
from swarmlet.model.stacks import Deployment
from swarmlet.model.volumes.service_mounts import ServiceMounts
from swarmlet.runtime.pacing import run_steps
from swarmlet.state.commands import BeginPlan, EndPlan, JoinLine
from swarmlet.state.plans import find_plan, open_plans
from swarmlet.state.stacks.deployments import (
    advised_command,
    latest,
    service_versions,
    stack_services,
)
from swarmlet.state.store import StoreView

#: Seconds for which a handover waits for the end of its plan. One that changes nothing ends sooner,
#: and its command needs no further request.
_FIRST_LOOK: Final = 0.2


async def list_turns(call: ApiCall, _: Nothing) -> StackTurns:
    """List the operations on a stack for which a new plan would have to wait."""
    view = await supported_view(call)
    return StackTurns(
        origins=_origins(view, call.params["name"]),
        dotenv=_stored_dotenv(call),
        ahead=_ahead(view, call.params["name"], ""),
        next_id=call.backend.new_id(),
        now=call.backend.now(),
        computes_plans=call.caller.has(Permission.DEPLOY),
        removed=_removed(view, call.params["name"]),
    )


def _removed(view: StoreView, stack: str) -> tuple[ServiceMounts, ...]:
    rows = view.removed_services
    return tuple(rows[name].mounts for name in sorted(rows) if rows[name].stack == stack)


def _origins(view: StoreView, stack: str) -> dict[str, Origin]:
    last = latest(view, stack)
    origins = last.service_origins if last else {}
    return {name: origin for name, origin in origins.items() if view.service_by_name(name)}


def _stored_dotenv(call: ApiCall) -> bytes | None:
    if not call.caller.has(Permission.DEPLOY):
        return None
    config = call.unfiltered.view().configs.by_name(dotenv_config(call.params["name"]))
    if config is None or not stack_of_dotenv(config.spec.name, config.spec.labels):
        return None
    return config.data


async def join_line(call: ApiCall, request: TurnRequest) -> PlanProgress:
    """Reserve a place for a plan in the stack's queue."""
    _require_new_id(call, await supported_view(call))
    plan = Plan(
        id=call.params["id"],
        kind=request.kind,
        author=await service_history.identify_author(call),
        by_deployer=not call.caller.is_admin,
        changes_nothing=request.changes_nothing,
    )
    await call.backend.propose(JoinLine(stack=call.params["name"], plan=plan))
    if (known := _find(call)).kind is not request.kind:
        raise repeats.id_is_taken(call, known)
    return await report(call)


async def hand_over(call: ApiCall, request: PlanRequest) -> PlanProgress:
    """Submit a plan of changes to a stack, which the leader then carries out.

    It is a conflict if another plan comes first, or if the stack is not as the client has seen it.
    """
    if await repeated_plan(call):
        return await report(call)
    return await begin_plan(call, request)


def for_plan(call: ApiCall, ident: str) -> ApiCall:
    """A call whose body names its plan, as if its path did. Without an ID, the plan is new."""
    return replace(call, params={**call.params, "id": ident or call.backend.new_id()})


async def repeated_plan(call: ApiCall) -> Plan | None:
    """The plan that this request has begun before, if its answer was lost."""
    view = await supported_view(call)
    _require_new_id(call, view)
    known = find_plan(view, call.params["name"], call.params["id"])
    if known is None or known.state is PlanState.WAITING:
        return None
    await repeats.require_same_request(call, known)
    return known


def require_turn(call: ApiCall, seen: dict[str, int] | None, *, replaces: bool) -> None:
    """Raise OutOfSequence if another plan comes first, or the stack is not as it was seen."""
    stack = call.params["name"]
    view = call.backend.view()
    must_wait = not replaces and turns.ahead_of(view, stack, call.params["id"])
    if must_wait or seen not in (None, service_versions(view, stack)):
        raise OutOfSequence(f"stack {stack}")


async def begin_plan(call: ApiCall, request: PlanRequest) -> PlanProgress:
    """Check a plan's steps, and store it as the one that runs. Raises SwarmletError."""
    stack = call.params["name"]
    view = call.backend.view()
    replaced = _replaced_plans(call, view) if request.replaces else ()
    require_turn(call, request.seen, replaces=request.replaces)
    last = latest(view, stack)
    removals = await admit_cleanup(call, request)
    admitted = await admit_plan(call, request)
    later = turns.later_deployment(call.unfiltered.view(), stack, admitted.plan, call.backend.now())
    if later is not None and not request.replaces:
        raise FailedPrecondition(
            f"{later.author.name} began a {later.kind} of {stack} later than this command, and "
            "was first; nothing was changed, since that would undo it",
            advice=f"see {advised_command(view, stack, 'history')}; to undo it, repeat the command",
        )
    command = BeginPlan(
        stack=stack,
        plan=replace(admitted.plan, request_digest=await repeats.request_digest(call)),
        deployment=admitted.deployment,
        after_deployment=last.id if last else "",
        seen=request.seen,
        service_origins=request.service_origins,
        replaced=replaced,
    )
    await _store(call, command)
    await repeats.require_same_request(call, _find(call))  # two may have come at the same moment
    for action, name in removals:
        call.record_step(action, name)
    with trio.move_on_after(_FIRST_LOOK), call.backend.changes() as next_change:
        while _find(call).is_open:
            await next_change()
    return replace(await report(call), warnings=tuple(admitted.warnings))


async def record_success(call: ApiCall) -> PlanProgress:
    """Store a deployment without steps as succeeded, so that it can be followed like any other."""
    stack = call.params["name"]
    plan = Plan(
        id=call.params["id"],
        kind=PlanKind.DEPLOYMENT,
        author=await service_history.identify_author(call),
        by_deployer=not call.caller.is_admin,
        changes_nothing=True,
        request_digest=await repeats.request_digest(call),
    )
    await call.backend.propose(JoinLine(stack=stack, plan=plan))
    await call.backend.propose(EndPlan(stack=stack, id=plan.id, expect=PlanState.WAITING))
    return await report(call)


async def _store(call: ApiCall, command: BeginPlan) -> None:
    if parts.fits_into_one(command):
        await call.backend.propose(command)
        return
    if not call.backend.view().supports(capabilities.LARGE_PLANS):
        raise NotSupported(
            f"a manager with an older release of swarmlet {capabilities.LARGE_PLANS.lack}",
            advice="upgrade swarmlet on all managers",
        )
    for each in parts.in_parts(command):
        await call.backend.propose(each)


def _replaced_plans(call: ApiCall, view: StoreView) -> tuple[str, ...]:
    """The IDs of the plans that a new one ends, in place of waiting for them."""
    stack, ident = call.params["name"], call.params["id"]
    # Those in line were asked for earlier, and would undo this one.
    others = [plan for plan in open_plans(view, stack) if plan.id != ident]
    for plan in others:
        require_may_end(call.caller, stack, plan)
        require_replaceable(call, plan)
    return tuple(plan.id for plan in others)


async def inspect_plan(call: ApiCall, query: ProgressQuery) -> PlanProgress:
    """The progress of a stack's plan, or its result if it has ended."""
    view = await supported_view(call)
    plan = find_plan(view, call.params["name"], call.params["id"])
    if plan is None or plan.is_open:
        # A manager without a quorum would say for ever that the plan runs, or that there is none.
        for reason in filter(None, (call.backend.stale_reason(), *call.stale_reasons)):
            raise reason
    return await report(call, known=query.known)


async def cancel_plan(call: ApiCall, _: Nothing) -> Nothing:
    """Cancel a plan, so that it takes no further step."""
    await supported_view(call)
    plan = _find(call)
    require_may_end(call.caller, call.params["name"], plan)
    if not plan.is_open:
        raise FailedPrecondition(f"the {plan.kind} has ended already")
    author = await service_history.identify_author(call)
    command = EndPlan(
        stack=call.params["name"],
        id=plan.id,
        expect=plan.state,
        version_state=DeploymentState.FAILED,
        failure=PlanFailure(FailureCause.CANCELLED, f"{author.name} has cancelled it"),
    )
    await call.backend.propose(command)
    return Nothing()


async def supported_view(call: ApiCall) -> StoreView:
    view = await fresh_view(call)
    if not view.supports(capabilities.PLANS):
        raise NotSupported(
            "a manager with an older release of swarmlet cannot carry out plans",
            advice="upgrade swarmlet on all managers",
        )
    return view


def _require_new_id(call: ApiCall, view: StoreView) -> None:
    """Refuse a plan's ID that is malformed, belongs to another's plan, or was used before."""
    stack, ident = call.params["name"], call.params["id"]
    require_own_stack(call.caller, stack)
    if known := find_plan(view, stack, ident):
        require_may_end(call.caller, stack, known)
    elif not re.fullmatch(r"[a-z0-9]{1,64}", ident):
        raise InvalidInput("the ID of a plan has up to 64 lower-case letters and digits")
    elif any(
        d.id == ident for history in call.unfiltered.view().deployments.values() for d in history
    ):
        raise InvalidInput(f"the ID {ident} was used before")


def _find(call: ApiCall) -> Plan:
    stack, ident = call.params["name"], call.params["id"]
    view = call.backend.view()
    if plan := find_plan(view, stack, ident):
        return plan
    raise NotFound(
        f"stack {stack} has no plan {ident}", advice=advised_command(view, stack, "history")
    )


# --- reports --------------------------------------------------------------------------------------


async def report(call: ApiCall, *, known: int = 0) -> PlanProgress:
    """The progress of the request's plan, after the ``known`` steps."""
    stack = call.params["name"]
    view = call.backend.view()
    plan = _find(call)
    progress = PlanProgress(**asdict(_summary(view, plan)), state=plan.state)
    if plan.state is PlanState.WAITING:
        jobs = tuple(jobs_run_since(view, stack, plan))
        return replace(progress, ahead=_ahead(view, stack, plan.id), jobs_run=jobs)
    if plan.is_open:
        unfiltered = call.unfiltered.view()  # only that has the specs of the steps
        whole = find_plan(unfiltered, stack, plan.id) or plan
        progress = replace(
            progress,
            awaited_jobs=tuple(turns.awaited_jobs(unfiltered, stack, whole)),
            awaited_pulls=tuple(pull.service.spec.name for pull in pulls_of(unfiltered, whole)),
            awaited_one_offs=tuple(turns.awaited_one_offs(unfiltered, plan)),
        )
        progress = _with_outlook(progress, call, plan)
    version = next((each for each in view.deployments.get(stack, ()) if each.id == plan.id), None)
    progress = replace(
        progress,
        point=point_before(view, version),
        taken=tuple(_step_report(view, plan, taken) for taken in plan.taken[known:]),
        pending=tuple(step.service for step in plan.pending()),
        failure=plan.failure and _failure_report(plan.failure),
        unsettled=plan.unsettled,
        cleaned=plan.cleaned,
        stopping=stopping_tasks(view, plan),
        successor=_successor(view, stack, plan),
    )
    members = list(stack_services(view, stack))  # the table may change before the first step
    entries = services.list_entries(view, members, with_health=True)
    return replace(progress, services=tuple(await run_steps(entries)))


def _ahead(view: StoreView, stack: str, plan_id: str) -> tuple[PlanSummary, ...]:
    return tuple(_summary(view, each) for each in turns.ahead_of(view, stack, plan_id))


def _summary(view: StoreView, work: Plan | Deployment) -> PlanSummary:
    began_at = shapes.rfc3339(work.began_at)
    author = service_history.report_author(work.author, view)
    return PlanSummary(id=work.id, kind=str(work.kind), author=author, began_at=began_at)


def jobs_run_since(view: StoreView, stack: str, waiting: Plan) -> Iterator[str]:
    for plan in view.plans[stack]:
        if plan.state is PlanState.SUCCEEDED and plan.ended_at >= waiting.began_at:
            names = (step.service for step in plan.steps if step.action is StepAction.RUN)
            for service in filter(None, map(view.service_by_name, names)):
                if service.spec.is_job and service.spec.name not in plan.unsettled:
                    yield service.spec.name


def _with_outlook(progress: PlanProgress, call: ApiCall, plan: Plan) -> PlanProgress:
    """Add to a running plan's report a service that has failed, or how long all must stay up."""
    view = call.backend.view()
    judge = PlanJudge(view, call.params["name"], plan, call.backend.now())
    if judge.pending:
        failures = StepExecutor(view, plan, judge).failures_beside_wait()
        failed = next((each for each in failures if not judge.is_tolerated(each)), None)
        return replace(progress, early_failure=failed and _failure_report(failure_by(failed)))
    if plan.goal is not Goal.SERVING:
        return progress
    if any(judge.of_step(name).progress is not Readiness.RUNNING for name in judge.steps):
        return progress
    if unproven := judge.unproven_recovery():
        return replace(progress, awaited_recovery=unproven.service)
    return replace(progress, monitor=judge.monitor_period())


def _step_report(view: StoreView, plan: Plan, taken: TakenStep) -> StepReport:
    report = StepReport(service=taken.service, effect=taken.effect, without=taken.without)
    if taken.effect in {StepEffect.HELD, StepEffect.SKIPPED}:
        return report
    service = view.service_by_name(taken.service)
    was_started = any(step.starts for step in plan.steps if step.service == taken.service)
    if service is not None and taken.effect in {StepEffect.CREATED, StepEffect.UPDATED}:
        before = service.previous_spec
        warnings = admission.state_warnings(view, service.spec, before, in_stack=True)
        report = replace(report, warnings=tuple(warnings))
    elif service is not None and was_started:
        # Another service may have taken its volume while it was stopped.
        texts = other_writers.warnings(view, service.spec, None)
        report = replace(report, warnings=tuple(map(SpecNotice, texts)))
    return replace(report, was_started=was_started)


def _failure_report(failure: PlanFailure) -> FailureReport:
    message = without_rpc_prefix(failure.message) if failure.code else failure.message
    return FailureReport(
        cause=failure.cause, message=message, service=failure.service, code=failure.code
    )


def _successor(view: StoreView, stack: str, plan: Plan) -> PlanSummary | None:
    last = latest(view, stack)
    if plan.is_open or last is None or last.id == plan.id or not last.has_changes:
        return None
    return _summary(view, last) if last.started_at > plan.ended_at else None


ROUTES: Final = (
    typed_route(plan_routes.TURNS, list_turns),
    typed_route(plan_routes.JOIN_LINE, join_line),
    typed_route(plan_routes.HAND_OVER, hand_over),
    typed_route(plan_routes.PROGRESS, inspect_plan),
    typed_route(plan_routes.CANCEL, cancel_plan),
)
