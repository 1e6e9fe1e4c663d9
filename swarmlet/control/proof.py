"""Keeps an outage from using up the time for which a new version is watched.

That time is the service's ``monitor``, or else its first minute (:mod:`.trial`). By the clock
alone, it would also pass while the new tasks have no power, or while nobody hears of their crashes.
So a version is *unproven* until one of its tasks has run for the whole time without a break. Until
then, every crash fails its update, and neither the monitor period nor the trial ends.
"""

from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control import restart, trial
from swarmlet.control.decision import is_far_ahead
from swarmlet.model.defaults import update_policy
from swarmlet.model.objects import NodeState, Service, Task, TaskState, UpdateState
from swarmlet.model.quantities import format_duration
from swarmlet.runtime.clock import SECOND, Instant, Nanos
from swarmlet.state.commands import SetUpdateStatus
from swarmlet.state.store import StoreView

#: The time in which a node that was out of reach reports its tasks, or is found to be silent. After
#: a power cut of all machines, the state still says that everything runs.
REPORT_TIME: Final = 30 * SECOND


class Proof(NamedTuple):
    """Whether a task has proven its service's new version, or one may still do so."""

    is_given: bool = False
    #: When to look again. None if no task is waited for.
    due_at: Instant | None = None


def is_needed(service: Service) -> bool:
    """Whether a service's update can still fail, and no task has proven its version."""
    status = service.update_status
    is_open = status is not None and (status.state is UpdateState.UPDATING or service.is_on_trial)
    return is_open and service.is_unproven and not service.release


def watched_time(service: Service) -> Nanos:
    if trial.applies_to(service.spec):
        return Nanos(trial.FIRST_MINUTE)
    return update_policy(service.spec.update_config).monitor


def find(view: StoreView, service: Service, now: Instant, steady_since: Instant) -> Proof:
    """Look for a task that proves a service's new version."""
    if not is_needed(service):
        return Proof()
    assert service.update_status is not None
    period = watched_time(service)
    earliest = Instant(service.update_status.started_at + period)
    if not _has_come(earliest, period, now):
        return Proof(due_at=earliest)  # spares most decisions a look at every task

    due_times: list[Instant] = []
    for task in view.tasks_of_service(service.id):
        if not _is_own_run(service, task):
            continue
        if restart.ended_by_itself(task) and not trial.has_crashed(service.spec, task):
            return Proof(is_given=True)  # a program that ends sooner would never be proven
        end = _end_of_run(view, task, period, steady_since)
        if end is not None and _has_come(end, period, now):
            return Proof(is_given=True)
        if _is_worth_waiting_for(view, service, task):
            due_times.append(end or Instant(now + REPORT_TIME))
    return Proof(due_at=min(due_times, default=None))


def record(service: Service) -> SetUpdateStatus:
    """The command after which a late crash is left to the restart policy again."""
    assert service.update_status is not None
    status = replace(service.update_status, is_unproven=False)
    return SetUpdateStatus(id=service.id, expect=service.version, update_status=status)


def awaited_run(service: Service) -> str:
    """What an update waits for when an outage has broken its monitor period."""
    return f"a new task to run for {format_duration(watched_time(service))} without a break"


def _is_own_run(service: Service, task: Task) -> bool:
    is_own = task.spec_version == service.spec_version and task.desired < TaskState.REMOVE
    return is_own and bool(task.running_at)


def _end_of_run(view: StoreView, task: Task, period: int, steady_since: Instant) -> Instant | None:
    """When a task will be known to have run for a period; None if it is not known to run."""
    node = view.node(task.node_id)
    if node is None or node.status.state is not NodeState.READY or not task.is_up:
        return None
    heard_since = max(steady_since, node.status.since)
    return Instant(max(task.up_since + period, heard_since + min(period, REPORT_TIME)))


def _is_worth_waiting_for(view: StoreView, service: Service, task: Task) -> bool:
    """Whether a task's slot is still filled, and has not crashed.

    A crash has been judged already. If the update tolerates it, waiting would never end.
    """
    own = [t for t in view.tasks_in_slot(task.slot_key) if t.spec_version == task.spec_version]
    return any(t.is_active for t in own) and not any(map(restart.ended_by_itself, own))


def _has_come(end: Instant, period: int, now: Instant) -> bool:
    """Whether a period has ended, or the clock was set back to long before it."""
    return end <= now or is_far_ahead(end, period, now)
