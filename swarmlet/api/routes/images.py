"""The cluster's image store: its own routes, and the engine's routes that may be about it."""

import socket
from collections import Counter
from contextlib import suppress
from typing import Final
from urllib.parse import parse_qsl, quote

import trio

from swarmlet.api import streaming
from swarmlet.api.backend import Backend
from swarmlet.api.core import json_stream
from swarmlet.api.core.shapes import rfc3339
from swarmlet.api.handler import ApiCall, ApiResponse, Json, fresh_view
from swarmlet.api.http.exchange import HttpRequest
from swarmlet.control import image_holders
from swarmlet.control import images as decisions
from swarmlet.engine.connection import splice
from swarmlet.engine.core.dialect import EngineRequest
from swarmlet.errors import InvalidInput, SwarmletError, Unavailable
from swarmlet.model.images import STORE_ADDRESSES, STORE_USER, ImageReference
from swarmlet.model.objects import Node, StoredImage
from swarmlet.model.specs import Role
from swarmlet.runtime.pacing import run_steps
from swarmlet.state.lookup import find_node
from swarmlet.state.store import StoreView

#: Seconds for a registry to resolve a tag that is in the cache too. Clients wait five.
REGISTRY_PATIENCE: Final = 4.5

#: Seconds for which the forced removal of a node waits for its images. Clients wait sixty.
REMOVAL_PATIENCE: Final = 45.0

#: Seconds of silence after which a prune takes an unfinished push.
ABANDONED_AFTER: Final = 60.0


# --- the engine's routes ------------------------------------------------------------------------


async def inspect_distribution(call: ApiCall) -> ApiResponse | None:
    """``GET /distribution/{name}/json``, by which clients pin a tag.

    An image that was pushed counts before a registry. The cache answers for a tag only if its
    registry fails and the client asks with ``cached``: other clients could not tell the two apart.
    """
    name = call.params["name"]
    try:
        image = (await fresh_view(call)).images.resolve(name)
    except Unavailable:
        return None
    if image is None or decisions.image_source(call.backend.view(), _pinned(name, image)) is None:
        return None
    source = {"Source": "store"}
    if image.cached and "@" not in name:
        if not call.flag("cached"):
            return None
        try:
            return ApiResponse(await ask_registry(call, name))
        except SwarmletError as exc:
            source = {"Source": "cache", "RegistryError": exc.message}
    size = image.blobs[image.digest]
    return ApiResponse(
        {
            "Descriptor": {"mediaType": image.media_type, "digest": image.digest, "size": size},
            "Platforms": [{"architecture": p.architecture, "os": p.os} for p in image.platforms],
            **source,
        }
    )


async def ask_registry(call: ApiCall, image: str) -> Json:
    """What its registry says of an image, asked with the caller's login. Raises SwarmletError."""
    auth = call.exchange.request.header(b"x-registry-auth")
    path = f"/distribution/{quote(image, safe='/:@')}/json"
    with trio.move_on_after(REGISTRY_PATIENCE):
        headers = {"X-Registry-Auth": auth} if auth else None
        return await call.engine.call(EngineRequest("GET", path, headers=headers))
    raise Unavailable(f"no answer within {REGISTRY_PATIENCE:g} s")


def _pinned(name: str, image: StoredImage) -> str:
    return f"{name.partition('@')[0]}@{image.digest}"


async def add_store_login(
    backend: Backend, request: HttpRequest, segments: tuple[str, ...], query: bytes
) -> None:
    """Give a push or a pull of the engine the login, if it names this node's store."""
    match segments:
        case ("images", "create"):
            image = dict(parse_qsl(query.decode("latin-1"))).get("fromImage", "")
        case ("images", image, *_, "push"):
            pass
        case _:
            return
    address = image.partition("/")[0]
    if address not in STORE_ADDRESSES or backend.local_state().state != "active":
        return
    service = await backend.image_service()
    if service.address.partition(":")[2] == address.partition(":")[2]:  # else it is not ours
        header = b"x-registry-auth"
        others = [pair for pair in request.headers if pair[0] != header]
        request.headers = [*others, (header, service.registry_auth.encode())]


# --- this node's store --------------------------------------------------------------------------


async def get_login(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/images/login``: starts this node's store, and says how to get in."""
    service = await call.backend.image_service()
    return ApiResponse(
        {
            "Address": service.address,
            "Username": STORE_USER,
            "Password": service.password,
            "EngineSocket": str(service.engine.socket_path),
        }
    )


async def connect(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/images/connect``: after the upgrade, the connection leads to the store."""
    service = await call.backend.image_service()
    if not call.exchange.request.upgrade:
        raise InvalidInput("this route needs the headers Connection: Upgrade and Upgrade: tcp")
    await call.raw_body()
    client = await call.exchange.hijack(101, [(b"Connection", b"Upgrade"), (b"Upgrade", b"tcp")])
    if isinstance(plain := call.exchange.connection, trio.SocketStream):
        await service.serve_client(socket.socket(fileno=plain.socket.dup().detach()))
        return ApiResponse(status=101)
    near, far = socket.socketpair()
    with trio.socket.from_stdlib_socket(near) as own:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(service.serve_client, far)
            await splice(client, trio.SocketStream(own))
            nursery.cancel_scope.cancel()
    return ApiResponse(status=101)


async def get_usage(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/images/usage``: the bytes of this node's store."""
    service = call.backend.running_image_service()
    return ApiResponse({"Size": await service.disk_usage() if service else 0})


async def sweep(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/images/sweep``: frees what this node need not hold."""
    if (service := call.backend.running_image_service()) is None:
        return ApiResponse({"SpaceReclaimed": 0})
    before = await service.disk_usage()
    await service.sweep(lease_life=ABANDONED_AFTER)
    return ApiResponse({"SpaceReclaimed": max(before - await service.disk_usage(), 0)})


# --- the catalog --------------------------------------------------------------------------------


async def list_images(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/images``: without the manifests that are only parts of an index."""
    view = await fresh_view(call)
    users: dict[str, set[str]] = {}
    for image_id, service in await run_steps(decisions.image_users(view)):
        users.setdefault(image_id, set()).add(service)
    images = view.images.ordered()
    parts = decisions.index_parts(images) - users.keys()
    listed = [image for image in images if image.tags or image.id not in parts]
    uses = Counter(digest for image in listed for digest in image.blobs)
    entries = (
        _image_to_json(view, image)
        | {
            "Services": sorted(users.get(image.id, ())),
            "UniqueSize": sum(size for digest, size in image.blobs.items() if uses[digest] == 1),
        }
        for image in listed
    )
    return await streaming.respond_json(call, json_stream.json_array(entries))


def _image_to_json(view: StoreView, image: StoredImage) -> Json:
    live = decisions.live_holders(view, image)
    return {
        "Repository": image.repository,
        "Digest": image.digest,
        "Tags": image.tags,
        "Size": sum(image.blobs.values()),
        "Platforms": [f"{platform.os}/{platform.architecture}" for platform in image.platforms],
        "PushedAt": rfc3339(image.updated_at),
        "Cached": image.cached,
        "WantedCopies": decisions.wanted_copies(view),
        "Nodes": [
            {"ID": node.id, "Hostname": node.hostname, "Up": node.id in live}
            for node in map(view.node, image.holders)
            if node
        ],
    }


async def remove_image(call: ApiCall) -> ApiResponse:
    """``DELETE /swarmlet/images/{name}``. If only the tag goes, ``KeptFor`` names the services."""
    await fresh_view(call)
    reference = ImageReference.parse(call.params["name"])
    catalog = (await call.backend.image_service()).catalog()
    users = await catalog.remove(reference.repository, reference.digest or reference.tag)
    return ApiResponse({"KeptFor": users}) if users else ApiResponse(status=204)


async def prune_images(call: ApiCall) -> ApiResponse:
    """``POST /swarmlet/images/prune``: unused images without a tag; with ``all``, any unused."""
    deleted: list[str] = []
    if call.backend.view().images:
        catalog = (await call.backend.image_service()).catalog()
        deleted = await catalog.prune(tagged=call.checked_flag("all"))
    return ApiResponse({"ImagesDeleted": deleted})


# --- nodes that go ------------------------------------------------------------------------------


async def await_hand_over(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/nodes/{id}/image-copies``: waits briefly for a drained node's last copies.

    ``Pending``: ask again. ``Problem``: which it keeps. ``Failed``: other nodes could take them.
    """
    view = await fresh_view(call)
    node = find_node(view, call.params["id"])
    pending, problem = False, ""
    if any(node.id in image.holders for image in view.images.ordered()):
        try:
            progress = await (await call.backend.image_service()).await_hand_over(node.id)
            pending, problem = progress.pending, progress.problem
        except Unavailable as exc:  # as from a leader of an older release
            if lost := image_holders.last_copies(view := call.backend.view(), node.id):
                problem = f"{image_holders.describe_loss(view, node.id, lost)}: {exc.message}"
    failed = bool(problem) and any(other.schedulable for other in call.backend.view().nodes())
    return ApiResponse({"Pending": pending, "Problem": problem, "Failed": failed})


async def hand_over_images(call: ApiCall, node: Node) -> list[str]:
    """Before the forced removal of a worker, save what it still serves. Returns warnings."""
    view = call.backend.view()
    if node.role is Role.MANAGER or not any(node.id in i.holders for i in view.images.ordered()):
        return []
    if node.id not in view.down_nodes():
        with suppress(SwarmletError):
            await (await call.backend.image_service()).hand_over(node.id, REMOVAL_PATIENCE)
    lost = image_holders.last_copies(call.backend.view(), node.id)
    loss = image_holders.describe_loss(call.backend.view(), node.id, lost)
    return [f"{loss}; push again before a task needs another node"] if lost else []
