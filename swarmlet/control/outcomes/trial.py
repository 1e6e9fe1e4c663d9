"""Lets a crash within the first minute fail an update, unless ``monitor`` is set.

A server may open its port, and die while it loads its application. To wait for that would delay
every good update. So an update completes after the monitor period, and stays *on trial*: it keeps
its fallback, and a crash still pauses it or rolls it back.
"""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from swarmlet.control import restart
from swarmlet.control.decision import is_far_ahead
from swarmlet.model import capabilities
from swarmlet.model.defaults import restart_policy, update_policy
from swarmlet.model.objects import (
    Service,
    Task,
    TaskState,
    UpdateCause,
    UpdateStatus,
    UpdateWait,
    WaitCause,
)
from swarmlet.model.serving import rule_of
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.update_states import UpdateState
from swarmlet.model.volumes.labels import has_local_data
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import SetUpdateStatus
from swarmlet.state.store import StoreView

FIRST_MINUTE: Final = 60 * SECOND


def applies_to(spec: ServiceSpec) -> bool:
    """Whether new versions are watched for a minute: not of jobs, nor with ``monitor`` set."""
    has_monitor = spec.update_config is not None and spec.update_config.monitor > 0
    return not (has_monitor or spec.is_job)


def is_watched(service: Service) -> bool:
    """Whether a crash in the first minute fails the service's update.

    A rollback is left out: if it paused, the version that it undoes would keep its other slots.
    So is a scheduled restart, whose pause would end all further ones.
    """
    status = service.update_status
    if status is None or status.cause is UpdateCause.SCHEDULED:
        return False
    is_updating = status.state is UpdateState.UPDATING
    return (is_updating or service.is_on_trial) and applies_to(service.spec)


def has_crashed(spec: ServiceSpec, task: Task) -> bool:
    """Whether a task has run, and then ended in a way that counts as a failure of its version."""
    if not task.running_at or task.status.stopped_by_hand:
        return False
    if task.status.state is TaskState.COMPLETE:
        # Exit code 0 means "done", except for a server that is meant to go on. Beside a policy that
        # restarts it, an exposed port is proof enough; without one, it may be a migration's.
        is_server = bool(spec.ports or rule_of(spec).declared)
        return is_server and restart.should_restart(restart_policy(task.spec), task)
    return task.status.state is TaskState.FAILED


def has_lapsed_early(view: StoreView, task: Task) -> bool:
    """Whether a task stopped serving in its first minute while its node was working."""
    node = view.node(task.node_id)
    if node is None or node.is_shutting_down or node.id in view.down_nodes():
        return False
    return task.unready_since - task.running_at <= FIRST_MINUTE


def gives_slot_back(service: Service, tasks: Iterable[Task]) -> bool:
    """Whether a paused start-first update restores the old version in a crashed slot.

    Start-first promises that a bad version costs no replica, but the old task has stopped for one
    that died afterwards. With local data the slot stays: the new version may have migrated it.
    """
    status = service.update_status
    spec = service.spec
    if status is None or status.state is not UpdateState.PAUSED or not applies_to(spec):
        return False
    if has_local_data(spec.task_template, spec.labels):
        return False
    if not (status.starts_first or update_policy(spec.update_config).start_first):
        return False
    own = (task for task in tasks if task.spec_version == service.spec_version)
    return any(has_crashed(spec, task) for task in own)


def begin(view: StoreView, service: Service, completed: UpdateStatus) -> UpdateStatus:
    """Mark a completed update's status as still able to fail, if its first minute is watched."""
    if not view.supports(capabilities.UPDATE_TRIALS) or not is_watched(service):
        return completed
    assert service.update_status is not None
    wait = UpdateWait(
        cause=WaitCause.FIRST_MINUTE,
        subject="the end of the version's first minute",
        earlier_message=completed.message,
    )
    running = service.update_status
    return replace(completed, wait=wait, fallback=running.fallback, is_unproven=running.is_unproven)


def ends_at(service: Service, now: Instant) -> Instant:
    """The time from which a crash no longer fails a service's completed update."""
    assert service.update_status is not None
    end = Instant(service.update_status.completed_at + FIRST_MINUTE)
    return now if is_far_ahead(end, FIRST_MINUTE, now) else end


def end(service: Service) -> SetUpdateStatus:
    """The command that makes the success of an update final."""
    assert service.update_status is not None
    status = replace(service.update_status, wait=None, fallback=None, is_unproven=False)
    return SetUpdateStatus(id=service.id, expect=service.version, update_status=status)


def is_news(service: Service, failed: Task, *, is_proof_missed: bool) -> bool:
    """Whether a task that had been running failed after its service's update had completed.

    Otherwise scaling could fail a version: by fewer slots beside the failures that were tolerated,
    or by a new slot whose node cannot start the task. But if no other task can prove the version
    (``is_proof_missed``), a failed start counts too, or the trial would end while nothing runs.
    """
    assert service.update_status is not None
    failed_at = failed.ended_at or failed.late_at
    counts = bool(failed.running_at) or is_proof_missed
    return counts and failed_at >= service.update_status.completed_at


def reopened(service: Service) -> Service:
    """A copy of the service with its completed update running again, so that it can fail."""
    assert service.update_status is not None
    previous = service.previous_spec
    if previous is not None and service.update_status.cause is UpdateCause.OUTDATED:
        # A rollback undoes the version, and not the scaling that was done meanwhile.
        previous = replace(previous, mode=service.spec.mode)
    status = replace(
        service.update_status,
        state=UpdateState.UPDATING,
        completed_at=Instant(0),
        cause=UpdateCause.REQUESTED,
        wait=None,
    )
    return replace(service, previous_spec=previous, update_status=status)
