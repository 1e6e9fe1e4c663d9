"""The steps that a service's spec passes: on create, update, rollback and a stack's rollback.

A feature adds one line: to :func:`admit`, or to :func:`swarmlet.control.admission.check` if it
needs only the state, or to :func:`warnings`.
"""

import re
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.api import https
from swarmlet.api.access import policy
from swarmlet.api.core import bodies, shapes
from swarmlet.api.core.versions import with_newer_fields
from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.api.routes import compose_projects, docker_deploys, images, port_conflicts
from swarmlet.api.routes.network_lookup import with_changed_networks, with_network_ids
from swarmlet.control import admission, allowed_clients, older_managers, planned_work, serving
from swarmlet.control.autoscaling import edits as scaling_edits
from swarmlet.control.https import route_notes
from swarmlet.control.loosening import loosened_in
from swarmlet.control.network_policies import records as network_policies
from swarmlet.control.recovery.progress import require_data
from swarmlet.control.releases.status import without_promotion
from swarmlet.control.running_jobs import way_out
from swarmlet.control.schedules import timing as schedules
from swarmlet.control.sidecars import admission as sidecars
from swarmlet.control.sidecars.admission import Planned
from swarmlet.control.stacks.rehearsals.rights import require_no_copy
from swarmlet.control.volumes import other_writers
from swarmlet.control.volumes.notes import volume_warnings
from swarmlet.control.volumes.settings import require_backup_place
from swarmlet.errors import FailedPrecondition, InvalidInput
from swarmlet.model import constraints
from swarmlet.model.field_errors import FieldProblem, raise_problems
from swarmlet.model.notices import SpecNotice
from swarmlet.model.objects import ScalingStatus, Service
from swarmlet.model.schedules.labels import TO_HAVE_NO_RUNS, loses_schedule
from swarmlet.model.service_guards import bypassed_guards
from swarmlet.model.sidecars import OF, main_name
from swarmlet.model.specs import ResourceRequirements, ServiceSpec, stack_of
from swarmlet.model.stack_dialect import service_command
from swarmlet.model.stack_plans import PlanKind
from swarmlet.model.validate.specs import (
    service_change_problems,
    service_problems,
    service_warnings,
)
from swarmlet.model.volumes.mount_changes import changed_volume_warnings
from swarmlet.model.volumes.writers import SHARES
from swarmlet.state.outcomes import is_known_to_serve
from swarmlet.state.plans import running_plan
from swarmlet.state.sidecars import main_of
from swarmlet.state.stopping import is_held, is_stopped, waits_for_job
from swarmlet.state.store import StoreView

# The API version that added swap limits for services.
_HAS_SWAP: Final = (1, 52)


class Admitted(NamedTuple):
    """A checked ``spec`` to store. ``requested`` still has the client's defaults and replicas."""

    spec: ServiceSpec
    requested: ServiceSpec
    warnings: list[SpecNotice]
    scaling: ScalingStatus | None = None
    is_restored: bool = False


async def admit(
    call: ApiCall,
    spec: ServiceSpec,
    old: Service | None,
    *,
    is_restored: bool = False,
    planned: Planned | None = None,
) -> Admitted:
    """Check and complete the spec that a service is to get. Raises SwarmletError.

    A spec that a rollback restores was validated when it was stored, perhaps by an older release.
    It skips validation and normalization, but not the checks of whether it may run today.
    """
    require_no_copy(call.backend.view(), spec, old)
    is_new = not is_restored
    warnings: list[SpecNotice] = []
    if is_new:
        spec = await call.step(_without_echoed_defaults, spec, old.spec) if old else spec
        spec, warnings = _with_group_labels(call, spec, old)
        spec = sidecars.without_default_network(spec)
        spec = await _with_unsent_fields(call, spec, old)
        spec = shapes.without_echoed_monitor(spec, old.spec) if old else spec
        await _validate(call, spec, old)
        await call.step(older_managers.check_service, call.backend.view(), spec)
        schedules.require_supported(call.backend.view(), spec)
        require_backup_place(call.backend.view(), spec, old.spec if old else None)
        https.require_supported(call.backend.view(), spec, old)
        network_policies.require_enforceable(call.backend.view(), spec, old.spec if old else None)
        # A deployment has checked its file, and writes a sidecar before its main service.
        if not call.query.get("deployment"):
            network_policies.require_closed_group(
                call.backend.view(), spec, old.spec if old else None
            )
        spec = await with_changed_networks(call, spec, old.spec if old else ServiceSpec())
        spec = spec if old else without_promotion(spec)
    warnings += map(SpecNotice, await _check_certificates(call, spec, old, is_restored=is_restored))
    warnings += map(SpecNotice, policy.warnings(call, spec, old))
    spec = await policy.admit(call, spec, old)
    if is_new:
        spec = await with_network_ids(call, spec)
        spec, notices = await images.resolve_image(call, spec, old)
        warnings += notices
        await compose_projects.check_service(call, spec, old)
        if SHARES.name in spec.labels:  # Docker's client gets what Swarm gives it
            before = old.spec if old else None
            other_writers.require_one_owner(call.unfiltered.view(), call.caller, spec, before)
        spec = docker_deploys.with_record(call, spec, old)
        spec = other_writers.as_storable(call.backend.view(), spec)
    moved, conflicts = await port_conflicts.resolve_port_conflicts(call.unfiltered, spec, old)
    requested = moved if is_new else spec
    if is_new:
        spec = await _normalized(call, requested, old)
    texts = await _check_state(call, replace(spec, mode=requested.mode), old, planned or {})
    warnings += map(SpecNotice, texts)
    admitted = Admitted(spec, requested, conflicts + warnings, is_restored=is_restored)
    return _with_replicas(call, admitted, old) if is_new else admitted


def admit_start(call: ApiCall, service: Service) -> None:
    """Check the start of a stopped service. Raises FailedPrecondition."""
    require_data(call.unfiltered.view(), service)


def require_free_volumes(call: ApiCall, service: Service, spec: ServiceSpec) -> None:
    """Check the spec with which a stopped service starts. Raises FailedPrecondition."""
    if SHARES.name in spec.labels:
        other_writers.require_free_for_start(call.unfiltered.view(), call.caller, service, spec)


def follows_main(sidecar: Service, main: Service, verb: str) -> FailedPrecondition:
    """The refusal to stop or start a sidecar alone."""
    return FailedPrecondition(
        f"{sidecar.spec.name} is a sidecar, which runs whenever {main.spec.name} does",
        advice=service_command(main.spec, verb),
    )


async def warnings(call: ApiCall, admitted: Admitted, old: Service | None) -> list[SpecNotice]:
    """All warnings for the response to a request that writes one service, after the write."""
    before = old.spec if old else None
    in_stack = bool(call.query.get("deployment"))
    return [
        *await request_warnings(call, admitted, old),
        *state_warnings(call.backend.view(), admitted.requested, before, in_stack=in_stack),
        *_writers_in_stack(call, admitted, before),
        *_loosened_guards(call, admitted, before),
        *_stays_stopped(call, old),
        *_may_be_undone(call, admitted.spec),
    ]


async def request_warnings(
    call: ApiCall, admitted: Admitted, old: Service | None
) -> list[SpecNotice]:
    """The warnings that follow from a request alone, whenever its service is written."""
    spec = admitted.requested
    ignored = await call.step(bodies.ignored_values, await call.parsed_body(), ServiceSpec)
    in_use = _specs_in_use(call.backend.view(), old) if old else []
    return [
        *await call.step(service_warnings, spec),
        *map(SpecNotice, bypassed_guards(old.spec if old else None, spec)),
        *map(SpecNotice, constraints.preference_warnings(spec.task_template.effective_placement)),
        *map(SpecNotice, ignored),
        *admitted.warnings,
        *_lost_schedule(call, old, spec),
        *(await call.step(_changed_volumes, in_use, admitted.spec) if in_use else ()),
    ]


def state_warnings(
    view: StoreView, spec: ServiceSpec, before: ServiceSpec | None, *, in_stack: bool
) -> list[SpecNotice]:
    """The warnings that depend on the cluster, once a service has been written."""
    updated = view.service_by_name(spec.name) if before else None
    return [
        *map(SpecNotice, allowed_clients.warnings(view, spec)),
        *map(SpecNotice, network_policies.warnings(view, spec)),
        *sidecars.warnings(view, spec, before, in_stack=in_stack),
        *map(SpecNotice, route_notes.write_warnings(view, spec)),
        *map(SpecNotice, route_notes.unreached_proxies(view, spec, before)),
        *volume_warnings(view, spec),
        *map(SpecNotice, other_writers.warnings(view, spec, before)),
        *map(SpecNotice, serving.warnings(view, spec, before)),
        *map(SpecNotice, planned_work.update_warnings(view, updated)),
    ]


def _writers_in_stack(
    call: ApiCall, admitted: Admitted, old: ServiceSpec | None
) -> list[SpecNotice]:
    spec = admitted.requested
    if call.query.get("deployment") or docker_deploys.is_deploying(call, spec):
        return []  # a file has given the volume to both
    return [*map(SpecNotice, other_writers.warnings_in_stack(call.backend.view(), spec, old))]


def _loosened_guards(
    call: ApiCall, admitted: Admitted, old: ServiceSpec | None
) -> list[SpecNotice]:
    found = loosened_in(call.backend.view(), [old] if old else [], [admitted.spec])
    if old and admitted.is_restored:
        found += route_notes.earlier_passwords(old, admitted.spec)
    # A guarded route may be on its way to a service that the deployment has yet to write.
    doubt = (
        ", unless the rest of the deployment changes that" if call.query.get("deployment") else ""
    )
    return [each.notice._replace(text=each.text + doubt) for each in found]


def _lost_schedule(call: ApiCall, old: Service | None, spec: ServiceSpec) -> list[SpecNotice]:
    if old is None or not loses_schedule(old.spec, spec):
        return []
    name = spec.name
    if not call.query.get("deployment") and is_stopped(call.backend.view(), old):
        return [SpecNotice(f"without its schedule, job {name} runs once when it is started")]
    text = f"without its schedule, job {name} runs at once ({way_out(name)}); {TO_HAVE_NO_RUNS}"
    return [SpecNotice(text)]


def _stays_stopped(call: ApiCall, old: Service | None) -> list[SpecNotice]:
    """Warn that an updated service stays stopped, unless a deployment is about to start it."""
    view = call.backend.view()
    if old is None or not is_stopped(view, old) or call.query.get("deployment"):
        return []
    if is_held(view, main_of(view, old) or old):
        return [SpecNotice(f"the recovery starts service {old.spec.name} once its data is back")]
    if waits_for_job(view, old):  # a start by hand would run the old program during a migration
        return [SpecNotice(f"service {old.spec.name} is stopped until a job ends")]
    start = service_command((main_of(view, old) or old).spec, "start")
    return [SpecNotice(f"service {old.spec.name} stays stopped until: {start}")]


def _may_be_undone(call: ApiCall, spec: ServiceSpec) -> list[SpecNotice]:
    """Warn if a running deployment has yet to write this service, and may undo the change.

    The deployment cannot warn itself, since it knows of no change after its handover.
    """
    stack = stack_of(spec)
    plan = running_plan(call.unfiltered.view(), stack)
    if plan is None or plan.kind is not PlanKind.DEPLOYMENT:
        return []
    if not any(step.writes and step.service == spec.name for step in plan.pending()):
        return []
    text = (
        f"a deployment has yet to write service {spec.name}, and may undo this change; "
        f"check it after: swarmlet work follow {stack}"
    )
    return [SpecNotice(text)]


def _with_group_labels(
    call: ApiCall, spec: ServiceSpec, old: Service | None
) -> tuple[ServiceSpec, list[SpecNotice]]:
    """Keep a sidecar's labels: other clients ignore ``network_mode``, or replace all labels."""
    knows_groups = re.match(r"swarmlet/(?!0\.[12]\.)", call.exchange.request.header(b"user-agent"))
    kept = spec if old is None or knows_groups else sidecars.in_same_group(spec, old.spec)
    if kept is spec:
        return spec, []
    warning = (
        f"service {spec.name} stays a sidecar of {main_name(kept)}, although the update lacks the "
        f"label; to take it out: swarmlet service update --label-rm {OF.name} {spec.name}"
    )
    return kept, [SpecNotice(warning)]


def _without_echoed_defaults(new: ServiceSpec, old: ServiceSpec) -> ServiceSpec:
    """Leave out the defaults that a client has read, and sends back to scale or restart a service.

    docker-py does that. They would make a new version of the stack, and fail its deployment.
    """

    def adjusted(spec: ServiceSpec) -> ServiceSpec:
        template = replace(spec.task_template, force_update=new.task_template.force_update)
        return replace(spec, mode=new.mode, task_template=template)

    if new.rollback_config is None or adjusted(old) == old:
        return new
    shown = bodies.convert(shapes.service_spec_to_json(old, with_defaults=True), ServiceSpec)
    return adjusted(old) if adjusted(shown) == new else new


async def _with_unsent_fields(call: ApiCall, spec: ServiceSpec, old: Service | None) -> ServiceSpec:
    """The spec with the stored values of fields that the client's API version lacks."""
    if old is None:
        return spec
    spec = await call.step(
        with_newer_fields, spec, old.spec, await call.parsed_body(), call.version
    )
    return _with_swap(spec, old.spec) if call.version < _HAS_SWAP else spec


def _with_swap(requested: ServiceSpec, old: ServiceSpec) -> ServiceSpec:
    old_resources = old.task_template.resources or ResourceRequirements()
    resources = requested.task_template.resources or ResourceRequirements()
    swap, swappiness = resources.swap_bytes, resources.memory_swappiness
    if swap is None and requested.task_template.limits.memory_bytes:
        swap = old_resources.swap_bytes
    if swappiness is None:
        swappiness = old_resources.memory_swappiness
    merged = replace(resources, swap_bytes=swap, memory_swappiness=swappiness)
    if merged == resources:
        return requested
    return replace(requested, task_template=replace(requested.task_template, resources=merged))


async def _validate(call: ApiCall, spec: ServiceSpec, old: Service | None) -> None:
    problems = await call.step(spec_problems, spec)
    if old is not None:
        problems = https.without_old_problems(problems, call.backend.view(), old, spec)
        problems += service_change_problems(old.spec, spec)
    raise_problems(problems)


def spec_problems(spec: ServiceSpec) -> list[FieldProblem]:
    """All validation problems of a service spec, including its placement constraints."""
    texts = constraints.constraint_problems(spec.task_template.effective_placement.constraints)
    field = "TaskTemplate.Placement.Constraints"
    return service_problems(spec) + [FieldProblem(field, text) for text in texts]


async def _check_certificates(
    call: ApiCall, spec: ServiceSpec, old: Service | None, *, is_restored: bool
) -> list[str]:
    """Check the routes' TLS setup. A rollback only warns: the current certificate still works."""
    try:
        https.require_orderable(call.backend.view(), spec, old.spec if old else None)
        await https.check_route_secrets(call, spec, old.spec if old else None)
    except InvalidInput as exc:
        if is_restored:
            return [exc.message]
        raise
    return []


async def _normalized(call: ApiCall, spec: ServiceSpec, old: Service | None) -> ServiceSpec:
    spec = shapes.strip_client_defaults(spec)
    return await call.step(shapes.keep_unchanged_parts, spec, old.spec) if old else spec


async def _check_state(
    call: ApiCall, spec: ServiceSpec, old: Service | None, planned: Planned
) -> list[str]:
    if admission.privileges(spec):
        await fresh_view(call)  # they may just have been allowed, or forbidden
    view = call.unfiltered.view()
    return admission.check(view, spec, old, planned, needs_node=call.flag("requirePlatform"))


def _with_replicas(call: ApiCall, admitted: Admitted, old: Service | None) -> Admitted:
    """Set the replica count. Runs last, since the autoscaler may change it during earlier steps."""
    view, wanted = call.backend.view(), admitted.spec
    if old is None:
        spec, scaling = scaling_edits.initial_spec(wanted), None
    else:
        old = view.service(old.id) or old
        spec, scaling = scaling_edits.edited_spec(old, wanted, call.backend.now())
    warnings = scaling_edits.edit_warnings(view, wanted, spec, old.spec if old else None)
    notices = [*admitted.warnings, *map(SpecNotice, warnings)]
    return admitted._replace(spec=spec, scaling=scaling, warnings=notices)


def _specs_in_use(view: StoreView, service: Service) -> list[ServiceSpec]:
    """The specs that a service's tasks may run."""
    has_old_tasks = service.has_open_update and not is_known_to_serve(view, service)
    if service.previous_spec and has_old_tasks:
        return [service.spec, service.previous_spec]
    return [service.spec]


def _changed_volumes(in_use: list[ServiceSpec], new: ServiceSpec) -> list[SpecNotice]:
    """Warnings about volumes that differ between the new spec and the specs that tasks run."""
    return list(dict.fromkeys(each for old in in_use for each in changed_volume_warnings(old, new)))
