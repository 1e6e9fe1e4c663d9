"""Resolves the tags of a stack's images to digests, before anything is built or changed."""

from collections.abc import Collection, Mapping
from functools import cache, partial
from typing import NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.errors import InvalidSpec
from swarmlet.cli.service import edit, registry
from swarmlet.cli.stacks.changes import DesiredService
from swarmlet.cli.stacks.config import LoadedStack
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stacks.pulled_images import pushed_tags
from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.api.image_lookups import LookupQuery
from swarmlet.model.basic_labels import PULL


class StackImages(NamedTuple):
    """The result of each service's digest look-up, if it had one, and its registry login."""

    answers: dict[str, registry.DigestResult]
    logins: dict[str, Mapping[str, str]]

    @property
    def unchecked(self) -> list[str]:
        """The tags whose digest could not be looked up."""
        answers = self.answers.values()
        return sorted({a.image for a in answers if isinstance(a, registry.UnresolvedImage)} - {""})


def resolve_images(
    app: App,
    loaded: LoadedStack,
    stack: str,
    existing: Mapping[str, EditableService],
    options: DeployOptions,
) -> StackImages:
    """Resolve the images that this deployment neither builds nor knows.

    Raises SwarmletError if a release may be missed, a login fails, or an image was never built.
    """
    to_build = {
        registry.full_name(tag) for image, b in loaded.builds.items() for tag in (image, *b.tags)
    }
    pushed = cache(partial(pushed_tags, app))
    found = StackImages({}, {})
    headers: dict[str, Mapping[str, str]] = {}
    users: dict[str, list[DesiredService]] = {}
    for spec_json in loaded.stack.services:
        service = DesiredService(spec_json, existing.get(spec_json["Name"]), None, {})
        image = service.spec.image
        if image not in headers:
            headers[image] = edit.registry_headers(image, with_auth=options.auth)
        found.logins[service.spec.name] = headers[image]
        if registry.full_name(image) in to_build:
            continue
        if service.spec.name in options.known_images:
            if known := options.known_images[service.spec.name]:
                found.answers[service.spec.name] = known
        elif PULL.read(service.spec.labels) and registry.full_name(image) not in pushed():
            continue  # a registry's digest would replace the nodes' own image with a stranger's
        elif _needs_answer(service, options.resolve, loaded):
            users.setdefault(image, []).append(service)
    queries = {image: _query(image, users[image], loaded, stack) for image in users}
    answers = registry.resolve_digests(app, {image: headers[image] for image in users}, queries)
    for image, answer in answers.items():
        is_unnamed = registry.full_name(image) in loaded.unnamed
        if is_unnamed and not _is_pushed(answer):
            _require_earlier_build(users[image])
            continue  # a registry's image of that name would be a stranger's
        _accept(app, answer, users[image], found)
        # The store is the only place of such an image. The usual note would advise removing it.
        if not is_unnamed or _is_kept(answer):
            keeps_digest = all(service.has_digest for service in users[image])
            registry.report(app, image, answer, keeps_digest=keeps_digest)
    return found


def _query(
    image: str, services: Collection[DesiredService], loaded: LoadedStack, stack: str
) -> LookupQuery:
    built_for = stack if registry.full_name(image) in loaded.unbuilt else ""
    existing = [service.existing.details.id for service in services if service.existing]
    return LookupQuery(built_for=built_for, service=existing[0] if existing else "")


def _is_pushed(answer: registry.DigestResult) -> bool:
    return isinstance(answer, registry.PinnedImage) and answer.is_pushed


def _is_kept(answer: registry.DigestResult) -> bool:
    return isinstance(answer, registry.PinnedImage) and answer.is_kept


def _needs_answer(service: DesiredService, when: str, loaded: LoadedStack) -> bool:
    """Whether to look up a service's image, given ``--resolve-image``."""
    image = service.spec.image
    if when == "never":
        return registry.full_name(image) in loaded.unnamed and not service.has_digest
    if when == "changed" and service.has_same_image:
        return False
    if registry.is_pinned(image):
        # Only its platforms are unknown. Without them, an update could stop running tasks for an
        # image that no node can run.
        return service.existing is not None and not service.has_same_image
    return True


def _require_earlier_build(services: Collection[DesiredService]) -> None:
    for service in services:
        if not service.has_digest:
            raise InvalidSpec(
                f"service {service.spec.name} has build: and no image:, and was never built",
                why="nothing was deployed",
                advice="deploy with --build",
            )


def _accept(
    app: App,
    answer: registry.DigestResult,
    services: Collection[DesiredService],
    found: StackImages,
) -> None:
    """Record an image's digest in ``found`` for each service using it.

    Raises FailedPrecondition.
    """
    for service in services:
        name = service.spec.name
        found.answers[name] = answer
        if not isinstance(answer, registry.UnresolvedImage):
            continue
        pinned = service.existing.details if service.existing and service.has_digest else None
        option = "--resolve-image changed" if pinned else "--resolve-image never"
        if pinned is None:
            registry.require_accepted_login(answer, option=option)
        registry.require_no_release(app, answer, pinned, option=option)
        if answer.is_login_refused:
            found.logins[name] = {}  # the stored login may still work
