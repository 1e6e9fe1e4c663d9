"""Validates the specs of services, nodes and the cluster, and reports all problems at once.

Messages that clients or scripts match are the same as Docker's. A field that swarmlet cannot honour
yet is a problem too, or a warning when the service is useful without it: nothing that a user sets
is dropped silently. Placement is checked by the module that evaluates it
(:mod:`swarmlet.model.constraints`).
"""

from collections.abc import Iterator
from itertools import chain
from typing import Final

from swarmlet.model import defaults, label_places, service_labels, sidecars
from swarmlet.model.autoscaling import MAX_REPLICAS
from swarmlet.model.basic_labels import RERUN
from swarmlet.model.field_errors import (
    NOT_YET,
    FieldProblem,
    FieldProblems,
    integer_problems,
    label_problems,
    name_problems,
)
from swarmlet.model.labels import Place
from swarmlet.model.notices import NoticeCause, SpecNotice
from swarmlet.model.quantities import LARGEST
from swarmlet.model.specs import (
    ClusterSpec,
    Labels,
    NodeSpec,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
)
from swarmlet.model.validate.container import container_problems, mount_warnings, resource_problems
from swarmlet.model.validate.endpoint import endpoint_problems, endpoint_warnings
from swarmlet.runtime.clock import SECOND


def service_problems(spec: ServiceSpec) -> list[FieldProblem]:
    return [
        *name_problems(spec.name),
        *label_problems("Labels", spec.labels),
        *_mode(spec.mode),
        *_job(spec),
        *_labels(spec),
        *(FieldProblem(*problem) for problem in sidecars.field_problems(spec)),
        *_template(spec.task_template),
        *endpoint_problems(spec),
        *_update("UpdateConfig", spec.update_config, "update"),
        *_update("RollbackConfig", spec.rollback_config, "rollback"),
    ]


def _labels(spec: ServiceSpec) -> FieldProblems:
    """Problems of swarmlet's own labels on a service and on its containers."""
    container = spec.task_template.container
    for name, reason in chain(
        service_labels.problems(spec), _misplaced(spec.labels, Place.SERVICE)
    ):
        yield FieldProblem(f"Labels.{name}", reason)
    malformed = service_labels.malformed(container.labels, Place.CONTAINER)
    for name, reason in chain(malformed.items(), _misplaced(container.labels, Place.CONTAINER)):
        yield FieldProblem(f"TaskTemplate.ContainerSpec.Labels.{name}", reason)


def _misplaced(labels: Labels, place: Place) -> Iterator[tuple[str, str]]:
    """The strict labels that are on a service instead of its containers, or the reverse."""
    other, advice = (
        (Place.CONTAINER, "belongs on the container (--container-label, labels in a stack file)")
        if place is Place.SERVICE
        else (Place.SERVICE, "belongs on the service (--label, deploy.labels in a stack file)")
    )
    for name, label in service_labels.SETTINGS[other].items():
        if label.strict and name in labels and place not in label.places:
            yield name, advice


def service_change_problems(old: ServiceSpec, new: ServiceSpec) -> list[FieldProblem]:
    """The problems of an update that changes a service's name or mode."""
    problems = []
    if old.name != new.name:
        problems.append(FieldProblem("", "renaming services is not supported"))
    if _modes(old.mode) != _modes(new.mode):
        problems.append(FieldProblem("", "service mode change is not allowed"))
    return problems


def _mode(mode: ServiceMode) -> FieldProblems:
    if len(_modes(mode)) > 1:
        yield FieldProblem("Mode", "must specify only one service mode")
    counts: dict[str, int | None] = {}
    if mode.replicated is not None:
        counts["Replicated.Replicas"] = mode.replicated.replicas
    if mode.replicated_job is not None:
        counts["ReplicatedJob.MaxConcurrent"] = mode.replicated_job.max_concurrent
        counts["ReplicatedJob.TotalCompletions"] = mode.replicated_job.total_completions
    for path, count in counts.items():
        if count is not None and not 0 <= count <= MAX_REPLICAS:
            yield FieldProblem(f"Mode.{path}", f"must be between 0 and {MAX_REPLICAS}")


def _modes(mode: ServiceMode) -> set[str]:
    """The names of the modes that are set; replicated if none is."""
    modes = {field for field in mode.__struct_fields__ if getattr(mode, field) is not None}
    return modes or {"replicated"}


def _job(spec: ServiceSpec) -> FieldProblems:
    """Refuse update and rollback settings on a job: an update runs the whole job again."""
    if spec.is_job and spec.update_config is not None:
        yield FieldProblem("", "Jobs may not have an update config")
    if spec.is_job and spec.rollback_config is not None:
        yield FieldProblem("", "Jobs may not have a rollback config")


# --- task template ------------------------------------------------------------------------------


def _template(task: TaskSpec) -> FieldProblems:
    path = "TaskTemplate"
    if task.plugin_spec is not None or task.runtime == "plugin":
        yield FieldProblem(f"{path}.PluginSpec", f"plugins are {NOT_YET}")
    if task.network_attachment_spec is not None or task.runtime == "attachment":
        yield FieldProblem(f"{path}.NetworkAttachmentSpec", f"network attachments are {NOT_YET}")
    if task.runtime not in {"", "container", "plugin", "attachment"}:
        yield FieldProblem(f"{path}.Runtime", f'unknown runtime "{task.runtime}"')
    if task.container_spec is None:
        yield FieldProblem(f"{path}.ContainerSpec", "is required")
    else:
        yield from container_problems(f"{path}.ContainerSpec", task.container_spec)
    yield from resource_problems(f"{path}.Resources", task.resources)
    yield from _restart(f"{path}.RestartPolicy", task.restart_policy)
    yield from integer_problems(f"{path}.Placement", task.placement, "max_replicas")
    yield from integer_problems(path, task, "force_update")


def _restart(path: str, policy: RestartPolicy | None) -> FieldProblems:
    yield from integer_problems(path, policy, "delay", "max_attempts", "window", option="restart")


# --- update, warnings ---------------------------------------------------------------------------


def _update(path: str, config: UpdateConfig | None, option: str) -> FieldProblems:
    yield from integer_problems(path, config, "parallelism", "delay", "monitor", option=option)
    if config is not None and not 0 <= config.max_failure_ratio <= 1:
        message = f"{option}-maxfailureratio cannot be less than 0 or bigger than 1"
        yield FieldProblem(f"{path}.MaxFailureRatio", message)


def service_warnings(spec: ServiceSpec) -> list[SpecNotice]:
    """Warnings for the settings of a service that are stored but cannot have their effect."""
    return list(_warnings(spec))


def _warnings(spec: ServiceSpec) -> Iterator[SpecNotice]:
    template = spec.task_template
    yield from map(SpecNotice, _order_warnings("UpdateConfig", spec.update_config, spec))
    yield from map(SpecNotice, _order_warnings("RollbackConfig", spec.rollback_config, spec))
    if warning := restart_limit_warning(spec):
        yield SpecNotice(f"TaskTemplate.RestartPolicy.Window: {warning}", NoticeCause.RESTART_LIMIT)
    if RERUN.name in spec.labels and not spec.is_job:
        yield SpecNotice(f"Labels.{RERUN.name} has no effect: the service is no job")
    for name, reason in chain(service_labels.warnings(spec), label_places.service_warnings(spec)):
        yield SpecNotice(f"Labels.{name}: {reason}", NoticeCause.LABEL, (name,))
    if template.reservations.pids:
        yield SpecNotice(
            "TaskTemplate.Resources.Reservations.Pids has no effect: only a limit has one"
        )
    yield from map(SpecNotice, endpoint_warnings(spec))
    yield from map(SpecNotice, mount_warnings(template.container.mounts))
    if template.resources and template.resources.memory_swappiness not in {None, -1}:
        yield SpecNotice(
            "TaskTemplate.Resources.MemorySwappiness: nodes with cgroup v2 have no such setting, "
            "and their Docker Engines ignore it"
        )


def restart_limit_warning(spec: ServiceSpec) -> str:
    """Why the limit of restarts can never be reached; "" if it can, or if there is none.

    The delay precedes each counted restart; in a job it only lies between them. Without a delay,
    the guard against hot loops slows restarts down.
    """
    policy = defaults.restart_policy(spec.task_template)
    guarded = policy.attempts // (defaults.GUARD_STARTS + 1) * defaults.GUARD_PERIOD
    min_window = max((policy.attempts - spec.is_job) * policy.delay, guarded)
    if policy.condition == "none" or not policy.attempts or not 0 < policy.window <= min_window:
        return ""
    delay, window, required = (
        f"{time / SECOND:g}s" for time in (policy.delay, policy.window, min_window)
    )
    cause = (
        "quick restarts are slowed down, so"
        if min_window == guarded
        else f"with a delay of {delay}"
    )
    return (
        f"the limit of {policy.attempts} restarts is never reached: only restarts within the "
        f"window of {window} count, but {cause} they take more than {required}; "
        f"leave out the window, or make it clearly longer than {required}"
    )


def _order_warnings(path: str, config: UpdateConfig | None, spec: ServiceSpec) -> Iterator[str]:
    """Warn of start-first with a host port: two tasks on one node cannot bind the same port."""
    bound = any(port.publish_mode == "host" and port.published_port for port in spec.ports)
    if config is None or config.order != "start-first" or not bound:
        return
    if spec.is_global:
        yield (
            f"{path}.Order: start-first is not possible if a task binds a port of its node; "
            "swarmlet updates this global service stop-first"
        )
    else:
        yield (
            f"{path}.Order: start-first needs a node where the published ports are free; the "
            "update waits until there is one"
        )


# --- node and cluster ---------------------------------------------------------------------------


def node_problems(spec: NodeSpec) -> list[FieldProblem]:
    return list(label_problems("Labels", spec.labels))


#: swarmkit's bound: a certificate must live long enough to be renewed in its second half.
_CERT_MIN: Final = 3600 * SECOND

#: The shortest heartbeat period that a cluster may set.
_HEARTBEAT_MIN: Final = SECOND // 10


def cluster_problems(spec: ClusterSpec) -> list[FieldProblem]:
    labels = label_problems("Labels", spec.labels)
    malformed = service_labels.malformed(spec.labels, Place.CLUSTER)
    values = (FieldProblem(f"Labels.{name}", reason) for name, reason in malformed.items())
    return [*labels, *values, *_times(spec), *_authority(spec)]


def _times(spec: ClusterSpec) -> FieldProblems:
    period = spec.dispatcher.heartbeat_period if spec.dispatcher else 0
    if period != 0 and not _HEARTBEAT_MIN <= period <= LARGEST:
        yield FieldProblem("Dispatcher.HeartbeatPeriod", "heartbeat period must be at least 100ms")
    yield from integer_problems(
        "Raft",
        spec.raft,
        "snapshot_interval",
        "keep_old_snapshots",
        "log_entries_for_slow_followers",
    )


def _authority(spec: ClusterSpec) -> FieldProblems:
    ca = spec.ca_config
    yield from integer_problems("CAConfig", ca, "force_rotate")
    if ca is not None:
        if ca.node_cert_expiry != 0 and not _CERT_MIN <= ca.node_cert_expiry <= LARGEST:
            yield FieldProblem(
                "CAConfig.NodeCertExpiry", "minimum certificate expiry time is: 1h0m0s"
            )
        if ca.external_cas:
            yield FieldProblem(
                "CAConfig.ExternalCAs",
                "external CAs are not supported by swarmlet: use a CA of your own with --ca-cert "
                "and --ca-key",
            )
        if ca.signing_ca_key and not ca.signing_ca_cert:
            yield FieldProblem(
                "CAConfig.SigningCACert",
                "if a signing CA key is provided, the signing CA cert must also be provided",
            )
        if ca.signing_ca_cert and not ca.signing_ca_key and not ca.external_cas:
            yield FieldProblem(
                "CAConfig.SigningCAKey",
                "the managers sign with the CA: its key must be provided too",
            )
