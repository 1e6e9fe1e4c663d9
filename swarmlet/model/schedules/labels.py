"""The labels of scheduled jobs: swarmlet's own, and those of crazy-max/swarm-cronjob."""

import datetime as dt
from collections.abc import Iterator
from typing import Final, NamedTuple

from swarmlet.model.cron import CronSchedule, parse_cron, parse_zone, step_warning
from swarmlet.model.labels import Label, LabelGroup, one_of
from swarmlet.model.quantities import NANOS, parse_bool, parse_count, parse_duration
from swarmlet.model.specs import ServiceSpec

#: Maximum tasks of one run of a replicated job. The leader checks all of them in one step.
MAX_TASKS: Final = 1_000

#: Retries of a task with the restart condition on-failure and no limit. A run must end.
DEFAULT_RETRIES: Final = 3

SCHEDULE: Final = Label(
    "swarmlet.schedule", parse_cron, "--schedule", "CRON",
    "Run the job at these times, such as '30 2 * * *' or @hourly.", since="0.2",
)  # fmt: skip
ZONE: Final = Label(
    "swarmlet.schedule.zone", parse_zone, "--schedule-zone", "ZONE",
    "Time zone of the schedule, such as Europe/Berlin (default: UTC).", since="0.2",
)  # fmt: skip
MISSED: Final = Label(
    "swarmlet.schedule.missed", one_of("skip", "catch-up"), "--schedule-missed", "WORD",
    "Runs missed in an outage: skip (default), or catch-up once.", since="0.2",
)  # fmt: skip
OVERLAP: Final = Label(
    "swarmlet.schedule.overlap", one_of("skip", "replace", "allow"), "--schedule-overlap", "WORD",
    "If the last run has not ended: skip (default), replace, or allow two.", since="0.2",
)  # fmt: skip
SUSPEND: Final = Label(
    "swarmlet.schedule.suspend",
    parse_bool,
    "--schedule-suspend",
    "",
    "Start no scheduled runs.",
    since="0.2",
)


def _parse_timeout(text: str) -> int:
    """Parse a run's timeout. A bare number is seconds: earlier versions accepted any value."""
    nanos = parse_duration(f"{text}s" if text.isdigit() else text)
    if nanos and not NANOS <= nanos <= parse_duration("366d"):
        raise ValueError("must be between 1s and 366d, or 0 for no limit")
    return nanos


TIMEOUT: Final = Label(
    "swarmlet.schedule.timeout", _parse_timeout, "--schedule-timeout", "TIME",
    "Stop a run after this time, and count it as failed (default: no limit).", since="0.3",
)  # fmt: skip
_OPTIONS: Final = (ZONE, MISSED, OVERLAP, SUSPEND, TIMEOUT)

#: What to do in place of removing a schedule.
TO_HAVE_NO_RUNS: Final = f"to have no runs, keep the schedule and add the label {SUSPEND.name}=true"


def _parse_replicas(text: str) -> int:
    count = parse_count(text)
    if not 1 <= count <= MAX_TASKS:
        raise ValueError(f"a number from 1 to {MAX_TASKS} is wanted")
    return count


CRONJOB_ENABLE: Final = Label(
    "swarm.cronjob.enable",
    parse_bool,
    help="Follow the service's labels for swarm-cronjob.",
    since="0.2",
)
CRONJOB_REPLICAS: Final = Label("swarm.cronjob.replicas", _parse_replicas)
_CRONJOB_SCHEDULE: Final = Label("swarm.cronjob.schedule", parse_cron)
_SKIP_RUNNING: Final = Label("swarm.cronjob.skip-running", parse_bool)
_REGISTRY_AUTH: Final = Label("swarm.cronjob.registry-auth", parse_bool)
_QUERY_REGISTRY: Final = Label("swarm.cronjob.query-registry", parse_bool)


class SchedulePolicy(NamedTuple):
    """The schedule settings of a service, from its labels.

    ``is_cronjob``: the labels are swarm-cronjob's. ``restarts``: the service is no job, and is
    restarted at the due times, as that tool does. ``tasks`` and ``parallelism`` are for replicated
    jobs. ``timeout`` is the time limit of a run in nanoseconds, 0 for none.
    """

    expression: str
    times: CronSchedule
    catch_up: bool
    overlap: str
    suspended: bool
    is_cronjob: bool
    restarts: bool
    tasks: int
    parallelism: int
    retries: int
    timeout: int


def schedule_policy(spec: ServiceSpec) -> SchedulePolicy | None:
    """The schedule policy of a service; None if it has no valid schedule."""
    labels = spec.labels
    is_cronjob = SCHEDULE.name not in labels
    label = _CRONJOB_SCHEDULE if is_cronjob else SCHEDULE
    enabled = CRONJOB_ENABLE.read(labels) if is_cronjob else _runs_to_completion(spec)
    if not enabled or label.read(labels) is None:
        return None
    tasks = parallelism = CRONJOB_REPLICAS.get(labels, 1) if is_cronjob else spec.replicas or 1
    if job := spec.mode.replicated_job:
        tasks, parallelism = job.total_completions or 1, job.max_concurrent or 1
    is_stopped = job is not None and job.total_completions == 0 and not is_cronjob
    replaces = is_cronjob and not _SKIP_RUNNING.read(labels)
    return SchedulePolicy(
        expression=labels[label.name],
        times=parse_cron(labels[label.name], ZONE.get(labels, dt.UTC)),
        catch_up=MISSED.read(labels) == "catch-up",
        overlap=OVERLAP.get(labels, "replace" if replaces else "skip"),
        suspended=is_stopped or bool(SUSPEND.read(labels)),
        is_cronjob=is_cronjob,
        restarts=not _runs_to_completion(spec),
        tasks=tasks,
        parallelism=parallelism,
        retries=_retries(spec),
        timeout=TIMEOUT.get(labels, 0),
    )


def has_schedule(labels: dict[str, str]) -> bool:
    """Whether these labels give a job a schedule, swarmlet's or swarm-cronjob's."""
    is_cronjob = CRONJOB_ENABLE.read(labels) and _CRONJOB_SCHEDULE.read(labels)
    return SCHEDULE.name in labels or bool(is_cronjob)


def is_unscheduled_job(spec: ServiceSpec) -> bool:
    """Whether a service is a job that runs when it is deployed, as a migration does."""
    return spec.is_job and not has_schedule(spec.labels)


def loses_schedule(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Whether a change makes an ordinary job of a scheduled one. Such a job runs at once."""
    return has_schedule(old.labels) and is_unscheduled_job(new)


def is_cronjob_tool(spec: ServiceSpec) -> bool:
    name = spec.task_template.container.image.partition("@")[0].rpartition("/")[2]
    return name.partition(":")[0] == "swarm-cronjob" and (spec.is_global or spec.replicas > 0)


def _runs_to_completion(spec: ServiceSpec) -> bool:
    restart = spec.task_template.restart_policy
    condition = restart.condition if restart else ""
    is_idle = not spec.is_global and spec.replicas == 0
    return spec.is_job or condition == "none" or (condition == "on-failure" and is_idle)


def _retries(spec: ServiceSpec) -> int:
    restart = spec.task_template.restart_policy
    if restart is None or restart.condition == "none":
        return 0
    return restart.max_attempts or (DEFAULT_RETRIES if restart.condition == "on-failure" else 0)


def _problems(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    if SCHEDULE.name in spec.labels and not _runs_to_completion(spec):
        yield SCHEDULE.name, "only a job has a schedule; use the mode replicated-job or global-job"
    policy = schedule_policy(spec)
    if policy is None or policy.restarts:
        return
    if policy.tasks > MAX_TASKS and not policy.is_cronjob:
        yield SCHEDULE.name, f"a scheduled job has at most {MAX_TASKS} tasks; use fewer replicas"
    for name in spec.labels:
        if name.startswith(("swarmlet.scale.", "swarmlet.update.")):
            yield name, "a scheduled job is neither scaled nor released in steps; remove this label"


def _warnings(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    for source in (SCHEDULE, _CRONJOB_SCHEDULE):
        if source.read(spec.labels) and (reason := step_warning(spec.labels[source.name])):
            yield source.name, reason
    policy = schedule_policy(spec)
    if policy and policy.restarts and policy.timeout:
        yield TIMEOUT.name, "has no effect: the service is no job, and only restarted"
    if SCHEDULE.name in spec.labels:
        return
    if _CRONJOB_SCHEDULE.name not in spec.labels:
        for label in (*_OPTIONS, CRONJOB_ENABLE):
            if label.read(spec.labels):
                yield label.name, "has no effect: the service has no schedule"
    yield from cronjob_warnings(spec)


def cronjob_warnings(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Warnings for the swarm-cronjob labels that swarmlet ignores. They are never errors."""
    for label in (CRONJOB_ENABLE, _CRONJOB_SCHEDULE, _SKIP_RUNNING, CRONJOB_REPLICAS):
        if reason := label.problem(spec.labels):
            yield label.name, f"is ignored: {reason}"
    if _REGISTRY_AUTH.read(spec.labels):
        yield _REGISTRY_AUTH.name, "swarmlet pulls with the login that --with-registry-auth stored"
    if _QUERY_REGISTRY.read(spec.labels):
        yield _QUERY_REGISTRY.name, "swarmlet runs the deployed image; deploy again for a newer one"


GROUP: Final = LabelGroup(
    (SCHEDULE, *_OPTIONS, Label(CRONJOB_ENABLE.name, str, help=CRONJOB_ENABLE.help, since="0.2")),
    _problems,
    _warnings,
)
