"""Registries: the user's login, and the digest of a tag, so that every node runs the same image.

The client asks, as Docker's does: the engine behind the daemon's socket passes the question on to
the registry, with the login of the user who asks. What nobody answers is left as it was written.
"""

import base64
import json
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote

from swarmlet.cli.app import App
from swarmlet.cli.errors import BadValue
from swarmlet.client.api import Client, DaemonTimeout, Json, RemoteError, quote_segment
from swarmlet.model.images import FROM_STORE
from swarmlet.model.naming import familiar_image_name

# --- digests ------------------------------------------------------------------------------------

RegistryHeaders = Mapping[str, str]

#: Seconds for all registries together: they are asked at the same time. An engine itself waits
#: much longer for one that drops packets, and nobody wants to wait for a digest.
PATIENCE: Final = 5.0
#: Questions at a time; a stack has fewer images.
AT_ONCE: Final = 32

_DIGEST: Final = re.compile(r"[a-z0-9]+(?:[.+_-][a-z0-9]+)*:[0-9a-fA-F]{32,}")


class PinnedImage(NamedTuple):
    """An image with its digest, and the platforms that it is made for.

    ``is_pushed``: the digest is that of the cluster's store, and no registry was asked.
    """

    image: str
    platforms: list[Json]
    is_pushed: bool = False


class UnresolvedImage(NamedTuple):
    """No digest, and the reason why. ``cached`` is what the tag was when it was last cached."""

    reason: str
    cached: PinnedImage | None = None


DigestResult = PinnedImage | UnresolvedImage


def is_pinned(image: str) -> bool:
    """Whether an image is written with its digest."""
    return "@" in image


def same_name(image: str, other: str) -> bool:
    """Whether two images have the same name and tag, whatever their digests."""
    return familiar_image_name(image.partition("@")[0]) == familiar_image_name(
        other.partition("@")[0]
    )


def full_name(image: str) -> str:
    """One spelling for all that mean the same name and tag. A digest stays as it is written."""
    return image if is_pinned(image) else familiar_image_name(image)


def resolve_digests(app: App, images: Mapping[str, RegistryHeaders]) -> dict[str, DigestResult]:
    """Ask the registries for images; ``images`` has the login for each."""
    open_ = {image: headers for image, headers in images.items() if image}
    client = app.client_with_timeout(timeout=PATIENCE)
    if len(open_) < 2:
        return {image: _resolve_digest(client, image, headers) for image, headers in open_.items()}
    from concurrent.futures import ThreadPoolExecutor

    with ThreadPoolExecutor(max_workers=min(len(open_), AT_ONCE)) as pool:
        answers = pool.map(lambda item: _resolve_digest(client, *item), open_.items())
        return dict(zip(open_, answers, strict=True))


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
        platforms = [_platform(platform) for platform in distribution.get("Platforms") or ()]
    except (AttributeError, KeyError, TypeError):
        digest, platforms = "", []
    if not _DIGEST.fullmatch(digest):
        return UnresolvedImage("the engine's answer has no digest")
    name, source = full_name(image), distribution.get("Source")
    pinned = PinnedImage(
        name if is_pinned(name) else f"{name}@{digest}", platforms, is_pushed=source == "store"
    )
    return UnresolvedImage(distribution["RegistryError"], pinned) if source == "cache" else pinned


def _platform(platform: Json) -> Json:
    return {"Architecture": platform.get("architecture", ""), "OS": platform.get("os", "")}


def pin_image(spec: Json, answer: DigestResult | None) -> None:
    """Write an answer about a spec's image into the spec.

    The platforms of another image go in any case: they would keep the new one from its nodes.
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
    """Tell the user of a digest that is not the registry's present one.

    ``keeps_digest``: the services of the image go on with the digest that they have.
    """
    if is_pinned(image):
        return
    name = familiar_image_name(image)
    if isinstance(answer, PinnedImage):
        if answer.is_pushed:
            app.note(f"image {name}: {FROM_STORE} (swarmlet image rm {name} removes the tag)")
            app.explained.add(FROM_STORE)
        return
    if keeps_digest:
        effect = "the service keeps its old digest"
    elif answer.cached:
        effect = "the digest in the cluster's cache is used, which may be outdated"
    else:
        effect = "nodes may run different versions of it"
    app.warn(f"image {name} could not be accessed on a registry: {effect} ({answer.reason})")


def require_platform(app: App, spec: Json, image: PinnedImage, *, waits: bool) -> None:
    """Have the daemon refuse now what it would refuse of the image's platforms later.

    ``waits``: the caller would wait for the tasks. An older daemon does not check.
    """
    try:
        _check_platform(app, spec, image, waits=waits)
    except RemoteError as error:
        if error.status != 404:
            raise


def warn_of_platform(app: App, image: PinnedImage) -> None:
    """Warn if no node can run an image. Only a manager knows."""
    with suppress(RemoteError):
        for warning in _check_platform(app, {}, image, waits=False):
            app.warn(warning)


def _check_platform(app: App, spec: Json, image: PinnedImage, *, waits: bool) -> list[str]:
    if not image.platforms:
        return []
    placement = spec.get("TaskTemplate", {}).get("Placement") or {}
    question = {key: spec[key] for key in ("Name", "Labels", "Mode") if key in spec}
    question["TaskTemplate"] = {
        "ContainerSpec": {"Image": image.image},
        "Placement": placement | {"Platforms": image.platforms},
    }
    path = "/swarmlet/services/check-platform"
    query = {"requirePlatform": str(int(waits))}
    return list(app.client.post(path, question, query)["Warnings"])


# --- credentials --------------------------------------------------------------------------------
# The user's login at a registry, from Docker's own configuration file.

HUB: Final = "https://index.docker.io/v1/"


def registry_of(image: str) -> str:
    """The key under which Docker keeps the login for an image."""
    first, slash, _ = image.partition("/")
    has_registry = slash and ("." in first or ":" in first or first == "localhost")
    return first if has_registry and first != "docker.io" else HUB


def send_login(app: App, service: Json, headers: RegistryHeaders) -> None:
    """Give a service the login in ``headers``, and change nothing else. Raises RemoteError."""
    app.client.post(f"/swarmlet/services/{quote_segment(service['ID'])}/login", headers=headers)


def renew_login(app: App, service: Json, headers: RegistryHeaders) -> bool:
    """Whether there is a login and the service got it. Managers of older releases may refuse."""
    try:
        if headers:
            send_login(app, service, headers)
    except RemoteError as error:
        if error.status not in {400, 404}:
            raise
        app.warn(
            f"service {service['Spec']['Name']} keeps its old login until it is updated, or "
            "until swarmlet is upgraded on all managers"
        )
        return False
    return bool(headers)


def auth_header(image: str) -> dict[str, str]:
    """``X-Registry-Auth`` for an image; empty when the user never logged in there."""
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
        return _header(_entry(config.get("auths") or {}, server), server)
    except (AttributeError, TypeError, ValueError) as exc:
        raise BadValue(
            f"cannot read the login for {server} in {file}",
            why=str(exc),
            advice=f"docker login {server}",
        ) from exc


def _entry(auths: Json, server: str) -> Json:
    """The entry of a registry; old ones are filed under a URL, of which the host counts."""
    if server in auths:
        return auths[server]
    return next((auths[key] for key in auths if _host(key) == _host(server)), {})


def _host(server: str) -> str:
    return server.rpartition("://")[2].partition("/")[0]


def _header(entry: Json, server: str) -> dict[str, str]:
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
