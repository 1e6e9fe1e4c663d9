"""What a deployment changes in each service of a stack, and how a dry run shows it."""

import copy
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.common.diff import show_fields
from swarmlet.cli.common.known_settings import require_idle_creation, require_support
from swarmlet.cli.common.services import ports_by_address
from swarmlet.cli.service import edit, registry
from swarmlet.cli.stacks.effects import Effects, Wording, find_effects
from swarmlet.client.typed import decode
from swarmlet.display.ports import port_ranges
from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.api.wanted_stacks import PlannedStep, ServiceEffect, Treatment
from swarmlet.model.json_types import Json
from swarmlet.model.naming import IMAGE_LABEL
from swarmlet.model.notices import NoticeCause, SpecNotice
from swarmlet.model.publish_addresses import ANY_IPV4, named_addresses, names_single_ports
from swarmlet.model.schedules.labels import (
    TO_HAVE_NO_RUNS,
    loses_schedule,
)
from swarmlet.model.sidecars import change_warning
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_planning.updates import ServiceUpdate


class DesiredService(NamedTuple):
    """The spec that a stack file asks for, and the existing service or None.

    ``digest`` is the resolved image, and ``headers`` has its registry login. ``is_unbuilt``: a dry
    run has skipped the build of the image. ``wording``: how the plan speaks of its changes.
    """

    spec_json: Json
    existing: EditableService | None
    digest: registry.DigestResult | None
    headers: Mapping[str, str]
    is_unbuilt: bool = False
    treatment: Treatment = Treatment.UPDATE
    wording: Wording = Wording()

    @property
    def spec(self) -> ServiceSpec:
        return decode(self.spec_json, ServiceSpec)

    @property
    def pinned_json(self) -> Json:
        """The spec with the image to run. Without a new digest, an image keeps its old one."""
        image = self.digest
        if self.existing is not None and not isinstance(image, registry.PinnedImage):
            if not self.has_same_image:
                return self.spec_json
            image = pinned_image(self.existing.spec_json)
        spec = copy.deepcopy(self.spec_json)
        registry.pin_image(spec, image)
        return spec

    @property
    def update(self) -> ServiceUpdate:
        """How the planner compares it with the existing service, for the lines that explain it."""
        return ServiceUpdate.treated(self.pinned_json, self.existing, self.treatment)

    @property
    def changed(self) -> Json:
        """The spec that the existing service gets; None if there is none or nothing changes."""
        return self.update.changed

    def treated(self, treatment: Treatment) -> "DesiredService":
        """This service with the spec that a treatment gives it."""
        service = self._replace(treatment=treatment)
        if self.existing is None or not treatment.keeps_settings:
            return service
        return service._replace(spec_json=service.update.spec_json, digest=None)

    @property
    def has_same_image(self) -> bool:
        """Whether the existing service runs the image that the file names."""
        return self.existing is not None and keeps_image(self.spec, self.existing.details.spec)

    @property
    def keeps_digest(self) -> bool:
        """Whether the existing service's image stays, since no newer one was looked up or built."""
        return self.has_same_image and not isinstance(self.digest, registry.PinnedImage)

    @property
    def has_digest(self) -> bool:
        """Whether the existing service is pinned to a digest of the image that the file names."""
        if self.existing is None or not self.has_same_image:
            return False
        return registry.is_pinned(self.existing.details.spec.image)


def desired_services(
    specs: Sequence[Json],
    existing: Mapping[str, EditableService],
    built: Mapping[str, registry.PinnedImage | None],
    answers: Mapping[str, registry.DigestResult],
    logins: Mapping[str, Mapping[str, str]],
) -> dict[str, DesiredService]:
    """Return the desired services by name, with their digests and logins.

    ``built`` has the images of ``--build`` by name and tag, each None in a dry run. ``answers`` and
    ``logins`` are by service.
    """
    desired: dict[str, DesiredService] = {}
    for spec_json in specs:
        spec = decode(spec_json, ServiceSpec)
        tag = registry.full_name(spec.image)
        is_unbuilt = tag in built and built[tag] is None
        service = DesiredService(
            spec_json, existing.get(spec.name), built.get(tag), logins[spec.name], is_unbuilt
        )
        answer = answers.get(spec.name)
        desired[spec.name] = service if answer is None else _with_digest(service, answer)
    return desired


def _with_digest(service: DesiredService, answer: registry.DigestResult) -> DesiredService:
    # The cluster's cache may be older than a service's own digest, and would take the service back.
    if isinstance(answer, registry.UnresolvedImage) and answer.cached and not service.has_digest:
        return service._replace(digest=answer.cached)
    return service._replace(digest=answer)


def require_platforms(app: App, changes: Mapping[str, DesiredService], *, detach: bool) -> None:
    """Refuse an image that no node can run, before any service changes. Raises RemoteError."""
    for change in changes.values():
        image = _image_to_check(change)
        if isinstance(image, registry.PinnedImage):
            registry.require_platform(app, change.spec_json, image, waits=not detach)


def _image_to_check(change: DesiredService) -> registry.DigestResult | None:
    """The image with its platforms that a service will have; None if unchanged or unknown."""
    if change.existing is None:
        return change.digest
    changed = None if change.is_unbuilt else change.changed
    if changed is None:
        return None
    # A service may keep its image, and get constraints that only nodes of another platform meet.
    return pinned_image(changed)


def pinned_image(spec_json: Json) -> registry.PinnedImage:
    """A spec's image, with its platforms as JSON so that they can be written back unchanged."""
    placement = (spec_json.get("TaskTemplate") or {}).get("Placement") or {}
    return registry.PinnedImage(edit.image_of(spec_json), placement.get("Platforms") or [])


# --- dry runs -----------------------------------------------------------------------------------

_IF_BUILT: Final = "would be updated if the build gives another image"


def print_step(app: App, step: PlannedStep, change: DesiredService, *, fields: bool) -> None:
    """Print what a deployment would do to a service; with ``fields``, each changed field."""
    name = step.service
    if change.existing is None:
        app.out(f"service {name}  would be created")
    elif step.effect == ServiceEffect.KEEP:
        login = ", its login would be renewed" if change.headers else ""
        app.out(f"service {name}  {_IF_BUILT if change.is_unbuilt else 'unchanged'}{login}")
    else:
        tasks = "its tasks" if step.replaces_tasks else "no task"
        effect = f"be updated, {tasks} would be replaced"
        if change.is_unbuilt and not step.replaces_tasks:
            effect = "be updated, its tasks would be replaced if the build gives another image"
        app.out(
            f"service {name}  would {'run again' if step.effect == ServiceEffect.RERUN else effect}"
        )
        if fields:
            show_fields(app, step.differences)
        effects_of(app, change).show(app)
        if loses_schedule(change.existing.details.spec, change.spec):
            app.warn(f"without its schedule, job {name} would run at once; {TO_HAVE_NO_RUNS}")


def effects_of(app: App, change: DesiredService) -> Effects:
    changed = change.changed
    if change.existing is None or changed is None:
        return Effects()
    return find_effects(app, change.existing, changed, change.wording)


def require_known_settings(app: App, changes: Mapping[str, DesiredService]) -> None:
    """Raise FailedPrecondition for what a manager of an older release would ignore."""
    for name, change in changes.items():
        old_labels = change.existing.details.spec.labels if change.existing else {}
        require_support(app, change.spec_json, old_labels)
        if change.existing is None and change.treatment is Treatment.IDLE:
            require_idle_creation(app, name)


def warn_of_changes(app: App, changes: Mapping[str, DesiredService]) -> None:
    """Warn of services that get another namespace, or whose ports close."""
    for name, change in changes.items():
        if change.existing is None:
            continue
        old = change.existing.details.spec
        new = change.spec
        if text := change_warning(name, old.labels, new.labels):
            app.warn(text)
            app.explained.add(SpecNotice(text, NoticeCause.SIDECAR_CHANGED, (name,)))
        _warn_of_closed_ports(app, old, new)


def _warn_of_closed_ports(app: App, old: ServiceSpec, new: ServiceSpec) -> None:
    """Warn of ports that were open at every address, and are now limited to some.

    Releases before 0.5 opened such ports to all, so even an unchanged file may now close them.
    """
    if names_single_ports(old.labels) or not names_single_ports(new.labels):
        return
    was_open = {port.key for port in old.ports if named_addresses(old.labels, port.key) is None}
    for addresses, ports in ports_by_address(new.labels, new.ports).items():
        closed = [port for port in ports if port.key in was_open]
        if closed and addresses and ANY_IPV4 not in addresses:
            numbers = ", ".join(run.published + run.suffix for run in port_ranges(closed))
            app.warn(
                f"service {new.name}: port {numbers} was open at every address, and is now only at "
                f"{' and '.join(addresses)}; from another machine, use swarmlet forward"
            )


def keeps_image(spec: ServiceSpec, before: ServiceSpec) -> bool:
    """Whether a service still runs the image that its stack file names, as at the last deploy."""
    file_image = spec.labels.get(IMAGE_LABEL, "")
    if before.labels.get(IMAGE_LABEL) != file_image:
        return False
    # The label alone is not enough: ``service update --image`` leaves it as it is.
    if registry.is_pinned(file_image):
        return before.image == file_image
    return registry.same_name(before.image, file_image)
