"""Finds out whether a task may have crashed only for lack of another service of its stack.

Stack files seldom say what a service needs. So each other service counts, but only while it is
known to be on its way up.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from swarmlet.control import restart
from swarmlet.control.outcomes import trial
from swarmlet.model.defaults import restart_policy
from swarmlet.model.objects import Service, Task, TaskCause, TaskState
from swarmlet.model.serving import readiness_check
from swarmlet.model.specs import stack_of
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.sidecars import main_of
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView

#: For this long, a service may keep crashing after it was asked to run, or after a service that it
#: may need has come to serve.
PATIENCE: Final = 30 * SECOND


def start_of(task: Task) -> Instant:
    """When a task's latest process started, or was due to."""
    return task.resumed_at or max(task.created_at, task.not_before)


def may_have_lacked_one(view: StoreView, service: Service, started_at: Instant) -> bool:
    """Whether another service was not yet up for a task that has started at this time."""
    for other in _siblings(view, service):
        if is_stopped(view, other) or view.schedule(other.id) is not None:
            continue
        if other.updated_at + PATIENCE > started_at and not view.tasks_of_service(other.id):
            return True  # the leader has yet to make its first task
        for task in view.active_tasks(other.id):
            if _was_on_its_way(view, other, task, started_at):
                return True
        if any(_was_at_work(other, task, started_at) for task in view.tasks_of_service(other.id)):
            return True
    return False


def _was_at_work(owner: Service, task: Task, at: Instant) -> bool:
    """Whether a completed task, such as a migration, was running or had just ended at this time.

    Otherwise its end would fail the services that have only been crashing for lack of it.
    """
    if task.status.state is not TaskState.COMPLETE or task.ended_at + PATIENCE <= at:
        return False
    return owner.spec.is_job or not restart.should_restart(restart_policy(task.spec), task)


def _was_on_its_way(view: StoreView, owner: Service, task: Task, at: Instant) -> bool:
    has_no_node = not task.node_id or task.status.state < TaskState.ASSIGNED
    if has_no_node and task.status.err and task.status.cause is not TaskCause.WAITING:
        return False
    if task.status.cause is TaskCause.UNHEALTHY:
        return False  # its check has used up its retries
    # Services that keep crashing would otherwise excuse each other for ever.
    if start_of(task) >= at and _follows_crashes(view, task):
        return False
    if owner.spec.is_job or not task.serves:
        return True
    return task.up_since + _time_to_settle(owner) > at


def _follows_crashes(view: StoreView, task: Task) -> bool:
    """Whether a task is a further attempt after more than one crash of its version."""
    earlier = [other for other in view.tasks_in_slot(task.slot_key) if not other.is_active]
    crashed = [
        other
        for other in earlier
        if other.spec_version == task.spec_version and restart.ended_by_itself(other)
    ]
    if restart.newest_attempt(earlier) not in crashed:
        return False
    # The history may keep only the last one.
    outcome = view.outcomes.get(task.service_id)
    incident = outcome.incident_in(task.slot_key) if outcome else None
    return len(crashed) > 1 or (incident is not None and incident.count > 1)


def _time_to_settle(service: Service) -> int:
    """How long a service may take to answer its clients, after it counts as serving."""
    container = service.spec.template.container
    health = container.healthcheck
    has_health_check = health is not None and health.test[:1] not in ((), ("NONE",))
    if has_health_check or readiness_check(container.labels):
        return PATIENCE
    # A database without a check counts as serving while it still loads its data.
    return trial.FIRST_MINUTE


class Absence(NamedTuple):
    """A time in which another service of the stack may not have answered."""

    began_at: Instant
    #: None while it lasts.
    ends_at: Instant | None = None


def absences(view: StoreView, service: Service, crashed: Task) -> list[Absence]:
    """The outages and later changes that had taken another service away when a task crashed."""
    deployed_at = _deployed_at(view, service)
    return [
        absence
        for other in _siblings(view, service)
        for absence in (*_changes(view, other), *_outages(view, other))
        if 0 < deployed_at < absence.began_at <= crashed.ended_at
        if absence.ends_at is None or start_of(crashed) < absence.ends_at
    ]


def may_have_caused(view: StoreView, service: Service, crashed: Task) -> bool:
    """Whether something that happened to the stack after a task's deployment may have ended it."""
    deployed_at = _deployed_at(view, service)
    if not deployed_at:
        return False
    # A later version may break this one for good, as by a new password or a removed database.
    for later in view.deployments.get(stack_of(service.spec), ()):
        if deployed_at < later.started_at <= crashed.ended_at:
            others = (c for name, c in later.changes.items() if name != service.spec.name)
            if any(change.before and change.before != change.after for change in others):
                return True
    return bool(absences(view, service, crashed))


def _changes(view: StoreView, service: Service) -> Iterator[Absence]:
    if stopped_at := view.stopped.get(service.id):
        yield Absence(stopped_at)
    if update := service.update_status:
        ends_at = Instant(update.completed_at + _time_to_settle(service))
        yield Absence(update.started_at, None if service.has_open_update else ends_at)


def _outages(view: StoreView, service: Service) -> Iterator[Absence]:
    """The last time at which a service has lost a task with its node, or had it started again."""
    down = view.down_nodes()
    began_at = Instant(0)
    serving_since: list[Instant] = []
    for task in view.tasks_of_service(service.id):
        node = view.node(task.node_id)
        if node is None or not task.running_at:
            continue
        if node.id in down:
            has_ended_before = 0 < task.ended_at < node.status.since
            began_at = began_at if has_ended_before else max(began_at, node.status.since)
            continue
        began_at = max(began_at, task.resumed_at)
        if task.serves:
            serving_since.append(task.up_since)
    if began_at and serving_since:
        back_at = max(began_at, min(serving_since))
        yield Absence(began_at, Instant(back_at + _time_to_settle(service)))
    elif began_at and not service.spec.is_job:
        yield Absence(began_at)


def _deployed_at(view: StoreView, service: Service) -> Instant:
    """The last write of the deployment that has brought a service's version; 0 if none has."""
    update = service.update_status
    began_at = update.started_at if update else service.created_at
    for deployment in view.deployments.get(stack_of(service.spec), ()):
        if service.spec.name in deployment.changes and deployment.written_at >= began_at:
            return deployment.written_at
    return Instant(0)


def _siblings(view: StoreView, service: Service) -> Iterator[Service]:
    """The other services of a stack, without those that start only together with this one."""
    stack = stack_of(service.spec)
    if not stack:
        return
    group = (main_of(view, service) or service).id
    for other in view.services():
        if stack_of(other.spec) == stack and (main_of(view, other) or other).id != group:
            yield other
