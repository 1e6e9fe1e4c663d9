"""Resolves tags to digests so that every node runs the same image, and renews registry logins.

As with Docker, the client requests the digest: the daemon's engine forwards the request to the
registry with the user's login. An image that cannot be resolved keeps its tag or its old digest,
unless the tag may stand for a new release.
"""

import re
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.cli.app import App
from swarmlet.cli.common.polling import poll
from swarmlet.cli.service.image_lookups import LOGIN_HEADER, look_up, look_up_one
from swarmlet.client.api import RemoteError
from swarmlet.client.typed import UnreadableReply, ask_with, decode, find
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.image_lookups import (
    Answer,
    DeclaredVolumes,
    Distribution,
    Lookup,
    LookupQuery,
    ManifestDescriptor,
    ManifestPlatform,
    Question,
)
from swarmlet.model.api.images import (
    CHECK_MIRRORED,
    SHOW_TAG_USE,
    MirrorQuery,
    MirrorReport,
    MissingCopies,
)
from swarmlet.model.api.service_checks import CHECK_PLATFORM, PlatformCheck, PlatformQuery
from swarmlet.model.api.services import RENEW_LOGIN
from swarmlet.model.images.store import FROM_STORE, HUB, ImageReference, refuses_login
from swarmlet.model.json_types import Json
from swarmlet.model.naming import IMAGE_ID, familiar_image_name
from swarmlet.model.notices import NoticeCause, SpecNotice

# --- digests ------------------------------------------------------------------------------------

RegistryHeaders = Mapping[str, str]

#: Timeout in seconds for a look-up that pulls the image. The manager gives up before.
_PULL_TIMEOUT: Final = 660.0

_DIGEST: Final = re.compile(r"[a-z0-9]+(?:[.+_-][a-z0-9]+)*:[0-9a-fA-F]{32,}")


class PinnedImage(NamedTuple):
    """An image name with its digest and its platforms.

    ``is_pushed``: the digest comes from the cluster's image store, not from a registry.
    ``is_kept``: it is the stack's own, although another stack has built this tag since.
    """

    image: str
    platforms: list[Json]
    is_pushed: bool = False
    is_kept: bool = False


class UnresolvedImage(NamedTuple):
    """Why a tag could not be resolved, and its last known digest from the cluster's cache.

    ``image`` is the name with its tag; "" if only the platforms of a pinned image were wanted.
    ``is_in_registry``: a rate limit or a login shows that it was not only loaded into the engines.
    """

    image: str
    reason: str
    cached: PinnedImage | None = None
    is_in_registry: bool = False
    is_login_refused: bool = False


DigestResult = PinnedImage | UnresolvedImage


class VolumesAnswer(NamedTuple):
    """The ``VOLUME`` paths of an image, or None and the reason why they are unknown.

    There is no reason if the manager is too old for the question, or the image is not the caller's.
    """

    volumes: list[str] | None
    reason: str = ""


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


def resolve_digests(
    app: App, images: Mapping[str, RegistryHeaders], queries: Mapping[str, LookupQuery] = {}
) -> dict[str, DigestResult]:
    """Resolve images to digests concurrently. ``images`` maps each to its login headers.

    An image's ID is left out, because no registry has it.
    """
    names = [image for image in images if image and not IMAGE_ID.fullmatch(image)]
    lookups = [
        _lookup(
            full_name(image), images[image], replace(queries.get(image, LookupQuery()), cached=True)
        )
        for image in names
    ]
    answers = look_up(app, Question.DIGEST, lookups)
    return dict(zip(names, map(_read_digest, lookups, answers), strict=True))


def _lookup(image: str, headers: RegistryHeaders, query: LookupQuery) -> Lookup:
    return Lookup(image, query, headers.get(LOGIN_HEADER, ""))


def _read_digest(lookup: Lookup, answer: Answer) -> DigestResult:
    name = lookup.image
    tag = "" if is_pinned(name) else name
    if answer.status != 200:
        reason = answer.body["message"]
        reference = ImageReference.parse(name)
        is_private = bool(lookup.login) and reference.registry != HUB
        is_refused = bool(lookup.login) and refuses_login(reference, answer.status, reason)
        # Podman answers 404 to every look-up.
        is_in_registry = answer.status == 429 or (is_private and answer.status != 404)
        return UnresolvedImage(
            tag, reason, is_in_registry=is_in_registry, is_login_refused=is_refused
        )
    try:
        distribution = decode(answer.body, Distribution)
    except UnreadableReply:
        distribution = Distribution(ManifestDescriptor())
    digest = distribution.descriptor.digest
    if not _DIGEST.fullmatch(digest):
        return UnresolvedImage(tag, "the engine's answer has no digest")
    platforms = [_spec_platform(platform) for platform in distribution.platforms or ()]
    source = distribution.source
    pinned = PinnedImage(
        f"{tag}@{digest}" if tag else name,
        platforms,
        is_pushed=source in {"store", "stack"},
        is_kept=source == "stack",
    )
    if source == "cache":
        return UnresolvedImage(tag, distribution.registry_error, pinned)
    return pinned


def declared_volumes(
    app: App, images: Mapping[str, RegistryHeaders], queries: Mapping[str, LookupQuery] = {}
) -> dict[str, list[str]]:
    """The ``VOLUME`` paths of those images that the cluster finds. See :func:`resolve_digests`."""
    lookups = [_lookup(image, images[image], queries.get(image, LookupQuery())) for image in images]
    answers = zip(images, look_up(app, Question.VOLUMES, lookups), strict=True)
    found = {image: _read_volumes(answer).volumes for image, answer in answers}
    return {image: volumes for image, volumes in found.items() if volumes is not None}


def volumes_with_time_to_pull(
    app: App, image: str, headers: RegistryHeaders, query: LookupQuery
) -> VolumesAnswer:
    """Ask for one image's ``VOLUME`` paths, and wait for the ``pull`` that the query may allow."""
    with (
        closing(app.client_with_timeout(timeout=_PULL_TIMEOUT)) as client,
        app.note_if_slow(f"fetching {image.partition('@')[0]}, to see which volumes it declares"),
    ):
        return _read_volumes(look_up_one(client, Question.VOLUMES, _lookup(image, headers, query)))


def _read_volumes(answer: Answer) -> VolumesAnswer:
    if answer.status != 200:
        # An older manager, or an image that the deployment will refuse.
        is_no_failure = answer.status < 500 or answer.status == 501
        return VolumesAnswer(None, "" if is_no_failure else answer.body["message"])
    body = decode(answer.body, DeclaredVolumes)
    if body.volumes is None:
        return VolumesAnswer(None, body.reason or "no registry and no node has answered")
    return VolumesAnswer(body.volumes)


def require_no_release(
    app: App, answer: UnresolvedImage, pinned: ApiService | None, *, option: str
) -> None:
    """Refuse to use an old digest after a failed look-up, if the tag may have moved since.

    ``pinned`` is the service, if it has a digest for this tag. Raises FailedPrecondition.
    """
    is_latest = answer.image.endswith(":latest")
    if pinned is not None:
        tag = find(app.client, SHOW_TAG_USE, id=pinned.id)
        is_risky = is_latest if tag is None else tag.carries_releases
    else:
        is_risky = is_latest and (answer.is_in_registry or answer.cached is not None)
    if is_risky:
        effect = "keeps the present images" if pinned else "goes on, perhaps with an old image"
        raise FailedPrecondition(
            f"cannot find out which release {answer.image} is now, so nothing was changed: "
            f"{answer.reason}",
            advice="try again later, or after docker login with --with-registry-auth; "
            f"{option} {effect}",
        )


def require_accepted_login(answer: UnresolvedImage, *, option: str = "") -> None:
    """Raise FailedPrecondition if the registry has refused the user's login for a tag."""
    if answer.is_login_refused and answer.image:
        server = ImageReference.parse(answer.image).registry
        otherwise = f"; if the nodes have the image, add {option}" if option else ""
        raise FailedPrecondition(
            f"{server} refuses your login for {answer.image}, so nothing was changed: "
            f"{answer.reason}",
            advice=f"docker login {server}{otherwise}",
        )


def _spec_platform(platform: ManifestPlatform) -> Json:
    return {"Architecture": platform.architecture, "OS": platform.os}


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
        if answer.is_kept:
            app.note(f"image {name}: this stack keeps its own; --build replaces it")
        elif answer.is_pushed:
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
    return _post_platforms(app, spec, image, waits=waits).warnings


def _post_platforms(app: App, spec: Json, image: PinnedImage, *, waits: bool) -> PlatformCheck:
    placement = spec.get("TaskTemplate", {}).get("Placement") or {}
    request: Json = {key: spec[key] for key in ("Name", "Labels", "Mode") if key in spec}
    request["TaskTemplate"] = {
        "ContainerSpec": {"Image": image.image},
        "Placement": placement | {"Platforms": image.platforms},
    }
    return ask_with(app.client, CHECK_PLATFORM, request, query=PlatformQuery(waits))


def node_platforms(app: App, spec: Json) -> list[str]:
    """The platforms of the nodes that may run a service; none from an older daemon."""
    with suppress(RemoteError):
        image = PinnedImage(spec["TaskTemplate"]["ContainerSpec"]["Image"], [])
        return _post_platforms(app, spec, image, waits=False).node_platforms
    return []


# --- copies in the cluster ----------------------------------------------------------------------


def wait_for_copies(
    app: App, timeout: float | None, *, stack: str | None = None, service: str | None = None
) -> None:
    """Wait until the images of a ``stack`` or a ``service`` need no registry; warn if they do.

    The services run already, so nothing here makes their deployment fail.
    """
    query = MirrorQuery(stack=stack, service=service, wait=True, retry=True)

    def read() -> MirrorReport:
        nonlocal query
        report = _ask_for_copies(app, query)
        query = replace(query, retry=False)  # else a lasting failure would never be reported
        return report

    reason = "they are still being made"
    try:
        with app.note_if_slow("copying the images into the cluster's store"):
            for progress in poll(app, read, timeout):
                if not progress.pending:
                    _warn_of_copies(app, progress.problems)
                    return
    except SwarmletError as error:
        reason = error.message
    app.warn(f"the cluster's copies of the images are not confirmed: {reason}; swarmlet image ls")


def warn_of_missing_copies(app: App) -> None:
    """Warn of each service whose image could not be copied into the cluster."""
    with suppress(RemoteError):
        _warn_of_copies(app, _ask_for_copies(app, MirrorQuery()).problems)


def _ask_for_copies(app: App, query: MirrorQuery) -> MirrorReport:
    return find(app.client, CHECK_MIRRORED, query) or MirrorReport()


def _warn_of_copies(app: App, problems: Sequence[MissingCopies]) -> None:
    for problem in problems:
        app.warn(
            f"service {problem.service}: the cluster lacks copies of its image, so a drain or a "
            f"lost node may need the registry ({problem.reason}); deploy it again with "
            "--with-registry-auth (compose up also needs --pull always), "
            "or do without copies: swarmlet update --image-mirror false"
        )


# --- credentials --------------------------------------------------------------------------------


def send_login(app: App, service_id: str, headers: RegistryHeaders) -> None:
    """Give a service the login in ``headers``, and change nothing else. Raises RemoteError."""
    app.client.post(RENEW_LOGIN.target(id=service_id), headers=headers)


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
