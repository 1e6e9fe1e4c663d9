"""Turns the health that a manager reports of a service into the progress of a waiting command."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.cli.service import older_health
from swarmlet.client.api import Client, encode_filters
from swarmlet.client.objects import get_editable, list_editable
from swarmlet.model import autoscaling
from swarmlet.model.api.docker.services import SERVICES, WITH_SHORTAGES, ApiService, EditableService
from swarmlet.model.objects import TaskState
from swarmlet.model.outcomes import REPEATED_FAILURES, OutcomeCause
from swarmlet.model.service_health import (
    HealthReport,
    ServiceState,
    ServiceVerdict,
    SlotProblemCause,
    SlotReport,
)
from swarmlet.model.sidecars import main_name_in
from swarmlet.model.specs import ServiceSpec

_UPDATE_STATES: Final = (ServiceState.UPDATING, ServiceState.PAUSED)


class TaskProblem(NamedTuple):
    """Why a task is not running: its name, its node, the error, and how often that occurred."""

    task: str
    node: str
    message: str
    times: int = 1
    #: The task's ID if it has run and ended, so that it has a log; else "".
    task_id: str = ""
    #: No node has room for the task.
    unschedulable: bool = False
    #: The constraints and resources that no node offers, if details were requested.
    lacking: Sequence[str] = ()
    #: A node was refused to it because of the tasks that run there.
    lacks_room: bool = False
    #: The errors of health and readiness checks that the message includes.
    check_errors: frozenset[str] = frozenset()
    #: Its health check has not passed yet, and has retries left.
    is_starting: bool = False

    @property
    def progress_line(self) -> str:
        """The text for a command that waits, to which a normal start must not look like a fault."""
        if self.is_starting:
            return str(self._replace(message=f"still starting ({self.message})"))
        return str(self)

    def __str__(self) -> str:
        location = f" on {self.node}" if self.node else ""
        repeats = f" ({self.times} times)" if self.times > 1 else ""
        return f"{self.task}{location}: {self.message}{repeats}"


class ServiceProgress(NamedTuple):
    """A service's health and task counts, from which a command decides whether to wait on."""

    name: str
    desired: int
    #: Tasks that run; for a job, tasks that have completed.
    running: int
    health: HealthReport = HealthReport()
    problems: Sequence[TaskProblem] = ()
    #: Why the service will never converge; "" while it still may.
    failed: str = ""
    #: The message about an automatic rollback; "" without one.
    rolled_back: str = ""
    #: Only tasks without a node are missing, and the command added none, so the wait can end.
    accepts_partial: bool = False
    job: bool = False
    #: The spec asks for no tasks; ``asleep`` if the autoscaler has scaled the service to zero.
    idle: bool = False
    asleep: bool = False
    #: The name of a sidecar's main service; "" for other services.
    main: str = ""
    #: The message about the current step of a canary release; "" without a release.
    step: str = ""
    #: For whom a budget makes the update wait; "" if it does not.
    held: str = ""
    #: Why the current update or rollback runs.
    update_reason: str = ""
    #: The wait ends in this step, and leaves the release unfinished.
    ends_in_step: bool = False

    @property
    def converged(self) -> bool:
        """Whether a command has nothing left to wait for."""
        is_done = self.health.converged or self.scheduled
        return not self.failed and (is_done or self.accepts_partial or self.ends_in_step)

    @property
    def repeated_failure(self) -> OutcomeCause | None:
        """Why the outcome has failed, if that is because tasks keep ending or are refused."""
        outcome = self.health.outcome
        if outcome is None or outcome.cause not in REPEATED_FAILURES:
            return None
        return OutcomeCause(outcome.cause)

    @property
    def updating(self) -> bool:
        return self.health.state == ServiceState.UPDATING

    @property
    def scheduled(self) -> bool:
        """Whether the service is a job that runs on a schedule."""
        return self.health.state == ServiceState.SCHEDULED

    @property
    def stopped(self) -> bool:
        """Whether a user has stopped the service. Until it has converged, some tasks are left."""
        return self.health.state == ServiceState.STOPPED

    @property
    def has_ended(self) -> bool:
        """Whether no task runs, and none will start without a command."""
        if self.job or self.stopped:
            return self.converged or bool(self.failed)
        is_final = self.health.state in {ServiceState.ENDED, ServiceState.FAILED}
        return is_final and not self.running

    @property
    def partial(self) -> bool:
        """Whether some tasks run, and no node has room for the missing ones."""
        return self.health.state == ServiceState.WAITING and self.running > 0

    @property
    def others(self) -> dict[str, int]:
        """Count the tasks that are not running by state, such as ``{"pending": 2}``."""
        counts = self.health.other_tasks
        states = (*(state.api_name for state in TaskState), "unready", "waiting")
        return {state: counts[state] for state in states if counts.get(state)}

    @property
    def endings(self) -> list[SlotReport]:
        """The tasks that exited with success and are not restarted."""
        return [reason for reason in self.health.reasons if reason.cause == SlotProblemCause.ENDED]

    @property
    def failing_checks(self) -> list[TaskProblem]:
        """The starting or running tasks whose health check fails."""
        return list(map(_problem_of_slot, self.health.failing_checks))

    @property
    def unhealthy_tasks(self) -> list[TaskProblem]:
        """The tasks of the present version that run on, although their health check has failed."""
        checks = self.health.failing_checks
        return [_problem_of_slot(c) for c in checks if c.cause == SlotProblemCause.UNHEALTHY]

    @property
    def remarks(self) -> list[TaskProblem]:
        """Warnings about running tasks: one for each message, with all nodes that reported it."""
        hosts: dict[str, set[str]] = {}
        for remark in self.health.remarks:
            hosts.setdefault(remark.message, set()).add(remark.node)
        return [TaskProblem(self.name, ", ".join(sorted(hosts[text])), text) for text in hosts]

    @property
    def troubles(self) -> list[TaskProblem]:
        """All task problems and failing health checks of the service, without duplicates."""
        return with_failing_checks(self.problems, self.failing_checks)

    @property
    def started(self) -> bool:
        """Whether the container of each task has started; it may not be healthy yet."""
        up = self.running + len(self.endings) + self.others.get("starting", 0)
        return not self.failed and (self.ends_in_step or not self.updating) and up >= self.desired

    @property
    def has_had_processes(self) -> bool:
        """Whether each task has started at least once, and no outdated task still serves."""
        if self.health.state in _UPDATE_STATES and self.running > self.health.updated_tasks:
            return False
        crashed = {problem.task for problem in self.problems if problem.task_id}
        active = sum(self.others.get(state, 0) for state in ("starting", "unready", "running"))
        return self.running + len(self.endings) + max(active, len(crashed)) >= max(1, self.desired)

    @property
    def line(self) -> str:
        """The service's progress in one line, such as ``2/4  1 preparing · 1 starting``."""
        others = " · ".join(f"{n} {state}" for state, n in self.others.items())
        detail = self.held or self.step or others or self._activity
        return f"{self.progress}/{self.desired}  {detail}".rstrip()

    @property
    def _activity(self) -> str:
        if self.stopped:
            return self.idle_state
        if self.scheduled:
            return "scheduled"
        if self.updating:
            return "updating"
        return "completed" if self.job else "running"

    @property
    def progress(self) -> int:
        """The number of finished tasks: updated ones during an update, else running ones."""
        return self.health.updated_tasks if self.updating and not self.step else self.running

    @property
    def idle_state(self) -> str:
        """Why the service needs no task, in words that can follow "it is"."""
        if self.stopped:
            return "stopped" if self.health.converged else "stopping"
        if self.main:
            return f"without tasks, because {self.main} has none"
        return "asleep" if self.asleep else "set to 0 tasks"

    @property
    def summary(self) -> str:
        """The task counts in words: ``2 of 4 tasks run``."""
        if self.stopped:
            return "it is still stopping"
        return f"{self.running} of {self.desired} tasks {'have completed' if self.job else 'run'}"


def with_failing_checks(
    problems: Sequence[TaskProblem], checks: Sequence[TaskProblem]
) -> list[TaskProblem]:
    """Return the task problems, plus the failing health checks that they do not yet mention."""
    mentioned = {problem.task: problem.check_errors for problem in problems}
    new_checks = [c for c in checks if not c.check_errors <= mentioned.get(c.task, frozenset())]
    return [*problems, *new_checks]


def without_placed(
    problems: Mapping[str, TaskProblem], statuses: Iterable[ServiceProgress]
) -> dict[str, TaskProblem]:
    """The last problems by service, except those of tasks that have found a node since.

    A later failure would be blamed on a node that has long been back. A rollback ends such a
    problem too, but the problem is then its cause, and stays.
    """
    placed = {s.name for s in statuses if not (s.problems or s.failed or s.rolled_back)}
    return {
        name: problem
        for name, problem in problems.items()
        if not (problem.unschedulable and name in placed)
    }


def fetch_progress(
    client: Client, name: str, *, detailed: bool = False
) -> tuple[ApiService, ServiceProgress]:
    """Fetch a service and its progress; ``detailed`` adds why tasks cannot be scheduled."""
    query = {"health": "why" if detailed else "true"}
    return _progress_of(client, get_editable(client, SERVICES, name, query))


def fetch_shortages(client: Client, name: str) -> Sequence[TaskProblem]:
    """Fetch a service's problems with what the nodes lack for its tasks. No node is called."""
    return _progress_of(client, get_editable(client, SERVICES, name, WITH_SHORTAGES))[1].problems


def fetch_all_progress(
    client: Client, ids: Sequence[str]
) -> Iterator[tuple[ApiService, ServiceProgress]]:
    """Fetch services and their progress in the order of ``ids``, in one round trip if possible."""
    listed = {}
    if len(ids) > 1:
        query = {"health": "true", **encode_filters(id=list(ids))}
        fetched = list_editable(client, SERVICES, query)
        listed = {each.details.id: each for each in fetched if each.details.health.state}
    for service_id in ids:
        if service_id in listed:
            yield _progress_of(client, listed[service_id])
        else:  # releases up to 0.4 list no health; for a removed service, this raises the error
            yield fetch_progress(client, service_id)


def _progress_of(client: Client, fetched: EditableService) -> tuple[ApiService, ServiceProgress]:
    service = fetched.details
    if not service.health.state:
        service = replace(service, health=older_health.compute_health(client, fetched))
    return service, parse_progress(service)


def parse_progress(service: ApiService) -> ServiceProgress:
    spec = service.spec
    health = service.health
    if health.verdict is None:
        health = older_health.complete_health(service)
    if health.state == ServiceState.SCHEDULED:  # the tasks of its current run are not waited for
        checks = health.failing_checks
        health = HealthReport(health.state, failing_checks=checks, notes=health.notes)
        return ServiceProgress(spec.name, 0, 0, health, idle=True)
    if health.state == ServiceState.STOPPED:  # its update or release stands still
        health = replace(health, release=None, remarks=())
        main = main_name_in(spec.labels)
        return ServiceProgress(spec.name, 0, health.running_tasks, health, idle=True, main=main)
    verdict = health.verdict or ServiceVerdict()
    is_scaled_to_zero = spec.labels.get(autoscaling.CURRENT_LABEL) == "0"
    progress = ServiceProgress(
        spec.name,
        service.wanted_tasks,
        health.completed_tasks if spec.is_job else health.running_tasks,
        health,
        problems=[_problem_of_slot(r) for r in health.reasons if r.cause != SlotProblemCause.ENDED],
        failed=verdict.failure,
        rolled_back=verdict.rollback,
        job=spec.is_job,
        idle=spec.mode.replicated is not None and not spec.replicas,
        asleep=is_scaled_to_zero and autoscaling.MIN.read(spec.labels) == 0,
        main=main_name_in(spec.labels),
        step=service.update_status.message if health.release else "",
        held=verdict.budget_wait,
        update_reason=verdict.update_reason,
        ends_in_step=bool(health.release and health.release.awaits_promotion),
    )
    return progress._replace(accepts_partial=progress.partial and _is_rolled_out(service))


def _problem_of_slot(slot: SlotReport) -> TaskProblem:
    has_log = slot.task_state in ("failed", "complete") and not slot.never_started
    return TaskProblem(
        slot.task,
        slot.node,
        slot.message or slot.task_state,
        slot.times,
        task_id=slot.task_id if has_log else "",
        unschedulable=slot.cause == SlotProblemCause.NO_PLACE,
        lacking=slot.lacking,
        lacks_room=bool(slot.lacks_room),
        check_errors=frozenset(slot.check_errors or ()),
        is_starting=slot.cause == SlotProblemCause.CHECK_FAILS and slot.task_state == "starting",
    )


def _is_rolled_out(service: ApiService) -> bool:
    """Whether an update or rollback has completed, and did not add replicas."""
    grown = service.spec.replicas > (service.previous_spec or ServiceSpec()).replicas
    return service.update_status.state in ("completed", "rollback_completed") and not grown
