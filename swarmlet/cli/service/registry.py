"""Reads registry logins, and resolves tags to digests so that every node runs the same image.

As with Docker, the client requests the digest: the daemon's engine forwards the request to the
registry with the user's login. An image that cannot be resolved keeps its tag.
"""

import base64
import json
import os
import re
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote

from swarmlet.cli.app import App
from swarmlet.cli.common.api_objects import ApiService
from swarmlet.cli.errors import BadValue
from swarmlet.client.api import Client, DaemonTimeout, RemoteError, quote_segment
from swarmlet.model.images.store import FROM_STORE
from swarmlet.model.json_types import Json
from swarmlet.model.naming import IMAGE_ID, familiar_image_name
from swarmlet.model.notices import NoticeCause, SpecNotice

# --- digests ------------------------------------------------------------------------------------

RegistryHeaders = Mapping[str, str]

#: Timeout in seconds for the registries, which are queried concurrently. The engine's own timeout
#: for an unreachable registry is far longer.
REGISTRY_TIMEOUT: Final = 5.0
#: The maximum number of concurrent requests; more than a typical stack has images.
AT_ONCE: Final = 32

_DIGEST: Final = re.compile(r"[a-z0-9]+(?:[.+_-][a-z0-9]+)*:[0-9a-fA-F]{32,}")


class PinnedImage(NamedTuple):
    """An image name with its digest and its platforms.

    ``is_pushed``: the digest comes from the cluster's image store, not from a registry.
    """

    image: str
    platforms: list[Json]
    is_pushed: bool = False


class UnresolvedImage(NamedTuple):
    """Why a tag could not be resolved, and its last known digest from the cluster's cache."""

    reason: str
    cached: PinnedImage | None = None


DigestResult = PinnedImage | UnresolvedImage


def is_pinned(image: str) -> bool:
    return "@" in image


def same_name(image: str, other: str) -> bool:
    """Whether two images have the same name and tag, whatever their digests."""
    return familiar_image_name(image.partition("@")[0]) == familiar_image_name(
        other.partition("@")[0]
    )


def full_name(image: str) -> str:
    """Normalize an image's name and tag for comparison. A pinned image is returned unchanged."""
    return image if is_pinned(image) else familiar_image_name(image)


def resolve_digests(app: App, images: Mapping[str, RegistryHeaders]) -> dict[str, DigestResult]:
    """Resolve images to digests concurrently. ``images`` maps each to its login headers.

    An image's ID is left out, because no registry has it.
    """
    logins = {
        image: headers
        for image, headers in images.items()
        if image and not IMAGE_ID.fullmatch(image)
    }
    client = app.client_with_timeout(timeout=REGISTRY_TIMEOUT)
    if len(logins) < 2:
        return {image: _resolve_digest(client, image, headers) for image, headers in logins.items()}
    with ThreadPoolExecutor(max_workers=min(len(logins), AT_ONCE)) as pool:
        answers = pool.map(lambda item: _resolve_digest(client, *item), logins.items())
        return dict(zip(logins, answers, strict=True))


def _resolve_digest(client: Client, image: str, headers: RegistryHeaders) -> DigestResult:
    path = f"/distribution/{quote(full_name(image), safe='/:@')}/json"
    try:
        distribution = client.call("GET", path, query={"cached": "1"}, headers=headers)
    except RemoteError as error:
        return UnresolvedImage(error.message)
    except DaemonTimeout as error:
        return UnresolvedImage(error.why)
    try:
        digest = str(distribution["Descriptor"]["digest"])
        platforms = [_spec_platform(platform) for platform in distribution.get("Platforms") or ()]
    except (AttributeError, KeyError, TypeError):
        digest = ""
        platforms = []
    if not _DIGEST.fullmatch(digest):
        return UnresolvedImage("the engine's answer has no digest")
    name = full_name(image)
    source = distribution.get("Source")
    pinned = PinnedImage(
        name if is_pinned(name) else f"{name}@{digest}", platforms, is_pushed=source == "store"
    )
    return UnresolvedImage(distribution["RegistryError"], pinned) if source == "cache" else pinned


def _spec_platform(platform: Json) -> Json:
    return {"Architecture": platform.get("architecture", ""), "OS": platform.get("os", "")}


def pin_image(spec: Json, answer: DigestResult | None) -> None:
    """Write a resolved digest and its platforms into a spec.

    The old platforms are always removed: they could exclude nodes that can run the new image.
    """
    template = spec["TaskTemplate"]
    (template.get("Placement") or {}).pop("Platforms", None)
    if isinstance(answer, PinnedImage):
        template["ContainerSpec"]["Image"] = answer.image
        if answer.platforms:
            template["Placement"] = (template.get("Placement") or {}) | {
                "Platforms": answer.platforms
            }


def report(app: App, image: str, answer: DigestResult, *, keeps_digest: bool = False) -> None:
    """Tell the user if an image's digest came from the cluster, or could not be resolved.

    ``keeps_digest``: the services that use the image keep their old digest.
    """
    if is_pinned(image):
        return
    name = familiar_image_name(image)
    if isinstance(answer, PinnedImage):
        if answer.is_pushed:
            app.note(f"image {name}: {FROM_STORE} (swarmlet image rm {name} removes the tag)")
            app.explained.add(SpecNotice(FROM_STORE, NoticeCause.IMAGE_FROM_STORE))
        return
    if keeps_digest:
        effect = "the service keeps its old digest"
    elif answer.cached:
        effect = "the digest in the cluster's cache is used, which may be outdated"
    else:
        effect = "nodes may run different versions of it"
    app.warn(f"image {name} could not be accessed on a registry: {effect} ({answer.reason})")


def require_platform(app: App, spec: Json, image: PinnedImage, *, waits: bool) -> None:
    """Have the daemon check an image's platforms before any change. Raises RemoteError.

    ``waits``: the caller will wait for the tasks. An older daemon does not check.
    """
    try:
        _check_platform(app, spec, image, waits=waits)
    except RemoteError as error:
        if error.status != 404:
            raise


def warn_of_platform(app: App, image: PinnedImage) -> None:
    """Warn if no node can run an image. On a worker, this does nothing."""
    with suppress(RemoteError):
        for warning in _check_platform(app, {}, image, waits=False):
            app.warn(warning)


def _check_platform(app: App, spec: Json, image: PinnedImage, *, waits: bool) -> list[str]:
    if not image.platforms:
        return []
    placement = spec.get("TaskTemplate", {}).get("Placement") or {}
    request = {key: spec[key] for key in ("Name", "Labels", "Mode") if key in spec}
    request["TaskTemplate"] = {
        "ContainerSpec": {"Image": image.image},
        "Placement": placement | {"Platforms": image.platforms},
    }
    path = "/swarmlet/services/check-platform"
    query = {"requirePlatform": str(int(waits))}
    return list(app.client.post(path, request, query)["Warnings"])


# --- credentials --------------------------------------------------------------------------------

HUB: Final = "https://index.docker.io/v1/"


def registry_of(image: str) -> str:
    """Return the key under which Docker's config.json stores the login for an image."""
    first, slash, _ = image.partition("/")
    has_registry = slash and ("." in first or ":" in first or first == "localhost")
    return first if has_registry and first != "docker.io" else HUB


def send_login(app: App, service_id: str, headers: RegistryHeaders) -> None:
    """Give a service the login in ``headers``, and change nothing else. Raises RemoteError."""
    app.client.post(f"/swarmlet/services/{quote_segment(service_id)}/login", headers=headers)


def renew_login(app: App, service: ApiService, headers: RegistryHeaders) -> bool:
    """Send a login to a service; return whether that happened. Older managers may refuse."""
    try:
        if headers:
            send_login(app, service.id, headers)
    except RemoteError as error:
        if error.status not in {400, 404}:
            raise
        app.warn(
            f"service {service.spec.name} keeps its old login until it is updated, or "
            "until swarmlet is upgraded on all managers"
        )
        return False
    return bool(headers)


def auth_header(image: str) -> dict[str, str]:
    """Build ``X-Registry-Auth`` from Docker's config.json; empty without a login for the image."""
    file = Path(os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker") / "config.json"
    try:
        config = json.loads(file.read_text(encoding="utf-8"))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as exc:
        raise BadValue(f"cannot read {file}", why=str(exc)) from exc
    if not isinstance(config, dict):
        raise BadValue(f"cannot read {file}", why="it is not a JSON object")
    server = registry_of(image)
    if server in (config.get("credHelpers") or {}) or config.get("credsStore"):
        raise BadValue(
            f"the login for {server} is kept by a credential helper",
            why="swarmlet reads logins from docker's config.json only",
            advice="log in with a DOCKER_CONFIG directory that has no credsStore",
        )
    try:
        return _login_header(_login_entry(config.get("auths") or {}, server), server)
    except (AttributeError, TypeError, ValueError) as exc:
        raise BadValue(
            f"cannot read the login for {server} in {file}",
            why=str(exc),
            advice=f"docker login {server}",
        ) from exc


def _login_entry(auths: Json, server: str) -> Json:
    """Find a registry's entry in ``auths``; an old key is a URL, whose host is compared."""
    if server in auths:
        return auths[server]
    return next((auths[key] for key in auths if _server_host(key) == _server_host(server)), {})


def _server_host(server: str) -> str:
    return server.rpartition("://")[2].partition("/")[0]


def _login_header(entry: Json, server: str) -> dict[str, str]:
    login: dict[str, str] = {"serveraddress": server}
    if entry.get("identitytoken"):
        login["identitytoken"] = str(entry["identitytoken"])
    elif entry.get("registrytoken"):
        login["registrytoken"] = str(entry["registrytoken"])
    elif entry.get("auth"):
        user, _, password = base64.b64decode(entry["auth"], validate=True).decode().partition(":")
        login |= {"username": user, "password": password.rstrip("\0")}
    elif entry.get("username"):
        login |= {"username": str(entry["username"]), "password": str(entry.get("password", ""))}
    else:
        return {}
    text = base64.urlsafe_b64encode(json.dumps(login).encode()).decode()
    return {"X-Registry-Auth": text}
