"""``/services``: lists, inspects, creates, updates, stops, starts and removes services."""

from collections.abc import Iterator
from operator import attrgetter
from typing import Final
from weakref import WeakKeyDictionary

import msgspec
from msgspec.structs import replace

from swarmlet.api import streaming
from swarmlet.api.access import policy
from swarmlet.api.core import filters, json_stream, service_status, shapes
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view, warning_headers
from swarmlet.api.routes import admission, docker_deploys, failovers, service_history
from swarmlet.control import fallback, service_notes
from swarmlet.control.images import logins
from swarmlet.control.running_jobs import runs_already
from swarmlet.control.updater import (
    MANUAL_ROLLBACK,
    previous_spec,
    status_of_new_sidecar,
    with_new_spec,
    with_previous_spec,
)
from swarmlet.control.volumes.other_writers import require_free_for_rollback
from swarmlet.errors import InvalidInput, NotFound, OutOfSequence
from swarmlet.model import capabilities
from swarmlet.model.api.services import NoRefusal, StartQuery
from swarmlet.model.api_routes import Nothing
from swarmlet.model.ids import generate_name
from swarmlet.model.json_types import Json
from swarmlet.model.kept_containers import restarted
from swarmlet.model.networks import NODE_LOCAL
from swarmlet.model.notices import WriteReply, texts_of
from swarmlet.model.objects import Author, JobStatus, Service
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import ServiceSpec
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.state.commands import DeleteService, PutService, SetStopped
from swarmlet.state.lookup import find_service, network_by_name
from swarmlet.state.sidecars import main_of
from swarmlet.state.stopping import is_held, is_stopped
from swarmlet.state.store import StoreView

# Attempts of an update: the progress of a running update may conflict with the write.
_TRIES: Final = 3

# The Engine API's ``rollback`` value for the previous spec.
_PREVIOUS: Final = "previous"

# A cache of encoded list entries: many lists are read between two changes of a service.
_LIST_CACHE: Final = WeakKeyDictionary[Service, bytes]()


async def list_services(call: ApiCall) -> ApiResponse:
    """``GET /services``; ``health=true`` adds the health of each, as for a single service.

    ``only=stopped`` and ``only=exposed`` (with a route or a port) shorten the list. They are no
    filters, because managers before 0.6 refuse an unknown filter, and ignore these.
    """
    criteria = filters.parse_filters(call.query.get("filters", ""), filters.SERVICE_FILTERS)
    view = await fresh_view(call)
    docker_deploys.note_listing(call, criteria)
    entries = list_entries(
        view,
        _narrowed(view, filters.filter_services(view, criteria), call.query.get("only", "")),
        with_status=call.checked_flag("status"),
        with_health=call.flag("health"),
    )
    return await streaming.respond_json(call, json_stream.json_array(entries))


def _narrowed(view: StoreView, services: list[Service], only: str) -> list[Service]:
    match only:
        case "stopped":
            return [service for service in services if is_stopped(view, service)]
        case "exposed":
            return [service for service in services if _is_exposed(view, service)]
        case _:
            return services


def _is_exposed(view: StoreView, service: Service) -> bool:
    return bool(service.ports or service.spec.ports or view.routes.of(service.id))


def list_entries(
    view: StoreView, services: list[Service], *, with_status: bool = False, with_health: bool
) -> Iterator[Json | None]:
    """Encode services for a list. Yields None between short steps."""
    for service in sorted(services, key=attrgetter("id")):
        encoded = _list_entry(service, view)
        if with_status:
            counts = yield from service_status.task_counts(service, view)
            encoded = _with_field(encoded, b"ServiceStatus", msgspec.json.encode(counts))
        if with_health:
            fragments = service_status.health_to_json(service, view, detailed=False)
            health = yield from json_stream.join_in_steps(fragments)
            encoded = _with_field(encoded, b"Health", health)
        yield msgspec.Raw(encoded)


def _with_field(encoded: bytes, name: bytes, value: bytes) -> bytes:
    return b'%s,"%s":%s}' % (encoded.removesuffix(b"}"), name, value)


def _list_entry(service: Service, view: StoreView) -> bytes:
    """A service's encoded JSON for ``GET /services``, cached until the service changes."""
    if is_stopped(view, service):  # that is not part of the service, so the cache would miss it
        return msgspec.json.encode(shapes.api_service(service, view))
    encoded = _LIST_CACHE.get(service)
    if encoded is None:
        encoded = _LIST_CACHE[service] = msgspec.json.encode(shapes.api_service(service, view))
    return encoded


async def inspect_service(call: ApiCall) -> ApiResponse:
    """``GET /services/{id}``; ``health=true``, a swarmlet extension, adds the service's health.

    ``health=why`` explains it. ``brief=true`` then leaves out the notes for which nodes are called.
    """
    view = await fresh_view(call)
    service = find_service(view, call.params["id"])
    response = shapes.api_service(service, view, with_defaults=call.checked_flag("insertDefaults"))
    if call.flag("health"):
        detailed = call.query["health"] == "why"
        notes = await _live_notes(call, service) if detailed and not call.flag("brief") else ()
        health = service_status.health_to_json(
            service,
            call.backend.view(),
            unfiltered=call.unfiltered.view(),
            detailed=detailed,
            live_notes=notes,
        )
        return await streaming.respond_json(call, json_stream.json_struct(response, health=health))
    return ApiResponse(response)


async def _live_notes(call: ApiCall, service: Service) -> tuple[tuple[str, str], ...]:
    timed = service_notes.timed_notes(call.backend.view(), service, call.backend.now())
    return (*timed, *await call.backend.service_notes(service))


async def check_service(call: ApiCall) -> WriteReply:
    """``POST /swarmlet/services/check``: validate a new service without creating it."""
    call.backend.view()  # fail first if this node is no manager
    admitted = await _admit_new(call, call.backend.new_id())
    warnings = await admission.warnings(call, admitted, None)
    return WriteReply(warnings=[]).with_notices(warnings)


async def create_service(call: ApiCall) -> ApiResponse:
    """``POST /services/create``; with ``stopped=true``, a job does not run before its update.

    With ``start=false``, any service is stopped from the beginning, as by :func:`stop_service`.
    """
    call.backend.view()  # fail first if this node is no manager
    ident = call.backend.new_id()
    admitted = await _admit_new(call, ident)
    service = Service(id=ident, spec=admitted.spec, registry_auth=call.registry_auth)
    status = status_of_new_sidecar(call.backend.view(), service, call.backend.now())
    service = replace(service, update_status=status)
    author = await service_history.identify_author(call)
    command = PutService(service=service, expect=0, author=author, deployment=_deployment(call))
    if service.spec.is_job and call.flag("stopped"):
        command = _as_stopped_job(call, command)
    if call.query.get("start") == "false":
        command = _as_stopped_service(call, command)
    lost = failovers.of_services(call, {service.spec.name: service.spec})
    await retry_on_conflict(lambda: policy.put_service(call, command))
    warnings = [*await admission.warnings(call, admitted, None), *lost]
    return ApiResponse(WriteReply(service.id).with_notices(warnings), 201)


def _as_stopped_job(call: ApiCall, command: PutService) -> PutService:
    call.backend.view().require(capabilities.STOPPED_JOBS)
    status = JobStatus(began_at=call.backend.now(), is_stopped=True)
    return replace(
        command, service=replace(command.service, job_status=status), keeps_execution=True
    )


def _as_stopped_service(call: ApiCall, command: PutService) -> PutService:
    call.backend.view().require(capabilities.IDLE_CREATION)
    # A sidecar runs whenever its main service does. Its own mark would outlast that one's start.
    return replace(command, is_stopped=not is_sidecar(command.service.spec))


async def _admit_new(call: ApiCall, ident: str) -> admission.Admitted:
    spec = await call.body(ServiceSpec)
    if not spec.name:
        name = generate_name(ident)
        is_taken = call.backend.view().service_by_name(name) is not None
        spec = replace(spec, name=f"{name}_{ident[:5]}" if is_taken else name)
    return await admission.admit(call, spec, None)


async def update_service(call: ApiCall) -> ApiResponse:
    """``POST /services/{id}/update``: replace the whole spec, or roll back to an earlier one."""
    call.backend.view()  # fail first if this node is no manager
    version = call.object_version()
    rollback = _rollback(call)
    requested = await call.body(ServiceSpec)
    author = await service_history.identify_author(call)
    return await retry_on_conflict(
        lambda: _write(call, version, requested, author, rollback), tries=_TRIES
    )


async def restart_service(call: ApiCall) -> None:
    """Give a service new tasks with its stored settings, also in place of those that have ended."""
    author = await service_history.identify_author(call)

    async def write() -> None:
        service = find_service(await fresh_view(call), call.params["id"])
        policy.require_changeable(call, service)
        admitted = await admission.admit(call, restarted(service.spec), service, is_restored=True)
        changed = with_new_spec(service, admitted.spec, call.backend.view(), call.backend.now())
        command = PutService(service=changed, expect=service.version, author=author)
        await policy.put_service(call, command)

    await retry_on_conflict(write, tries=_TRIES)


async def _write(
    call: ApiCall, version: int, requested: ServiceSpec, author: Author, rollback: str
) -> ApiResponse:
    """Validate and commit an update or rollback. Raises OutOfSequence on a concurrent write."""
    view = await fresh_view(call)
    service = _unedited_service(view, call.params["id"], version)
    policy.require_changeable(call, service)
    if rollback:
        reason, changed = _rolled_back(call, service, rollback)
        _require_networks(call.unfiltered.view(), changed.spec)
        require_free_for_rollback(call.backend.view(), service, changed.spec)
        admitted = await admission.admit(call, changed.spec, service, is_restored=True)
        changed = replace(changed, spec=admitted.spec)
        changed = fallback.with_fallback(call.backend.view(), service, changed, call.backend.now())
    else:
        reason, admitted = "", await admission.admit(call, requested, service)
        view = call.backend.view()
        service = _unedited_service(view, service.id, version)  # it may have been autoscaled since
        changed = replace(
            with_new_spec(service, admitted.spec, view, call.backend.now()),
            registry_auth=_auth_of_update(call, service, admitted.spec),
            scaling=admitted.scaling,
        )
    if (auth := call.registry_auth) and logins.is_same_registry(requested, admitted.spec):
        changed = logins.with_login(changed, auth)
    lost = failovers.of_services(call, {service.spec.name: changed.spec})
    await policy.put_service(
        call,
        PutService(
            service=changed,
            expect=service.version,
            author=author,
            reason=reason,
            deployment=_deployment(call),
            keeps_execution=not rollback and runs_already(view, service, changed.spec),
        ),
    )
    warnings = [*await admission.warnings(call, admitted, service), *lost]
    return ApiResponse(WriteReply(warnings=None).with_notices(warnings))


def _rolled_back(call: ApiCall, service: Service, to: str) -> tuple[str, Service]:
    """The history message of a rollback, and the service with its earlier spec."""
    if to == _PREVIOUS:
        return MANUAL_ROLLBACK, with_previous_spec(service, call.backend.now())
    reason = f"{MANUAL_ROLLBACK} to version {to}"
    spec = service_history.spec_at_version(call.backend.view(), service, int(to))
    changed = with_previous_spec(service, call.backend.now(), spec, reason)
    if not logins.keeps_login(service.spec, spec, by_deployer=not call.caller.is_admin):
        changed = replace(changed, registry_auth="")
    return reason, changed


def _require_networks(view: StoreView, restored: ServiceSpec) -> None:
    for target in (attachment.target for attachment in restored.effective_networks):
        if target not in NODE_LOCAL and network_by_name(view, target) is None:
            raise NotFound(
                f"the earlier version of {restored.name} has a network that was removed ({target})",
                advice=f"swarmlet service history {restored.name} shows what has changed; "
                "undo that with swarmlet service update",
            )


def _unedited_service(view: StoreView, name: str, version: int) -> Service:
    """Find a service. Raises OutOfSequence if it was edited since the client read ``version``."""
    service = find_service(view, name)
    if (service.written or service.version) != version:
        raise OutOfSequence(f"service {service.spec.name}")
    return service


async def stop_service(call: ApiCall, _: Nothing) -> Nothing:
    """End a service's tasks until it is started."""
    return await _set_stopped(call, stops=True)


async def start_service(call: ApiCall, query: StartQuery) -> Nothing:
    """Give a stopped service its tasks again.

    With ``force=true``, also without the data that a recovery could not bring back.
    """
    return await _set_stopped(call, stops=False, force=query.force)


async def check_start(call: ApiCall, _: Nothing) -> NoRefusal:
    """Check whether a stopped service could be started, without starting it."""
    admission.admit_start(call, find_service(await fresh_view(call), call.params["id"]))
    return NoRefusal()


async def _set_stopped(call: ApiCall, *, stops: bool, force: bool = False) -> Nothing:
    view = await fresh_view(call)
    service = find_service(view, call.params["id"])
    policy.require_changeable(call, service)
    # A recovery or a plan starts what it has stopped itself, so a user's stop is news then.
    is_temporary = is_held(view, service) or service.id in view.held_for_jobs
    if is_stopped(view, service) == stops and not (stops and is_temporary):
        return Nothing()
    view.require(capabilities.STOPPED_SERVICES)
    if main := main_of(view, service):
        raise admission.follows_main(service, main, "stop" if stops else "start")
    if not (stops or force):
        admission.admit_start(call, service)
    if not stops:
        admission.require_free_volumes(call, service, service.spec)
    await call.backend.propose(SetStopped(id=service.id, is_stopped=stops))
    return Nothing()


async def remove_service(call: ApiCall) -> ApiResponse:
    """``DELETE /services/{id}``."""
    service = find_service(await fresh_view(call), call.params["id"])
    author = await service_history.identify_author(call)
    policy.require_changeable(call, service)
    lost = texts_of(failovers.of_services(call, {service.spec.name: None}))
    await call.backend.propose(
        DeleteService(id=service.id, author=author, deployment=_deployment(call))
    )
    return ApiResponse(headers=warning_headers(lost))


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


def _auth_of_update(call: ApiCall, service: Service, spec: ServiceSpec) -> str:
    """The registry login after an update: from the request, or by ``registryAuthFrom``."""
    source = call.query.get("registryAuthFrom", "")
    if source not in {"", "spec", "previous-spec"}:
        raise InvalidInput(f"unsupported registryAuthFrom value: {source}")
    auth = call.registry_auth
    if auth:
        return auth
    if source != "previous-spec":
        old = service.spec
        stored = service.registry_auth
    else:
        old = previous_spec(service)  # refuses a service that has none
        stored = service.previous_registry_auth
    return stored if logins.keeps_login(old, spec, by_deployer=not call.caller.is_admin) else ""
