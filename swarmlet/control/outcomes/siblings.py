"""Finds out whether a task may have crashed only for lack of another service of its stack.

Stack files seldom say what a service needs. So each other service counts, but only while it is
known to be on its way up.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from swarmlet.control import restart
from swarmlet.control.outcomes import trial
from swarmlet.model.defaults import restart_policy
from swarmlet.model.dependencies import dependencies_in
from swarmlet.model.objects import NodeState, Service, Task, TaskCause, TaskState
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
        for task in view.tasks_of_service(other.id):
            if _was_at_work(other, task, started_at) or _awaits_restart(view, task, started_at):
                return True
    return False


def _awaits_restart(view: StoreView, task: Task, at: Instant) -> bool:
    """Whether a task has just crashed for the first time, and has no successor yet.

    Otherwise a judgement between those two writes would fail the services that wait for it.
    """
    if not restart.ended_by_itself(task) or task.ended_at + PATIENCE <= at:
        return False
    if any(other.is_active for other in view.tasks_in_slot(task.slot_key)):
        return False
    is_restarted = restart.should_restart(restart_policy(task.spec), task)
    return is_restarted and not _follows_crashes(view, task)


def _was_at_work(owner: Service, task: Task, at: Instant) -> bool:
    """Whether a completed task, such as a migration, was running or had just ended at this time.

    Otherwise its end would fail the services that have only been crashing for lack of it.
    """
    return has_done_its_work(owner, task) and task.ended_at + PATIENCE > at


def has_done_its_work(owner: Service, task: Task) -> bool:
    """Whether a task has completed, and is not started again."""
    if task.status.state is not TaskState.COMPLETE:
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
    """Whether the last attempt in a task's slot has crashed, and was not the first to."""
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
    # A database without a check counts as serving while it still loads its data.
    return PATIENCE if _has_check(service) else trial.FIRST_MINUTE


def _has_check(service: Service) -> bool:
    container = service.spec.template.container
    return container.has_health_check or bool(readiness_check(container.labels))


class Absence(NamedTuple):
    """A time in which another service of the stack may not have answered."""

    began_at: Instant
    #: None while it lasts.
    ends_at: Instant | None = None

    def may_have_ended(self, crashed: Task) -> bool:
        # A crash before ``began_at`` counts too: a loss is often recorded after its effects.
        return self.ends_at is None or start_of(crashed) < self.ends_at


def absences(view: StoreView, service: Service) -> list[Absence]:
    """The times at which the stack has lacked another service since this one's deployment."""
    own = view.deployments.of_service(service)
    if own is None:
        return []
    # One that has come back is absent as any new service is, until it serves.
    removals = (
        Absence(later.began_at)
        for later, name, change in view.deployments.changes_beside(service, after=own.number)
        if not change.after and view.service_by_name(name) is None
    )
    return [*_absences_after(view, service, own.written_at), *removals]


def _absences_after(view: StoreView, service: Service, since: Instant) -> Iterator[Absence]:
    found = (each for other in _siblings(view, service) for each in _absences_of(view, other))
    return (absence for absence in found if absence.began_at > since)


def starts_beside(view: StoreView, service: Service) -> Iterator[Absence]:
    """The times in which a new version has left another service without a task that serves.

    Its check shows that. One without a check counts only if it is known to be needed, or each bad
    update would have to outwait its neighbours.
    """
    for other in _siblings(view, service):
        if other.spec.is_job or not (_has_check(other) or _replaces_need(view, service, other)):
            continue
        tasks = view.tasks_of_service(other.id)
        new = [task for task in tasks if task.spec_version == other.spec_version]
        # The services of one bad release would otherwise excuse each other.
        if any(map(restart.ended_by_itself, new)) or not any(task.is_active for task in new):
            continue
        began_at = other.update_status.started_at if other.update_status else other.created_at
        old = [task for task in tasks if task.spec_version < other.spec_version and task.running_at]
        serves_since = min((task.up_since for task in new if task.serves), default=0)
        if not serves_since and not any(task.serves for task in old):
            yield Absence(began_at)
        elif serves_since and all(0 < task.ended_at <= serves_since for task in old):
            yield Absence(began_at, Instant(serves_since + _time_to_settle(other)))


def _replaces_need(view: StoreView, service: Service, other: Service) -> bool:
    """Whether a service depends on another, which the same deployment has updated."""
    is_needed = any(n.service == other.spec.name for n in dependencies_in(service.spec.labels))
    if not is_needed or other.update_status is None:
        return False
    own = view.deployments.of_service(service)
    return own is not None and own is view.deployments.of_service(other)


def may_have_caused(view: StoreView, service: Service, crashed: Task) -> bool:
    """Whether a task may have crashed for lack of a service that was taken away since."""
    return any(absence.may_have_ended(crashed) for absence in absences(view, service))


def is_one_away(view: StoreView, service: Service) -> bool:
    """Whether a service that the stack has lacked since this one's deployment is still not back."""
    own = view.deployments.of_service(service)
    found = _absences_after(view, service, own.written_at) if own else ()
    return any(absence.ends_at is None for absence in found)


def was_taken_away(view: StoreView, service: Service, since: Instant) -> bool:
    """Whether an outage or a person has taken a service's tasks away after this time."""
    return any(absence.began_at > since for absence in _absences_of(view, service))


def _absences_of(view: StoreView, service: Service) -> Iterator[Absence]:
    """A service's latest update, and the last time at which it was taken away until it served."""
    settling = _time_to_settle(service)
    if update := service.update_status:
        ends_at = Instant(update.completed_at + settling)
        yield Absence(update.started_at, None if service.has_open_update else ends_at)

    tasks = view.tasks_of_service(service.id)
    serving = (t for t in tasks if t.is_active and t.serves and not _lost_at(view, t))
    serving_since = min((task.up_since for task in serving), default=0)
    times = [_taken_away_at(view, service, task) for task in tasks]
    times.append(view.stopped.get(service.id, Instant(0)))
    # The tasks of a service that is scaled to zero are deleted, so only its history shows that.
    for revision in view.history(service.id)[-1:]:
        has_served_throughout = 0 < serving_since <= revision.at
        if not (has_served_throughout or revision.reason):
            times.append(revision.at)

    began_at = max(times)
    if began_at and serving_since:
        yield Absence(began_at, Instant(max(began_at, serving_since) + settling))
    elif began_at and not service.spec.is_job:
        # Each ``up`` runs a finished container again. It would be missed for ever afterwards.
        last = restart.newest_attempt(t for t in tasks if t.spec_version == service.spec_version)
        if last is None or last.status.stopped_by_hand or not has_done_its_work(service, last):
            yield Absence(began_at)


def _taken_away_at(view: StoreView, service: Service, task: Task) -> Instant:
    """When a task was last ended by something other than itself, even during its start; else 0.

    Its own crash does not count: it may follow from the very version that is being judged.
    """
    if not task.node_id:
        return Instant(0)
    is_shut_down = task.desired is TaskState.SHUTDOWN and not restart.ended_by_itself(task)
    # An older task was replaced by an update, which may be part of the deployment that is judged.
    is_present = task.spec_version == service.spec_version
    if task.status.stopped_by_hand or (is_shut_down and is_present):
        return task.ended_at or task.updated_at
    return max(_lost_at(view, task), task.resumed_at)


def _lost_at(view: StoreView, task: Task) -> Instant:
    """Since when a task's node has been silent or down; 0 if it is not, or the task had ended."""
    node = view.node(task.node_id)
    if node is None or node.status.state is NodeState.READY:
        return Instant(0)
    has_ended_before = 0 < task.ended_at < node.status.since
    return Instant(0) if has_ended_before else node.status.since


def _siblings(view: StoreView, service: Service) -> Iterator[Service]:
    """The other services of a stack, without those that start only together with this one."""
    stack = stack_of(service.spec)
    if not stack:
        return
    group = (main_of(view, service) or service).id
    for other in view.services():
        if stack_of(other.spec) == stack and (main_of(view, other) or other).id != group:
            yield other
