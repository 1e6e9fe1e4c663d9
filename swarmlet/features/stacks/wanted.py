"""``/swarmlet/stacks/{name}/deploy`` and ``preview``: plans the way to a stack's wanted specs."""

from collections.abc import Collection
from functools import partial
from typing import Final, TypeVar

import msgspec
import trio
from msgspec.structs import asdict, replace

from swarmlet.api.access.ownership import require_own_stack
from swarmlet.api.core import bodies, shapes
from swarmlet.api.handler import ApiCall
from swarmlet.api.routes import services
from swarmlet.api.routing import typed_route
from swarmlet.control.stacks import turns
from swarmlet.control.stacks.addresses import require_addresses
from swarmlet.control.stacks.passing import may_pass, renews_login
from swarmlet.control.stacks.points.draft import draft_point
from swarmlet.control.stacks.rehearsals.rights import require_no_copy
from swarmlet.control.stacks.rollback import with_present_files
from swarmlet.control.stacks.running import running_stack
from swarmlet.errors import InvalidInput, OutOfSequence
from swarmlet.features.stacks import plans, uploads
from swarmlet.features.stacks.contradictions import require_fitting_treatments
from swarmlet.features.stacks.points import reports
from swarmlet.model.api.docker.base import Editable
from swarmlet.model.api.docker.services import ApiService, EditableService
from swarmlet.model.api.plan_routes import PlanProgress, PlanRequest
from swarmlet.model.api.wanted_stacks import (
    DEPLOY_STACK,
    PREVIEW_STACK,
    BegunPlan,
    DeployRequest,
    PlannedStep,
    PlanPreview,
    PreviewRequest,
    ServiceEffect,
    WantedStack,
)
from swarmlet.model.defaults import normalize_spec
from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.spec_diff import comparable
from swarmlet.model.specs import NetworkAttachment, ServiceSpec, decode_spec, stack_of
from swarmlet.model.stack_planning.deployment import PlannedDeployment, plan_deployment
from swarmlet.model.stack_planning.updates import ServiceUpdate, typed
from swarmlet.model.stack_plans import Plan, PlanKind, PlanStep, StepAction
from swarmlet.runtime.pacing import run_steps
from swarmlet.state.plans import find_plan, running_plan
from swarmlet.state.stacks.deployments import (
    advised_command,
    current,
    service_versions,
    stack_services,
)
from swarmlet.state.store import StoreView

_Wanted = TypeVar("_Wanted", bound=WantedStack)

#: With more services, planning runs in a thread. It would hold up the manager's heartbeats.
_MANY_SERVICES: Final = 50

_KINDS: Final = (PlanKind.DEPLOYMENT, PlanKind.START, PlanKind.RESTART)


async def deploy_stack(call: ApiCall, request: DeployRequest) -> BegunPlan:
    """Give a stack these services. The manager computes the plan, and the leader carries it out.

    It is a conflict if another plan comes first. Then wait in line, or set ``Replaces``. A request
    whose services are as it wants them, and stay so, succeeds at once.
    """
    stack = call.params["name"]
    call = plans.for_plan(call, request.id)
    if begun := await plans.repeated_plan(call):
        return _repeated(call.backend.view(), stack, begun, await plans.report(call))
    request = await uploads.with_parts(call, request)
    view = call.backend.view()
    if request.seen is None:
        request = replace(request, seen=service_versions(view, stack))
    try:
        plans.require_turn(call, request.seen, replaces=request.replaces)
    except OutOfSequence:
        if passed := await _pass_the_line(call, request):
            return passed
        raise
    waiting = find_plan(view, stack, call.params["id"])
    jobs_run = [*plans.jobs_run_since(view, stack, waiting)] if waiting else []
    planned = await _plan(call, await _resolved(call, request), jobs_run)
    progress = await plans.begin_plan(call, planned.as_request(request))
    return BegunPlan(**asdict(planned.report), progress=progress)


async def _pass_the_line(call: ApiCall, request: DeployRequest) -> BegunPlan | None:
    """Succeed out of turn with a request that has nothing to do; None if it must wait."""
    stack = call.params["name"]
    seen = service_versions(call.backend.view(), stack)
    try:
        planned = await _plan(call, await _resolved(call, request), ())
    except InvalidInput:
        return None  # the plan that runs may yet remove the cause
    view = call.unfiltered.view()  # only that has the logins
    asked = replace(request, id=call.params["id"])
    is_current = seen == service_versions(call.backend.view(), stack)
    if not (is_current and may_pass(view, stack, asked, planned, call.backend.now())):
        return None
    return BegunPlan(**asdict(planned.report), progress=await plans.record_success(call))


async def preview_stack(call: ApiCall, request: PreviewRequest) -> PlanPreview:
    """The plan that would give a stack these services. Nothing is changed.

    Their secrets, configs and networks need not exist yet, so the specs are not fully checked.
    """
    stack = call.params["name"]
    require_own_stack(call.caller, stack)
    await plans.supported_view(call)
    request = await _resolved(call, await uploads.with_parts(call, request))
    planned = await _plan(call, request, ())
    steps = [PlanStep(service=name, action=StepAction.REMOVE) for name in planned.report.obsolete]
    for step in planned.steps:
        spec = (
            b""
            if step.spec is None
            else msgspec.msgpack.encode(planned.services[step.service].spec)
        )
        steps.append(PlanStep(service=step.service, action=step.action, spec=spec))
    # The caller's view, or a deployer could ask how full the networks of others are.
    require_addresses(call.backend.view(), steps, call.backend.now(), request.new_networks)
    report = replace(planned.report, steps=planned.with_differences())
    # Only the unfiltered view has the specs of a plan's steps.
    changes_nothing = _changes_nothing(call.unfiltered.view(), stack, request, planned)
    point = None
    if request.kind is PlanKind.DEPLOYMENT:
        specs = filter(None, (decode_spec(s.spec) for s in steps if s.action is StepAction.RUN))
        point = draft_point(call.unfiltered.view(), stack, "", specs, call.backend.now())
    return PlanPreview(
        **asdict(report),
        changes_nothing=changes_nothing,
        point=reports.describe(point) if point else None,
    )


async def plan_request(call: ApiCall, request: DeployRequest) -> PlanRequest:
    """The plan that a deployment would get now. Nothing is changed."""
    request = await uploads.with_parts(call, request)
    return (await _plan(call, await _resolved(call, request), ())).as_request(request)


async def _plan(call: ApiCall, wanted: WantedStack, jobs_run: Collection[str]) -> PlannedDeployment:
    stack = call.params["name"]
    view = call.backend.view()
    running = running_stack(view, stack)
    members = list(stack_services(view, stack))
    entries = await run_steps(services.list_entries(view, members, with_health=True))

    def plan() -> PlannedDeployment:
        existing = {each.details.spec.name: each for each in map(_editable, entries)}
        return plan_deployment(wanted, running, existing, jobs_run=jobs_run)

    if len(wanted.services) > _MANY_SERVICES:
        return await trio.to_thread.run_sync(plan)
    return plan()


def _editable(entry: Json) -> EditableService:
    document = msgspec.json.decode(entry)
    return Editable(msgspec.convert(document, ApiService), document)


# --- the request ----------------------------------------------------------------------------------


async def _resolved(call: ApiCall, wanted: _Wanted) -> _Wanted:
    """The request with specs in the form in which they are stored. Raises InvalidInput."""
    if wanted.kind not in _KINDS:
        raise InvalidInput(f"Kind: one of {', '.join(_KINDS)} is wanted, not {wanted.kind}")
    require_fitting_treatments(wanted)
    resolve = partial(_resolved_spec, call.backend.view(), call.params["name"])
    resolved = [replace(each, spec=await call.step(resolve, each.spec)) for each in wanted.services]
    if len({each.spec["Name"] for each in resolved}) < len(resolved):
        raise InvalidInput("Services: two services have the same name")
    if not resolved and wanted.prune and not wanted.spared:
        removal = advised_command(call.backend.view(), call.params["name"], "rm")
        raise InvalidInput(
            "Services: there is none, so Prune would remove the whole stack",
            advice=f"to remove it: {removal}",
        )
    left_out = [await call.step(resolve, spec) for spec in wanted.left_out]
    return replace(wanted, services=tuple(resolved), left_out=tuple(left_out))


def _resolved_spec(view: StoreView, stack: str, sent: Json) -> Json:
    """A spec with its defaults and the IDs of its networks and files, or it would always differ."""
    spec = bodies.convert(sent, ServiceSpec)
    if not spec.name or stack_of(spec) != stack or spec.task_template.container_spec is None:
        raise InvalidInput(
            f"Services: each spec needs a Name, a ContainerSpec and the label {STACK_LABEL}={stack}"
        )
    require_no_copy(view, spec, None)

    def with_id(attachment: NetworkAttachment) -> NetworkAttachment:
        network = view.network_by_name(attachment.target)
        return replace(attachment, target=network.id) if network else attachment

    resolved = normalize_spec(with_present_files(view, spec))
    networks = tuple(map(with_id, spec.task_template.networks))
    resolved = replace(resolved, task_template=replace(resolved.task_template, networks=networks))
    try:
        is_as_sent = comparable(_as_json(resolved)) == comparable(_as_json(typed(sent)))
    except msgspec.ValidationError:  # it has nulls, which Docker's API takes for absent fields
        is_as_sent = False
    return sent if is_as_sent else _as_json(resolved)


def _as_json(spec: object) -> Json:
    return msgspec.json.decode(msgspec.json.encode(spec))


# --- replies --------------------------------------------------------------------------------------


def _changes_nothing(
    view: StoreView, stack: str, wanted: WantedStack, planned: PlannedDeployment
) -> bool:
    """Whether a stack is as wanted once the plan that runs has taken all its steps.

    No work gives way to such a deployment, so a start, a removal and a new login count as changes.
    """
    running = running_plan(view, stack)
    coming = {step.service: step for step in running.pending()} if running else {}
    leaving = {name for name, step in coming.items() if step.action is StepAction.REMOVE}
    if (version := current(view, stack)) and version.state.is_open:
        leaving.update(version.obsolete)
    removed = (step.service for step in planned.steps if step.action is StepAction.REMOVE)
    if not leaving.issuperset((*removed, *planned.report.obsolete)):
        return False
    as_soon = turns.reached_as_soon(running, set(planned.services)) if running else ()
    if any(step.starts and step.service not in as_soon for step in planned.report.steps):
        return False
    if any(renews_login(view, step) for step in planned.steps if step.service not in coming):
        return False
    for asked in wanted.services:
        existing = planned.services[asked.spec["Name"]].existing
        step = coming.get(asked.spec["Name"])
        if spec := decode_spec(step.spec) if step else None:
            existing = _editable(msgspec.json.encode({"Spec": shapes.service_spec_to_json(spec)}))
        if existing is None:
            return False
        sent = _with_image_of(existing, asked.spec) if asked.keeps_image else asked.spec
        update = ServiceUpdate.treated(sent, existing, asked.treatment)
        if update._replace(reruns=False).changed is not None:
            return False
    return True


def _with_image_of(service: EditableService, sent: Json) -> Json:
    """A spec with the digest and the platforms of a service's image."""
    theirs = service.spec_json["TaskTemplate"]
    template = sent["TaskTemplate"]
    container = template["ContainerSpec"] | {"Image": service.details.spec.image}
    platforms = (theirs.get("Placement") or {}).get("Platforms") or []
    placement = (template.get("Placement") or {}) | {"Platforms": platforms}
    return sent | {"TaskTemplate": template | {"ContainerSpec": container, "Placement": placement}}


def _repeated(view: StoreView, stack: str, plan: Plan, progress: PlanProgress) -> BegunPlan:
    """The answer to a repeated request, from what is stored of its plan."""
    version = next((each for each in view.deployments.get(stack, ()) if each.id == plan.id), None)
    steps = tuple(
        PlannedStep(
            service=step.service,
            effect=_effect_of(step),
            action=step.action,
            after=step.after,
            starts=step.starts,
            migrations=step.stops_for,
        )
        for step in plan.steps
    )
    return BegunPlan(steps=steps, obsolete=version.obsolete if version else (), progress=progress)


def _effect_of(step: PlanStep) -> ServiceEffect:
    if step.action is StepAction.REMOVE:
        return ServiceEffect.REMOVE
    if not step.writes:
        return ServiceEffect.KEEP
    return ServiceEffect.UPDATE if step.service_id else ServiceEffect.CREATE


ROUTES: Final = (
    typed_route(DEPLOY_STACK, deploy_stack),
    typed_route(PREVIEW_STACK, preview_stack),
)
