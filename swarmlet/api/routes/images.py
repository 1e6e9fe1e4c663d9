"""Checks a service's image for platform support, pins its digest, and renews its registry login."""

from typing import Final
from urllib.parse import quote

import trio
from msgspec.structs import replace

from swarmlet.api.access import policy
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.control.images import logins
from swarmlet.control.images import store as images
from swarmlet.control.platforms import check_platform
from swarmlet.engine.core.dialect import EngineRequest
from swarmlet.errors import InvalidInput, SwarmletError, Unavailable
from swarmlet.model.defaults import runs_again
from swarmlet.model.images.store import FROM_STORE, HUB, ImageReference
from swarmlet.model.json_types import Json
from swarmlet.model.notices import NoticeCause, SpecNotice
from swarmlet.model.objects import Service
from swarmlet.model.specs import ServiceSpec
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.state import formats
from swarmlet.state.commands import PutService
from swarmlet.state.lookup import find_service

# Timeout in seconds for a registry to resolve a tag that is also cached. Clients wait five.
REGISTRY_PATIENCE: Final = 4.5


async def ask_registry(call: ApiCall, image: str) -> Json:
    """Fetch an image's descriptor from its registry with the caller's login.

    Raises SwarmletError.
    """
    auth = call.exchange.request.header(b"x-registry-auth")
    path = f"/distribution/{quote(image, safe='/:@')}/json"
    with trio.move_on_after(REGISTRY_PATIENCE):
        headers = {"X-Registry-Auth": auth} if auth else None
        return await call.engine.call(EngineRequest("GET", path, headers=headers))
    raise Unavailable(f"no answer within {REGISTRY_PATIENCE:g} s")


async def resolve_image(
    call: ApiCall, spec: ServiceSpec, old: Service | None
) -> tuple[ServiceSpec, list[SpecNotice]]:
    """The spec with a digest for a cached image whose registry fails, and warnings."""
    image, view = spec.template.container.image, call.backend.view()
    warnings: list[SpecNotice] = []
    before = old.spec.template.container.image if old else ""
    if view.images and image != before and (stored := view.images.resolve(image)):
        reference = ImageReference.parse(image)
        if stored.cached and not reference.digest:
            spec, warnings = await _pin_without_registry(call, spec, before, stored.digest)
        elif not stored.cached and reference.tag in stored.tags and reference.registry != HUB:
            text = f"image {reference.name}:{reference.tag}: {FROM_STORE}"
            warnings = [SpecNotice(text, NoticeCause.IMAGE_FROM_STORE)]
    return spec, warnings


async def _pin_without_registry(
    call: ApiCall, spec: ServiceSpec, before: str, cached_digest: str
) -> tuple[ServiceSpec, list[SpecNotice]]:
    """If the registry fails, pin an image tag to the service's current digest or a cached one."""
    image = spec.template.container.image
    reference, current = ImageReference.parse(image), ImageReference.parse(before)
    keeps_digest = bool(current.digest) and current._replace(digest="") == reference
    pinned = f"{image}@{current.digest if keeps_digest else cached_digest}"
    if images.image_source(call.backend.view(), pinned) is None:
        return spec, []
    try:
        await ask_registry(call, image)
    except SwarmletError as exc:
        reason = exc.message
    else:
        return spec, []
    effect = (
        "the service keeps its old digest"
        if keeps_digest
        else "the digest in the cluster's cache is used, which may be outdated"
    )
    template = spec.task_template
    container = replace(template.container, image=before if keeps_digest else pinned)
    spec = replace(spec, task_template=replace(template, container_spec=container))
    text = f"image {image} could not be accessed on a registry: {effect} ({reason})"
    return spec, [SpecNotice(text)]


async def preview_platform(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/services/check-platform``: check an image's platforms without a write."""
    spec = await call.body(ServiceSpec)
    view = await fresh_view(call)
    old = view.service_by_name(spec.name) if spec.name else None
    warnings = check_platform(view, spec, old, required=call.flag("requirePlatform"))
    return ApiResponse({"Warnings": warnings})


async def renew_login(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/services/{id}/login``: store ``X-Registry-Auth`` without an update."""
    await retry_on_conflict(lambda: _write_login(call))
    return ApiResponse(status=204)


async def _write_login(call: ApiCall) -> None:
    view = await fresh_view(call)
    service = find_service(view, call.params["id"])
    policy.require_changeable(call, service)
    if not (auth := call.exchange.request.header(b"x-registry-auth")):
        raise InvalidInput("this route needs the header X-Registry-Auth")
    if (renewed := logins.with_login(service, auth)) == service:
        return
    is_rerun = service.spec.is_job and runs_again(service.spec, service.spec)
    if is_rerun and view.format < formats.V0_3:
        raise formats.older_manager("would run the job again")
    await call.backend.propose(
        PutService(service=renewed, expect=service.version, keeps_execution=is_rerun)
    )
