"""Checks a service's image for platform support, pins its digest, and renews its registry login."""

from contextlib import suppress
from typing import Final
from urllib.parse import quote

import trio
from msgspec.structs import replace

from swarmlet.api.access import policy
from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.api.typed_requests import read_query
from swarmlet.control.images import logins, mirror, tags
from swarmlet.control.images import store as images
from swarmlet.control.platforms import candidate_platforms, check_platform
from swarmlet.engine.connection import FOREVER
from swarmlet.engine.core.dialect import EngineRequest
from swarmlet.errors import (
    EngineError,
    FailedPrecondition,
    InvalidInput,
    SwarmletError,
    Unavailable,
)
from swarmlet.model import capabilities
from swarmlet.model.api.service_checks import PlatformCheck, PlatformQuery
from swarmlet.model.api_routes import Nothing
from swarmlet.model.defaults import runs_again
from swarmlet.model.images.store import FROM_STORE, HUB, ImageReference, refuses_login
from swarmlet.model.json_types import Json
from swarmlet.model.naming import IMAGE_LABEL
from swarmlet.model.notices import NoticeCause, SpecNotice
from swarmlet.model.objects import Service, StoredImage
from swarmlet.model.specs import ServiceSpec
from swarmlet.runtime.backoff import retry_on_conflict
from swarmlet.state.commands import PutService
from swarmlet.state.lookup import find_service
from swarmlet.state.store import StoreView

# Timeout in seconds for a registry to resolve a tag that is also cached. Clients wait five.
REGISTRY_PATIENCE: Final = 4.5

_NOT_ACCESSED: Final = "could not be accessed on a registry"


async def ask_registry(
    call: ApiCall, image: str, *, login: str = "", patience: float = REGISTRY_PATIENCE
) -> Json:
    """Fetch an image's descriptor from its registry, with ``login`` or else the caller's.

    Raises SwarmletError.
    """
    auth = login or call.registry_auth
    path = f"/distribution/{quote(image, safe='/:@')}/json"
    with trio.move_on_after(patience):
        headers = {"X-Registry-Auth": auth} if auth else None
        request = EngineRequest("GET", path, headers=headers, read_timeout=FOREVER)
        return await call.engine.call(request)
    raise Unavailable(f"no answer within {patience:g} s")


async def resolve_image(
    call: ApiCall, spec: ServiceSpec, old: Service | None
) -> tuple[ServiceSpec, list[SpecNotice]]:
    """Pin a spec's tag to a known digest if its registry fails; return it with warnings.

    Raises FailedPrecondition if that tag may stand for a new release.
    """
    image, view = spec.template.container.image, call.backend.view()
    before = old.spec.template.container.image if old else ""
    if image == before:
        return spec, []
    reference, current = ImageReference.parse(image), ImageReference.parse(before)
    stored = view.images.resolve(image) if view.images else None
    if stored and not stored.cached:
        return spec, _pushed_image_warnings(view, spec, stored)
    if reference.digest:
        return spec, []
    is_cached = stored is not None and reference.registry in images.settings(view).cache
    is_same_tag = tags.has_same_tag(reference, current)
    login = stored_login(old, image)
    if old and current.digest and (is_same_tag or login):
        if not call.flag("unpinned"):
            return await _stay_pinned(call, spec, old, is_cached=is_cached)
    elif stored and is_cached:
        return await _pin_from_cache(call, spec, stored)
    return spec, _unpinned_warnings(call, spec, login)


def stored_login(service: Service | None, image: str) -> str:
    """The login of a service, if it is for the registry of this image; else ""."""
    if service is None:
        return ""
    own = ImageReference.parse(service.spec.template.container.image)
    return service.registry_auth if own.registry == ImageReference.parse(image).registry else ""


def _pushed_image_warnings(
    view: StoreView, spec: ServiceSpec, stored: StoredImage
) -> list[SpecNotice]:
    reference = ImageReference.parse(spec.template.container.image)
    name = f"{reference.name}:{reference.tag}".rstrip(":")
    warnings = []
    if reference.tag in stored.tags and reference.registry != HUB:
        warnings.append(SpecNotice(f"image {name}: {FROM_STORE}", NoticeCause.IMAGE_FROM_STORE))
    if builder := tags.foreign_builder(view, spec):
        warnings.append(SpecNotice(f"service {spec.name} gets {name} as stack {builder} built it"))
    return warnings


def _unpinned_warnings(call: ApiCall, spec: ServiceSpec, stored: str) -> list[SpecNotice]:
    has_login = bool(stored or call.registry_auth)
    if not has_login or not mirror.is_mirroring(call.backend.view()):
        return []
    text = (
        f"image {spec.template.container.image} has no digest, so the cluster keeps no copy: "
        "another node can run it only while its registry accepts this login"
    )
    return [SpecNotice(text)]


async def _stay_pinned(
    call: ApiCall, spec: ServiceSpec, old: Service, *, is_cached: bool
) -> tuple[ServiceSpec, list[SpecNotice]]:
    """Handle an update that names only a tag, for a service whose image has a digest.

    Docker's client sends it so if it could not ask the registry, and then reports success.
    """
    image, before = spec.template.container.image, old.spec.template.container.image
    reference = ImageReference.parse(image)
    login = stored_login(old, image)
    has_own_login = bool(call.registry_auth)
    try:
        await ask_registry(call, image)
    except SwarmletError as exc:
        reason = exc.message
        is_refused = isinstance(exc, EngineError) and refuses_login(reference, exc.status, reason)
    else:
        return spec, _unpinned_warnings(call, spec, login)  # the client wants no digest
    if has_own_login and is_refused:  # it would replace the login that the service has
        raise FailedPrecondition(f"{reference.registry} refuses your login for {image}: {reason}")
    if login and not has_own_login:
        with suppress(SwarmletError):
            answer = await ask_registry(call, image, login=login)
            return _with_image(spec, f"{image}@{answer['Descriptor']['digest']}", old), []
    if not tags.has_same_tag(reference, ImageReference.parse(before)):
        return spec, _unpinned_warnings(call, spec, login)
    if tags.carries_releases(call.backend.view(), old):
        raise FailedPrecondition(  # Docker's client shows no advice
            f"cannot find out which release {image} is now ({reason}); try again later, or keep "
            "the present images with stack deploy --resolve-image changed"
        )
    if not is_cached and spec.labels.get(IMAGE_LABEL) is None:
        return spec, []  # the nodes pull the tag, or have had it loaded
    text = f"image {image} {_NOT_ACCESSED}: the service keeps its old digest ({reason})"
    return _with_image(spec, before, old), [SpecNotice(text)]


async def _pin_from_cache(
    call: ApiCall, spec: ServiceSpec, cached: StoredImage
) -> tuple[ServiceSpec, list[SpecNotice]]:
    """If the registry fails, pin a tag to the digest that it has in the cache."""
    image = spec.template.container.image
    try:
        await ask_registry(call, image)
    except SwarmletError as exc:
        effect = "the digest in the cluster's cache is used, which may be outdated"
        text = f"image {image} {_NOT_ACCESSED}: {effect} ({exc.message})"
        return _with_image(spec, f"{image}@{cached.digest}"), [SpecNotice(text)]
    return spec, []


def _with_image(spec: ServiceSpec, image: str, old: Service | None = None) -> ServiceSpec:
    """A spec with another image. The image of ``old`` keeps its spelling and its platforms."""
    template = spec.task_template
    before = old.spec.template if old else None
    if before and ImageReference.parse(before.container.image) == ImageReference.parse(image):
        image = before.container.image
        if platforms := before.effective_placement.platforms:
            placement = replace(template.effective_placement, platforms=platforms)
            template = replace(template, placement=placement)
    container = replace(template.container, image=image)
    return replace(spec, task_template=replace(template, container_spec=container))


async def preview_platform(call: ApiCall, spec: ServiceSpec) -> PlatformCheck:
    """``POST /swarmlet/services/check-platform``: check an image's platforms without a write."""
    query = read_query(call, PlatformQuery)
    view = await fresh_view(call)
    old = view.service_by_name(spec.name) if spec.name else None
    warnings = check_platform(view, spec, old, required=query.require_platform)
    return PlatformCheck(warnings, candidate_platforms(view, spec))


async def renew_login(call: ApiCall, _: Nothing) -> Nothing:
    """Store ``X-Registry-Auth`` without an update."""
    await retry_on_conflict(lambda: _write_login(call))
    return Nothing()


async def _write_login(call: ApiCall) -> None:
    view = await fresh_view(call)
    service = find_service(view, call.params["id"])
    policy.require_changeable(call, service)
    if not (auth := call.registry_auth):
        raise InvalidInput("this route needs the header X-Registry-Auth")
    if (renewed := logins.with_login(service, auth)) == service:
        return
    is_rerun = service.spec.is_job and runs_again(service.spec, service.spec)
    if is_rerun:
        view.require(capabilities.JOB_EDITS)
    await call.backend.propose(
        PutService(service=renewed, expect=service.version, keeps_execution=is_rerun)
    )
