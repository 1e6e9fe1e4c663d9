"""Keeps an update from failing by crashes that an outage or a later change may have caused.

After a boot, a good version also crashes until its database is up. So if a node of the new tasks
was lost or has booted during the update, failed tasks do not pause or roll it back at once. The
update stands still for a *grace period*. If a task proves the version meanwhile (:mod:`.proof`),
the crashes are excused. Otherwise the update fails when the period ends.

The same holds while another service of the stack is away, by an outage, a later change or its own
update (:mod:`.siblings`).
"""

import math
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control.outcomes import proof, siblings
from swarmlet.model import capabilities
from swarmlet.model.defaults import progress_timeout
from swarmlet.model.objects import Service, Task
from swarmlet.model.quantities import format_duration
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import SetUpdateStatus
from swarmlet.state.store import StoreView

#: While an absence lasts, the period grows by this time. Else each decision would write a new end.
_STEP: Final = 15 * SECOND


class Grace(NamedTuple):
    """The decision that an update does not fail yet."""

    #: When to look again.
    due_at: Instant
    #: It records a new end of the period, or the version's proof.
    command: SetUpdateStatus | None = None


def find(
    view: StoreView, service: Service, failed: Sequence[Task], now: Instant, steady_since: Instant
) -> Grace | None:
    """Decide whether an update waits despite its ``failed`` tasks; None if it fails now."""
    status = service.update_status
    assert status is not None
    if not (proof.can_fail(service) and view.supports(capabilities.GRACE_AFTER_OUTAGES)):
        return None
    if not all(_is_tried_again(view, task, now) for task in failed):
        return None  # nothing would ever show that the version is good

    next_look = Instant(now + proof.REPORT_TIME)
    period = progress_timeout(service.spec.task_template)
    # A time in the future is from before the clock was set back.
    outage = max((at for at in _outages(view, service) if at <= now), default=0)
    known = (*siblings.absences(view, service), *siblings.starts_beside(view, service))
    absences = (absence for absence in known if any(map(absence.may_have_ended, failed)))
    ends = [outage and outage + period, *(_end_of(absence, period, now) for absence in absences)]
    until = Instant(max(ends))
    if until > status.grace_until:
        extended = replace(status, grace_until=until)
        command = SetUpdateStatus(id=service.id, expect=service.version, update_status=extended)
        return Grace(next_look, command)
    if _end_of_grace(service) is None:
        return None

    found = proof.find(view, service, (), now, steady_since)
    if found.is_given:
        return Grace(next_look, proof.record(service))
    is_over = proof.has_come(status.grace_until, period, now)
    if is_over and not _has_chance(view, service, status.grace_until):
        return None
    return Grace(min(next_look, found.due_at or next_look))


def _end_of(absence: siblings.Absence, period: int, now: Instant) -> int:
    """Until when another service's absence is known to excuse crashes."""
    next_step = now - now % _STEP + _STEP
    # A service that never comes back must not keep the update open for ever.
    return min(absence.ends_at or next_step, absence.began_at + period)


def is_running(service: Service) -> bool:
    """Whether an update is in its grace period, at whose end it decides by itself."""
    return _end_of_grace(service) is not None


def end_after_outages(view: StoreView, service: Service) -> Instant:
    """Until when the outages of a version's nodes may explain its crashes; 0 if it has had none."""
    outage = max(_outages(view, service), default=0)
    return Instant(outage and outage + progress_timeout(service.spec.task_template))


def is_undecided(service: Service, now: Instant) -> bool:
    """Whether an update may still fail because of crashes that followed an outage."""
    end = _end_of_grace(service)
    if end is None:
        return False
    # A sidecar's update may wait for its main service's. Without an end, both would wait for ever.
    extra = proof.watched_time(service) + proof.REPORT_TIME
    period = progress_timeout(service.spec.task_template) + extra
    return not proof.has_come(Instant(end + extra), period, now)


def excuses(service: Service, failed: Task, attempts: Sequence[Task]) -> bool:
    """Whether to ignore a crash: it followed an outage, and the version has run well since."""
    status = service.update_status
    if status is None or status.is_unproven:
        return False
    # A slot in which the version has never run would otherwise hold the update for ever.
    return 0 < failed.ended_at <= status.grace_until and any(task.running_at for task in attempts)


def notes(_view: StoreView, service: Service, now: Instant) -> Iterator[str]:
    """Say why crashes have not failed an update yet, and when they will."""
    end = _end_of_grace(service)
    if end is None:
        return
    minutes = math.ceil((end - now) / (60 * SECOND))
    limit = f"up to {format_duration(minutes * 60 * SECOND)} more " if minutes > 0 else ""
    yield (
        "the new version may crash only because of an outage or another service, so the update has "
        f"not failed yet: it waits {limit}for {proof.awaited_run(service)}"
    )


def _end_of_grace(service: Service) -> Instant | None:
    """When an update's grace period ends. None if it has none, or no longer needs one."""
    status = service.update_status
    if status is None or not (status.grace_until and proof.is_needed(service)):
        return None
    return status.grace_until


def _outages(view: StoreView, service: Service) -> Iterator[Instant]:
    """The times at which a node was lost, returned or booted after it had got a new task."""
    first_tasks: dict[str, Instant] = {}
    for task in _own_tasks(view, service):
        if task.node_id:
            known = first_tasks.get(task.node_id, task.created_at)
            first_tasks[task.node_id] = min(known, task.created_at)
    for node_id, created_at in first_tasks.items():
        # A quick boot may leave a node's status as it was. Any of its tasks then shows the boot.
        times = [task.resumed_at for task in view.tasks_on_node(node_id)]
        if node := view.node(node_id):
            times.append(node.status.since)
        yield from (at for at in times if at > created_at)


def _is_tried_again(view: StoreView, failed: Task, now: Instant) -> bool:
    """Whether a failed task's slot has, or will get, another task of the same version."""
    if failed.late_at:
        return False  # it has had its time to start
    slot = view.tasks_in_slot(failed.slot_key)
    if active := [task for task in slot if task.is_active and task.id != failed.id]:
        return any(task.spec_version == failed.spec_version for task in active)
    return proof.restarts(failed, slot, now)


def _has_chance(view: StoreView, service: Service, grace_until: Instant) -> bool:
    """Whether a task that started in the grace period still runs, or no new task has a node."""
    placed = [
        task
        for task in _own_tasks(view, service)
        if task.is_active and task.node_id and task.node_id not in view.down_nodes()
    ]
    # While no task can run, nothing speaks against the version.
    return not placed or any(task.is_up and task.up_since <= grace_until for task in placed)


def _own_tasks(view: StoreView, service: Service) -> Iterator[Task]:
    tasks = view.tasks_of_service(service.id)
    return (task for task in tasks if task.spec_version == service.spec_version)
