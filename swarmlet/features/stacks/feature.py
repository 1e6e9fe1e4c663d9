"""``/swarmlet/stacks/{name}``: the history of a stack, its open deployment, and rollbacks."""

from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import asdict, replace

from swarmlet.api import streaming
from swarmlet.api.access import policy
from swarmlet.api.core import shapes
from swarmlet.api.core.json_stream import json_array
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.api.routes import admission, failovers, service_history
from swarmlet.api.routing import routes, typed_reply, typed_route
from swarmlet.control.access.verdict import judge_stored
from swarmlet.control.https.route_notes import earlier_passwords
from swarmlet.control.loosening import loosened_in
from swarmlet.control.stacks import rollback
from swarmlet.control.stacks.export import stack_export
from swarmlet.control.stacks.files import needed_files
from swarmlet.control.stacks.rollback import Step
from swarmlet.control.stacks.rollback_plan import RunningRollback
from swarmlet.control.stacks.rollback_target import default_target
from swarmlet.control.stacks.rollback_warnings import warnings_of
from swarmlet.control.stacks.supervisor import begin_rollback
from swarmlet.control.stacks.verdict import (
    Readiness,
    Verdict,
    crashing_in,
    failed_service,
    is_awaited_by_rollback,
    judge,
    written_failure,
)
from swarmlet.errors import FailedPrecondition, InvalidInput, NotAllowed, NotFound, NotSupported
from swarmlet.features.base import Feature
from swarmlet.features.stacks import lifecycle, plans, uploads, wanted
from swarmlet.features.stacks.host_paths import PathFinder, check_paths
from swarmlet.features.stacks.points.reports import admit_return, point_before
from swarmlet.features.stacks.rehearsals import routes as rehearsals
from swarmlet.model import capabilities
from swarmlet.model.api import stacks as declared
from swarmlet.model.api.stacks import (
    BegunDeployment,
    DeploymentBody,
    DeploymentProgress,
    DeploymentReport,
    DroppedGuard,
    HistoryEntry,
    ProgressBody,
    RollbackBody,
    RollbackPlan,
    ServiceStep,
    StackExport,
)
from swarmlet.model.api_routes import Nothing
from swarmlet.model.deployment_states import Action, DeploymentState
from swarmlet.model.notices import texts_of
from swarmlet.model.return_points import DataReturn
from swarmlet.model.spec_diff import FieldDiff
from swarmlet.model.specs import ServiceSpec, decode_spec
from swarmlet.model.stacks import Deployment, ServiceChange
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.runtime.pacing import run_steps
from swarmlet.state.commands import BeginDeployment, DeleteDeployments, SetDeploymentState
from swarmlet.state.stacks.deployments import (
    advised_command,
    earlier_specs,
    is_removed,
    stack_services,
)
from swarmlet.state.stacks.return_points import returning
from swarmlet.state.stacks.standing import standing_of
from swarmlet.state.stopping import held_for_job, is_stopped
from swarmlet.state.store import StoreView

#: A stored failure message is cut to this length.
_MESSAGE_CHARS: Final = 500

_UNCHANGED: Final = frozenset({Action.KEEP, Action.SKIP_JOB})


# --- history ------------------------------------------------------------------------------------


async def list_deployments(call: ApiCall, _: Nothing) -> ApiResponse:
    """``GET /swarmlet/stacks/{name}/deployments``: a stack's history, the newest first."""
    view = await fresh_view(call)
    entries = _entries(view, call.params["name"], _history(view, call))
    return await streaming.respond_json(call, json_array(entries))


def _history(view: StoreView, call: ApiCall) -> tuple[Deployment, ...]:
    """The deployments of a stack. Raises NotFound if it has neither services nor a history."""
    _require_supported(view)
    stack = call.params["name"]
    history = view.deployments.get(stack, ())
    if is_removed(view, stack) or not (history or any(stack_services(view, stack))):
        raise NotFound(f"there is no stack {stack}", advice="swarmlet stack ls lists the stacks")
    return history


def _require_supported(view: StoreView) -> None:
    if not view.supports(capabilities.STACK_HISTORIES):
        raise NotSupported(
            "a manager with an older release of swarmlet cannot store the history of stacks",
            advice="upgrade swarmlet on all managers; until then, use service history and "
            "service rollback",
        )


def _entries(
    view: StoreView, stack: str, history: Sequence[Deployment]
) -> Iterator[HistoryEntry | None]:
    halfway = standing_of(view, stack).mixed
    for deployment in reversed(history):
        changes = []
        for name, change in deployment.changes.items():
            changes.append(_describe_change(name, change))
            yield None
        yield HistoryEntry(
            **asdict(_describe(view, deployment)),
            changes=tuple(changes),
            origin=deployment.origin,
            is_halfway=deployment.number in halfway,
        )


def _describe(view: StoreView, deployment: Deployment) -> DeploymentReport:
    return DeploymentReport(
        id=deployment.id,
        version=deployment.number,
        state=deployment.state,
        message=deployment.message,
        failed_service=failed_service(deployment),
        author=service_history.report_author(deployment.author, view),
        started_at=shapes.rfc3339(deployment.started_at) if deployment.started_at else None,
        ended_at=shapes.rfc3339(deployment.ended_at) if deployment.ended_at else None,
        atomic=deployment.atomic,
        returns_to=deployment.returns_to,
        point=point_before(view, deployment),
        returned_data=deployment.data.results if deployment.data else (),
    )


def _describe_change(name: str, change: ServiceChange) -> ServiceStep:
    before = decode_spec(change.before)
    after = decode_spec(change.after)
    if after is None:
        return ServiceStep(name, Action.REMOVE)
    if before is None:
        return ServiceStep(name, Action.CREATE)
    return ServiceStep(name, Action.UPDATE, _differences(before, after))


def _differences(before: ServiceSpec, after: ServiceSpec) -> tuple[FieldDiff, ...]:
    return tuple(service_history.spec_differences(before, after))


async def list_needed_files(call: ApiCall, _: Nothing) -> list[str]:
    """``GET /swarmlet/stacks/{name}/files``: the secrets and configs of rollbacks and backups."""
    view = await fresh_view(call)
    specs = await run_steps(earlier_specs(view, call.params["name"]))
    return sorted(needed_files(view, specs))


async def export_stack(call: ApiCall, _: Nothing) -> StackExport:
    """The services of a stack, with the data of the secrets and configs that they mount."""
    services = list(stack_services(await fresh_view(call), call.params["name"]))
    view = call.unfiltered.view()
    if not call.caller.is_admin:
        # The check of exec and run: nobody gets a secret here that those would not show.
        for service in services:
            action = f"export service {service.spec.name}, which exceeds the grants of its stack"
            policy.refuse(call, action, judge_stored(view, service))
    return stack_export(view, services, call.backend.now())


async def delete_deployments(call: ApiCall, _: Nothing) -> Nothing:
    """``DELETE /swarmlet/stacks/{name}/deployments``: delete the history of a stack."""
    stack = call.params["name"]
    if stack in (await fresh_view(call)).deployments:
        await call.backend.propose(DeleteDeployments(stack=stack))
    return Nothing()


# --- one deployment -----------------------------------------------------------------------------


async def begin_deployment(call: ApiCall) -> BegunDeployment:
    """``POST /swarmlet/stacks/{name}/deployments``: start a deployment, and return its ID."""
    _require_supported(await fresh_view(call))
    body = await call.body(DeploymentBody)
    deployment = Deployment(
        id=call.backend.new_id(),
        author=await service_history.identify_author(call),
        atomic=body.atomic,
        timeout=body.timeout,
        services=body.services,
        obsolete=body.obsolete,
        by_deployer=not call.caller.is_admin,
    )
    for name in body.obsolete:
        policy.require_changeable(call, call.backend.view().service_by_name(name))
    await call.backend.propose(BeginDeployment(stack=call.params["name"], deployment=deployment))
    return BegunDeployment(deployment.id)


async def inspect_deployment(call: ApiCall, _: Nothing) -> DeploymentProgress:
    """``GET /swarmlet/stacks/{name}/deployments/{id}``: the progress of a deployment."""
    view, stack = await fresh_view(call), call.params["name"]
    deployment = _find(view, stack, call.params["id"])
    is_open = deployment.state.is_open
    verdict = judge(view, stack, deployment) if is_open else Verdict(Readiness.RUNNING)
    progress = DeploymentProgress(
        **asdict(_describe(view, deployment)),
        waits_for=verdict.reason,
        in_release=verdict.progress is Readiness.IN_RELEASE,
        awaits_start=verdict.progress is Readiness.STOPPED,
        crashing=crashing_in(view, deployment) if is_open else (),
        proven_before=standing_of(view, stack).proven_before(deployment.number),
    )
    if deployment.state is DeploymentState.APPLYING and deployment.returns_to is not None:
        order = RunningRollback(view, stack, deployment, call.backend.now())
        progress = replace(progress, next_waits_for=order.describe_wait())
        if failed := order.early_failure():
            progress = replace(
                progress, early_failure=failed.plain_reason, failed_service=failed.service
            )
    return progress


def _find(view: StoreView, stack: str, ident: str) -> Deployment:
    for deployment in view.deployments.get(stack, ()):
        if deployment.id == ident:
            return deployment
    raise NotFound(f"stack {stack} has no deployment {ident}")


async def report_progress(call: ApiCall) -> Nothing:
    """``POST /swarmlet/stacks/{name}/deployments/{id}``: update the newest deployment's state."""
    view, body = await fresh_view(call), await call.body(ProgressBody)
    stack, ident = call.params["name"], call.params["id"]
    deployment, state = _find(view, stack, ident), DeploymentState(body.state)
    if not (call.caller.is_admin or deployment.by_deployer):  # a failure may start a rollback
        raise NotAllowed(f"version {deployment.number} of stack {stack} is an admin's deployment")
    message = body.message
    plain_message = ""
    culprit = ""
    if state is DeploymentState.FAILED:
        # Prefer the leader's wording of a failure, so that the history is consistent.
        if failure := written_failure(view, deployment):
            message = failure.reason
            plain_message = failure.plain_reason
            culprit = failure.service
        elif body.failed_service in deployment.services:
            culprit = body.failed_service
    command = SetDeploymentState(
        stack=stack,
        id=ident,
        state=state,
        message=message[:_MESSAGE_CHARS],
        plain_message=plain_message[:_MESSAGE_CHARS],
        failed_service=culprit,
    )
    await call.backend.propose(command)
    return Nothing()


# --- rollback -----------------------------------------------------------------------------------


async def roll_back(call: ApiCall, body: RollbackBody) -> RollbackPlan:
    """``POST /swarmlet/stacks/{name}/rollback``: start a rollback, and return its plan.

    ``ID`` names the new deployment. It is "" in a dry run, or if there is nothing to do.
    """
    return await retry_on_conflict(lambda: _roll_back(call, body))


async def _roll_back(call: ApiCall, body: RollbackBody) -> RollbackPlan:
    stack = call.params["name"]
    view = await fresh_view(call)
    history = _history(view, call)
    target = body.to
    if target is None:
        target = default_target(view, stack, with_data=body.with_data)
    if target or not body.dry_run:
        rollback.require_version(view, stack, target)
    # Another rollback would start the services before their data is back.
    if (running := returning(view, stack)) and (body.with_data or not body.dry_run):
        return _under_way(stack, running, target)
    data, point = admit_return(call, target) if body.with_data else (None, None)
    if body.confirmed not in (None, point):
        raise FailedPrecondition(
            f"the volumes of {stack} or their point have changed since you were asked",
            advice="repeat the command",
        )
    steps = rollback.plan(view, stack, history, target, automatic=False)
    by_deployer, now = not call.caller.is_admin, call.backend.now()
    steps = rollback.confined(call.unfiltered.view(), steps, by_deployer=by_deployer)
    denials = rollback.denials(call.unfiltered.view(), stack, steps, now) if by_deployer else []
    for spec in filter(None, (step.restored for step in steps)):
        denials += (denial.of(spec.name) for denial in policy.retention_denials(call, spec))
    obstacles = [*map(str, rollback.obstacles(view, stack, steps, now)), *map(str, denials)]
    dropped = _dropped_guards(view, steps)
    warnings = [*warnings_of(view, stack, target, steps), *(guard.warning for guard in dropped)]
    if not obstacles:  # admission would repeat the first of them in other words
        obstacles, notices = await _admit(call, steps)
        warnings += notices
    response = RollbackPlan(
        returns_to=target,
        steps=tuple(map(_describe_step, steps)),
        obstacles=tuple(obstacles),
        warnings=tuple(dict.fromkeys(warnings)),
        dropped_guards=dropped,
        point=point,
    )
    if body.dry_run and denials:
        call.record_step("stack.check", stack, refused=True, details=(d.path for d in denials))
    if body.dry_run or not (data or _has_work(view, stack, target, steps)):
        return response
    policy.refuse(call, f"return stack {stack} to version {target}", denials)
    _require_possible(view, stack, target, steps, obstacles)
    ident, author = call.backend.new_id(), await service_history.identify_author(call)
    command = begin_rollback(
        stack, history, target, steps, ident=ident, author=author, by_deployer=by_deployer
    )
    await call.backend.propose(_with_data(view, command, data, steps) if data else command)
    return replace(response, id=ident)


def _under_way(stack: str, running: Deployment, target: int) -> RollbackPlan:
    """The answer while the data returns: who repeats the command follows the same rollback."""
    if running.returns_to != target:
        raise FailedPrecondition(
            f"stack {stack} is returning to version {running.returns_to} with its data",
            advice=f"wait for that: swarmlet work follow {stack}",
        )
    warning = "a rollback with data is under way already, and this command only follows it"
    return RollbackPlan(
        id=running.id,
        returns_to=target,
        steps=(),
        obstacles=(),
        warnings=(warning,),
        was_under_way=True,
    )


def _with_data(
    view: StoreView, command: BeginDeployment, data: DataReturn, steps: Sequence[Step]
) -> BeginDeployment:
    """Such a rollback stops all services, so it has succeeded only when all run again."""
    removed = {step.name for step in steps if step.action is Action.REMOVE}
    held = held_for_job(view, command.stack)
    running = (
        service.spec.name
        for service in stack_services(view, command.stack)
        if not service.spec.is_job and (service in held or not is_stopped(view, service))
    )
    services = tuple(sorted({*command.deployment.services, *running} - removed))
    return replace(command, deployment=replace(command.deployment, data=data, services=services))


def _has_work(view: StoreView, stack: str, target: int, steps: Sequence[Step]) -> bool:
    last = view.deployments[stack][-1]
    # Else the command would report the earlier version while the next one is being written.
    is_leaving = last.state is DeploymentState.APPLYING and last.number != target
    # Or the repetition of a failed rollback would succeed, although its services still crash.
    is_returning = last.state is not DeploymentState.SUCCEEDED and last.returns_to == target
    # A service that has rolled itself back has the target's settings, and may not run by them.
    kept = (step.service for step in steps if step.action is Action.KEEP and step.service)
    must_wait = any(is_awaited_by_rollback(view, service) for service in kept)
    changes = any(step.action not in _UNCHANGED for step in steps)
    return changes or is_leaving or is_returning or must_wait or bool(held_for_job(view, stack))


async def _admit(call: ApiCall, steps: Sequence[Step]) -> tuple[list[str], list[str]]:
    """The refusals and the warnings of the specs that a rollback restores."""
    refusals, warnings, planned = list[str](), list[str](), rollback.planned_specs(steps)
    for step in steps:
        if step.restored is None:
            continue
        try:
            admitted = await admission.admit(
                call, step.restored, step.service, is_restored=True, planned=planned
            )
            warnings += texts_of(admitted.warnings)
        except (FailedPrecondition, InvalidInput, NotAllowed) as exc:
            refusals.append(f"{step.name}: {exc.message}" + (exc.advice and f" ({exc.advice})"))
    return refusals, warnings + texts_of(failovers.of_services(call, planned))


def _require_possible(
    view: StoreView, stack: str, target: int, steps: Sequence[Step], obstacles: Sequence[str]
) -> None:
    removed = {step.name for step in steps if step.action is Action.REMOVE}
    remaining = (s for s in stack_services(view, stack) if s.spec.name not in removed)
    if not any(step.action is Action.CREATE for step in steps) and not any(remaining):
        raise FailedPrecondition(
            f"version {target} of stack {stack} has no services",
            advice=f"to remove the stack: {advised_command(view, stack, 'rm')}",
        )
    if obstacles:
        raise FailedPrecondition(
            f"stack {stack} cannot return to version {target}, nothing was changed: "
            + "; ".join(obstacles),
            advice="solve that and repeat the command, or deploy the stack file of that time",
        )


def _describe_step(step: Step) -> ServiceStep:
    # Commands up to 0.5 know a job whose work stays only by this action.
    action = Action.SKIP_JOB if step.action is Action.RESTORE_JOB else step.action
    if step.service and step.restored:
        return ServiceStep(step.name, action, _differences(step.service.spec, step.restored))
    return ServiceStep(step.name, action)


def _dropped_guards(view: StoreView, steps: Sequence[Step]) -> tuple[DroppedGuard, ...]:
    writes = [step for step in steps if step.restored or step.action is Action.REMOVE]
    before = [step.service.spec for step in writes if step.service]
    after = [step.restored for step in writes if step.restored]
    found = loosened_in(view, before, after)
    for step in writes:
        if step.service and step.restored:
            found += earlier_passwords(step.service.spec, step.restored)
    return tuple(DroppedGuard(each.subject, each.guard, each.text) for each in found)


ROUTES: Final = routes(
    typed_route(declared.STACK_HISTORY, list_deployments),
    typed_reply(declared.BEGIN_DEPLOYMENT, begin_deployment),
    typed_route(declared.DELETE_HISTORY, delete_deployments),
    typed_route(declared.SHOW_DEPLOYMENT, inspect_deployment),
    typed_reply(declared.REPORT_PROGRESS, report_progress),
    typed_route(declared.NEEDED_FILES, list_needed_files),
    typed_route(declared.EXPORT_STACK, export_stack),
    typed_route(declared.ROLL_BACK, roll_back),
    typed_route(declared.CHECK_PATHS, check_paths),
)

STACKS: Final = Feature(
    routes=(
        *ROUTES,
        *plans.ROUTES,
        *wanted.ROUTES,
        *uploads.ROUTES,
        *lifecycle.ROUTES,
        *rehearsals.ROUTES,
    ),
    parts=(PathFinder, uploads.PartHolder),
)
