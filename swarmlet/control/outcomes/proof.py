"""Keeps an outage from using up the time for which a new version is watched.

That time is the service's ``monitor``, or else its first minute (:mod:`.trial`). By the clock
alone, it would also pass while the new tasks have no power, or while nobody hears of their crashes.
So a version is *unproven* until one of its tasks has run for the whole time without a break. Until
then, an early crash still fails its update, and neither the monitor period nor the trial ends.
"""

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control import restart
from swarmlet.control.decision import is_far_ahead
from swarmlet.control.enforcer import keeps_tasks
from swarmlet.control.outcomes import trial
from swarmlet.model.defaults import restart_policy, update_policy
from swarmlet.model.objects import NodeState, Service, Task, TaskState
from swarmlet.model.quantities import format_duration
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import SECOND, Instant, Nanos
from swarmlet.state.commands import SetUpdateStatus
from swarmlet.state.sidecars import main_of
from swarmlet.state.store import SlotKey, StoreView

#: The time in which a node that was out of reach reports its tasks, or is found to be silent. After
#: a power cut of all machines, the state still says that everything runs.
REPORT_TIME: Final = 30 * SECOND


class Proof(NamedTuple):
    """Whether a new task has run for its whole monitor period or first minute, or still may."""

    is_given: bool = False
    #: When to look again. None if no task is waited for.
    due_at: Instant | None = None


def can_fail(service: Service) -> bool:
    """Whether a service's update is in progress, or complete and still watched."""
    status = service.update_status
    return status is not None and (status.state is UpdateState.UPDATING or service.is_on_trial)


def is_needed(service: Service) -> bool:
    """Whether a service's update can still fail, and no task has proven its version."""
    return can_fail(service) and service.is_unproven and not service.release


def watched_time(service: Service) -> Nanos:
    if trial.applies_to(service.spec):
        return Nanos(trial.FIRST_MINUTE)
    return update_policy(service.spec.update_config).monitor


def failed_attempt(service: Service, attempts: Sequence[Task]) -> Task | None:
    """In an unproven update, a slot's first task that crashed early or could not start.

    A crash that is reported only after an outage looks like a late one, and does not count.
    """
    is_watched = trial.is_watched(service) or not trial.applies_to(service.spec)
    if not (is_watched and is_needed(service)):
        return None
    period = watched_time(service)
    crashed = (task for task in attempts if trial.has_crashed(service.spec, task))
    early = [task for task in crashed if task.ended_at - task.up_since <= period]
    # Crashes come first: a failed start may not fail a completed update (:func:`.trial.is_news`).
    failures = early or filter(_never_ran, attempts)
    return min(failures, key=lambda task: (task.ended_at, task.id), default=None)


def find(
    view: StoreView,
    service: Service,
    failed_slots: Collection[SlotKey],
    now: Instant,
    steady_since: Instant,
) -> Proof:
    """Look for a task that proves a service's new version.

    ``failed_slots`` are not waited for, or an update that tolerates failures would never end.
    """
    if not is_needed(service):
        return Proof()
    assert service.update_status is not None
    period = watched_time(service)
    earliest = Instant(service.update_status.started_at + period)
    if not has_come(earliest, period, now):
        return Proof(due_at=earliest)  # spares most decisions a look at every task

    next_look = Instant(now + REPORT_TIME)
    due_times = [next_look] if not failed_slots and _awaits_main_task(view, service) else []
    for task in view.tasks_of_service(service.id):
        if not _is_own_run(service, task):
            continue
        if restart.ended_by_itself(task) and not trial.has_crashed(service.spec, task):
            return Proof(is_given=True)  # a program that ends sooner would never be proven
        end = end_of_run(view, task, period, steady_since)
        if end is not None and has_come(end, period, now):
            return Proof(is_given=True)
        if task.slot_key not in failed_slots and _runs_again(view, service, task, now):
            due_times.append(end or next_look)
    return Proof(due_at=min(due_times, default=None))


def has_proven_itself(
    view: StoreView, service: Service, now: Instant, steady_since: Instant
) -> bool:
    """Whether the version of a service that serves has run for its whole watched time.

    A creation is an update from nothing, and is watched for as long.
    """
    if can_fail(service):
        return False
    tasks = view.active_tasks(service.id)
    period = watched_time(service)
    if not tasks:
        # It has done its work, or is not asked to run. But a new global service looks the same
        # until the leader has made its first task.
        return has_come(Instant(service.updated_at + period), period, now)
    ends = (end_of_run(view, task, period, steady_since) for task in tasks)
    return any(end is not None and has_come(end, period, now) for end in ends)


def is_missed(service: Service, found: Proof) -> bool:
    """Whether no new task has run for the whole watched time, and none is expected to."""
    return is_needed(service) and not found.is_given and found.due_at is None


def record(service: Service) -> SetUpdateStatus:
    """The command that marks a version as proven, so that late crashes no longer fail it."""
    assert service.update_status is not None
    status = replace(service.update_status, is_unproven=False)
    return SetUpdateStatus(id=service.id, expect=service.version, update_status=status)


def awaited_run(service: Service) -> str:
    """What an update waits for when an outage has broken its monitor period."""
    return f"a new task to run for {format_duration(watched_time(service))} without a break"


def restarts(task: Task, slot: Collection[Task], now: Instant) -> bool:
    """Whether the restart policy gives a task's slot another attempt."""
    policy = restart_policy(task.spec)
    return restart.next_start(policy, slot, spec_version=task.spec_version, now=now) is not None


def has_come(end: Instant, period: int, now: Instant) -> bool:
    """Whether a period has ended, or the clock was set back to long before it."""
    return end <= now or is_far_ahead(end, period, now)


def _never_ran(task: Task) -> bool:
    has_failed = task.status.state in {TaskState.FAILED, TaskState.REJECTED}
    return has_failed and not task.running_at and not task.status.stopped_by_hand


def _is_own_run(service: Service, task: Task) -> bool:
    is_own = task.spec_version == service.spec_version and task.desired < TaskState.REMOVE
    return is_own and bool(task.running_at)


def end_of_run(view: StoreView, task: Task, period: int, steady_since: Instant) -> Instant | None:
    """When a task will be known to have run for a period; None if it is not known to run."""
    node = view.node(task.node_id)
    if node is None or node.status.state is not NodeState.READY or not task.is_up:
        return None
    heard_since = max(steady_since, node.status.since)
    return Instant(max(task.up_since + period, heard_since + min(period, REPORT_TIME)))


def _runs_again(view: StoreView, service: Service, task: Task, now: Instant) -> bool:
    """Whether a task's slot is filled, or will be after a drain or a sidecar's restart delay."""
    node = view.node(task.node_id)
    if service.spec.is_global and node is not None and not keeps_tasks(node):
        return True
    tasks = view.tasks_in_slot(task.slot_key)
    is_filled = any(other.is_active for other in tasks)
    return is_filled or (bool(task.main_task) and restarts(task, tasks, now))


def _awaits_main_task(view: StoreView, service: Service) -> bool:
    """Whether a sidecar runs nowhere while its main service wants to, as after a drain.

    The sidecar's earlier tasks were removed with their main tasks, so none shows the break.
    """
    main = main_of(view, service)
    if main is None or any(task.is_up for task in view.active_tasks(service.id)):
        return False
    return any(not task.running_at for task in view.active_tasks(main.id))
