"""Rolls out the services of a stack: what changes in each, in the order of their dependencies."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from swarmlet.cli.app import App
from swarmlet.cli.common.diff import show_fields
from swarmlet.cli.errors import DidNotConverge
from swarmlet.cli.node.change import is_out_of_sequence
from swarmlet.cli.service import edit, registry
from swarmlet.cli.service.change import ATTEMPTS, print_warnings
from swarmlet.cli.service.convergence import ServiceProgress
from swarmlet.cli.service.edit import image_of
from swarmlet.cli.service.wait import wait_for_convergence
from swarmlet.cli.stack import idempotent
from swarmlet.cli.stack.commands import list_stack_services
from swarmlet.client import RemoteError, quote_segment
from swarmlet.model.defaults import ON_CHANGE, RERUN_LABEL
from swarmlet.model.mount_changes import changed_volume_warnings
from swarmlet.model.naming import IMAGE_LABEL
from swarmlet.model.scaling import CURRENT_LABEL, replica_range
from swarmlet.model.schedules import SCHEDULE, has_schedule
from swarmlet.model.spec_diff import comparable, diff_specs
from swarmlet.model.specs import ServiceSpec
from swarmlet.stack.dependencies import Dependency, DependencyCondition, deployment_stages

Json = Any


# --- rollout ------------------------------------------------------------------------------------


class DesiredService(NamedTuple):
    """What a service shall be, and what it is (None for nothing).

    ``digest`` is what a registry says of its image, ``headers`` the login for it.
    """

    spec: Json
    existing: Json
    digest: registry.DigestResult | None
    headers: Mapping[str, str]

    @property
    def changed(self) -> Json:
        """The spec to send for one that is there; None if that would change nothing."""
        before = comparable(self.existing["Spec"])
        desired = preserve_unmanaged_fields(self.spec, self.existing["Spec"], self.digest)
        return None if desired == before and not (self.paused or self.runs_again) else desired

    @property
    def runs_again(self) -> bool:
        """Whether it is a job that runs at each deployment."""
        return runs_again(self.spec)

    @property
    def paused(self) -> bool:
        """Whether an update of it stopped half-way: it goes on when a spec is sent, if the same."""
        return (self.existing.get("UpdateStatus") or {}).get("State") in (
            "paused",
            "rollback_paused",
        )


def desired_services(
    app: App, specs: Sequence[Json], existing: Mapping[str, Json], *, when: str, auth: bool
) -> dict[str, DesiredService]:
    """By name, with digests of images from the registries; warns of images that are not known.

    ``when`` to ask: ``changed`` is for those whose image is another one than before, as in Docker.
    """
    headers = {
        image: edit.registry_headers(image, with_auth=auth) for image in map(image_of, specs)
    }
    to_resolve: dict[str, str] = {}
    # whether every service of an image has a digest to go on with
    keeps_digest: dict[str, bool] = {}
    for spec in specs:
        image, current = image_of(spec), existing.get(spec["Name"])
        same_image = current is not None and keeps_image(spec, current["Spec"])
        if when == "always" or (when == "changed" and not same_image):
            to_resolve[spec["Name"]] = image
            pinned = (
                current is not None and same_image and registry.is_pinned(image_of(current["Spec"]))
            )
            keeps_digest[image] = keeps_digest.get(image, True) and pinned
    answers = registry.resolve_digests(
        app, {image: headers[image] for image in to_resolve.values()}
    )
    for image, answer in answers.items():
        if isinstance(answer, registry.UnresolvedImage):
            app.warn(registry.unresolved_warning(image, answer, keeps_digest=keeps_digest[image]))
    return {
        spec["Name"]: DesiredService(
            spec,
            existing.get(spec["Name"]),
            answers.get(to_resolve.get(spec["Name"], "")),
            headers[image_of(spec)],
        )
        for spec in specs
    }


# --- what would be done -------------------------------------------------------------------------


def print_plan(app: App, changes: Mapping[str, DesiredService], *, fields: bool) -> None:
    """Print what would become of each service; with ``fields`` what changes in it."""
    for name, change in changes.items():
        if change.existing is None:
            app.out(f"service {name}  would be created")
        elif (changed := change.changed) is None:
            app.out(f"service {name}  unchanged")
        else:
            before = comparable(change.existing["Spec"])
            replaced = change.paused or replaces_tasks(before, changed)
            tasks = "its tasks" if replaced else "no task"
            effect = f"be updated, {tasks} would be replaced"
            app.out(f"service {name}  would {'run again' if change.runs_again else effect}")
            if fields:
                show_fields(app, diff_specs(before, changed))


def warn_of_changed_volumes(app: App, changes: Mapping[str, DesiredService]) -> None:
    """Warn before any service changes, and in a dry run. The manager's warning is not repeated."""
    for change in changes.values():
        if change.existing is not None:
            old, new = _mounts_only(change.existing["Spec"]), _mounts_only(change.spec)
            for warning in changed_volume_warnings(old, new):
                app.warn(warning)
                app.explained.add(warning.partition(": ")[2])


def _mounts_only(spec: Json) -> ServiceSpec:
    """A spec with only its mounts, and the name and labels that their templates may use."""
    container = {"Mounts": spec["TaskTemplate"]["ContainerSpec"].get("Mounts") or ()}
    fields = {"Name": spec["Name"], "Labels": spec.get("Labels") or {}}
    return msgspec.convert(fields | {"TaskTemplate": {"ContainerSpec": container}}, ServiceSpec)


# --- doing it -----------------------------------------------------------------------------------

#: What of a stack's services is waited for, by the strictest wish of those that depend on it.
_ORDER: Final = (
    DependencyCondition.STARTED,
    DependencyCondition.HEALTHY,
    DependencyCondition.COMPLETED,
)


class Rollout:
    """Creates and updates services in their order. ``limit`` is in seconds, for all of it.

    ``unchanged`` holds the identifiers of those that are as they were.
    """

    def __init__(
        self,
        app: App,
        stack: str,
        changes: Mapping[str, DesiredService],
        after: Mapping[str, Sequence[Dependency]],
        limit: float | None,
        *,
        is_default_timeout: bool,
    ) -> None:
        self._app = app
        self._stack = stack
        self._changes = changes
        self._dependencies = after
        self._ends = None if limit is None else app.monotonic() + limit
        self._is_default_timeout = is_default_timeout
        self.unchanged: set[str] = set()

    @property
    def remaining(self) -> float | None:
        """Seconds that are left."""
        return None if self._ends is None else max(0.0, self._ends - self._app.monotonic())

    def run(self) -> list[str]:
        """Bring all services; returns their identifiers. Raises DidNotConverge.

        Those that others depend on are waited for; when one fails, the others stay as they were.
        """
        ids: dict[str, str] = {}
        for wave in deployment_stages([*self._changes], self._dependencies):
            ids |= {name: self._apply(name) for name in wave}
            for name in wave:
                self._await(name, ids[name])
        return [ids[name] for name in self._changes]

    def _await(self, name: str, ident: str) -> None:
        """Wait for a service as long as others need it."""
        needs = [
            dependency
            for waits in self._dependencies.values()
            for dependency in waits
            if dependency.service == name
        ]
        if not needs:
            return
        strictest = max((dependency.condition for dependency in needs), key=_ORDER.index)

        def is_satisfied(status: ServiceProgress) -> bool:
            return status.started if strictest == DependencyCondition.STARTED else status.converged

        try:
            follow = f"swarmlet stack ps {self._stack}"
            wait_for_convergence(
                self._app,
                [ident],
                timeout=self.remaining,
                follow=follow,
                until=is_satisfied,
                unchanged=self.unchanged,
                is_default_timeout=self._is_default_timeout,
            )
        except DidNotConverge as error:
            waiting = sorted(
                other
                for other, waits in self._dependencies.items()
                if name in {w.service for w in waits}
            )
            if any(dependency.required for dependency in needs):
                effect = "depends on it and was" if len(waiting) == 1 else "depend on it and were"
                raise DidNotConverge(
                    f"{error.message}; {', '.join(waiting)} {effect} not changed",
                    why=error.why,
                    advice=f"{error.advice}; then repeat the command, which continues from there",
                ) from error
            self._app.warn(f"{error.message}; started without it: {', '.join(waiting)}")

    def _find_service(self, name: str) -> Json:
        """The stack's service of that name, or None."""
        stack_services = list_stack_services(self._app, self._stack)
        return next(
            (service for service in stack_services if service["Spec"]["Name"] == name), None
        )

    def _apply(self, name: str) -> str:
        """Create or update one service; returns its identifier."""
        app, change = self._app, self._changes[name]
        if change.existing is None:
            registry.pin_image(change.spec, change.digest)
            lookup = partial(self._find_service, name)
            created, existing = idempotent.create_or_get(
                app.client, "/services/create", change.spec, lookup, change.headers
            )
            if created is not None:
                print_warnings(app, created)
                app.note(f"service {name}  created")
                return str(created["ID"])
            change = change._replace(existing=existing)
        path = f"/services/{quote_segment(change.existing['ID'])}"
        for attempt in range(ATTEMPTS):
            desired = change.changed
            if desired is None:
                app.note(f"service {name}  unchanged")
                self.unchanged.add(str(change.existing["ID"]))
                break
            query = {
                "version": str(change.existing["Version"]["Index"]),
                "registryAuthFrom": "spec",
            }
            try:
                answer = app.client.post(f"{path}/update", desired, query, change.headers)
            except RemoteError as error:
                if not is_out_of_sequence(error) or attempt == ATTEMPTS - 1:
                    raise
                change = change._replace(existing=app.client.get(path))
            else:
                print_warnings(app, answer)
                app.note(f"service {name}  {'runs again' if change.runs_again else 'updated'}")
                break
        return str(change.existing["ID"])


# --- changes of one service ---------------------------------------------------------------------
# What deploying a stack changes in one of its services: judged from two specs, without any I/O.

#: Where tasks run may change without replacing those that are at a right place already.
_PLACEMENT: Final = "TaskTemplate.Placement"


def runs_again(spec: Json) -> bool:
    """Whether the service is a job that any update runs again, even with the same spec."""
    mode, labels = spec.get("Mode") or {}, spec.get("Labels") or {}
    is_job = mode.get("ReplicatedJob") is not None or mode.get("GlobalJob") is not None
    return is_job and not has_schedule(labels) and labels.get(RERUN_LABEL) != ON_CHANGE


def replaces_tasks(before: Json, after: Json) -> bool:
    """Whether tasks that run are replaced; those of a job are not, it is carried out anew."""
    if SCHEDULE.name in (after.get("Labels") or {}):
        return False
    paths = [difference.path for difference in diff_specs(before, after)]
    ports = any(path.startswith("EndpointSpec.Ports") for path in paths)
    return ports or any(
        path.startswith("TaskTemplate.") and not path.startswith(_PLACEMENT) for path in paths
    )


def preserve_unmanaged_fields(
    spec: Json, before: Json, answer: registry.DigestResult | None = None
) -> Json:
    """The spec to send: with what others set and a file cannot say.

    Without a digest from a registry the image stays the pinned one while the file's word for it is
    the same, as Docker does it, and a forced restart in the past does not undo itself.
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
    return desired


def keeps_image(spec: Json, before: Json) -> bool:
    """Whether the file's word for the image is the old one, and nobody changed the image since."""
    word = spec["Labels"][IMAGE_LABEL]
    if (before.get("Labels") or {}).get(IMAGE_LABEL) != word:
        return False
    current = image_of(before)
    return current == word or (not registry.is_pinned(word) and registry.same_name(current, word))
