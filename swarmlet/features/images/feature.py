"""The routes of the cluster's image store, and the engine routes that it intercepts."""

from __future__ import annotations

import os
import socket
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from swarmlet.api import streaming
from swarmlet.api.access import policy
from swarmlet.api.access.permissions import require_permission
from swarmlet.api.core import json_stream
from swarmlet.api.core.shapes import rfc3339
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.api.routes import nodes
from swarmlet.api.routing import (
    ADMIN,
    DEPLOY,
    OPERATE,
    routes,
    typed_route,
)
from swarmlet.control.images import holders as image_holders
from swarmlet.control.images import store as decisions
from swarmlet.errors import InvalidInput, NotAllowed, SwarmletError, Unavailable
from swarmlet.features.base import Feature
from swarmlet.features.images import lookups, messages, pruning
from swarmlet.features.images.node import NodeImages
from swarmlet.model.api.image_lookups import DECLARED_VOLUMES, LOOK_UP
from swarmlet.model.api.images import (
    CHECK_MIRRORED,
    CONNECT_TO_STORE,
    LIST_IMAGES,
    PRUNE_STORE,
    REMOVE_IMAGE,
    SHOW_TAG_USE,
    STORE_LOGIN,
    STORE_USAGE,
    SWEEP_STORE,
    ImageHolder,
    ImageRemoval,
    ListedImage,
    PrunedImages,
    StoreLogin,
    StorePruneQuery,
    StoreSweep,
    StoreUsage,
)
from swarmlet.model.api.nodes import IMAGE_COPIES, IMAGE_LOSSES
from swarmlet.model.api_routes import Nothing
from swarmlet.model.images.store import STORE_ADDRESSES, STORE_USER, ImageReference
from swarmlet.model.node_reports import ImageCopies, ImageLoss
from swarmlet.model.notices import WriteReply
from swarmlet.model.objects import Node, StoredImage
from swarmlet.model.specs import Role
from swarmlet.runtime.pacing import run_steps
from swarmlet.runtime.splice import splice
from swarmlet.state import lookup
from swarmlet.state.store import StoreView

if TYPE_CHECKING:
    from swarmlet.features.images.service import ImageService

#: Timeout in seconds for copying a node's images before its forced removal. Clients wait 60 s.
REMOVAL_TIMEOUT: Final = 45.0

#: Idle seconds after which a prune deletes an unfinished push.
ABANDONED_AFTER: Final = 60.0


async def _store(call: ApiCall) -> ImageService:
    return await call.backend.part(NodeImages).service()


def _running_store(call: ApiCall) -> ImageService | None:
    with suppress(Unavailable):
        return call.backend.part(NodeImages).running
    return None


# --- the engine's routes ------------------------------------------------------------------------


async def add_store_login(call: ApiCall) -> None:
    """Add the login to an engine's push or pull if the image is in this node's store."""
    image = call.params.get("name") or call.query.get("fromImage", "")
    address, request = image.partition("/")[0], call.exchange.request
    if address not in STORE_ADDRESSES or call.backend.local_state().state != "active":
        return
    service = await _store(call)
    if service.address.partition(":")[2] == address.partition(":")[2]:  # else it is not ours
        header = b"x-registry-auth"
        others = [pair for pair in request.headers if pair[0] != header]
        request.headers = [*others, (header, service.registry_auth.encode())]


# --- this node's store --------------------------------------------------------------------------


async def get_login(call: ApiCall, _: Nothing) -> StoreLogin:
    """Start this node's store, and return its credentials."""
    service = await _store(call)
    return StoreLogin(
        address=service.address,
        username=STORE_USER,
        password=service.password,
        engine_socket=str(service.engine.socket_path),
    )


async def connect(call: ApiCall, _: Nothing) -> ApiResponse:
    """Turn this connection into one to the image store."""
    service = await _store(call)
    if not call.exchange.request.upgrade:
        raise InvalidInput("this route needs the headers Connection: Upgrade and Upgrade: tcp")
    await call.raw_body()

    def require(action: str, name: str) -> None:
        try:
            if action == messages.READ:
                _require_readable(call, name)
            else:
                require_permission(call.caller, OPERATE if action == "image.remove" else DEPLOY)
                policy.require_repository(call, name)
        except NotAllowed:
            call.record_step(action, name, refused=True)
            raise

    callbacks = require, call.record_step
    if not call.caller.is_admin:
        await fresh_view(call)
    client = await call.exchange.hijack(101, [(b"Connection", b"Upgrade"), (b"Upgrade", b"tcp")])
    if isinstance(plain := call.exchange.connection, trio.SocketStream):
        await service.serve_client(socket.socket(fileno=os.dup(plain.socket.fileno())), *callbacks)
        return ApiResponse(status=101)
    near, far = socket.socketpair()
    with trio.socket.from_stdlib_socket(near) as own:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(service.serve_client, far, *callbacks)
            await splice(client, trio.SocketStream(own))
            nursery.cancel_scope.cancel()
    return ApiResponse(status=101)


def _require_readable(call: ApiCall, digest: str) -> None:
    """Refuse a deployer the manifest of another stack's private image, which names its layers."""
    if call.caller.is_admin:
        return
    same = [image for image in call.backend.view().images.ordered() if image.digest == digest]
    if same and not any(_is_open_to_caller(call, image) for image in same):
        raise NotAllowed(f"{digest} was copied with the registry login of another stack")


def _is_open_to_caller(call: ApiCall, image: StoredImage) -> bool:
    return not image.open_to or any(map(call.caller.has_stack, image.open_to))


async def get_usage(call: ApiCall, _: Nothing) -> StoreUsage:
    """The size of this node's store, in bytes."""
    service = _running_store(call)
    return StoreUsage(size=await service.disk_usage() if service else 0)


async def sweep(call: ApiCall, _: Nothing) -> StoreSweep:
    """Delete the blobs that this node need not keep."""
    if (service := _running_store(call)) is None:
        return StoreSweep(space_reclaimed=0)
    before = await service.disk_usage()
    await service.sweep(lease_life=ABANDONED_AFTER)
    return StoreSweep(space_reclaimed=max(before - await service.disk_usage(), 0))


# --- the catalog --------------------------------------------------------------------------------


async def list_images(call: ApiCall, _: Nothing) -> ApiResponse:
    """The visible images; a multi-platform image is listed once."""
    view = await fresh_view(call)
    users: dict[str, set[str]] = {}
    for image_id, service in await run_steps(decisions.image_users(view)):
        users.setdefault(image_id, set()).add(service)
    images = view.images.ordered()
    parts = decisions.index_parts(images) - users.keys()
    listed = [image for image in images if image.tags or image.id not in parts]
    uses = Counter(digest for image in listed for digest in image.blobs)
    if not call.caller.sees_all_stacks:
        own = policy.own_repositories(call, {image.repository for image in listed})
        listed = [image for image in listed if image.id in users or image.repository in own]
        listed = [image for image in listed if _is_open_to_caller(call, image)]
    entries = (_listed_image(view, image, users.get(image.id, set()), uses) for image in listed)
    return await streaming.respond_json(call, json_stream.json_array(entries))


def _listed_image(
    view: StoreView, image: StoredImage, services: set[str], uses: Counter[str]
) -> ListedImage:
    """Build an image's entry for the list. ``uses`` counts the images that have each blob."""
    live = decisions.live_holders(view, image)
    return ListedImage(
        repository=image.repository,
        digest=image.digest,
        tags=image.tags,
        size=sum(image.blobs.values()),
        platforms=tuple(f"{platform.os}/{platform.architecture}" for platform in image.platforms),
        pushed_at=rfc3339(image.updated_at),
        cached=image.cached,
        wanted_copies=decisions.wanted_copies(view),
        nodes=tuple(
            ImageHolder(id=node.id, hostname=node.hostname, up=node.id in live)
            for node in map(view.node, image.holders)
            if node
        ),
        services=tuple(sorted(services)),
        unique_size=sum(size for digest, size in image.blobs.items() if uses[digest] == 1),
    )


async def remove_image(call: ApiCall, _: Nothing) -> ImageRemoval | ApiResponse:
    """Remove an image, unless services (``KeptFor``) use it."""
    await fresh_view(call)
    reference = ImageReference.parse(call.params["name"])
    catalog = (await _store(call)).catalog()
    users = await catalog.remove(reference.repository, reference.digest or reference.tag)
    return ImageRemoval(kept_for=tuple(users)) if users else ApiResponse(status=204)


async def prune_images(call: ApiCall, query: StorePruneQuery) -> PrunedImages:
    """Remove unused images; tagged ones only with ``all``."""
    deleted: list[str] = []
    if call.backend.view().images:
        catalog = (await _store(call)).catalog()
        deleted = await catalog.prune(tagged=query.all)
    return PrunedImages(images_deleted=tuple(deleted))


# --- drain and removal of nodes -----------------------------------------------------------------


async def await_hand_over(call: ApiCall, _: Nothing) -> ImageCopies:
    """Wait for a drained node's images to be copied."""
    view = await fresh_view(call)
    node = lookup.find_node(view, call.params["id"])
    pending, problem = False, ""
    if any(node.id in image.holders for image in view.images.ordered()):
        try:
            progress = await (await _store(call)).await_hand_over(node.id)
            pending, problem = progress.pending, progress.problem
        except Unavailable as exc:  # for example from a leader with an older version
            if lost := image_holders.last_copies(view := call.backend.view(), node.id):
                problem = f"{image_holders.describe_loss(view, node.id, lost)}: {exc.message}"
    failed = bool(problem) and any(other.schedulable for other in call.backend.view().nodes())
    return ImageCopies(pending, problem, failed)


async def list_losses(call: ApiCall, _: Nothing) -> list[ImageLoss]:
    """The pushed images that no other node has."""
    node = lookup.find_node(view := await fresh_view(call), call.params["id"])
    lost = image_holders.last_copies(view, node.id)
    message = image_holders.describe_loss(view, node.id, lost)
    return [ImageLoss(message)] if lost else []


async def remove_node(call: ApiCall) -> ApiResponse:
    """``DELETE /nodes/{id}``: the core route, but a forced removal first copies images away."""
    node = lookup.find_node(await fresh_view(call), call.params["id"])
    warnings = await _hand_over(call, node) if call.flag("force") else []
    by_id = replace(call, params={"id": node.id})  # its name may change meanwhile
    response = await nodes.remove_node(by_id)
    return replace(response, body=WriteReply(warnings=warnings) if warnings else None)


async def _hand_over(call: ApiCall, node: Node) -> list[str]:
    """Copy the images of a worker that is being removed to other nodes. Returns warnings."""
    view = call.backend.view()
    if node.role is Role.MANAGER or not any(node.id in i.holders for i in view.images.ordered()):
        return []
    if node.id not in view.down_nodes():
        with suppress(SwarmletError):
            await (await _store(call)).hand_over(node.id, REMOVAL_TIMEOUT)
    lost = image_holders.last_copies(call.backend.view(), node.id)
    loss = image_holders.describe_loss(call.backend.view(), node.id, lost)
    return [f"{loss}; push again before a task needs another node"] if lost else []


ROUTES: Final = routes(
    ("GET", "/distribution/{name}/json", DEPLOY, lookups.inspect_distribution),
    typed_route(SHOW_TAG_USE, lookups.inspect_tag),
    typed_route(DECLARED_VOLUMES, lookups.list_declared_volumes),
    typed_route(CHECK_MIRRORED, lookups.check_mirrored),
    typed_route(IMAGE_COPIES, await_hand_over),
    typed_route(IMAGE_LOSSES, list_losses),
    typed_route(LIST_IMAGES, list_images),
    typed_route(STORE_USAGE, get_usage),
    typed_route(STORE_LOGIN, get_login),
    typed_route(CONNECT_TO_STORE, connect),
    typed_route(PRUNE_STORE, prune_images),
    typed_route(SWEEP_STORE, sweep),
    typed_route(REMOVE_IMAGE, remove_image),
    ("POST", "/images/prune", ADMIN, pruning.prune_images),
    ("POST", "/images/create", ADMIN, add_store_login),
    ("POST", "/images/{name}/push", ADMIN, add_store_login),
    ("DELETE", "/nodes/{id}", ADMIN, remove_node),
)

IMAGES: Final = Feature(
    routes=(*ROUTES, typed_route(LOOK_UP, lookups.look_up_several)), parts=(NodeImages,)
)
