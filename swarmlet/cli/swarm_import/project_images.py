"""Gives each service of a project the very image that its container has."""

from collections.abc import Iterator
from contextlib import closing
from typing import NamedTuple

from swarmlet.cli.images.upload import ImageUpload
from swarmlet.cli.service import registry
from swarmlet.cli.service.registry import PinnedImage
from swarmlet.cli.stacks.config import LoadedStack
from swarmlet.cli.swarm_import import images
from swarmlet.cli.swarm_import.core.facts import ImportFinding, differs, refused
from swarmlet.cli.swarm_import.core.plan import image_tag
from swarmlet.cli.swarm_import.core.project import SOURCE
from swarmlet.cli.swarm_import.core.project_plan import ProjectPlan
from swarmlet.cli.swarm_import.project_sides import ProjectSides
from swarmlet.model.images.store import ImageReference
from swarmlet.model.json_types import Json
from swarmlet.model.paths import name_some


class _UsedImage(NamedTuple):
    """An image's name in the Compose files, with the details of the image that really runs."""

    name: str
    details: Json

    @property
    def key(self) -> str:
        return f"{self.name} {self.details['Id']}"

    @property
    def with_digest(self) -> str:
        """The name with the digest by which the engine has pulled the image; "" if it has not."""
        tagged = registry.full_name(self.name.partition("@")[0])
        for entry in self.details.get("RepoDigests") or ():
            repository, _, digest = entry.partition("@")
            if registry.full_name(repository).rpartition(":")[0] == tagged.rpartition(":")[0]:
                return self.name if registry.is_pinned(self.name) else f"{tagged}@{digest}"
        return ""


class ProjectImages:
    """Makes the images of a project's containers available to the cluster.

    An image that its registry still has is pinned to its digest. Any other is pushed.
    """

    def __init__(self, sides: ProjectSides, plan: ProjectPlan, loaded: LoadedStack) -> None:
        self._sides = sides
        self._survey = survey = plan.survey
        self._built = loaded.unbuilt
        #: By the full name of each service.
        self._used: dict[str, _UsedImage] = {}
        for name, containers in plan.services.items():
            spec = survey.definition.specs[name]
            container = max(containers, key=lambda container: container.before.runs)
            details = survey.old.images.get(container.details["Image"])
            image = spec.task_template.container.image
            # Where the files name another image than the container has, the files count.
            is_meant = registry.same_name(image, container.config["Image"])
            if details and (is_meant or name in survey.definition.unnamed):
                self._used[spec.name] = _UsedImage(image, details)
        pulled = {used.with_digest for used in self._used.values()} - {""}
        answers = registry.resolve_digests(sides.app, {name: sides.login(name) for name in pulled})
        self._pullable = {n: a for n, a in answers.items() if isinstance(a, PinnedImage)}
        unique = {u.key: u for u in self._used.values() if u.with_digest not in self._pullable}
        # Of two images with one tag, the newer comes last and keeps the tag.
        self.to_push = sorted(unique.values(), key=lambda used: str(used.details.get("Created")))

    def findings(self) -> Iterator[ImportFinding]:
        for used in self.to_push:
            tag = image_tag(used.name)
            subject = f"image {used.name}"
            if not ImageReference.parse(tag).is_valid:
                yield refused(subject, "the cluster's store does not accept this name")
            elif self._would_replace(tag, used):
                yield refused(subject, f"the cluster stores another; run swarmlet image rm {tag}")
            elif registry.full_name(used.name) not in self._built:
                text = "no registry gives this very image, so the cluster stores a copy"
                yield differs(subject, f"{text}; to pull a newer one, run swarmlet image rm {tag}")
            if others := self._other_users(tag):
                text = (
                    f"the next deployment of {name_some(others)} gets it too, even if it is older"
                )
                yield differs(
                    subject, f"{text}; to prevent that, give it another name in the files"
                )

    def _other_users(self, tag: str) -> list[str]:
        """The other stacks' services that would get this tag from the store after a push."""
        cluster = self._survey.cluster
        return [
            name
            for name, service in cluster.services.items()
            if name not in self._used and tag not in cluster.image_tags
            if registry.same_name(tag, service.spec.task_template.container.image.partition("@")[0])
        ]

    def _would_replace(self, tag: str, used: _UsedImage) -> bool:
        survey = self._survey
        if tag not in survey.cluster.image_tags or f"image {tag}" in survey.record.objects:
            return False
        with closing(ImageUpload(self._sides.app, ImageReference.parse(tag))) as upload:
            return upload.manifest_of(used.details["Id"]) is None

    def push(self) -> None:
        sides, record = self._sides, self._sides.store.record
        for used in self.to_push:
            if used.key in record.images:
                continue
            tag = image_tag(used.name)
            record.objects.add(f"image {tag}")
            sides.store.save()
            pieces = sides.old[SOURCE].frames(
                "download", target=f"/images/{used.details['Id']}/get"
            )
            stack = sides.name if registry.full_name(used.name) in self._built else ""
            pushed = images.push(sides.app, tag, pieces, stack)
            record.images[used.key] = pushed.image, pushed.platforms
            sides.store.save()

    def by_service(self) -> dict[str, PinnedImage | None]:
        """Each service's image. Before the push, it has only its name and its platform."""
        known: dict[str, PinnedImage | None] = {}
        for service, used in self._used.items():
            platform = {"Architecture": used.details["Architecture"], "OS": used.details["Os"]}
            image, platforms = self._sides.store.record.images.get(
                used.key, (used.name, [platform])
            )
            known[service] = self._pullable.get(used.with_digest) or PinnedImage(image, platforms)
        return known
