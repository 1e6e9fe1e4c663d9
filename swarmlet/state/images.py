"""Applies the commands of the image store's catalog: images, tags, and nodes that hold them."""

from msgspec.structs import replace

from swarmlet.errors import FailedPrecondition
from swarmlet.model.images.store import MAX_IMAGES, MAX_TAGS
from swarmlet.model.objects import StoredImage
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import ChangeImages, DeleteImages, Outcome, PutImage, Refusal
from swarmlet.state.store import Store, applies


@applies
def _put_image(store: Store, command: PutImage, now: Instant) -> Outcome:
    """Add an image or merge it with its earlier record, and move its tags from other images."""
    images = store.images
    new = command.image
    old = images.get(new.id)
    if old is None and images.count() >= MAX_IMAGES:  # every manager holds the catalog in memory
        message = f"the store has {MAX_IMAGES} images; swarmlet system prune --all makes room"
        return Refusal(FailedPrecondition.code, message)

    owners = {tag: images.tags.get((new.repository, tag), new) for tag in new.tags}
    # The cache takes no tag from a pushed image, or a registry's image would replace the user's.
    moved = {tag for tag, owner in owners.items() if owner.cached or not new.cached}
    earlier_tags = old.tags if old else ()
    tags = tuple(sorted(moved.union(earlier_tags)))
    if len(tags) > MAX_TAGS:
        return Refusal(FailedPrecondition.code, f"an image has at most {MAX_TAGS} tags")
    for owner in owners.values():
        if owner.id != new.id and not moved.isdisjoint(owner.tags):
            kept = tuple(tag for tag in owner.tags if tag not in moved)
            images.put(replace(owner, tags=kept, version=store.index))

    merged = replace(new, version=store.index, created_at=now, updated_at=now, tags=tags)
    holders = new.holders
    if old is not None:
        # A holder must have all blobs. If a platform was added, the earlier holders lack it.
        if old.blobs == new.blobs:
            holders = old.holders + new.holders
        # An image that was ever pushed stays so: nodes cannot count on a registry to have it.
        merged = replace(merged, created_at=old.created_at, cached=new.cached and old.cached)
        merged = replace(merged, open_to=_open_to(old, new), built_for=_built_for(old, new))
    images.put(replace(merged, holders=tuple(dict.fromkeys(holders))))
    store.change.of(images).add(new.id)
    return None


def _open_to(old: StoredImage, new: StoredImage) -> tuple[str, ...]:
    """Merge the stacks that may use an image when it is stored again. Empty means all stacks."""
    if not (old.open_to and new.open_to):
        return ()
    return tuple(dict.fromkeys(old.open_to + new.open_to))


def _built_for(old: StoredImage, new: StoredImage) -> tuple[str, ...]:
    if not new.built_for:
        return ()  # whoever pushes an image by hand releases it to every stack
    return (*(stack for stack in old.built_for if stack not in new.built_for), *new.built_for)


@applies
def _change_images(store: Store, command: ChangeImages, _now: Instant) -> None:
    images = store.images
    for change in command.changes:
        old = images.get(change.id)
        if old is None or change.expect not in {None, old.version}:
            continue
        holders = dict.fromkeys(old.holders + change.add_holders)
        new = replace(
            old,
            holders=tuple(node for node in holders if node not in change.remove_holders),
            tags=tuple(tag for tag in old.tags if tag != change.remove_tag),
            unused_for=old.unused_for if change.unused_for is None else change.unused_for,
        )
        if new.tags != old.tags:
            # Who removes a tag wants the registry's image again, not the build that a stack keeps.
            new = replace(new, built_for=())
        if new != old:
            images.put(replace(new, version=store.index))


@applies
def _delete_images(store: Store, command: DeleteImages, _now: Instant) -> None:
    images = store.images
    changed = (service for service in store.services() if service.version > command.decided_at)
    named = (images.resolve(service.spec.task_template.container.image) for service in changed)
    in_use = {image.id for image in named if image}
    for image_id in command.ids:
        image = images.get(image_id)
        if image and image.version <= command.decided_at and image.id not in in_use:
            images.remove(image)
