"""The API routes that look up an image's digest and volumes, and whether it is mirrored."""

import math
from contextlib import suppress
from typing import Final
from urllib.parse import quote

import msgspec
import trio

from swarmlet.api.access import policy
from swarmlet.api.handler import ApiCall, ApiResponse, error_response, fresh_view
from swarmlet.api.routes.images import REGISTRY_PATIENCE, ask_registry, stored_login
from swarmlet.api.typed_requests import read_query
from swarmlet.control.images import mirror, tags
from swarmlet.control.images import store as decisions
from swarmlet.errors import InvalidInput, SwarmletError, Unavailable
from swarmlet.features.images.messages import CheckMirrored, MirrorProgress
from swarmlet.features.images.node import NodeImages
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.api.image_lookups import (
    DIGEST_TIMEOUT,
    Answer,
    DeclaredVolumes,
    DeclaredVolumesQuery,
    Distribution,
    Lookup,
    LookupQuery,
    LookupReply,
    LookupRequest,
    ManifestDescriptor,
    ManifestPlatform,
    Question,
)
from swarmlet.model.api.images import MirrorQuery, MirrorReport, MissingCopies, TagUse
from swarmlet.model.api_routes import Nothing
from swarmlet.model.images.store import ImageReference
from swarmlet.model.json_types import Json
from swarmlet.model.naming import IMAGE_ID
from swarmlet.model.objects import StoredImage
from swarmlet.model.specs import stack_of
from swarmlet.rpc.nodes import for_each_node
from swarmlet.state.lookup import find_service
from swarmlet.state.store import StoreView

#: Seconds for each place that may have an image's configuration.
_CONFIG_PATIENCE: Final = 8.0

#: Seconds for the engine to pull an image whose configuration no such place has.
_PULL_PATIENCE: Final = 600.0


async def inspect_distribution(call: ApiCall) -> ApiResponse:
    """``GET /distribution/{name}/json``, which clients use to resolve a tag to a digest.

    An image pushed to the cluster takes precedence over a registry. A tag in the pull-through
    cache may be stale, so it is used only if its registry fails and the client passes ``cached``.
    With ``builtFor``, that stack gets no other stack's build. A request without a login can name
    a ``service``, whose stored login is then used.
    """
    name, deadline = call.params["name"], trio.current_time() + REGISTRY_PATIENCE
    query = read_query(call, LookupQuery)
    try:
        await fresh_view(call)
    except Unavailable:
        stored = None
    else:
        stored = await _inspect_stored(call, name, query)
    return ApiResponse(stored or await _inspect_in_registry(call, name, query, deadline))


async def _inspect_in_registry(
    call: ApiCall, name: str, query: LookupQuery, deadline: float
) -> Json:
    login = call.registry_auth or _login_of_service(call, name, query)
    # An admin's stock client waits for as long as the engine does.
    patience = math.inf if call.caller.is_admin else REGISTRY_PATIENCE
    answer = await ask_registry(call, name, login=login, patience=patience)
    with trio.move_on_at(deadline):
        return await _with_platform(call, name, answer, login)


def _login_of_service(call: ApiCall, name: str, query: LookupQuery) -> str:
    service = call.backend.view().service(query.service) if query.service else None
    if service is None:
        return ""
    policy.require_changeable(call, service)
    return stored_login(service, name)


async def _inspect_stored(call: ApiCall, name: str, query: LookupQuery) -> Json:
    view = call.backend.view()
    policy.require_image(call, name)
    if query.built_for and (kept := tags.kept_image(view, name, query.built_for)):
        return _describe(kept, "stack")
    image = view.images.resolve(name)
    if image is None or decisions.image_source(view, _pinned(name, image)) is None:
        return None
    if not image.cached or "@" in name:
        return _describe(image, "store")
    is_cached = ImageReference.parse(name).registry in decisions.settings(view).cache
    if not (is_cached and query.cached):
        return None
    try:
        return await ask_registry(call, name)
    except SwarmletError as exc:
        return _describe(image, "cache", exc.message)


def _describe(image: StoredImage, source: str, registry_error: str = "") -> Distribution:
    size = image.blobs[image.digest]
    return Distribution(
        descriptor=ManifestDescriptor(media_type=image.media_type, digest=image.digest, size=size),
        platforms=[ManifestPlatform(p.architecture, p.os) for p in image.platforms],
        source=source,
        registry_error=registry_error,
    )


def _pinned(name: str, image: StoredImage) -> str:
    return f"{name.partition('@')[0]}@{image.digest}"


async def _with_platform(call: ApiCall, name: str, answer: Json, login: str) -> Json:
    """Add the platform of a single OCI manifest, which engines leave out.

    Without it, the scheduler would take the image to fit every node.
    """
    digest = (answer.get("Descriptor") or {}).get("digest")
    if answer.get("Platforms") or not digest:
        return answer
    reference = ImageReference.parse(name)._replace(digest=digest)
    with suppress(SwarmletError):
        service = await call.backend.part(NodeImages).service()
        platform = await service.platform_of(reference, login)
        if platform and platform.architecture and platform.os:
            return answer | {"Platforms": [platform]}
    return answer


async def list_declared_volumes(call: ApiCall, query: DeclaredVolumesQuery) -> DeclaredVolumes:
    """The paths that an ``image`` declares with ``VOLUME``.

    ``Volumes`` is null if neither the store, its registry nor a node's engine shows the image,
    and ``Reason`` then says why. With ``pull``, this node's engine pulls it as a last resort.
    ``builtFor`` and ``service`` are those of the route that resolves a tag.
    """
    await fresh_view(call)
    return await _declared_volumes(call, query.image, query)


async def _declared_volumes(call: ApiCall, name: str, query: LookupQuery) -> DeclaredVolumes:
    reference = ImageReference.parse(name)
    if not reference.is_valid:
        raise InvalidInput("this route needs the name of an image")
    view = call.backend.view()
    policy.require_image(call, name)
    login = call.registry_auth or _login_of_service(call, name, query)
    stack = query.built_for
    stored = (tags.kept_image(view, name, stack) if stack else None) or view.images.resolve(name)
    images = call.backend.part(NodeImages)
    # Else Docker Hub would be asked for a repository called sha256, with the ID as its tag.
    is_id = bool(IMAGE_ID.fullmatch(name))
    reason = f"no answer within {_CONFIG_PATIENCE:g} s"
    with trio.move_on_after(_CONFIG_PATIENCE):
        try:
            service = await images.service()
            # As for a task: a copy under a mere tag may be outdated.
            if stored and (reference.digest or not stored.cached):
                return DeclaredVolumes(volumes=await service.volumes_in_store(stored))
            if not (query.local or is_id):
                return DeclaredVolumes(volumes=await service.volumes_in_registry(reference, login))
            reason = "no node has the image"
        except SwarmletError as exc:
            reason = exc.message
    if (volumes := await _volumes_in_engines(call, name)) is not None:
        return DeclaredVolumes(volumes=volumes)
    # A registry's image with the name of a pushed one would be a stranger's.
    is_pushed = stored is not None and not stored.cached
    if query.pull and not (is_pushed or is_id):
        return await _volumes_after_pull(images, name, login)
    return DeclaredVolumes(volumes=None, reason=reason)


async def _volumes_after_pull(images: NodeImages, name: str, login: str) -> DeclaredVolumes:
    """Have the engine pull an image, and read its ``VOLUME`` paths.

    The engine may reach a registry that this daemon does not, as through a proxy of its own.
    """
    reason = f"the pull has not ended within {_PULL_PATIENCE:g} s"
    with trio.move_on_after(_PULL_PATIENCE):
        try:
            config = (await images.puller.describe(name, login)).get("Config") or {}
            return DeclaredVolumes(volumes=sorted(config.get("Volumes") or ()))
        except SwarmletError as exc:
            reason = exc.message
    return DeclaredVolumes(volumes=None, reason=reason)


async def _volumes_in_engines(call: ApiCall, name: str) -> list[str] | None:
    """The ``VOLUME`` paths of an image that was loaded or pulled on any nodes; else None."""
    view = call.unfiltered.view()
    path = f"/images/{quote(name, safe='/:@')}/json"
    configs: list[Json] = []

    async def ask(node_id: str) -> None:
        with suppress(SwarmletError):
            engine = await call.unfiltered.engine_of(node_id)
            response = await engine.request("GET", path, seconds=_CONFIG_PATIENCE)
            configs.append(msgspec.json.decode(response.body).get("Config") or {})

    # A digest names the same image on all nodes. Under a tag, each may have another one.
    if ImageReference.parse(name).digest and (node_id := _node_running(view, name)):
        await ask(node_id)
    if not configs:
        await for_each_node([n.id for n in view.nodes() if n.id not in view.down_nodes()], ask)
    if not configs:
        return None
    return sorted({volume for config in configs for volume in config.get("Volumes") or ()})


def _node_running(view: StoreView, image: str) -> str:
    """The ID of any live node with a serving task of an image; "" if there is none."""
    tasks = (t for t in view.tasks() if t.serves and t.spec.container.image == image)
    return next((task.node_id for task in tasks if task.node_id not in view.down_nodes()), "")


async def look_up_several(call: ApiCall, request: LookupRequest) -> LookupReply:
    """The digests, or the ``VOLUME`` paths, of several images."""
    await fresh_view(call)
    answers: dict[int, Answer] = {}

    async def answer(number: int, lookup: Lookup) -> None:
        part = call.for_part(None, {}, lookup.login)
        find = _digest_in_time if request.question is Question.DIGEST else _declared_volumes
        try:
            response = ApiResponse(await find(part, lookup.image, lookup.query))
        except SwarmletError as error:
            response = error_response(error)
        answers[number] = Answer(response.status, response.body)

    async with trio.open_nursery() as nursery:
        for number, lookup in enumerate(request.lookups):
            nursery.start_soon(answer, number, lookup)
    return LookupReply(tuple(answers[number] for number in sorted(answers)))


async def _digest_in_time(call: ApiCall, name: str, query: LookupQuery) -> Json:
    """Look up an image's digest within a time limit.

    Raises Unavailable after that, so that a silent registry does not hold back the answers of the
    others.
    """
    deadline = trio.current_time() + REGISTRY_PATIENCE
    with trio.move_on_after(DIGEST_TIMEOUT):
        stored = await _inspect_stored(call, name, query)
        return stored or await _inspect_in_registry(call, name, query, deadline)
    raise Unavailable(f"no answer within {DIGEST_TIMEOUT:g} s")


async def inspect_tag(call: ApiCall, _: Nothing) -> TagUse:
    """Whether a service's image tag is expected to move to new releases, like ``latest``."""
    view = await fresh_view(call)
    service = find_service(view, call.params["id"])
    return TagUse(carries_releases=tags.carries_releases(view, service))


async def check_mirrored(call: ApiCall, query: MirrorQuery) -> MirrorReport:
    """The services whose images lack copies in the store.

    ``stack`` or ``service`` (an ID) selects services. ``wait`` makes it a long poll, and ``retry``
    first repeats the downloads that have failed.
    """
    view = await fresh_view(call)
    services = [
        service
        for service in view.services()
        if query.stack in {None, stack_of(service.spec)} and query.service in {None, service.id}
    ]
    names = {s.id: s.spec.name for s in services if mirror.is_mirrored(view, s)}
    reasons = {s.spec.name: mirror.NO_DIGEST for s in services if mirror.lacks_digest(view, s)}
    progress = MirrorProgress()
    if names:
        retries = query.retry and call.caller.role is not ClientRole.VIEWER
        request = CheckMirrored(tuple(names), waits=query.wait, retries=retries)
        progress = await call.backend.part(NodeImages).check_mirrored(request)
    reasons |= {names[ident]: reason for ident, reason in progress.problems.items()}
    problems = tuple(MissingCopies(name, reason) for name, reason in reasons.items())
    return MirrorReport(progress.pending, problems)
