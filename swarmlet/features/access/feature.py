"""The routes for the grants of stacks, and the check of a whole stack before a deployment.

The checks of each request are in :mod:`swarmlet.api.access`.
"""

from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

from swarmlet.api.access import policy
from swarmlet.api.handler import ApiCall, ApiResponse, Json, fresh_view
from swarmlet.api.routing import ADMIN, DEPLOY, VIEW, routes
from swarmlet.control.access import grant_changes, quota, verdict
from swarmlet.control.access.client_rights import has_deployer
from swarmlet.control.access.denials import MAX_LISTED, Denial, StackScope
from swarmlet.control.access.pushes import push_denials
from swarmlet.control.admission import confine
from swarmlet.control.stacks.rollback import with_present_files
from swarmlet.features.base import Feature
from swarmlet.model.access.grants import CPUS, KINDS, MEMORY
from swarmlet.model.images.store import ImageReference
from swarmlet.model.networks import NetworkSpec
from swarmlet.model.objects import Service, UpdateState, UpdateStatus
from swarmlet.model.specs import ConfigSpec, SecretSpec, ServiceSpec
from swarmlet.model.stacks import stack_of
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.runtime.clock import Instant
from swarmlet.state.access import grants_of
from swarmlet.state.commands import PutGrants
from swarmlet.state.store import StoreView

#: The most objects of one kind in a stack that a deployer deploys.
_LIMITED: Final = msgspec.Meta(max_length=1000)


class GrantsBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A change of a stack's grants: values by the name of their kind."""

    add: dict[str, tuple[str, ...]] = {}
    remove: dict[str, tuple[str, ...]] = {}
    remove_all: bool = False


class StackCheckBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """All that a deployment would write, push and remove. Services refer to the rest by name."""

    services: Annotated[tuple[ServiceSpec, ...], _LIMITED] = ()
    networks: Annotated[tuple[NetworkSpec, ...], _LIMITED] = ()
    secrets: Annotated[tuple[SecretSpec, ...], _LIMITED] = ()
    configs: Annotated[tuple[ConfigSpec, ...], _LIMITED] = ()
    images: Annotated[tuple[str, ...], _LIMITED] = ()
    obsolete: Annotated[tuple[str, ...], _LIMITED] = ()


async def list_grants(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/grants``: the grants of stacks, with what is ``Used`` of each quota."""
    view = await fresh_view(call)
    return ApiResponse(
        [
            {
                "Stack": stack,
                "Kind": kind.name,
                "Value": value,
                "Used": quota.format_amount(kind, quota.stack_use(view, stack, kind))
                if kind in {CPUS, MEMORY}
                else "",
            }
            for stack in sorted(view.grants)
            for kind in KINDS.values()
            for value in view.grants[stack].of(kind)
        ]
    )


async def change_grants(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/stacks/{name}/grants``: remove grants, then add others."""
    body, stack = await call.body(GrantsBody), call.params["name"]

    async def write() -> None:
        view = await fresh_view(call)
        old = grants_of(view, stack)
        removed = old.values if body.remove_all else body.remove
        values = grant_changes.changed_values(view, stack, body.add, removed)
        if values != old.values:
            await call.backend.propose(PutGrants(stack=stack, values=values, expect=old.version))

    await retry_on_conflict(write)
    return ApiResponse({"Warnings": list(grant_changes.warnings(call.backend.view(), stack))})


async def check_stack(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/stacks/{name}/check``: the verdict on a deployment, without a write.

    ``Denials`` are the first of ``DenialCount``. ``Services`` has each spec as it would be stored.
    """
    if call.caller.is_admin:
        return ApiResponse({"Denials": [], "DenialCount": 0, "Services": await _admin_specs(call)})
    body, stack = await call.body(StackCheckBody), call.params["name"]
    await fresh_view(call)
    view = call.unfiltered.view()
    planned = [
        _planned(view, confine(view, spec, None, by_deployer=True)) for spec in body.services
    ]
    denials = verdict.judge_writes(view, stack, [_with_file_ids(view, s) for s in planned])
    own = filter(None, map(call.backend.view().service_by_name, body.obsolete))
    denials += verdict.judge_removals(view, own)
    specs: list[NetworkSpec | SecretSpec | ConfigSpec] = [*body.secrets, *body.configs]
    specs += (spec for spec in body.networks if not call.backend.view().network_by_name(spec.name))
    for spec in specs:
        denials += (denial.of(spec.name) for denial in policy.object_denials(call, spec))
    scope = StackScope(view, stack)
    for image in body.images:
        denials += push_denials(scope, ImageReference.parse(image).repository)
    return ApiResponse(
        {
            "Denials": list(map(_denial_to_json, denials[:MAX_LISTED])),
            "DenialCount": len(denials),
            "Services": [service.spec for service in planned],
        }
    )


async def _admin_specs(call: ApiCall) -> list[ServiceSpec]:
    """An admin's specs as they would be stored; none if the stack has no deployer."""
    view = await fresh_view(call)
    if not has_deployer(view, call.params["name"]):
        return []
    specs = (await call.body(StackCheckBody)).services
    return [confine(view, s, view.service_by_name(s.name), by_deployer=False) for s in specs]


def _planned(view: StoreView, spec: ServiceSpec) -> Service:
    """The service during its update to a spec. A service of another stack is left out of it."""
    old = view.service_by_name(spec.name)
    if old is None or stack_of(old.spec) != stack_of(spec):
        return Service(id="", spec=spec)
    status = UpdateStatus(state=UpdateState.UPDATING, started_at=Instant(0))
    return Service(id=old.id, spec=spec, previous_spec=old.spec, update_status=status)


def _with_file_ids(view: StoreView, service: Service) -> Service:
    """The service with the IDs of those of its secrets and configs that exist."""
    return replace(service, spec=with_present_files(view, service.spec))


def _denial_to_json(denial: Denial) -> Json:
    return {"Path": denial.path, "Reason": denial.reason, "Remedy": denial.remedy}


ROUTES: Final = routes(
    ("GET", "/swarmlet/grants", VIEW, list_grants),
    ("POST", "/swarmlet/stacks/{name}/grants", ADMIN, change_grants),
    ("POST", "/swarmlet/stacks/{name}/check", DEPLOY, check_stack),
)

ACCESS: Final = Feature(routes=ROUTES)
