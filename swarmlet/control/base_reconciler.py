"""The base class of reconcilers: it collects the task changes of one service into commands."""

from collections import defaultdict
from collections.abc import Callable
from itertools import islice
from typing import Final

from swarmlet.control import lost_nodes
from swarmlet.control.decision import change_commands, earlier, shut_down
from swarmlet.control.slot_index import SlotIndex
from swarmlet.control.slot_status import SlotCondition, SlotStatus
from swarmlet.model.objects import Service, Task, TaskState
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import AnyCommand, CreateTasks, NewTask, TaskChange
from swarmlet.state.store import SlotKey, StoreView

#: When a new task may start, unless something is said.
AT_ONCE: Final = Instant(0)


class BaseReconciler:
    """Tasks to stop, to forget and to make; ``wake_at`` is when to look again.

    Each kind of step concerns at most ``limit`` slots. The rest follows when these are applied.
    """

    def __init__(
        self,
        view: StoreView,
        service: Service,
        now: Instant,
        new_id: Callable[[], str],
        *,
        index: SlotIndex,
        limit: int,
    ) -> None:
        self.index = index
        self.limit = limit
        self.view = view
        self.service = service
        self._stable = service.stable
        self.now = now
        self.wake_at: Instant | None = index.expires_at
        self._new_id = new_id
        self._changes: list[TaskChange] = []
        #: By spec version.
        self._new = defaultdict[int, list[NewTask]](list)

    def reconcile(self) -> None:
        """Decide."""
        raise NotImplementedError

    def commands(self) -> list[AnyCommand]:
        """The decision. Stops come first: a slot must never have two wanted tasks."""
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
        """The slots with a condition, up to the limit."""
        return list(islice(self.index.slots(condition), self.limit))

    def stop(self, task: Task) -> None:
        """Ask a task to stop; its slot is empty or its successor's."""
        self._changes.append(shut_down(task.id))

    def remove_task(self, task: Task) -> None:
        """Ask a task to go, its history and its container included."""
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
        """Make a task for a slot; one that is held is prepared, and waits to be let go.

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
        """Make a task of a release's new version, beside the stable task of a slot."""
        canary = NewTask(id=self._new_id(), slot=key[1], node_id=key[2])
        self._new[self.service.spec_version].append(canary)

    def requeue_at(self, deadline: Instant | None) -> None:
        """Something is due then; None is never."""
        self.wake_at = earlier(self.wake_at, deadline)
