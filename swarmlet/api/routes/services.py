"""``/services``: lists, inspects, creates, updates and removes services."""

from collections.abc import Iterator
from operator import attrgetter
from typing import Final
from weakref import WeakKeyDictionary

import msgspec
from msgspec.structs import replace

from swarmlet.api import streaming
from swarmlet.api.access import policy
from swarmlet.api.core import bodies, filters, json_stream, service_status, shapes
from swarmlet.api.core.versions import with_newer_fields
from swarmlet.api.handler import ApiCall, ApiResponse, Json, fresh_view, require_cluster
from swarmlet.api.routes import port_conflicts, service_history, service_images, service_routes
from swarmlet.api.routes.network_lookup import (
    RequestedNetworks,
    with_changed_networks,
    with_network_ids,
)
from swarmlet.api.routes.route_secrets import check_route_secrets
from swarmlet.control import (
    client_limits,
    fallback,
    logins,
    network_policies,
    route_notes,
    scaling_edits,
    schedules,
)
from swarmlet.control.platforms import check_platform
from swarmlet.control.release import without_promotion
from swarmlet.control.sidecars import admission
from swarmlet.control.updater import (
    MANUAL_ROLLBACK,
    in_progress,
    is_paused,
    previous_spec,
    with_new_spec,
    with_previous_spec,
)
from swarmlet.control.volumes.notes import service_risks, volume_warnings
from swarmlet.errors import FailedPrecondition, InvalidInput, NotAllowed, OutOfSequence
from swarmlet.model import constraints, host_access, viewer_socket
from swarmlet.model.ids import generate_name
from swarmlet.model.mount_changes import changed_volume_warnings
from swarmlet.model.objects import Author, JobStatus, Service
from swarmlet.model.publish_addresses import ADDRESS
from swarmlet.model.specs import ResourceRequirements, ServiceSpec
from swarmlet.model.validate.specs import (
    FieldProblem,
    raise_problems,
    service_change_problems,
    service_problems,
    service_warnings,
)
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.state import formats
from swarmlet.state.commands import DeleteService, PutService
from swarmlet.state.lookup import find_service
from swarmlet.state.store import StoreView

# Attempts of an update: the progress of a running update may conflict with the write.
_TRIES: Final = 3

# The Engine API's ``rollback`` value for the previous spec.
_PREVIOUS: Final = "previous"


# The API version that added swap limits for services.
_HAS_SWAP: Final = (1, 52)

# A cache of encoded list entries: many lists are read between two changes of a service.
_LIST_CACHE: Final = WeakKeyDictionary[Service, bytes]()


async def list_services(call: ApiCall) -> ApiResponse:
    """``GET /services``."""
    criteria = filters.parse_filters(call.query.get("filters", ""), filters.SERVICE_FILTERS)
    view = await fresh_view(call)
    entries = _list_entries(view, criteria, with_status=call.checked_flag("status"))
    return await streaming.respond_json(call, json_stream.json_array(entries))


def _list_entries(
    view: StoreView, criteria: filters.Filters, *, with_status: bool
) -> Iterator[Json | None]:
    for service in sorted(filters.filter_services(view, criteria), key=attrgetter("id")):
        encoded = _list_entry(service, view)
        if with_status:
            counts = yield from service_status.task_counts_to_json(service, view)
            status = msgspec.json.encode(counts)
            encoded = b'%s,"ServiceStatus":%s}' % (encoded.removesuffix(b"}"), status)
        yield msgspec.Raw(encoded)


def _list_entry(service: Service, view: StoreView) -> bytes:
    """A service's encoded JSON for ``GET /services``, cached until the service changes."""
    encoded = _LIST_CACHE.get(service)
    if encoded is None:
        encoded = _LIST_CACHE[service] = msgspec.json.encode(shapes.service_to_json(service, view))
    return encoded


async def inspect_service(call: ApiCall) -> ApiResponse:
    """``GET /services/{id}``; ``health=true``, a swarmlet extension, adds the service's health."""
    view = await fresh_view(call)
    service = find_service(view, call.params["id"])
    response = shapes.service_to_json(
        service, view, with_defaults=call.checked_flag("insertDefaults")
    )
    if call.flag("health"):
        detailed = call.query["health"] == "why"
        notes = await _live_notes(call, service) if detailed else ()
        response["Health"] = service_status.health_to_json(
            service,
            call.backend.view(),
            unfiltered=call.unfiltered.view(),
            detailed=detailed,
            live_notes=notes,
        )
        return await streaming.respond_json(call, json_stream.json_object(response))
    return ApiResponse(response)


async def _live_notes(call: ApiCall, service: Service) -> tuple[tuple[str, str], ...]:
    """The lines of ``service why`` about volume risks, and those from optional features."""
    risks = list(service_risks(call.backend.view(), service, call.backend.now()))
    return (*(("volume", line) for line in risks), *await call.backend.service_notes(service))


async def _admit_new(call: ApiCall, ident: str) -> tuple[ServiceSpec, list[str]]:
    """Validate the request for a new service; return the spec to store, and warnings."""
    backend = call.backend
    spec = _with_default_name(
        admission.without_default_network(await call.body(ServiceSpec)), ident, backend.view()
    )
    raise_problems(await call.step(spec_problems, spec))
    await call.step(_require_storable, backend.view(), spec)
    service_routes.require_supported(backend.view(), spec, None)
    network_policies.require_enforceable(backend.view(), spec, None)
    await check_route_secrets(call, spec)
    network_fields = await call.body(RequestedNetworks)
    spec = with_changed_networks(spec, network_fields, ServiceSpec(), backend.view())
    spec = await policy.admit(call, spec, None)
    admission.require_possible(call.unfiltered.view(), spec, None)
    await _require_privileges_allowed(call, spec)
    spec = await with_network_ids(call, without_promotion(spec))
    spec, image_warnings = await service_images.check_image(call, spec, None)
    spec, notices = await port_conflicts.resolve_port_conflicts(call.unfiltered, spec)
    notices += image_warnings
    submitted, spec = spec, scaling_edits.initial_spec(spec)
    notices += scaling_edits.edit_warnings(backend.view(), submitted, spec)
    return spec, notices


async def check_service(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/services/check``: validate a new service without creating it."""
    call.backend.view()  # fail first if this node is no manager
    spec, notices = await _admit_new(call, call.backend.new_id())
    return ApiResponse({"Warnings": [*await _warnings(call, spec, None), *notices]})


async def create_service(call: ApiCall) -> ApiResponse:
    """``POST /services/create``; with ``stopped=true``, a job does not run before its update."""
    backend = call.backend
    backend.view()  # fail first if this node is no manager
    ident = backend.new_id()
    spec, notices = await _admit_new(call, ident)
    service = Service(
        id=ident, spec=shapes.strip_client_defaults(spec), registry_auth=_registry_auth(call)
    )
    author = await service_history.identify_author(call)
    command = PutService(service=service, expect=0, author=author, deployment=_deployment(call))
    if spec.is_job and call.flag("stopped"):
        command = _as_stopped_job(call, command)
    await retry_on_conflict(lambda: policy.put_service(call, command))
    warnings = [*await _warnings(call, spec, None), *notices]
    extra = {"Warnings": warnings} if warnings else {}
    return ApiResponse({"ID": service.id, **extra}, 201)


def _as_stopped_job(call: ApiCall, command: PutService) -> PutService:
    if call.backend.view().format < formats.V0_3:
        raise FailedPrecondition(
            "a manager with an older release of swarmlet would run the job",
            advice="upgrade swarmlet on all managers, then try again",
        )
    status = JobStatus(began_at=call.backend.now(), is_stopped=True)
    return replace(
        command, service=replace(command.service, job_status=status), keeps_execution=True
    )


def _with_default_name(spec: ServiceSpec, ident: str, view: StoreView) -> ServiceSpec:
    """The spec with a generated name, if it has none."""
    if spec.name:
        return spec
    name = generate_name(ident)
    name_taken = view.service_by_name(name) is not None
    return replace(spec, name=f"{name}_{ident[:5]}" if name_taken else name)


async def update_service(call: ApiCall) -> ApiResponse:
    """``POST /services/{id}/update``: replace the whole spec, or roll back to an earlier one."""
    call.backend.view()  # fail first if this node is no manager
    version = call.object_version()
    rollback = _rollback(call)
    requested = admission.without_default_network(await call.body(ServiceSpec))
    author = await service_history.identify_author(call)
    return await retry_on_conflict(
        lambda: _write(call, version, requested, author, rollback), tries=_TRIES
    )


async def _write(
    call: ApiCall, version: int, requested: ServiceSpec, author: Author, rollback: str
) -> ApiResponse:
    """Validate and commit an update or rollback. Raises OutOfSequence on a concurrent write."""
    view = await fresh_view(call)
    service = _unedited_service(view, call.params["id"], version)
    policy.require_changeable(call, service)
    reason, notices = "", list[str]()
    if rollback:
        reason, changed = await _rolled_back(call, service, rollback)
        spec = changed.spec
        await _require_privileges_allowed(call, changed.spec)
        notices = await port_conflicts.check_rollback(call.backend, changed.spec, service)
        notices += check_platform(call.backend.view(), spec, service)
    else:
        body = await call.parsed_body()
        requested = await call.step(with_newer_fields, requested, service.spec, body, call.version)
        if call.version < _HAS_SWAP:
            requested = _with_swap(requested, service.spec)
        await _validate_update(call, service, requested)
        await check_route_secrets(call, requested, service.spec)
        network_fields = await call.body(RequestedNetworks)
        requested = with_changed_networks(
            requested, network_fields, service.spec, call.backend.view()
        )
        requested = await policy.admit(call, requested, service)
        await _require_privileges_allowed(call, requested)
        requested = await with_network_ids(call, requested)
        requested, image_warnings = await service_images.check_image(call, requested, service)
        requested, notices = await port_conflicts.resolve_port_conflicts(
            call.unfiltered, requested, service
        )
        notices += image_warnings
        view = call.backend.view()
        service = _unedited_service(view, service.id, version)  # it may have been autoscaled since
        spec, submitted = requested, shapes.strip_client_defaults(requested)
        submitted = await call.step(shapes.keep_unchanged_parts, submitted, service.spec)
        admission.require_possible(
            call.unfiltered.view(), replace(submitted, mode=spec.mode), service
        )
        stored, scaling = scaling_edits.edited_spec(service, submitted, call.backend.now())
        notices += scaling_edits.edit_warnings(view, submitted, stored, service.spec)
        changed = with_new_spec(service, stored, view, call.backend.now())
        changed = replace(
            changed, registry_auth=_auth_of_update(call, service, stored), scaling=scaling
        )
    if (auth := _registry_auth(call)) and logins.is_same_registry(requested, spec):
        changed = logins.with_login(changed, auth)
    await policy.put_service(
        call,
        PutService(
            service=changed,
            expect=service.version,
            author=author,
            reason=reason,
            deployment=_deployment(call),
        ),
    )
    notices += await call.step(_changed_volumes, service, changed.spec)
    return ApiResponse({"Warnings": [*await _warnings(call, spec, service.spec), *notices] or None})


async def _validate_update(call: ApiCall, service: Service, spec: ServiceSpec) -> None:
    """Raise InvalidInput for an invalid spec, FailedPrecondition if a manager cannot store it."""
    problems = await call.step(spec_problems, spec)
    problems = service_routes.without_old_problems(problems, call.backend.view(), service, spec)
    raise_problems(problems + service_change_problems(service.spec, spec))
    await call.step(_require_storable, call.backend.view(), spec)
    service_routes.require_supported(call.backend.view(), spec, service)
    network_policies.require_enforceable(call.backend.view(), spec, service.spec)


async def _rolled_back(call: ApiCall, service: Service, to: str) -> tuple[str, Service]:
    """The history message of a rollback, and the service with its earlier spec."""
    reason, revision_spec = _rollback_target(call.backend.view(), service, to)
    changed = with_previous_spec(service, call.backend.now(), revision_spec, reason)
    changed = replace(changed, spec=await policy.admit(call, changed.spec, service))
    admission.require_possible(call.unfiltered.view(), changed.spec, service)
    if revision_spec and not _may_keep_login(call, service.spec, changed.spec):
        changed = replace(changed, registry_auth="")
    return reason, fallback.with_fallback(call.backend.view(), service, changed, call.backend.now())


def _rollback_target(view: StoreView, service: Service, to: str) -> tuple[str, ServiceSpec | None]:
    """The history message and the target spec of a rollback; None means the previous spec."""
    if to == _PREVIOUS:
        return MANUAL_ROLLBACK, None
    spec = service_history.spec_at_version(view, service, int(to))
    return f"{MANUAL_ROLLBACK} to version {to}", spec


def _changed_volumes(service: Service, new: ServiceSpec) -> list[str]:
    """Warnings about volumes that differ between the new spec and the specs that tasks run."""
    in_use = [service.spec]
    if service.previous_spec and (in_progress(service) or is_paused(service)):
        in_use.append(service.previous_spec)
    return list(dict.fromkeys(text for old in in_use for text in changed_volume_warnings(old, new)))


def _unedited_service(view: StoreView, name: str, version: int) -> Service:
    """Find a service. Raises OutOfSequence if it was edited since the client read ``version``."""
    service = find_service(view, name)
    if (service.written or service.version) != version:
        raise OutOfSequence(f"service {service.spec.name}")
    return service


def _with_swap(requested: ServiceSpec, old: ServiceSpec) -> ServiceSpec:
    """The requested spec with the old swap settings, for clients whose API version lacks them."""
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


def _require_storable(view: StoreView, spec: ServiceSpec) -> None:
    """Raise FailedPrecondition for fields that managers of an older version would drop."""
    schedules.require_supported(view, spec)
    names = formats.dropped_fields(spec, view.format)
    if view.format < formats.V0_3 and ":" in spec.labels.get(ADDRESS.name, ""):
        names.append(f"an IPv6 address in {ADDRESS.name}")
    if view.format < formats.V0_3 and viewer_socket.is_requested(spec.template.container.labels):
        names.append(viewer_socket.LABEL.name)
    if names:
        raise FailedPrecondition(
            f"{', '.join(names)}: a manager with an older release of swarmlet cannot store this",
            advice="upgrade swarmlet on all managers, then try again",
        )


def spec_problems(spec: ServiceSpec) -> list[FieldProblem]:
    """All validation problems of a service spec, including its placement constraints."""
    texts = constraints.constraint_problems(spec.task_template.effective_placement.constraints)
    field = "TaskTemplate.Placement.Constraints"
    return service_problems(spec) + [FieldProblem(field, text) for text in texts]


async def _warnings(call: ApiCall, spec: ServiceSpec, old: ServiceSpec | None) -> list[str]:
    placement = spec.task_template.effective_placement
    ignored = await call.step(bodies.ignored_values, await call.parsed_body(), ServiceSpec)
    volume_notices = list(volume_warnings(call.backend.view(), spec))
    spec_warnings = await call.step(service_warnings, spec)
    spec_warnings += client_limits.warnings(call.backend.view(), spec)
    spec_warnings += network_policies.warnings(call.backend.view(), spec)
    spec_warnings += admission.warnings(
        call.backend.view(), spec, old, in_stack=bool(_deployment(call))
    )
    spec_warnings += route_notes.write_warnings(call.backend.view(), spec, old)
    return spec_warnings + constraints.preference_warnings(placement) + ignored + volume_notices


async def _require_privileges_allowed(call: ApiCall, spec: ServiceSpec) -> None:
    """Raise NotAllowed if a service requests host privileges that the cluster does not allow."""
    privileges = host_access.parse_host_access(spec.template.container.labels).privileged_labels
    if not privileges:
        return
    await fresh_view(call)
    if not host_access.is_allowed(require_cluster(call.backend).spec.labels):
        raise NotAllowed(
            f"service {spec.name} asks for {', '.join(privileges)}, which this swarm does not "
            "allow; swarmlet update --allow-privileged allows it to everybody who can create "
            "services"
        )


async def remove_service(call: ApiCall) -> ApiResponse:
    """``DELETE /services/{id}``."""
    service = find_service(await fresh_view(call), call.params["id"])
    author = await service_history.identify_author(call)
    policy.require_changeable(call, service)
    await call.backend.propose(
        DeleteService(id=service.id, author=author, deployment=_deployment(call))
    )
    return ApiResponse()


def _deployment(call: ApiCall) -> str:
    """The ID of the stack deployment that a write belongs to; "" if there is none."""
    return call.query.get("deployment", "")


def _rollback(call: ApiCall) -> str:
    """The ``rollback`` parameter: "previous", a version (a swarmlet extension), or "" for none."""
    value = call.query.get("rollback", "")
    if value in {"", "none"}:
        return ""
    if value != _PREVIOUS and not (value.isascii() and value.isdigit() and len(value) <= 20):
        raise InvalidInput(f"unrecognized rollback option {value}")
    return value


def _registry_auth(call: ApiCall) -> str:
    return call.exchange.request.header(b"x-registry-auth")


def _may_keep_login(call: ApiCall, old: ServiceSpec, new: ServiceSpec) -> bool:
    """Whether a stored login stays. A deployer must not have it sent to another registry."""
    return call.caller.is_admin or logins.is_same_registry(old, new)


def _auth_of_update(call: ApiCall, service: Service, spec: ServiceSpec) -> str:
    """The registry login after an update: from the request, or by ``registryAuthFrom``."""
    source = call.query.get("registryAuthFrom", "")
    if source not in {"", "spec", "previous-spec"}:
        raise InvalidInput(f"unsupported registryAuthFrom value: {source}")
    auth = _registry_auth(call)
    if auth:
        return auth
    if source != "previous-spec":
        return service.registry_auth if _may_keep_login(call, service.spec, spec) else ""
    previous = previous_spec(service)  # refuses a service that has none
    return service.previous_registry_auth if _may_keep_login(call, previous, spec) else ""
