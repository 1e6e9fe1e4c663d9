"""Compares the spec that is wanted for one service with the one that it has."""

import copy
from typing import Final, NamedTuple

import msgspec

from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.api.wanted_stacks import Treatment
from swarmlet.model.autoscaling import CURRENT_LABEL, replica_range
from swarmlet.model.basic_labels import ON_CHANGE, RERUN
from swarmlet.model.json_types import Json
from swarmlet.model.kept_containers import restart_step
from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.model.releases import PROMOTE, STEPS
from swarmlet.model.schedules.labels import SCHEDULE, is_unscheduled_job
from swarmlet.model.secret_files import UNPACK
from swarmlet.model.sidecars import main_name_in
from swarmlet.model.spec_diff import comparable, diff_specs
from swarmlet.model.specs import SecretReference, ServiceSpec
from swarmlet.model.update_states import UpdateState
from swarmlet.model.volumes.writers import SHARES, Writer, written_mounts

#: A change of placement replaces only tasks on nodes that no longer qualify.
_PLACEMENT: Final = "TaskTemplate.Placement"

_PAUSED: Final = frozenset({UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED})


class ServiceUpdate(NamedTuple):
    """What a deployment makes of one service. Make one with :meth:`treated`."""

    spec_json: Json
    spec: ServiceSpec
    existing: EditableService | None
    treatment: Treatment = Treatment.UPDATE
    #: A preview has skipped the build of its image.
    is_unbuilt: bool = False
    #: Its tasks are replaced in any case.
    is_forced: bool = False
    #: Whether it runs again although it is unchanged; None leaves that to its spec.
    reruns: bool | None = None
    #: It is a job whose last run has not completed.
    is_unfinished: bool = False

    @classmethod
    def treated(
        cls, wanted: Json, existing: EditableService | None, treatment: Treatment
    ) -> "ServiceUpdate":
        spec = wanted
        if existing is not None and treatment.keeps_settings:
            spec = _kept_spec(existing, wanted, treatment)
        is_forced = treatment in {Treatment.REPLACE, Treatment.RESTART}
        return cls(spec, typed(spec), existing, treatment, is_forced=is_forced)

    def with_spec(self, spec_json: Json) -> "ServiceUpdate":
        return self._replace(spec_json=spec_json, spec=typed(spec_json))

    @property
    def is_idle(self) -> bool:
        return self.treatment is Treatment.IDLE

    @property
    def keeps_settings(self) -> bool:
        return self.existing is not None and self.treatment.keeps_settings

    @property
    def is_as_compose(self) -> bool:
        return AS_COMPOSE_LABEL in self.spec.labels

    @property
    def changed(self) -> Json:
        """The spec to write to the existing service; None if there is none or nothing changes."""
        if self.existing is None or self.is_idle:
            return None
        desired = preserve_unmanaged_fields(self.spec_json, self.existing.spec_json)
        if self.is_forced or self.reruns:
            template = desired["TaskTemplate"]
            step = 1 if self.treatment is Treatment.REPLACE else restart_step(self.spec)
            template["ForceUpdate"] = template.get("ForceUpdate", 0) + step
        is_same = desired == comparable(self.existing.spec_json)
        if is_same and not self.resumes and not self.runs_again:
            return None
        return desired

    @property
    def gets_new_tasks(self) -> bool:
        """Whether the existing service's new spec replaces its tasks."""
        changed = self.changed
        if changed is None or self.existing is None:
            return False
        return replaces_tasks(comparable(self.existing.spec_json), changed)

    @property
    def runs_again(self) -> bool:
        """Whether the deployment runs the service again, as it does with a job."""
        return runs_again(self.spec) if self.reruns is None else self.reruns

    @property
    def resumes(self) -> bool:
        """Whether it resumes an update or a job that stopped half-way, by writing the same spec."""
        if self.existing is None:
            return False
        service = self.existing.details
        is_stopped_job = service.job_status is not None and service.job_status.stopped
        # A mere start must not give the failed version to the replicas that the pause has spared.
        is_paused = service.update_status.state in _PAUSED and not self.keeps_settings
        return is_stopped_job or is_paused

    @property
    def needs_start(self) -> bool:
        """Whether the existing service is stopped. A sidecar starts with its main service."""
        is_stopped = self.existing is not None and self.existing.details.stopped
        return is_stopped and not self.is_idle and not main_name_in(self.spec.labels)

    @property
    def needs_write(self) -> bool:
        """Whether the service is to be created, updated or started."""
        return self.existing is None or self.changed is not None or self.needs_start


def typed(spec: Json) -> ServiceSpec:
    return msgspec.convert(spec, ServiceSpec)


def runs_again(spec: ServiceSpec) -> bool:
    """Whether the service is a job that any update runs again, even with the same spec."""
    if not is_unscheduled_job(spec):
        return False
    return spec.labels.get(RERUN.name) != ON_CHANGE


def replaces_tasks(before: Json, after: Json) -> bool:
    """Whether an update between two specs replaces running tasks; never for a scheduled job."""
    old_labels = before.get("Labels") or {}
    new_labels = after.get("Labels") or {}
    if SCHEDULE.name in new_labels:
        return False
    if main_name_in(old_labels) != main_name_in(new_labels):
        return True
    paths = [difference.path for difference in diff_specs(before, after)]
    ports = any(path.startswith("EndpointSpec.Ports") for path in paths)
    return ports or any(
        path.startswith("TaskTemplate.") and not path.startswith(_PLACEMENT) for path in paths
    )


def preserve_unmanaged_fields(spec: Json, before: Json) -> Json:
    """The spec to write, with the old values of the fields that stack files cannot set."""
    new = typed(spec)
    old = typed(before)
    desired = comparable(spec)
    desired.setdefault("TaskTemplate", {})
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


def _kept_spec(existing: EditableService, wanted: Json, treatment: Treatment) -> Json:
    """A service's own spec, with the little that a treatment takes from the ``wanted`` one."""
    spec = copy.deepcopy(existing.spec_json)
    if treatment is Treatment.SCALE and "Mode" in wanted:
        spec["Mode"] = wanted["Mode"]
    if treatment in {Treatment.RELOAD, Treatment.RESTART}:
        _take_contents(spec, typed(wanted))
    if treatment is Treatment.RESTART and STEPS.name in existing.details.spec.labels:
        # The version is the same, so no canary need prove it, or wait for a promotion.
        spec["Labels"][PROMOTE.name] = "full"
    return spec


def _take_contents(spec: Json, source: ServiceSpec) -> None:
    """Give a spec the versions that ``source`` has of the files which it mounts already.

    People leave out ``-f`` and variables for a restart. So another path at the same target would be
    one for development, and a content that is made of variables would have their defaults.
    """
    offered = source.task_template.container.secrets
    by_mount = {_mount_of(each): each for each in offered if each.file and each.file.mode & UNPACK}
    references = spec["TaskTemplate"]["ContainerSpec"].get("Secrets") or []
    for position, reference in enumerate(references):
        if newer := by_mount.get(_mount_of(msgspec.convert(reference, SecretReference))):
            references[position] = msgspec.to_builtins(newer)


def _mount_of(secret: SecretReference) -> tuple[str, str]:
    """A secret's name without its version, and its path in the container."""
    return file_of(secret.secret_name), secret.file.name if secret.file else ""


def file_of(version: str) -> str:
    """The name that all versions of a secret or config share."""
    return version.rpartition(".")[0]
