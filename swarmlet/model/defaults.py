"""Defaults for the zero values of specs, and the heartbeat period and failure timeouts of nodes.

Sources for the defaults of specs: swarmkit's api/defaults, Engine API v1.41.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from swarmlet.model import basic_labels
from swarmlet.model.basic_labels import DEFAULT_DRAIN, DRAIN, ON_CHANGE, RERUN, RESTART_LATER
from swarmlet.model.specs import (
    ClusterSpec,
    ContainerSpec,
    EndpointSpec,
    PortConfig,
    Replicated,
    ReplicatedJob,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
)
from swarmlet.runtime.clock import SECOND, Nanos

STOP_GRACE: Final = Nanos(10 * SECOND)
HISTORY_LIMIT: Final = 5
HEARTBEAT: Final = Nanos(1 * SECOND)
CERT_EXPIRY: Final = Nanos(90 * 24 * 3600 * SECOND)
RESTART_DELAY: Final = Nanos(5 * SECOND)
#: New tasks must keep running this long, unless their service sets its own ``monitor``.
MONITOR: Final = Nanos(5 * SECOND)
#: A program that has run this long was meant to stay, unless it is known to run once.
LONG_RUN: Final = Nanos(3_600 * SECOND)

#: How long a task may stay in one state before an update counts it as failed: long enough for a
#: large image on a slow line. The time for its health check and for the stop of its predecessor is
#: added (see :func:`progress_timeout`).
PROGRESS_TIMEOUT: Final = Nanos(10 * 60 * SECOND)
#: Extra time after that timeout: after a loss of quorum, the task's status may still be on its way.
PROGRESS_GRACE: Final = Nanos(30 * SECOND)
#: Docker's defaults for a health check.
HEALTH_RETRIES: Final = 3
HEALTH_PERIOD: Final = Nanos(30 * SECOND)

#: Silence after which a node is suspect (one heartbeat lost, the next one late) and down
#: (docs/design/manager.md). Labels of the cluster change them, in seconds.
SUSPECT_AFTER: Final = Nanos(17 * SECOND // 10)
DOWN_AFTER: Final = Nanos(33 * SECOND // 10)
#: Silence that may still be a stall: rented machines stand still for up to 20 s. Until then, a down
#: node is awaited, and nothing is done that would harm an only task.
LONGEST_STALL: Final = Nanos(30 * SECOND)
#: The shortest failure timeout, in heartbeat periods: a heartbeat may be half a period late.
MIN_SILENT_PERIODS: Final = 1.5

#: Seconds that a read waits for the leader before it uses the manager's local state. The leader
#: replies in milliseconds, and a read must not wait for an election.
READ_BARRIER_TIMEOUT: Final = 0.5

#: Above this many nodes the heartbeat stretches in proportion: 1,000 nodes beat every 5 s.
NODES_PER_HEARTBEAT: Final = 200

#: The size of a cluster counts in whole steps, because every agent is notified when it changes.
SIZE_STEP: Final = 100

#: Guard against a hot loop where the policy has no delay: of any six starts of a slot, the last is
#: at least so long after the first. The first five are never slowed, and no start waits longer.
GUARD_STARTS: Final = 5
GUARD_PERIOD: Final = 3 * SECOND


class EffectiveRestartPolicy(msgspec.Struct, frozen=True):
    """A restart policy with defaults applied. ``attempts`` and ``window`` of 0 mean no limit."""

    condition: str
    delay: Nanos
    attempts: int
    window: Nanos
    #: Despite the condition "none", a failure is restarted unless it ends the slot's first run.
    after_first_run: bool = False


def restart_policy(spec: TaskSpec) -> EffectiveRestartPolicy:
    """A task's restart policy. By default it restarts after any exit, after 5 s, without limit."""
    policy = spec.restart_policy or RestartPolicy()
    return EffectiveRestartPolicy(
        condition=policy.condition or "any",
        delay=Nanos(RESTART_DELAY if policy.delay is None else policy.delay),
        attempts=policy.max_attempts,
        window=Nanos(policy.window or 0),
        after_first_run=policy.condition == "none"
        and RESTART_LATER.get(spec.container.labels, default=False),
    )


class UpdatePolicy(msgspec.Struct, frozen=True):
    """How tasks are replaced, with all defaults applied. ``parallelism`` 0 is all at once."""

    parallelism: int
    delay: Nanos
    monitor: Nanos
    failure_action: str
    max_failure_ratio: float
    start_first: bool


def update_policy(config: UpdateConfig | None) -> UpdatePolicy:
    """Apply the update defaults: one task at a time, stop-first, 5 s monitor, pause on failure."""
    update = UpdateConfig(parallelism=1) if config is None else config
    return UpdatePolicy(
        parallelism=update.parallelism,
        delay=Nanos(update.delay),
        monitor=Nanos(update.monitor or MONITOR),
        failure_action=update.failure_action or "pause",
        max_failure_ratio=update.max_failure_ratio,
        start_first=update.order == "start-first",
    )


def drain_period(container: ContainerSpec) -> Nanos:
    """How long a stopping task waits for its open connections to end."""
    return Nanos(DRAIN.get(container.labels, DEFAULT_DRAIN) * SECOND)


def progress_timeout(template: TaskSpec) -> Nanos:
    """How long a starting task may go without a status change before an update fails it."""
    container = template.container
    limit = PROGRESS_TIMEOUT + drain_period(container) + stop_grace(container)
    health = container.healthcheck
    if health is not None and health.test[:1] != ("NONE",):
        check_time = (health.interval or HEALTH_PERIOD) + (health.timeout or HEALTH_PERIOD)
        limit += health.start_period + (health.retries or HEALTH_RETRIES) * check_time
    return Nanos(limit)


def stop_grace(container: ContainerSpec) -> Nanos:
    grace_period = container.stop_grace_period
    return STOP_GRACE if grace_period is None else Nanos(grace_period)


def runs_again(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Whether an update runs a job again: always, as in Docker, unless ``on-change`` is set.

    With ``on-change``, an update that changes only the service's labels does not run it.
    """
    if RERUN.read(new.labels) != ON_CHANGE:
        return True
    return _task_fields(old) != _task_fields(new)


def _task_fields(spec: ServiceSpec) -> ServiceSpec:
    return msgspec.structs.replace(spec, labels={}, networks=(), task_template=spec.template)


def history_limit(cluster: ClusterSpec) -> int:
    """How many tasks of a slot are kept, with the present one; all if it is negative."""
    config = cluster.orchestration
    limit = None if config is None else config.task_history_retention_limit
    return HISTORY_LIMIT if limit is None else limit


def cluster_size(nodes: int) -> int:
    """The node count that timeouts scale with, rounded down to hundreds; 0 in a small cluster."""
    return nodes - nodes % SIZE_STEP


def heartbeat_period(cluster: ClusterSpec, nodes: int = 0) -> Nanos:
    """Time between an agent's heartbeats; longer in large clusters, to limit the leader's load."""
    period = cluster.dispatcher and cluster.dispatcher.heartbeat_period
    size = max(cluster_size(nodes), NODES_PER_HEARTBEAT)
    return Nanos((period or HEARTBEAT) * size // NODES_PER_HEARTBEAT)


def cert_expiry(cluster: ClusterSpec) -> Nanos:
    expiry = cluster.ca_config and cluster.ca_config.node_cert_expiry
    return Nanos(expiry) if expiry else CERT_EXPIRY


def failure_timeouts(cluster: ClusterSpec, nodes: int = 0) -> tuple[Nanos, Nanos]:
    """Silence after which a node is (suspect, down). Never less than the heartbeat allows.

    One beat may be late without suspicion, so the periods scale with the heartbeat.
    """
    beat = heartbeat_period(cluster, nodes)
    scale = beat / HEARTBEAT
    suspect = basic_labels.SUSPECT_AFTER.get(cluster.labels, int(SUSPECT_AFTER * scale))
    down = basic_labels.DOWN_AFTER.get(cluster.labels, int(DOWN_AFTER * scale))
    suspect = max(suspect, int(MIN_SILENT_PERIODS * beat))
    return Nanos(suspect), Nanos(max(suspect, down))


def longest_stall(cluster: ClusterSpec) -> Nanos:
    """How long the cluster waits for a silent node, in case it is only briefly frozen.

    It is 0 if a user has set after which time a node counts as down.
    """
    is_set = basic_labels.DOWN_AFTER.read(cluster.labels) is not None
    return Nanos(0) if is_set else LONGEST_STALL


def normalize_spec(spec: ServiceSpec) -> ServiceSpec:
    """Fill in the defaults that every reader needs: task counts, and types of ports and mounts."""
    mode = spec.mode
    if mode.replicated_job is not None:
        mode = ServiceMode(replicated_job=_full_job(mode.replicated_job))
    elif not spec.is_global:
        mode = ServiceMode(replicated=Replicated(replicas=spec.replicas))
    endpoint = spec.endpoint_spec
    if endpoint is not None:
        endpoint = EndpointSpec(
            mode=endpoint.mode or "vip", ports=tuple(_full_port(port) for port in endpoint.ports)
        )
    container = msgspec.structs.replace(
        spec.task_template.container,
        mounts=tuple(
            msgspec.structs.replace(mount, type=mount.type or "bind")
            for mount in spec.task_template.container.mounts
        ),
    )
    return msgspec.structs.replace(
        spec,
        mode=mode,
        endpoint_spec=endpoint,
        task_template=msgspec.structs.replace(spec.task_template, container_spec=container),
    )


def _full_job(job: ReplicatedJob) -> ReplicatedJob:
    """Apply a job's defaults: one task at a time, and as many completions as concurrent tasks."""
    max_concurrent = 1 if job.max_concurrent is None else job.max_concurrent
    total = max_concurrent if job.total_completions is None else job.total_completions
    return ReplicatedJob(max_concurrent=max_concurrent, total_completions=total)


def _full_port(port: PortConfig) -> PortConfig:
    return msgspec.structs.replace(
        port, protocol=port.protocol or "tcp", publish_mode=port.publish_mode or "ingress"
    )


def longest_monitor(specs: Iterable[ServiceSpec]) -> Nanos:
    """The longest ``monitor`` that these services set for their updates, or else the default."""
    configs = filter(None, (spec.update_config for spec in specs))
    return Nanos(max((config.monitor for config in configs if config.monitor), default=MONITOR))
