"""Remembers the digest of each tag that a Compose project has pulled, until the next pull.

Under Compose, a tag that has moved upgrades nothing before ``pull``. Here a service's own digest
is that memory. One config of the stack has the rest: digests that were pulled and do not run yet,
and those of services that ``down`` has removed.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from datetime import datetime
from itertools import pairwise

import msgspec

from swarmlet.cli.app import App
from swarmlet.cli.errors import CliError
from swarmlet.cli.secret import create_body
from swarmlet.cli.service import registry
from swarmlet.cli.service.registry import PinnedImage
from swarmlet.cli.stacks import changes, idempotent, secrets
from swarmlet.cli.stacks.history import read_history
from swarmlet.cli.stacks.withdrawn import last_change_of_image
from swarmlet.client.api import quote_segment
from swarmlet.client.objects import find_object
from swarmlet.client.typed import find
from swarmlet.model.api.docker.files import CONFIGS
from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.api.images import LIST_IMAGES, ListedImage
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.specs import ServiceSpec
from swarmlet.stack.references import CONFIG


class PulledTag(msgspec.Struct, frozen=True):
    """The image that a pull found for a tag.

    ``replaces`` lists what services ran then. A service that runs anything else was deployed since,
    and must not be taken back.
    """

    image: str
    platforms: list[Json] = []
    replaces: list[str] = []
    #: The image is a build that was rolled back. ``down`` notes that, as it deletes the history.
    is_withdrawn: bool = False


#: By tag, as :func:`.registry.full_name` spells it.
PulledTags = Mapping[str, PulledTag]


def tag_of(spec: ServiceSpec) -> str:
    return registry.full_name(spec.image.partition("@")[0])


def known_images(
    specs: Iterable[ServiceSpec], existing: Mapping[str, EditableService], pulled: PulledTags
) -> dict[str, PinnedImage | None]:
    """The images that services get without a look-up, by service; None to keep its present one."""
    present = present_images(existing.values(), pulled)
    known: dict[str, PinnedImage | None] = {}
    for spec in specs:
        if registry.is_pinned(spec.image):
            continue  # the file has chosen
        own = existing.get(spec.name)
        if own is not None and changes.keeps_image(spec, own.details.spec):
            known[spec.name] = _successor(own, pulled)
        elif image := present.get(tag_of(spec)):
            # A migration must not get a newer version than the services of the same tag.
            known[spec.name] = image
    return known


def present_images(
    services: Iterable[EditableService], pulled: PulledTags
) -> dict[str, PinnedImage]:
    """Map each tag of a project to the pinned image that it currently refers to."""
    present = {
        tag: PinnedImage(each.image, each.platforms)
        for tag, each in pulled.items()
        if not each.is_withdrawn
    }
    for service in sorted(services, key=lambda service: service.details.version.index):
        if registry.is_pinned(service.details.spec.image):
            own = changes.pinned_image(service.spec_json)
            present[tag_of(service.details.spec)] = _successor(service, pulled) or own
    return present


def _successor(service: EditableService, pulled: PulledTags) -> PinnedImage | None:
    newer = pulled.get(tag_of(service.details.spec))
    if newer is None or service.details.spec.image not in newer.replaces:
        return None
    return PinnedImage(newer.image, newer.platforms)


def as_pulled(
    images: Mapping[str, PinnedImage], services: Collection[EditableService]
) -> dict[str, PulledTag]:
    """Build the record of pulled images, by tag, which the next deployment will use."""

    def running(tag: str) -> list[str]:
        specs = (service.details.spec for service in services)
        return sorted({spec.image for spec in specs if tag_of(spec) == tag})

    return {
        tag: PulledTag(image.image, image.platforms, running(tag)) for tag, image in images.items()
    }


def pushed_tags(app: App) -> dict[str, ListedImage]:
    """The tags that were built or pushed into the cluster's store, and so need no pull."""
    pushed = (image for image in find(app.client, LIST_IMAGES) or () if not image.cached)
    return {registry.full_name(name): image for image in pushed for name in image.tagged_names}


def withdrawn_tags(
    app: App,
    stack: str,
    services: Iterable[EditableService],
    pushed: Mapping[str, ListedImage],
    pulled: PulledTags,
) -> dict[str, PulledTag]:
    """The tags in the store whose image was rolled back, and has not been pushed since."""
    images = {tag: f"{tag}@{image.digest}" for tag, image in pushed.items()}
    specs = [service.details.spec for service in services]
    unused = images.keys() - set(map(tag_of, specs))
    tags = {tag for tag in unused if pulled.get(tag) == PulledTag(images[tag], is_withdrawn=True)}
    behind = [
        (spec, image)
        for spec in specs
        if (image := pushed.get(tag_of(spec))) and not spec.image.endswith(image.digest)
    ]
    history = read_history(app, stack) if behind else []
    for spec, image in behind:
        entry = last_change_of_image(history, spec.name, image.digest)
        pushed_at = datetime.fromisoformat(image.pushed_at)
        if entry and entry.started_at and datetime.fromisoformat(entry.started_at) >= pushed_at:
            tags.add(tag_of(spec))
    return {tag: PulledTag(images[tag], is_withdrawn=True) for tag in sorted(tags)}


# --- the config ---------------------------------------------------------------------------------


def record_name(stack: str) -> str:
    return f"{stack}_swarmlet-images"


def _path(stack: str) -> str:
    return f"{CONFIG.path}/{quote_segment(record_name(stack))}"


def read_pulled(app: App, stack: str, services: Iterable[EditableService]) -> PulledTags:
    """Read a project's pulled images, except those that were rolled back. Raises CliError."""
    stored = find_object(app.client, CONFIGS, record_name(stack))
    if stored is None:
        return {}
    try:
        data = secrets.record_in(stored)
        pulled = msgspec.json.decode(data, type=dict[str, PulledTag])
    except (msgspec.MsgspecError, ValueError) as error:
        raise CliError(
            f"the config {record_name(stack)} does not tell which images were pulled",
            why=str(error),
            advice=f"remove it, and pull again: swarmlet config rm {record_name(stack)}",
        ) from error
    if not any(_would_change(service, pulled) for service in services):
        return pulled
    undone = set(_undone_images(app, stack, since=datetime.fromisoformat(stored.created_at)))
    return {tag: each for tag, each in pulled.items() if each.image not in undone}


def _would_change(service: EditableService, pulled: PulledTags) -> bool:
    successor = _successor(service, pulled)
    return successor is not None and successor.image != service.details.spec.image


def _undone_images(app: App, stack: str, since: datetime) -> Iterator[str]:
    for entry, before in pairwise(read_history(app, stack)):
        if not entry.started_at or datetime.fromisoformat(entry.started_at) < since:
            return
        # Who corrects a failed atomic deployment still expects the image that was pulled.
        is_automatic = before.atomic and before.state == DeploymentState.FAILED
        if entry.returns_to and not is_automatic:
            fields = (field for each in entry.changes for field in each.differences)
            yield from (str(field.before) for field in fields if field.path.endswith(".Image"))


def write_pulled(app: App, stack: str, pulled: PulledTags) -> None:
    idempotent.remove_if_present(app.client, _path(stack))
    if pulled:
        body = create_body(
            record_name(stack), msgspec.json.encode(pulled), {STACK_LABEL: stack}, ""
        )
        app.client.post(f"{CONFIG.path}/create", body)
