"""The base class of reconcilers: it collects the task changes of one service into commands."""

from collections import defaultdict
from collections.abc import Callable
from itertools import islice
from typing import Final

from swarmlet.control import lost_nodes
from swarmlet.control.budgets import RECHECK, Gate
from swarmlet.control.decision import change_commands, earlier
from swarmlet.control.slot_index import SlotIndex
from swarmlet.control.slot_status import SlotCondition, SlotStatus
from swarmlet.model.objects import Service, Task, TaskState
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import AnyCommand, CreateTasks, NewTask, TaskChange
from swarmlet.state.store import SlotKey, StoreView

#: The default ``not_before`` of a new task: no delay.
AT_ONCE: Final = Instant(0)


class BaseReconciler:
    """Collects a service's tasks to stop, remove and create; ``wake_at`` is the next deadline.

    Each kind of change covers at most ``limit`` slots; the others follow in the next decision.
    """

    def __init__(  # noqa: PLR0913 - the inputs of one decision
        self,
        view: StoreView,
        service: Service,
        now: Instant,
        new_id: Callable[[], str],
        *,
        index: SlotIndex,
        limit: int,
        gate: Gate,
    ) -> None:
        self._gate = gate
        self.index = index
        self.limit = limit
        self.view = view
        self.service = service
        self._stable = service.stable
        self.now = now
        self.wake_at: Instant | None = index.expires_at
        self._new_id = new_id
        self._waits_for = ""
        self._changes: list[TaskChange] = []
        #: By spec version.
        self._new = defaultdict[int, list[NewTask]](list)

    def reconcile(self) -> None:
        """Collect the task changes that the service needs now."""
        raise NotImplementedError

    def commands(self) -> list[AnyCommand]:
        """The collected commands. Stops come first, to free the slots of the new tasks."""
        commands = list(change_commands(self._changes))
        commands += (
            CreateTasks(service_id=self.service.id, spec_version=version, tasks=tuple(tasks))
            for version, tasks in sorted(self._new.items())
        )
        return commands

    @property
    def size(self) -> int:
        """How many tasks the decision changes or creates."""
        return len(self._changes) + sum(map(len, self._new.values()))

    def first_slots(self, condition: SlotCondition) -> list[SlotStatus]:
        """The first ``limit`` slots that are in the given condition, such as RUNNING or EMPTY."""
        return list(islice(self.index.slots(condition), self.limit))

    def stop(self, task: Task) -> bool:
        """Stop a task. Returns False, and tries again later, while its budget forbids that."""
        change = self._gate.stop(task)
        if change is None:
            self._wait_for_budget(self._gate.waits_for)
        else:
            self._changes.append(change)
        return change is not None

    def may_stop(self, task: Task) -> bool:
        """Whether a task's budget would allow its stop now. If not, asks again later."""
        obstacle = self._gate.obstacle(task)
        if obstacle:
            self._wait_for_budget(obstacle)
        return not obstacle

    def _wait_for_budget(self, obstacle: str) -> None:
        self.requeue_at(Instant(self.now + RECHECK))
        self._waits_for = obstacle

    def remove_task(self, task: Task) -> None:
        """Mark a task for removal, together with its record and its container."""
        if task.desired < TaskState.REMOVE:
            self._changes.append(TaskChange(id=task.id, desired=TaskState.REMOVE))

    def add(
        self,
        key: SlotKey,
        *,
        on_hold: bool = False,
        not_before: Instant = AT_ONCE,
        version: Service | None = None,
    ) -> None:
        """Create a task for a slot. With ``on_hold`` it is prepared, but does not start yet.

        It has the stable version of the service, unless another ``version`` is given.
        """
        after_lost = lost_nodes.successor_not_before(
            self.view, self.view.tasks_in_slot(key), self.now
        )
        self._new[(version or self._stable).spec_version].append(
            NewTask(
                id=self._new_id(),
                slot=key[1],
                node_id=key[2],
                desired=TaskState.READY if on_hold else TaskState.RUNNING,
                not_before=max(not_before, after_lost),
            )
        )

    def add_canary(self, key: SlotKey) -> None:
        """Create a task of a release's new version, beside the stable task of a slot."""
        canary = NewTask(id=self._new_id(), slot=key[1], node_id=key[2])
        self._new[self.service.spec_version].append(canary)

    def requeue_at(self, deadline: Instant | None) -> None:
        """Schedule the service's next reconciliation for this time at the latest, if given."""
        self.wake_at = earlier(self.wake_at, deadline)
