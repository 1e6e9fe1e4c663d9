"""The routes for the grants of stacks, and the checks before a command of several requests.

The checks of each request are in :mod:`swarmlet.api.access`.
"""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from swarmlet.api.access import ownership, policy
from swarmlet.api.access.permissions import require_permission
from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.api.routes import failovers
from swarmlet.api.routing import OPERATE, routes, typed_reply, typed_route
from swarmlet.control.access import confinement, grant_changes, quota, verdict
from swarmlet.control.access.client_rights import FOREIGN_SERVICE
from swarmlet.control.access.denials import MAX_LISTED, Denial, StackScope
from swarmlet.control.access.ownership import StackObject, stack_objects
from swarmlet.control.access.pushes import push_denials
from swarmlet.control.stacks.rollback import with_present_files
from swarmlet.control.volumes.settings import require_backup_place
from swarmlet.errors import About, NotAllowed, NotFound
from swarmlet.features.base import Feature
from swarmlet.features.volumes.client import VolumeClient
from swarmlet.model.access.grants import CPUS, KINDS, MEMORY, VOLUME
from swarmlet.model.api import grants as declared
from swarmlet.model.api.grants import (
    ChangedGrants,
    Changes,
    DeniedSetting,
    GrantChange,
    GrantReport,
    GrantsQuery,
    PlannedStack,
    StackCheck,
)
from swarmlet.model.api_routes import Nothing
from swarmlet.model.https.routes import declared_routes
from swarmlet.model.images.store import ImageReference
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.networks import NetworkSpec
from swarmlet.model.objects import Network, Service, UpdateStatus
from swarmlet.model.specs import ConfigSpec, SecretSpec, ServiceSpec, stack_of
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.runtime.clock import Instant
from swarmlet.state.access import own_grants
from swarmlet.state.commands import PutGrants
from swarmlet.state.lookup import find_config, find_network, find_secret, find_service
from swarmlet.state.store import StoreView


async def list_grants(call: ApiCall, _: GrantsQuery) -> list[GrantReport]:
    """List the grants of stacks. For a quota, ``Used`` says how much of it is taken."""
    view = await fresh_view(call)
    whole = call.unfiltered.view()  # stacks that the caller does not see use a shared quota too
    return [
        GrantReport(
            stack=stack,
            kind=kind.name,
            value=value,
            used=quota.format_amount(kind, quota.stack_use(whole, stack, kind))
            if kind in {CPUS, MEMORY}
            else "",
        )
        for stack in sorted(view.grants)
        for kind in KINDS.values()
        for value in view.grants[stack].of(kind)
    ]


async def change_grants(call: ApiCall, body: GrantChange) -> ChangedGrants:
    """Change the grants of a stack: first remove some, then add others."""
    stack = call.params["name"]

    async def write() -> list[str]:
        view = await fresh_view(call)
        old = own_grants(view, stack)
        removed = old.values if body.remove_all else body.remove
        values = grant_changes.changed_values(view, stack, body.add, removed)
        if values == old.values:
            return []
        after = failovers.preview(call)
        after.change_grants(stack, values)
        lost = failovers.warnings(call, after)
        await call.backend.propose(PutGrants(stack=stack, values=values, expect=old.version))
        return lost

    lost = await retry_on_conflict(write)
    return ChangedGrants(warnings=(*grant_changes.warnings(call.backend.view(), stack), *lost))


async def check_stack(call: ApiCall) -> StackCheck:
    """Check whether the caller may deploy a stack, without changing anything."""
    if call.caller.is_admin:
        return StackCheck()
    body, stack = await call.body(PlannedStack), call.params["name"]
    await fresh_view(call)
    view = call.unfiltered.view()
    planned = [_planned(view, verdict.confine(view, spec)) for spec in body.services]
    with_ids = [replace(s, spec=with_present_files(view, s.spec)) for s in planned]
    denials = verdict.judge_writes(view, stack, with_ids)
    denials += (denial for service in planned for denial in _taken_denials(view, service))
    denials += (d.of(s.name) for s in body.services for d in policy.retention_denials(call, s))
    own = filter(None, map(call.backend.view().service_by_name, body.obsolete))
    denials += verdict.judge_removals(view, own)
    specs: list[NetworkSpec | SecretSpec | ConfigSpec] = [*body.secrets, *body.configs]
    specs += (spec for spec in body.networks if not call.backend.view().network_by_name(spec.name))
    for spec in specs:
        denials += (denial.of(spec.name) for denial in policy.object_denials(call, spec))
    scope = StackScope(view, stack)
    for image in body.images:
        denials += push_denials(scope, ImageReference.parse(image).repository)
    if denials:
        call.record_step("stack.deploy", stack, refused=True, details=(d.path for d in denials))
    else:
        for service in planned:
            require_backup_place(view, service.spec, service.previous_spec)
    return StackCheck(
        denials=tuple(DeniedSetting(d.path, d.reason, d.remedy) for d in denials[:MAX_LISTED]),
        denial_count=len(denials),
        services=tuple(service.spec for service in planned),
        warnings=tuple(w for s in body.services for w in confinement.alias_warnings(view, s)),
        limits="" if all(s.id for s in planned) else confinement.limits(view, stack),
    )


def _taken_denials(view: StoreView, service: Service) -> Iterator[Denial]:
    """Denials for the service's ports and routes that a service of another stack already uses."""

    def is_own(other: Service) -> bool:
        return stack_of(other.spec) == stack_of(service.spec)

    name, remedy = service.spec.name, "choose another, or ask an admin"
    for port in service.spec.ports:
        if (holder := view.publisher(port.key)) and not is_own(holder):
            yield Denial(name, f"{FOREIGN_SERVICE} has port {port.published_port}", remedy)
    for route in declared_routes(service.spec):
        for host in route.names:
            holder_id, _ = view.routes.of_host(host).get(route.path, ("", None))
            if (holder := view.service(holder_id)) and not is_own(holder):
                yield Denial(name, f"{FOREIGN_SERVICE} has the route {host}{route.path}", remedy)


def _planned(view: StoreView, spec: ServiceSpec) -> Service:
    """The service as during an update to ``spec``; new if no service in its stack has the name."""
    old = view.service_by_name(spec.name)
    if old is None or stack_of(old.spec) != stack_of(spec):
        return Service(id="", spec=spec)
    status = UpdateStatus(state=UpdateState.UPDATING, started_at=Instant(0))
    return Service(id=old.id, spec=spec, previous_spec=old.spec, update_status=status)


async def check_changes(call: ApiCall, changes: Changes) -> Nothing:
    """Check whether a deployer may make a set of changes, without making them."""
    await require_changes_allowed(call, changes)
    return Nothing()


async def require_changes_allowed(call: ApiCall, body: Changes) -> None:
    try:
        await _require_allowed(call, body)
    except (NotAllowed, NotFound) as exc:
        message = f"{exc.message}; nothing was changed"
        raise type(exc)(message, advice=exc.advice, about=exc.about) from exc


async def _require_allowed(call: ApiCall, body: Changes) -> None:
    if (caller := call.caller).is_admin:
        return
    listings = {}
    if body.volumes or body.stack_volumes:
        require_permission(caller, OPERATE)
        listings = (await VolumeClient(call.backend.nodes()).survey()).listings
    own, view = await fresh_view(call), call.unfiltered.view()
    for stack in body.stacks:
        ownership.require_own_stack(caller, stack)
    stored: list[StackObject] = [
        *(each for each in stack_objects(own) if each.spec.labels.get(STACK_LABEL) in body.stacks),
        *(find_service(own, name) for name in (*body.services, *body.replicas)),
        *(_find_network(own, name) for name in body.networks),
        *(find_secret(own, name) for name in body.secrets),
        *(find_config(own, name) for name in body.configs),
    ]
    for each in stored:
        if isinstance(each, Service):
            policy.require_changeable(call, each)
        else:
            ownership.require_removable(view, caller, each.id)
    scaled = [
        replace(old := find_service(own, name), spec=old.spec.with_replicas(count))
        for name, count in body.replicas.items()
    ]
    for stack in sorted({stack_of(service.spec) for service in scaled}):
        services = [service for service in scaled if stack_of(service.spec) == stack]
        policy.refuse(call, "scale these services", verdict.judge_writes(view, stack, services))
        # Each stack may fit into a shared quota alone, but not with the others.
        together = quota.quota_denials(StackScope(view, stack), scaled)
        policy.refuse(call, "scale these services", together)
    volumes = {(v.name, v.labels.get(STACK_LABEL, "")) for each in listings.values() for v in each}
    for name, label in sorted(volumes | {(name, "") for name in body.volumes}):
        if name in body.volumes or label in body.stack_volumes:
            ownership.require_own_volume(view, caller, name, label)
            ownership.require_unshared(view, caller, VOLUME, name)


def _find_network(view: StoreView, name: str) -> Network:
    if network := find_network(view, name):
        return network
    raise NotFound(f"network {name} not found", about=About("network", (name,)))


ROUTES: Final = routes(
    typed_route(declared.LIST, list_grants),
    typed_route(declared.CHANGE, change_grants),
    typed_reply(declared.CHECK_STACK, check_stack),
    typed_route(declared.CHECK_CHANGES, check_changes),
)

ACCESS: Final = Feature(routes=ROUTES)
