"""Disruption budgets: whether an update, a drain, a move or preemption may stop a task now.

A budget's members are the slots of one service, or of all services of a stack that name it. A stop
may not take the number of those that serve below the minimum, or lower it further. A task that
serves nobody may always stop, so a budget does not block its own repair.

On a drained node, a task also stays for the sake of a job (:mod:`.running_jobs`).
"""

from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control import running_jobs
from swarmlet.control.access.client_rights import FOREIGN_SERVICE, is_hidden_from
from swarmlet.control.access.confinement import bars
from swarmlet.control.decision import shut_down
from swarmlet.control.evictions import is_drained, slot_name
from swarmlet.control.filters import is_eligible
from swarmlet.model import causes, older_texts
from swarmlet.model.budgets import MIN_AVAILABLE, NAME
from swarmlet.model.objects import Service, Task, TaskCause, TaskState
from swarmlet.model.specs import Labels, stack_of
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.budgets import member_of, serving_slots
from swarmlet.state.commands import TaskChange
from swarmlet.state.store import SlotKey, StoreView
from swarmlet.state.task_claims import may_run

#: Work that waits for a budget asks again after this time.
RECHECK: Final = SECOND
#: A task counts as broken after it has not served for this long. Until then it may be a voter that
#: is unready only during an election, and the others need it.
BROKEN_AFTER: Final = 30 * SECOND
#: The same for a task whose check times out: on a busy machine, it may still be working.
HUNG_AFTER: Final = 300 * SECOND
#: An override ends after this time, so that a forgotten one does not weaken later work.
OVERRIDE_LASTS: Final = 3600 * SECOND

_MAX_NAMES: Final = 3


class Budget(NamedTuple):
    """``minimum`` of the ``size`` members of these services must serve."""

    service_ids: tuple[str, ...]
    size: int
    minimum: int


def _budget_labels(service: Service, *, undoing: bool) -> Labels:
    """The labels of a service's budget. A rollback keeps the budget of the version it undoes."""
    own = service.spec.labels
    if undoing and service.update_status and MIN_AVAILABLE.name not in own:
        # Otherwise a rollback to a version without a budget could stop all members at once.
        return service.update_status.budget
    return own


def budget_of(view: StoreView, service: Service | None) -> Budget | None:
    """A service's disruption budget (how many tasks must stay available), if it has one."""
    if service is None:
        return None
    own = _budget_labels(service, undoing=service.has_open_update)
    if not MIN_AVAILABLE.read(own):
        return None
    members = [(service, own)]
    if name := NAME.read(own):
        members = list(_services_sharing(view, service, name))
    size = sum(member_count(view, member) for member, _ in members)
    minimums = filter(None, (MIN_AVAILABLE.read(labels) for _, labels in members))
    # The highest counts, or the update of one service could break the promise of another.
    minimum = max(candidate.of(size) for candidate in minimums)
    return Budget(tuple(sorted(member.id for member, _ in members)), size, minimum)


def _services_sharing(
    view: StoreView, service: Service, name: str
) -> Iterator[tuple[Service, Labels]]:
    """The services that share the named budget with this one, each with its budget's labels."""
    stack = stack_of(service.spec)
    # In a rollback to a version without the budget, members that have rolled back already still
    # count. Otherwise the budget would shrink with each of them, and hold the last ones for ever.
    is_undone = MIN_AVAILABLE.name not in service.spec.labels
    for other in view.services():
        if stack_of(other.spec) != stack:
            continue  # or a deployer could block another stack's work by naming its budget
        labels = _budget_labels(other, undoing=is_undone or other.has_open_update)
        if NAME.read(labels) == name:
            yield other, labels


def member_count(view: StoreView, service: Service) -> int:
    """The replicas of a service. A global one keeps its members on drained and lost nodes."""
    if not service.spec.is_global:
        return service.spec.replicas
    return sum(
        is_eligible(service.spec.task_template, node)
        and not bars(view, service, node)
        and (node.schedulable or bool(view.tasks_in_slot((service.id, 0, node.id))))
        for node in view.nodes()
    )


def preemption_note(view: StoreView, spared: Service, pending: Task) -> str:
    """The suffix of a pending task's error while the budget of ``spared`` blocks preemption."""
    return f"; preemption waits for the budget of {_name_for(view, spared, pending)}"


def blocks_preemption(view: StoreView, service: Service, pending: Task) -> bool:
    """Whether the budget of a service keeps a pending task from preempting one of its tasks."""
    if pending.status.cause:
        return pending.status.spared_service == service.id
    name = older_texts.spared_service_name(pending.status.err)
    return name == _name_for(view, service, pending)


def _name_for(view: StoreView, service: Service, pending: Task) -> str:
    """A service's name, or a placeholder if the deployer of a pending task may not see it."""
    is_hidden = is_hidden_from(view, view.service(pending.service_id), service)
    return FOREIGN_SERVICE if is_hidden else service.spec.name


class Gate:
    """Checks one decision's stops, taken together, against budgets. ``stopped``: earlier stops."""

    def __init__(self, view: StoreView, now: Instant, stopped: Iterable[str] = ()) -> None:
        self._view = view
        self._now = now
        self._stopped = set(stopped)
        #: The latest :meth:`obstacle` that refused a stop.
        self.waits_for = ""

    def stop(self, task: Task) -> TaskChange | None:
        """The change that stops a task, or None while its budget or a job forbids that."""
        if reason := self.obstacle(task):
            self.waits_for = reason
            return None
        member = member_of(self._view, task)
        self._stopped.add(member.id)
        budget = budget_of(self._view, self._view.service(member.service_id))
        if budget is None:
            return shut_down(task.id)
        # A member may fail, or another loop may stop one, before this change is applied. So it
        # names how many must be left, and the state machine counts again. It asks for no more than
        # serve now, or the stop of a broken or overridden member would always be refused.
        left = len(serving_slots(self._view, budget.service_ids, self._stopped))
        must_be_left = min(budget.minimum, left)
        return replace(shut_down(task.id), leaves=(budget.service_ids, must_be_left))

    def obstacle(self, *tasks: Task) -> str:
        """What a stop of all these tasks must wait for; "" if they may stop now."""
        view = self._view
        # A sidecar counts as its main task, which does not serve without it.
        members = [member_of(view, task) for task in tasks]
        for member in members:
            if is_drained(view, member) and (job := self.awaited_job(member)):
                return f"the end of {job}"
        for member in filter(self._is_protected, members):
            budget = budget_of(view, view.service(member.service_id))
            if budget is None:
                continue
            # The earlier stops of this decision are not stored yet. If they did not count, each
            # stop would pass alone, and all together would break the budget.
            gone = {*self._stopped, *self._drained_before(member), *(m.id for m in members)}
            left = serving_slots(view, budget.service_ids, gone)
            if member.slot_key in left:
                # Its successor serves, so nothing is lost. To wait would stall a start-first update
                # whenever another member is missing.
                continue
            if len(left) < budget.minimum:
                return self._describe_wait(budget, left | {m.slot_key for m in members})
        return ""

    def obstacle_to_move(self, *tasks: Task) -> str:
        """What the move of these tasks' volumes must wait for: a running job, or a budget."""
        for task in tasks:
            if job := self.awaited_job(member_of(self._view, task)):
                return f"the end of {job}"
        return self.obstacle(*tasks)

    def awaited_job(self, task: Task) -> str:
        """The name of the job that must end before a drain may stop a task; "" if none."""
        if not task.is_active or not may_run(self._view, task) or self._is_overridden(task):
            return ""
        job = self._jobs.get(task.service_name, "")
        # A job may wait for a database that comes up only on another node.
        return job if job == task.service_name or task.is_up else ""

    @cached_property
    def _jobs(self) -> dict[str, str]:
        return running_jobs.jobs_by_needed_service(self._view)

    def _is_overridden(self, task: Task) -> bool:
        return bool(task.overridden_at) and abs(self._now - task.overridden_at) < OVERRIDE_LASTS

    def _drained_before(self, task: Task) -> Iterator[str]:
        """The IDs of the tasks on nodes whose drain takes precedence over that of this task's node.

        Without an order, two drains could deadlock: each uses up a budget that the other needs.
        """
        own = self._view.node(task.node_id)
        if own is None or not own.is_drained:
            return
        for node in self._view.nodes():
            if node.is_drained and node.version < own.version:
                yield from (earlier.id for earlier in self._view.tasks_on_node(node.id))

    def _is_protected(self, task: Task) -> bool:
        """Whether the stop of a task must obey its budget."""
        if not task.is_active or not task.is_up:
            # To hold it would keep no member, and would block the update that repairs the service.
            return False
        if task.node_id in self._view.down_nodes() or not self._view.node(task.node_id):
            # It counts as missing already. To hold it would only delay its successor.
            return False
        if self._is_overridden(task):
            # Without this way out, work would wait for ever for a member that never returns.
            return False
        # A task that has only just become unready stays protected: during an election all members
        # may be unready, and stopping them would destroy the quorum. But if that had no end, no
        # update could replace a broken version.
        is_hung = causes.of_task(task.status) is TaskCause.CHECK_TIMED_OUT
        patience = HUNG_AFTER if is_hung else BROKEN_AFTER
        is_broken = 0 < task.unready_since <= self._now - patience
        return not is_broken

    def _describe_wait(self, budget: Budget, present: set[SlotKey]) -> str:
        rule = f"{budget.minimum} of {budget.size} must serve"
        names = sorted(set(self._absent_member_names(budget, present)))
        if len(names) > _MAX_NAMES:
            names[_MAX_NAMES:] = [f"{len(names) - _MAX_NAMES} more"]
        if budget.minimum >= budget.size:
            return f"an override, since {rule}"
        return f"{', '.join(names) or 'more members'} to serve, since {rule}"

    def _absent_member_names(self, budget: Budget, present: set[SlotKey]) -> Iterator[str]:
        for service_id in budget.service_ids:
            for task in self._view.tasks_of_service(service_id):
                if task.slot_key not in present and task.desired < TaskState.REMOVE:
                    node = None if task.slot else self._view.node(task.node_id)
                    yield slot_name(task) + (f" on {node.display_name}" if node else "")
