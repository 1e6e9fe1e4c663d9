"""Checks all steps of a plan before it begins, so that a refusal changes nothing."""

from collections.abc import Container
from graphlib import CycleError
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from swarmlet.api.access import policy
from swarmlet.api.core import bodies
from swarmlet.api.handler import ApiCall
from swarmlet.api.routes import admission, failovers, service_history
from swarmlet.control import updater
from swarmlet.control.access import client_rights
from swarmlet.control.sidecars.admission import Planned
from swarmlet.control.stacks.addresses import require_addresses
from swarmlet.control.stacks.conditions import abandoned_migrations
from swarmlet.control.stacks.turns import brings_version
from swarmlet.errors import AlreadyExists, InvalidInput, NotFound, OutOfSequence
from swarmlet.features.stacks.contradictions import require_fitting_steps
from swarmlet.model.api.plan_routes import PlanRequest, StepRequest
from swarmlet.model.dependencies import deployment_stages
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.notices import SpecNotice
from swarmlet.model.objects import Service
from swarmlet.model.specs import ServiceSpec, stack_of
from swarmlet.model.stack_plans import Plan, PlanKind, PlanStep, StepAction
from swarmlet.model.stacks import Deployment
from swarmlet.runtime.clock import Instant
from swarmlet.state import secrets
from swarmlet.state.sidecars import main_of
from swarmlet.state.store import StoreView


class AdmittedPlan(NamedTuple):
    plan: Plan
    #: Its entry in the history; None if it makes no version of the stack.
    deployment: Deployment | None
    warnings: list[SpecNotice]


async def admit_plan(call: ApiCall, request: PlanRequest) -> AdmittedPlan:
    """Check each step as a request for it alone would be checked. Raises SwarmletError."""
    _require_order(request)
    require_fitting_steps(request)
    if request.service_origins.keys() - {step.service for step in request.steps}:
        raise InvalidInput("ServiceOrigins: a service has no step")
    left_out = _jobs_to_leave_out(call, request)
    request = _with_idle(request, left_out)
    planned: dict[str, ServiceSpec | None] = {}
    for step in request.steps:
        if step.action is StepAction.REMOVE:
            planned[step.service] = None
        elif step.spec is not None and step.action is not StepAction.STOP:
            planned[step.service] = await call.step(bodies.convert, step.spec, ServiceSpec)
    steps = []
    warnings = [
        SpecNotice(f"{job} is left out, since its deployment has failed; deploy again to run it")
        for job in sorted(left_out)
    ]
    written = planned | dict.fromkeys(request.obsolete)
    for asked in request.steps:
        admitted = _admit_step(call, request, asked)
        if spec := planned.get(asked.service):
            spec, notices = await _admit_spec(call, asked, spec, planned)
            admitted = replace(admitted, writes=True, spec=msgspec.msgpack.encode(spec))
            warnings += notices
            written[asked.service] = spec
        if admitted.starts and (stopped := _member(call, asked.service)):
            admission.require_free_volumes(call, stopped, spec or stopped.spec)
        steps.append(admitted)
    for name in request.obsolete:
        policy.require_changeable(call, _member(call, name))
    removals = (PlanStep(service=name, action=StepAction.REMOVE) for name in request.obsolete)
    require_addresses(call.unfiltered.view(), (*steps, *removals), call.backend.now())
    warnings += failovers.of_services(call, written)
    plan = Plan(
        id=call.params["id"],
        kind=request.kind,
        author=await service_history.identify_author(call),
        by_deployer=not call.caller.is_admin,
        asked_at=Instant(request.asked_at),
        goal=request.goal,
        timeout=request.timeout,
        is_default_timeout=request.is_default_timeout,
        steps=tuple(steps),
        cleanup=request.cleanup,
    )
    return AdmittedPlan(plan, _version_of(call.backend.view(), request, plan), warnings)


def _require_order(request: PlanRequest) -> None:
    after = {step.service: step.after for step in request.steps}
    if len(after) < len(request.steps):
        raise InvalidInput("Steps: a service has more than one step")
    try:
        deployment_stages([*after], after)
    except CycleError as error:
        names = " → ".join(error.args[1])
        raise InvalidInput(f"Steps: these services wait for each other: {names}") from error


def _jobs_to_leave_out(call: ApiCall, request: PlanRequest) -> set[str]:
    """The migration jobs of failed deployments, which must not run under the old version."""
    keeps_all = request.kind in {PlanKind.START, PlanKind.RESTART}
    started = (step for step in request.steps if step.action is StepAction.RUN)
    kept = {step.service for step in started if keeps_all or step.keeps_settings}
    return kept & abandoned_migrations(call.backend.view(), call.params["name"], kept)


def _with_idle(request: PlanRequest, names: Container[str]) -> PlanRequest:
    steps = (
        StepRequest(service=step.service, action=StepAction.IDLE, after=step.after)
        if step.service in names
        else step
        for step in request.steps
    )
    return replace(request, steps=tuple(steps))


def _member(call: ApiCall, name: str) -> Service | None:
    """The service with this name. Raises AlreadyExists if it does not belong to the stack."""
    stack = call.params["name"]
    service = call.backend.view().service_by_name(name)
    if service is not None and stack_of(service.spec) != stack:
        raise AlreadyExists(
            f"service {name} already exists, and does not belong to stack {stack}",
            advice="remove that service, or give this one another name",
        )
    return service


def _admit_step(call: ApiCall, request: PlanRequest, asked: StepRequest) -> PlanStep:
    view = call.backend.view()
    step = PlanStep(
        service=asked.service,
        action=asked.action,
        after=asked.after,
        stops_for=asked.stops_for,
        writes=asked.restarts,
        reruns_if_ended=asked.reruns_if_ended,
        keeps_settings=asked.keeps_settings,
        registry_auth=asked.registry_auth,
    )
    old = _member(call, asked.service)
    is_ending = asked.action in {StepAction.STOP, StepAction.REMOVE}
    if old is None:
        # A start that has waited behind a removal must not bring the services back.
        may_create = asked.spec is not None and request.kind is PlanKind.DEPLOYMENT
        if not may_create and not is_ending:
            raise NotFound(f"service {asked.service} not found")
        return step
    starts = asked.action is StepAction.RUN and old.id in view.stopped
    changes = (asked.spec is not None, asked.restarts, asked.registry_auth, asked.stops_for)
    if starts or is_ending or any(changes):
        policy.require_changeable(call, old)
    if starts and not request.starts_without_data:
        admission.admit_start(call, old)
    main = main_of(view, old)
    if asked.action is StepAction.STOP and main is not None:
        if all(other.service != main.spec.name for other in request.steps):
            raise admission.follows_main(old, main, "stop")
    return replace(step, service_id=old.id, starts=starts)


async def _admit_spec(
    call: ApiCall, asked: StepRequest, spec: ServiceSpec, planned: Planned
) -> tuple[ServiceSpec, list[SpecNotice]]:
    stack = call.params["name"]
    if (spec.name, stack_of(spec)) != (asked.service, stack):
        raise InvalidInput(f"Steps: the spec of {asked.service} has another name or stack")
    old = _member(call, asked.service)
    part = call.for_part(asked.spec, {"deployment": call.params["id"]}, asked.registry_auth)
    admitted = await admission.admit(part, spec, old, planned=planned)
    policy.refuse(call, f"deploy service {spec.name}", policy.retention_denials(call, spec))
    view = call.unfiltered.view()
    if old is not None:
        updater.with_new_spec(old, admitted.spec, view, call.backend.now())  # a release may refuse
    elif call.caller.is_admin:
        client_rights.require_no_overlap(view, stack)
    if secrets.missing_references(view, Service(id="", spec=admitted.spec), old):
        # The plan before this one has cleaned up a file that the command had just uploaded.
        raise OutOfSequence(f"the secrets and configs of {spec.name}")
    return admitted.spec, await admission.request_warnings(part, admitted, old)


def _version_of(view: StoreView, request: PlanRequest, plan: Plan) -> Deployment | None:
    """The version that a plan adds to its stack's history, if it adds one.

    A plain restart adds none, because that would end the monitoring of the version before it.
    """
    if plan.kind is PlanKind.DEPLOYMENT:
        changes = (step.changes_service or step.starts for step in plan.steps)
        is_version = request.is_always_recorded or bool(request.obsolete) or any(changes)
    else:
        is_version = any(brings_version(view, step) for step in plan.steps)
    if not is_version:
        return None
    return Deployment(
        id=plan.id,
        state=DeploymentState.APPLYING if plan.steps else DeploymentState.CONVERGING,
        author=plan.author,
        atomic=request.atomic,
        origin=request.origin,
        timeout=plan.timeout,
        services=tuple(step.service for step in plan.steps if step.action is StepAction.RUN),
        obsolete=request.obsolete,
        by_deployer=plan.by_deployer,
    )
