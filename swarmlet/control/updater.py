"""Rolling updates and rollbacks: how they start, and the commands that write Docker's status.

An update replaces the tasks that are not up to date (:mod:`.task_template`), slot by slot. Whether
it has failed or succeeded is decided by :mod:`swarmlet.control.outcomes.updates`.
"""

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control import fallback, restart
from swarmlet.control.access.client_rights import FOREIGN_SERVICE, is_hidden_from
from swarmlet.control.autoscaling.edits import keep_replicas
from swarmlet.control.autoscaling.sleepers import may_sleep
from swarmlet.control.decision import without_rpc_prefix
from swarmlet.control.enforcer import keeps_tasks
from swarmlet.control.filters import TaskRequirements
from swarmlet.control.loosening import neighbours
from swarmlet.control.nodeset import load_of
from swarmlet.control.outcomes import trial
from swarmlet.control.outcomes.attempts import deciding_attempt, first_failure, missed_deadline
from swarmlet.control.releases import status as release
from swarmlet.control.task_template import TaskTemplate, makes_same_containers
from swarmlet.control.volumes.other_writers import rollback_holder
from swarmlet.errors import FailedPrecondition
from swarmlet.model import capabilities, causes, older_texts, serving
from swarmlet.model.autoscaling import is_asleep
from swarmlet.model.budgets import budget_labels
from swarmlet.model.defaults import (
    UpdatePolicy,
    update_policy,
)
from swarmlet.model.external_proxies import rollback_config
from swarmlet.model.https.routes import has_routes, with_guards_of, with_routes_of
from swarmlet.model.naming import without_task_prefix
from swarmlet.model.objects import (
    THE_CLUSTER,
    Service,
    Task,
    TaskState,
    UpdateCause,
    UpdateStatus,
    UpdateWait,
    WaitCause,
)
from swarmlet.model.paths import name_some
from swarmlet.model.service_guards import loosened_guards
from swarmlet.model.sidecars import main_name
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import Instant
from swarmlet.state import allocator
from swarmlet.state.commands import AnyCommand, PutService, Refusal, SetUpdateStatus
from swarmlet.state.https.routes import needs_first_network, resolve_routes
from swarmlet.state.sidecars import main_of
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView

# --- updater ------------------------------------------------------------------------------------

#: How many unplaced tasks an update's final message names; the others are counted.
_MAX_NAMES: Final = 3

#: A spec version that no task has.
_NO_VERSION: Final = -1
#: Docker's message for a rollback that a user requested.
MANUAL_ROLLBACK: Final = "manually requested rollback"
#: The start of Docker's message for an automatic rollback.
_ROLLED_BACK: Final = "update rolled back"

#: The state and Docker's message of a successful update or rollback.
_ENDS: Final = {
    UpdateState.UPDATING: (UpdateState.COMPLETED, "update completed"),
    UpdateState.ROLLBACK_STARTED: (UpdateState.ROLLBACK_COMPLETED, "rollback completed"),
}
#: The state and Docker's message of a paused update or rollback.
_PAUSES: Final = {
    UpdateState.UPDATING: (UpdateState.PAUSED, "update paused"),
    UpdateState.ROLLBACK_STARTED: (UpdateState.ROLLBACK_PAUSED, "rollback paused"),
}


class UpdateFailure(NamedTuple):
    """Why an update pauses or rolls back, as in :class:`UpdateStatus`.

    ``docker_reason`` ends Docker's message, after "update paused" or "update rolled back".
    """

    cause: UpdateCause
    docker_reason: str
    reason: str
    task_id: str = ""

    def with_note(self, note: str) -> "UpdateFailure":
        return self._replace(
            docker_reason=f"{self.docker_reason}; {note}", reason=f"{self.reason}; {note}"
        )

    def recorded_in(self, status: UpdateStatus, headline: str) -> UpdateStatus:
        """The status with this failure, and with a message that begins with ``headline``."""
        return replace(
            status,
            cause=self.cause,
            failed_task=self.task_id,
            reason=self.reason,
            wait=None,
            message=f"{headline} {self.docker_reason}",
        )


def with_new_spec(service: Service, spec: ServiceSpec, view: StoreView, now: Instant) -> Service:
    """The service with a new spec. Raises FailedPrecondition if a canary release forbids it."""
    updated = replace(
        service,
        spec=spec,
        previous_spec=service.spec,
        update_status=_status_of_update(service, spec, view, now),
        previous_registry_auth=service.registry_auth,
    )
    updated = release.follow_update(service, updated, view, now)
    return fallback.with_working_predecessor(fallback.with_fallback(view, service, updated, now))


def _status_of_update(
    service: Service, spec: ServiceSpec, view: StoreView, now: Instant
) -> UpdateStatus | None:
    """The update status to store with a new spec, so that clients never see an outdated one."""
    old = service.spec
    if spec.is_job:
        return None  # a job is not updated: it runs again
    if main_name(spec) != main_name(old):
        # A service that joins or leaves a group loses all its tasks at once.
        return status_of_new_sidecar(view, replace(service, spec=spec), now)
    # What ports and networks the service will have is only known once the change is written.
    endpoint_changed = old.ports != spec.ports or needs_first_network(view, service, spec)
    affects_tasks = old.template != spec.template or endpoint_changed
    shrinks = is_asleep(spec) or spec.replicas < old.replicas
    if service.is_paused and not affects_tasks and shrinks:
        # Any other change resumes a paused update. This one removes the failing slot, and to
        # resume would stop a good task for the version that has failed.
        return service.update_status
    if _wakes_for_update(view, service, spec):
        return release.started_status(now)
    running = service.update_status if service.is_updating else None
    if running and not affects_tasks:
        # A new start, as after each scaling, would forget the update's failures and its delay.
        return running
    if service.update_status and service.is_on_trial and not affects_tasks:
        # Scaling or a new label must not end the trial of the version.
        running = replace(service.update_status, cause=UpdateCause.OUTDATED)
    tasks = view.active_tasks(service.id)
    if not tasks:
        return running
    template = TaskTemplate(view, replace(service, spec=spec, spec_version=_NO_VERSION))
    has_outdated_tasks = endpoint_changed or template.count(tasks) < len(tasks)
    return release.started_status(now) if has_outdated_tasks else running


def _wakes_for_update(view: StoreView, service: Service, spec: ServiceSpec) -> bool:
    """Whether a sleeping or stopped service, or its sidecar, gets a version that must run once.

    It has no task to replace. Without an update, a broken version would be found by its first
    client, and would not be rolled back.
    """
    if is_stopped(view, service):
        is_woken = True  # by its start, for which the update waits
    elif main := main_of(view, service):
        is_woken = is_asleep(main.spec)
    else:
        is_woken = is_asleep(service.spec) and spec.replicas > 0
    return is_woken and not makes_same_containers(service.spec, spec)


def status_of_new_sidecar(view: StoreView, service: Service, now: Instant) -> UpdateStatus | None:
    """An update status for a new sidecar whose main service is, or may be, scaled to zero.

    It keeps the group awake until the sidecar has run. Otherwise a broken sidecar would be found by
    the next client, long after its deployment has succeeded.
    """
    main = main_of(view, service)
    if main is None or not may_sleep(main.spec):
        return None
    has_run = any(task.running_at for task in view.active_tasks(main.id))
    return release.started_status(now) if is_asleep(main.spec) or has_run else None


def previous_spec(service: Service) -> ServiceSpec:
    """The service's previous spec. Raises FailedPrecondition if there is none."""
    if service.previous_spec is None:
        raise FailedPrecondition(f"service {service.spec.name} does not have a previous spec")
    return service.previous_spec


def with_previous_spec(
    service: Service, now: Instant, spec: ServiceSpec | None = None, message: str = MANUAL_ROLLBACK
) -> Service:
    """The service with its previous spec and the current one exchanged.

    If ``spec`` is given, that older spec is restored instead. Its registry login is unknown, so the
    current login stays.
    """
    if spec is None and service.update_status and service.update_status.aborted:
        raise FailedPrecondition(
            f"the release of service {service.spec.name} was rolled back already",
            advice="update the service to try the new version again",
        )
    if service.update_status and service.update_status.state is UpdateState.PAUSED:
        # Scaling during its trial may have made the failed version the previous spec, too.
        service = fallback.with_working_predecessor(service)
    aborted = service.release is not None
    target = spec or (service.stable.spec if aborted else previous_spec(service))
    undone = service.update_status if service.has_open_update else None
    status = UpdateStatus(
        state=UpdateState.ROLLBACK_STARTED,
        started_at=now,
        cause=UpdateCause.REQUESTED,
        message=message,
        aborted=aborted,
        budget=budget_labels(service.spec.labels),
        with_main=bool(undone and undone.with_main),
    )
    return replace(
        service,
        spec=keep_replicas(service.spec, target),
        previous_spec=service.spec,
        registry_auth=service.registry_auth if spec else service.previous_registry_auth,
        previous_registry_auth=service.registry_auth,
        # A job has no tasks to roll back, so its rollback completes at once.
        update_status=final_status(status, now) if service.spec.is_job else status,
    )


def is_automatic_rollback(service: Service) -> bool:
    """Whether a failed update started the rollback. Only a manual one keeps a previous spec."""
    status = service.update_status
    states = {UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_COMPLETED}
    return status is not None and status.state in states and service.previous_spec is None


def final_status(status: UpdateStatus, now: Instant) -> UpdateStatus:
    """The status of a running update or rollback after it has succeeded."""
    state, message = _ENDS[status.state]
    if status.aborted and causes.of_update(status) is not UpdateCause.REQUESTED:
        message = _without_waiting(status)  # it ends too soon for clients to see the reason
    if warning := release.evidence_warning(status):
        message += f"; {warning}"
    if state is UpdateState.COMPLETED:
        status = replace(status, is_unproven=False)
    return replace(status, state=state, completed_at=now, message=message, fallback=None, wait=None)


def _without_waiting(status: UpdateStatus) -> str:
    """An update's message without what it waits for."""
    wait = causes.update_wait(status)
    return wait.earlier_message if wait else status.message


def active_policy(service: Service) -> UpdatePolicy:
    status = service.update_status
    if status is not None and status.state in ROLLBACK_STATES:
        return update_policy(rollback_config(service.spec))
    policy = update_policy(service.spec.update_config)
    if status is not None and status.starts_first:
        policy = replace(policy, start_first=True)
    return replace(policy, failure_action="rollback") if release.steps_of(service.spec) else policy


ROLLBACK_STATES: Final = frozenset(
    {UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_PAUSED, UpdateState.ROLLBACK_COMPLETED}
)


def late_reason(task: Task) -> str:
    if task.group and task.group.is_held:
        return f"its sidecar {', '.join(m.name for m in task.missing_members)} did not come up"
    if task.status.unready:
        return f"it did not serve in time: {task.status.unready}"
    return ": ".join(filter(None, ("it did not start in time", task.status.failed_check)))


def _errors_of(task: Task, now: Instant) -> tuple[str, str]:
    """How a task has failed an update: in Docker's words, and in plain ones."""
    if missed_deadline(task, now):
        return late_reason(task), late_reason(task)
    plain = replace(task.status, err=without_task_prefix(task.status.err))
    return task.status.reason, plain.reason


class UpdateStep:
    """Makes the commands that record the progress of an update, its end or its failure."""

    def __init__(self, service: Service, now: Instant, *, view: StoreView) -> None:
        self._has_completed = service.is_on_trial
        if service.is_on_trial:
            # Scaling may have made the failing version the previous spec, too.
            service = fallback.with_working_predecessor(trial.reopened(service))
        self.service = service
        self.policy = active_policy(service)
        self._now = now
        self._view = view

    def fail(self, last: Task) -> AnyCommand:
        """The command that pauses or rolls back the update after the task ``last`` has failed."""
        failure = self._failure_of(last)
        status = self._status
        # A rollback that fails pauses, or the service would go back to the version that failed
        # first.
        is_rollback = status.state is not UpdateState.UPDATING
        if self.policy.failure_action == "rollback" and not is_rollback and self._can_roll_back():
            rollback = _rollback_command(self._view, self.service, failure)
            obstacle = self._obstacle_to(rollback)
            if not obstacle:
                return rollback
            failure = failure.with_note(f"it cannot be rolled back: {obstacle}")
        state, headline = _PAUSES[status.state]
        return self._status_command(failure.recorded_in(replace(status, state=state), headline))

    def roll_back_with(self, other: Service) -> AnyCommand | None:
        """The command that rolls this service back along with ``other`` of its group, or None."""
        if not self._can_roll_back():
            return None
        reason = f"together with that of {other.spec.name}"
        failure = UpdateFailure(UpdateCause.WITH_GROUP, reason, reason)
        rollback = _rollback_command(self._view, self.service, failure)
        return None if self._obstacle_to(rollback) else rollback

    def _obstacle_to(self, rollback: PutService) -> str:
        """Why the cluster must not write a rollback; "" if it may."""
        # People remove a replaced secret as soon as the update has completed. No old task is left
        # then, and none could start.
        if self._has_completed and not fallback.has_files(self._view, rollback.service.spec):
            return "a secret or config of the previous version is gone"
        if holder := rollback_holder(self._view, self.service, rollback.service.spec):
            return holder.message
        # If its old port or network is gone, it would be proposed and refused for ever.
        refusal = allocator.allocation_refusal(
            self._view, rollback.service, self.service, self._now
        )
        return "" if refusal is None else without_rpc_prefix(refusal.message)

    def complete(self, skipped: Iterable[Task], count: int) -> AnyCommand:
        """The command that completes the update. Its message names some of the skipped tasks."""
        status = trial.begin(self._view, self.service, final_status(self._status, self._now))
        if count and status.state is UpdateState.COMPLETED:
            message = f"{status.message}; {self._without_place(skipped, count)}"
            status = replace(status, message=message)
        return self._status_command(status)

    def _without_place(self, skipped: Iterable[Task], count: int) -> str:
        """Describe skipped tasks, as in ``web.4, web.5 had no place: no suitable node (…)``."""
        tasks = list(islice(skipped, _MAX_NAMES))
        names = [self._slot_name(task) for task in tasks]
        if count > _MAX_NAMES:
            names.append(f"{count - _MAX_NAMES} more")
        return f"{', '.join(names)} had no place: {tasks[0].status.err}"

    def _slot_name(self, task: Task) -> str:
        node = self._view.node(task.node_id)
        return f"{task.service_name}.{task.slot or (node.hostname if node else task.node_id)}"

    def report_waiting(self, task: Task | None) -> AnyCommand | None:
        """The command that names a task that holds up the update; None if unchanged."""
        if task is None:
            return self._wait_command(None, _without_waiting(self._status))
        reason = task.status.unready or task.status.err
        return self.report_reason(WaitCause.TASK, f"task {task.id}: {reason}")

    def report_reason(self, cause: WaitCause, subject: str) -> AnyCommand | None:
        """The command that records what the update waits for; None if unchanged."""
        earlier_message = _without_waiting(self._status)
        wait = UpdateWait(cause=cause, subject=subject, earlier_message=earlier_message)
        if not self._view.supports(capabilities.CAUSES):
            # Only the message is stored. If the wait could not be found in it again, each decision
            # would append it once more.
            message = older_texts.message_with_wait(earlier_message, subject)
        else:
            message = causes.with_wait(earlier_message, subject)
        return self._wait_command(wait, message)

    def _wait_command(self, wait: UpdateWait | None, message: str) -> AnyCommand | None:
        # An older format drops ``wait``: compared by that, the write would repeat for ever.
        if message == self._status.message:
            return None
        return self._status_command(replace(self._status, wait=wait, message=message))

    @property
    def _status(self) -> UpdateStatus:
        assert self.service.update_status is not None
        return self.service.update_status

    def _failure_of(self, task: Task) -> UpdateFailure:
        docker_reason = f"due to failure or early termination of task {task.id}"
        reason = "has failed"
        docker_error, error = _errors_of(task, self._now)
        if error:
            docker_reason += f": {docker_error}"
            reason += f": {error}"
        failure = UpdateFailure(UpdateCause.TASK_FAILED, docker_reason, reason, task.id)
        has_check = serving.readiness_check(task.spec.container.labels) is not None
        if has_check or not (task.status.unready and missed_deadline(task, self._now)):
            return failure
        if self.policy.start_first:
            failure = failure.with_note("if it waits for the old task's lock, use stop-first")
        return failure.with_note(f"if it need not listen, set {serving.LISTEN.name}=false")

    def _can_roll_back(self) -> bool:
        """Whether there is a previous spec to which the cluster may return by itself."""
        spec = self.service.spec
        before = self.service.previous_spec
        if before is None:
            return False
        if main_name(before) != main_name(spec):
            return False  # only a user takes a service out of a namespace, which may be its VPN
        # A rollback that changes no task would report success while the failed version still runs.
        return before.template != spec.template or before.ports != spec.ports

    def _status_command(self, status: UpdateStatus) -> AnyCommand:
        version = self.service.version
        return SetUpdateStatus(id=self.service.id, expect=version, update_status=status)


def abort_release(view: StoreView, service: Service, detail: str) -> PutService:
    """The command that rolls back a canary release whose current step has failed."""
    reason = f"in {release.step_name(service)}: {detail}"
    return _rollback_command(view, service, UpdateFailure(UpdateCause.STEP_FAILED, reason, reason))


def abort_for_canary(view: StoreView, service: Service, canary: Task, now: Instant) -> PutService:
    """The command that rolls back a canary release because this task has failed."""
    docker_error, error = _errors_of(canary, now)
    if not error:
        docker_error = error = "it ended with exit code 0"
    step = release.step_name(service)
    failure = UpdateFailure(
        UpdateCause.STEP_FAILED,
        docker_reason=f"in {step}: task {canary.id} failed: {docker_error}",
        reason=f"in {step}: {canary.id} failed: {error}",
        task_id=canary.id,
    )
    return _rollback_command(view, service, failure)


def _rollback_command(view: StoreView, service: Service, failure: UpdateFailure) -> PutService:
    """The command that restores the previous spec and discards the failed one."""
    assert service.update_status is not None
    began = service.update_status.started_at
    previous = with_previous_spec(service, began)
    spec = with_guards_of(previous.spec, service.spec)
    if refusal := _route_refusal(view, service, replace(service, spec=spec)):
        # The failed version must not stay because another service has taken an old name.
        spec = replace(spec, labels=with_routes_of(spec.labels, service.spec.labels))
        failure = failure.with_note(f"its routes were not rolled back: {refusal}")
    # A new policy may be why the update failed, so it is not kept like the guards of routes.
    if loosened := _loosened_by_rollback(view, service, spec):
        failure = failure.with_note(name_some(loosened))
    assert previous.update_status is not None
    status = failure.recorded_in(previous.update_status, _ROLLED_BACK)
    status = replace(status, is_unproven=service.update_status.is_unproven)
    restored = replace(previous, spec=spec, update_status=status)
    restored = fallback.with_fallback(view, service, restored, began, has_failed=True)
    after = replace(restored, previous_spec=None, previous_registry_auth="")
    return PutService(
        service=after, expect=service.version, author=THE_CLUSTER, reason=status.message
    )


def _loosened_by_rollback(view: StoreView, service: Service, restored: ServiceSpec) -> list[str]:
    around = neighbours(view, [service.spec, restored])
    visible = (other.spec for other in around if not is_hidden_from(view, service, other))
    return [found.text for found in loosened_guards([service.spec], [restored], visible)]


def _route_refusal(view: StoreView, service: Service, restored: Service) -> str:
    """Why a service cannot have the routes of its earlier spec; "" if it can, or if it had none."""
    if not has_routes(restored.spec):
        return ""
    refusal = resolve_routes(view, restored, service)
    if not isinstance(refusal, Refusal):
        return ""
    # The text goes into the status of the update, which the stack's deployer can read.
    rivals = refusal.about.names if refusal.about else ()
    for name in rivals:
        if is_hidden_from(view, service, view.service_by_name(name)):
            return f"they conflict with {FOREIGN_SERVICE}"
    return refusal.message


def tasks_to_retain(
    view: StoreView, service: Service, tasks: Sequence[Task], now: Instant
) -> set[str]:
    """The IDs of a slot's tasks that the reaper must keep, because updates depend on them."""
    # Without it, a slot that the update has emptied would look like one that never had a place,
    # and an update that fits nowhere would go on and stop all other tasks.
    needed_tasks = [replaced_task(view, tasks)]
    if service.is_updating or service.is_on_trial:
        # Without them, the update would forget that the slot has failed.
        current_tasks = [task for task in tasks if task.spec_version == service.spec_version]
        if first := deciding_attempt(current_tasks, now):
            monitor = active_policy(service).monitor
            needed_tasks += [first, first_failure(service, first, current_tasks, monitor, now)]
    if old_version := service.fallback:
        # They show whether the update has taken the slot. If it has not, a restart must get the
        # version that worked.
        needed_tasks.append(fallback.last_old_task(old_version, tasks))
        needed_tasks.append(fallback.newest_old_task(old_version, tasks))
        needed_tasks.append(fallback.last_that_ran(old_version, tasks))
    if service.release:
        ended = [task for task in tasks if restart.ended_by_itself(task)]
        # A canary that has exited must roll the release back, and not just be replaced.
        needed_tasks += [task for task in ended if service.is_canary(task)]
        # The restart policy needs the last exit, which newer canaries could push out.
        needed_tasks.append(restart.newest_attempt(ended))
    return {task.id for task in needed_tasks if task is not None}


# --- capacity that an update frees --------------------------------------------------------------
# An update must not cost a service replicas by freeing room that the new version cannot use.
#
# A slot may have no place when an update begins: its node is off, or no node has room. It loses
# nothing, and the update skips it. But when the update stops a task whose successor finds no
# place, the new version may fit nowhere: then the update must not go on and stop the others as
# well.


def is_unschedulable(task: Task) -> bool:
    """Whether the scheduler tried to place a task, and found no node."""
    is_pending = task.is_active and task.status.state <= TaskState.PENDING
    return is_pending and bool(task.status.err) and not task.nominated_node


def replaced_task(view: StoreView, attempts: Iterable[Task]) -> Task | None:
    """The task of a slot that an update stopped, or is about to, while no later one has run.

    Its room is reserved for its successor. None if nothing ran in the slot, or if that task is gone
    for another reason: it ended by itself, or its node was lost or drained.
    """
    history = sorted(
        (task for task in attempts if task.desired < TaskState.REMOVE),
        key=lambda task: (task.created_at, task.id),
    )
    last_run = max((index for index, task in enumerate(history) if task.running_at), default=None)
    if last_run is None or last_run == len(history) - 1:
        return None
    last = history[last_run]
    successor = history[last_run + 1]
    if successor.spec_version == last.spec_version:
        return None  # a restart or a move
    if restart.ended_by_itself(last) or not keeps_tasks(view.node(last.node_id)):
        # The update did not cost this replica, and must not wait for a node that may never return.
        return None
    return last


def scheduling_priority(view: StoreView, task: Task) -> tuple[bool, int]:
    """The sort key for placing a task: successors of tasks that an update stopped come first.

    So the room that a task frees goes to its successor, not to other pending tasks. The successor
    of the latest stop leads. A canary is an extra task, and comes last.
    """
    service = view.service(task.service_id)
    if service is not None and service.is_canary(task):
        return (True, 1)
    attempts = view.tasks_in_slot(task.slot_key)
    last = replaced_task(view, attempts) if len(attempts) > 1 else None
    return (True, 0) if last is None else (False, -last.version)


def was_already_unschedulable(view: StoreView, task: Task) -> bool | None:
    """Whether a task is unschedulable for another reason than the current update.

    Returns None if other tasks may have taken its room after an earlier update. The answer then
    depends on whether this version fits at all (:func:`fits_instead`).
    """
    if not is_unschedulable(task):
        return False
    attempts = list(view.tasks_in_slot(task.slot_key))
    last = replaced_task(view, attempts)
    if last is None:
        # A task whose node was away for a time still frees its room. If the slot were skipped
        # while that task stops, the update would complete without its successor.
        stopping = (t for t in attempts if t.is_up and not t.is_active)
        return not any(keeps_tasks(view.node(t.node_id)) for t in stopping)
    was_emptied_earlier = any(
        last.spec_version < attempt.spec_version < task.spec_version for attempt in attempts
    )
    if not was_emptied_earlier:
        # This update has emptied the slot. If it went on because the version fits on some other
        # node, it would stop further replicas, and complete with fewer than there were.
        return False
    was_tried_in_freed_room = 0 < last.ended_at <= task.status.at
    if not was_tried_in_freed_room:
        return False  # the scheduler may yet place it where the old task is stopping
    return None


def fits_instead(view: StoreView, task: Task, other: Task) -> bool:
    """Whether ``task`` would fit on the node of ``other`` after ``other`` has ended."""
    node = view.node(other.node_id)
    needs = TaskRequirements.from_task(task).with_sidecars(view, task)
    # A held successor has the same room as ``other``. If it counted, nothing would ever fit there.
    held = (t.id for t in view.tasks_in_slot(other.slot_key) if t.desired is TaskState.READY)
    without = {other.id, *held}
    return node is not None and needs.failed_filter(load_of(view, node, without=without)) is None
