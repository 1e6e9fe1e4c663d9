"""What a deployment changes in each service of a stack, and how a dry run shows it."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.common.diff import show_fields
from swarmlet.cli.common.known_settings import require_idle_creation, require_support
from swarmlet.cli.common.services import ports_by_address
from swarmlet.cli.service import edit, registry
from swarmlet.cli.stacks.effects import Wording, find_effects
from swarmlet.client.typed import decode
from swarmlet.display.cells import HALTED
from swarmlet.display.ports import port_ranges
from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.autoscaling import CURRENT_LABEL, replica_range
from swarmlet.model.basic_labels import ON_CHANGE, RERUN
from swarmlet.model.json_types import Json
from swarmlet.model.kept_containers import RECREATION, keeps_containers
from swarmlet.model.naming import AS_COMPOSE_LABEL, IMAGE_LABEL
from swarmlet.model.notices import NoticeCause, SpecNotice
from swarmlet.model.publish_addresses import ANY_IPV4, named_addresses, names_single_ports
from swarmlet.model.schedules.labels import (
    SCHEDULE,
    TO_HAVE_NO_RUNS,
    is_unscheduled_job,
    loses_schedule,
)
from swarmlet.model.sidecars import change_warning, main_name_in
from swarmlet.model.spec_diff import comparable, diff_specs
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.mount_changes import changed_volume_warnings
from swarmlet.model.volumes.writers import SHARES, Writer, written_mounts


class DesiredService(NamedTuple):
    """The spec that a stack file asks for, and the existing service or None.

    ``digest`` is the resolved image, and ``headers`` has its registry login. ``is_unbuilt``: a dry
    run has skipped the build of the image. ``is_forced``: its tasks are replaced in any case.
    ``is_recreated``: they also get new containers, which a restart would not give them.
    ``is_idle``: if it exists, it is left alone; else it is created, and stays stopped.
    ``is_start_wanted``: the user expects that it is started if it is stopped.
    ``reruns``: whether it runs again although it is unchanged; None leaves that to its spec.
    ``is_unfinished``: it is a job whose last run has not completed.
    ``wording``: how the plan speaks of its changes.
    """

    spec_json: Json
    existing: EditableService | None
    digest: registry.DigestResult | None
    headers: Mapping[str, str]
    is_unbuilt: bool = False
    is_forced: bool = False
    is_recreated: bool = False
    is_idle: bool = False
    is_start_wanted: bool = False
    reruns: bool | None = None
    is_unfinished: bool = False
    wording: Wording = Wording()

    @property
    def spec(self) -> ServiceSpec:
        return decode(self.spec_json, ServiceSpec)

    @property
    def is_as_compose(self) -> bool:
        return AS_COMPOSE_LABEL in (self.spec_json.get("Labels") or {})

    @property
    def changed(self) -> Json:
        """The spec to send to the existing service; None if there is none or nothing changes."""
        if self.existing is None or self.is_idle:
            return None
        desired = preserve_unmanaged_fields(self.spec_json, self.existing.spec_json, self.digest)
        if self.is_forced or self.reruns:
            template = desired["TaskTemplate"]
            step = RECREATION if self.is_recreated and keeps_containers(self.spec) else 1
            template["ForceUpdate"] = template.get("ForceUpdate", 0) + step
        is_same = desired == comparable(self.existing.spec_json)
        if is_same and not self.paused and not self.runs_again:
            return None
        return desired

    @property
    def runs_again(self) -> bool:
        """Whether the deployment runs the service again, as it does with a job."""
        return runs_again(self.spec) if self.reruns is None else self.reruns

    @property
    def paused(self) -> bool:
        """Whether an update or a job stopped half-way. Sending the same spec resumes it."""
        if self.existing is None:
            return False
        service = self.existing.details
        is_stopped_job = service.job_status is not None and service.job_status.stopped
        return is_stopped_job or service.update_status.state in HALTED

    @property
    def needs_start(self) -> bool:
        """Whether the existing service is stopped. A sidecar starts with its main service."""
        is_stopped = self.existing is not None and self.existing.details.stopped
        return is_stopped and not self.is_idle and not main_name_in(self.spec.labels)

    @property
    def needs_write(self) -> bool:
        """Whether the service is to be created, updated or started."""
        return self.existing is None or self.changed is not None or self.needs_start

    @property
    def has_same_image(self) -> bool:
        """Whether the existing service runs the image that the file names."""
        return self.existing is not None and keeps_image(self.spec, self.existing.details.spec)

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


def print_plan(app: App, changes: Mapping[str, DesiredService], *, fields: bool) -> None:
    """Print what a deployment would do to each service; with ``fields``, each changed field."""
    for name, change in changes.items():
        if change.existing is None:
            app.out(f"service {name}  would be created")
        elif (changed := change.changed) is None:
            login = ", its login would be renewed" if change.headers else ""
            effect = _IF_BUILT if change.is_unbuilt else "unchanged"
            app.out(f"service {name}  {effect}{login}")
        else:
            before = comparable(change.existing.spec_json)
            replaced = change.paused or replaces_tasks(before, changed)
            tasks = "its tasks" if replaced else "no task"
            effect = f"be updated, {tasks} would be replaced"
            if change.is_unbuilt and not replaced:
                effect = "be updated, its tasks would be replaced if the build gives another image"
            app.out(f"service {name}  would {'run again' if change.runs_again else effect}")
            if fields:
                show_fields(app, diff_specs(before, changed))
            find_effects(app, change.existing, changed, change.wording).show(app)
            if loses_schedule(change.existing.details.spec, change.spec):
                app.warn(f"without its schedule, job {name} would run at once; {TO_HAVE_NO_RUNS}")
        if change.needs_start and change.is_start_wanted:
            app.out(f"service {name}  would be started")
        elif change.needs_start:
            app.warn(f"service {name} was stopped by hand, and would be started")


def require_known_settings(app: App, changes: Mapping[str, DesiredService]) -> None:
    """Raise FailedPrecondition for what a manager of an older release would ignore."""
    for name, change in changes.items():
        old_labels = change.existing.details.spec.labels if change.existing else {}
        require_support(app, change.spec_json, old_labels)
        if change.existing is None and change.is_idle:
            require_idle_creation(app, name)


def lines_of_volumes(app: App, changes: Mapping[str, DesiredService]) -> Iterator[str]:
    """The plan's lines for the volumes that services leave behind."""
    for change in changes.values():
        if change.existing is not None:
            for notice in changed_volume_warnings(change.existing.details.spec, change.spec):
                app.explained.add(notice)
                yield notice.text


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


# --- changes of one service ---------------------------------------------------------------------

#: A change of placement replaces only tasks on nodes that no longer qualify.
_PLACEMENT: Final = "TaskTemplate.Placement"


def runs_again(spec: ServiceSpec) -> bool:
    """Whether the service is a job that any update runs again, even with the same spec."""
    if not is_unscheduled_job(spec):
        return False
    return spec.labels.get(RERUN.name) != ON_CHANGE


def replaces_tasks(before: Json, after: Json) -> bool:
    """Whether an update between two specs replaces running tasks; never for a scheduled job."""
    old_labels = decode(before, ServiceSpec).labels
    new_labels = decode(after, ServiceSpec).labels
    if SCHEDULE.name in new_labels:
        return False
    if main_name_in(old_labels) != main_name_in(new_labels):
        return True
    paths = [difference.path for difference in diff_specs(before, after)]
    ports = any(path.startswith("EndpointSpec.Ports") for path in paths)
    return ports or any(
        path.startswith("TaskTemplate.") and not path.startswith(_PLACEMENT) for path in paths
    )


def preserve_unmanaged_fields(
    spec: Json, before: Json, answer: registry.DigestResult | None = None
) -> Json:
    """Return the spec to send, with the old values of fields that stack files cannot set.

    Without a new digest, an unchanged image keeps its old one, as in Docker. The counter of forced
    updates and the autoscaler's replicas are kept too.
    """
    new = decode(spec, ServiceSpec)
    old = decode(before, ServiceSpec)
    desired = comparable(spec)
    if isinstance(answer, registry.PinnedImage):
        registry.pin_image(desired, answer)
    elif keeps_image(new, old):
        registry.pin_image(desired, pinned_image(before))
    if old.task_template.force_update:  # a counter that went back to 0 would replace all tasks
        desired["TaskTemplate"]["ForceUpdate"] = old.task_template.force_update
    scaled_to = old.labels.get(CURRENT_LABEL)
    stays_autoscaled = bool(scaled_to and replica_range(new.labels))
    if stays_autoscaled:
        desired["Labels"] = new.labels | {CURRENT_LABEL: scaled_to}
    # An unchanged service keeps the record of its sharers; a deployment renews it with any change.
    if SHARES.name in old.labels and written_mounts(Writer.of(new)):
        desired["Labels"] = {SHARES.name: old.labels[SHARES.name]} | desired["Labels"]
    # A sidecar has the number of replicas of its main service, whatever the file says.
    stays_replicated = old.mode.replicated is not None and new.mode.replicated is not None
    if stays_autoscaled or (main_name_in(new.labels) and stays_replicated):
        desired["Mode"] = comparable(before["Mode"])
    return desired


def keeps_image(spec: ServiceSpec, before: ServiceSpec) -> bool:
    """Whether a service still runs the image that its stack file names, as at the last deploy."""
    file_image = spec.labels[IMAGE_LABEL]
    if before.labels.get(IMAGE_LABEL) != file_image:
        return False
    # The label alone is not enough: ``service update --image`` leaves it as it is.
    if registry.is_pinned(file_image):
        return before.image == file_image
    return registry.same_name(before.image, file_image)
