"""What a deployment changes in each service of a stack, and how a dry run shows it."""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.common.api_objects import ApiService, decode
from swarmlet.cli.common.diff import show_fields
from swarmlet.cli.common.older_managers import require_support
from swarmlet.cli.common.services import has_mode
from swarmlet.cli.service import edit, registry
from swarmlet.cli.service.edit import image_of
from swarmlet.display.cells import HALTED
from swarmlet.model.autoscaling import CURRENT_LABEL, replica_range
from swarmlet.model.basic_labels import ON_CHANGE, RERUN
from swarmlet.model.json_types import Json
from swarmlet.model.naming import IMAGE_LABEL
from swarmlet.model.schedules.labels import SCHEDULE, has_schedule
from swarmlet.model.sidecars import change_warning, main_name_in
from swarmlet.model.spec_diff import comparable, diff_specs
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.mount_changes import changed_volume_warnings


class DesiredService(NamedTuple):
    """The spec that a stack file asks for, and the existing service or None.

    ``digest`` is the resolved image, and ``headers`` has its registry login. ``is_unbuilt``: a dry
    run has skipped the build of the image.
    """

    spec: Json
    existing: Json
    digest: registry.DigestResult | None
    headers: Mapping[str, str]
    is_unbuilt: bool = False

    @property
    def changed(self) -> Json:
        """The spec to send to the existing service; None if the update would change nothing."""
        before = comparable(self.existing["Spec"])
        desired = preserve_unmanaged_fields(self.spec, self.existing["Spec"], self.digest)
        return None if desired == before and not (self.paused or self.runs_again) else desired

    @property
    def runs_again(self) -> bool:
        """Whether the service is a job that runs again at each deployment."""
        return runs_again(self.spec)

    @property
    def paused(self) -> bool:
        """Whether an update or a job stopped half-way. Sending the same spec resumes it."""
        if (self.existing.get("JobStatus") or {}).get("Stopped"):
            return True
        return (self.existing.get("UpdateStatus") or {}).get("State") in HALTED


def desired_services(
    app: App,
    specs: Sequence[Json],
    existing: Mapping[str, Json],
    built: Mapping[str, registry.PinnedImage | None],
    *,
    when: str,
    auth: bool,
) -> dict[str, DesiredService]:
    """Return the desired services by name, with resolved digests; warn of unresolved images.

    ``built`` has the images of ``--build`` by name and tag, each None in a dry run. ``when`` is the
    value of ``--resolve-image``.
    """
    headers = {
        image: edit.registry_headers(image, with_auth=auth) for image in map(image_of, specs)
    }
    desired: dict[str, DesiredService] = {}
    to_resolve: dict[str, str] = {}
    # For each image, whether all its services already have a digest to fall back on.
    keeps_digest: dict[str, bool] = {}
    for spec in specs:
        name, image = spec["Name"], image_of(spec)
        current, tag = existing.get(name), registry.full_name(image)
        is_unbuilt = tag in built and built[tag] is None
        desired[name] = DesiredService(spec, current, built.get(tag), headers[image], is_unbuilt)
        same_image = current is not None and keeps_image(spec, current["Spec"])
        if tag in built or when == "never" or (when == "changed" and same_image):
            continue
        if registry.is_pinned(image) and (current is None or same_image):
            continue  # only its platforms are unknown, and they matter before a task stops
        to_resolve[name] = image
        keeps_digest[image] = keeps_digest.get(image, True) and _has_digest(desired[name])
    answers = registry.resolve_digests(
        app, {image: headers[image] for image in to_resolve.values()}
    )
    for name, image in to_resolve.items():
        answer = answers.get(image)
        if isinstance(answer, registry.UnresolvedImage) and not _has_digest(desired[name]):
            answer = answer.cached or answer
        desired[name] = desired[name]._replace(digest=answer)
    for image, answer in answers.items():
        registry.report(app, image, answer, keeps_digest=keeps_digest[image])
    return desired


def _has_digest(service: DesiredService) -> bool:
    """Whether a service is pinned to a digest of the image that the file names."""
    before = (service.existing or {}).get("Spec")
    return (
        bool(before) and keeps_image(service.spec, before) and registry.is_pinned(image_of(before))
    )


def require_platforms(app: App, changes: Mapping[str, DesiredService], *, detach: bool) -> None:
    """Refuse an image that no node can run, before any service changes. Raises RemoteError."""
    for change in changes.values():
        image = change.digest
        if change.existing is not None:  # it may keep its image, and get other constraints
            spec = None if change.is_unbuilt else change.changed
            placement = spec and spec["TaskTemplate"].get("Placement")
            image = placement and registry.PinnedImage(
                image_of(spec), placement.get("Platforms", [])
            )
        if isinstance(image, registry.PinnedImage):
            registry.require_platform(app, change.spec, image, waits=not detach)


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
            before = comparable(change.existing["Spec"])
            replaced = change.paused or replaces_tasks(before, changed)
            tasks = "its tasks" if replaced else "no task"
            effect = f"be updated, {tasks} would be replaced"
            if change.is_unbuilt and not replaced:
                effect = "be updated, its tasks would be replaced if the build gives another image"
            app.out(f"service {name}  would {'run again' if change.runs_again else effect}")
            if fields:
                show_fields(app, diff_specs(before, changed))


def check_changes(app: App, changes: Mapping[str, DesiredService]) -> None:
    """Warn of services that get other volumes or another namespace. Raises FailedPrecondition."""
    for name, change in changes.items():
        if change.existing is None:
            require_support(app, change.spec, {})
            continue
        old, new = decode(change.existing, ApiService).spec, decode(change.spec, ServiceSpec)
        require_support(app, change.spec, old.labels)
        warnings = (
            *changed_volume_warnings(old, new),
            change_warning(name, old.labels, new.labels),
        )
        for warning in filter(None, warnings):
            app.warn(warning)
            app.explained.add(warning)


# --- changes of one service ---------------------------------------------------------------------

#: A change of placement replaces only tasks on nodes that no longer qualify.
_PLACEMENT: Final = "TaskTemplate.Placement"


def runs_again(spec: Json) -> bool:
    """Whether the service is a job that any update runs again, even with the same spec."""
    is_job, labels = has_mode(spec, "ReplicatedJob", "GlobalJob"), spec.get("Labels") or {}
    return is_job and not has_schedule(labels) and labels.get(RERUN.name) != ON_CHANGE


def replaces_tasks(before: Json, after: Json) -> bool:
    """Whether an update between two specs replaces running tasks; never for a scheduled job."""
    if SCHEDULE.name in (after.get("Labels") or {}):
        return False
    if main_name_in(before.get("Labels") or {}) != main_name_in(after.get("Labels") or {}):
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
    desired = comparable(spec)
    template, old = desired["TaskTemplate"], before.get("TaskTemplate") or {}
    if isinstance(answer, registry.PinnedImage):
        registry.pin_image(desired, answer)
    elif keeps_image(spec, before):
        platforms = (old.get("Placement") or {}).get("Platforms") or []
        registry.pin_image(desired, registry.PinnedImage(image_of(before), platforms))
    if old.get("ForceUpdate"):
        template["ForceUpdate"] = old["ForceUpdate"]
    current = (before.get("Labels") or {}).get(CURRENT_LABEL)
    if current and replica_range(desired["Labels"]):  # the autoscaler's number stays
        desired["Labels"] = desired["Labels"] | {CURRENT_LABEL: current}
        desired["Mode"] = comparable(before["Mode"])
    if (
        main_name_in(desired["Labels"])
        and has_mode(before, "Replicated")
        and has_mode(spec, "Replicated")
    ):
        desired["Mode"] = comparable(before["Mode"])  # the number of its main service
    return desired


def keeps_image(spec: Json, before: Json) -> bool:
    """Whether a service still runs the image that its stack file names, as at the last deploy."""
    file_image = spec["Labels"][IMAGE_LABEL]
    if (before.get("Labels") or {}).get(IMAGE_LABEL) != file_image:
        return False
    current = image_of(before)
    return current == file_image or (
        not registry.is_pinned(file_image) and registry.same_name(current, file_image)
    )
