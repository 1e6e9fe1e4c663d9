"""The catalog of the image store: which images there are, their tags, and which nodes hold them."""

from collections.abc import Collection, Iterable

from msgspec.structs import replace

from swarmlet.errors import FailedPrecondition
from swarmlet.model.images import MAX_IMAGES, MAX_TAGS, ImageReference
from swarmlet.model.objects import Service, StoredImage
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import ChangeImages, DeleteImages, Outcome, Refusal


class ImageTable:
    """Images by repository and digest. Only the state machine and snapshots write."""

    def __init__(self) -> None:
        self._repositories: dict[str, dict[str, StoredImage]] = {}
        self._tags: dict[tuple[str, str], StoredImage] = {}

    def __bool__(self) -> bool:
        return bool(self._repositories)

    def ordered(self) -> list[StoredImage]:
        """All images, in the snapshot's order."""
        images = [image for group in self._repositories.values() for image in group.values()]
        return sorted(images, key=lambda image: image.id)

    def in_repository(self, repository: str) -> Collection[StoredImage]:
        """The images of one repository."""
        return self._repositories.get(repository, {}).values()

    def get(self, image_id: str) -> StoredImage | None:
        """The image of an identifier."""
        repository, _, digest = image_id.partition("@")
        return self.find(repository, digest)

    def find(self, repository: str, reference: str) -> StoredImage | None:
        """The image of a tag or a digest."""
        tagged = self._tags.get((repository, reference))
        return tagged or self._repositories.get(repository, {}).get(reference)

    def resolve(self, image: str) -> StoredImage | None:
        """The image that a spec names."""
        reference = ImageReference.parse(image)
        return self.find(reference.repository, reference.digest or reference.tag)

    def put(self, image: StoredImage) -> None:
        """Insert or replace an image. No other image has its tags."""
        if old := self.get(image.id):
            self._remove(old)
        self._repositories.setdefault(image.repository, {})[image.digest] = image
        self._tags.update(((image.repository, tag), image) for tag in image.tags)

    def _remove(self, image: StoredImage) -> None:
        for tag in image.tags:
            del self._tags[image.repository, tag]
        del self._repositories[image.repository][image.digest]
        if not self._repositories[image.repository]:
            del self._repositories[image.repository]

    def apply_put(self, new: StoredImage, index: int, now: Instant) -> Outcome:
        """See :class:`swarmlet.state.commands.PutImage`."""
        old = self.get(new.id)
        if old is None and sum(map(len, self._repositories.values())) >= MAX_IMAGES:
            message = f"the store has {MAX_IMAGES} images; swarmlet system prune --all makes room"
            return Refusal(FailedPrecondition.code, message)
        owners = {tag: self._tags.get((new.repository, tag), new) for tag in new.tags}
        moved = {tag for tag, owner in owners.items() if owner.cached or not new.cached}
        tags = tuple(sorted(moved.union(old.tags if old else ())))
        if len(tags) > MAX_TAGS:
            return Refusal(FailedPrecondition.code, f"an image has at most {MAX_TAGS} tags")
        for owner in owners.values():
            if owner.id != new.id and not moved.isdisjoint(owner.tags):
                kept = tuple(tag for tag in owner.tags if tag not in moved)
                self.put(replace(owner, tags=kept, version=index))
        holders = old.holders if old and old.blobs == new.blobs else ()
        self.put(
            replace(
                new,
                version=index,
                created_at=old.created_at if old else now,
                updated_at=now,
                tags=tags,
                holders=tuple(dict.fromkeys(holders + new.holders)),
                cached=new.cached and (old is None or old.cached),
            )
        )
        return None

    def apply_changes(self, command: ChangeImages, index: int) -> None:
        """See :class:`swarmlet.state.commands.ChangeImages`."""
        for change in command.changes:
            old = self.get(change.id)
            if old is None or change.expect not in {None, old.version}:
                continue
            holders = dict.fromkeys(old.holders + change.add_holders)
            new = replace(
                old,
                holders=tuple(node for node in holders if node not in change.remove_holders),
                tags=tuple(tag for tag in old.tags if tag != change.remove_tag),
                unused_for=old.unused_for if change.unused_for is None else change.unused_for,
            )
            if new != old:
                self.put(replace(new, version=index))

    def apply_delete(self, command: DeleteImages, services: Iterable[Service]) -> None:
        """See :class:`swarmlet.state.commands.DeleteImages`."""
        changed = (service for service in services if service.version > command.decided_at)
        named = (self.resolve(service.spec.task_template.container.image) for service in changed)
        in_use = {image.id for image in named if image}
        for image_id in command.ids:
            image = self.get(image_id)
            if image and image.version <= command.decided_at and image.id not in in_use:
                self._remove(image)
