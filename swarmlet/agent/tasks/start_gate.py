"""Holds back the start of a container while a service of its ``depends_on`` comes up."""

from collections.abc import Callable, Sequence
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.agent.core.lifecycle import LifecycleStep, TaskAction
from swarmlet.agent.tasks.store import TaskHandle, TaskHandles
from swarmlet.model.dependencies import Dependency
from swarmlet.model.objects import TaskState
from swarmlet.model.start_order import LONGEST_WAIT, ends_wait
from swarmlet.runtime.clock import Seconds

#: Seconds between two looks at a task that waits. A shorter wait does not show in its status.
RECHECK: Final = Seconds(1.0)


class StartGate:
    """Decides whether a task may start yet, or must wait for its ``depends_on``.

    The leader names the services to wait for. Without a leader, only the tasks of this node count.
    """

    def __init__(self, handles: TaskHandles, has_leader: Callable[[], bool]) -> None:
        self._handles = handles
        self._has_leader = has_leader

    def checked(self, handle: TaskHandle, step: LifecycleStep) -> LifecycleStep:
        """Return ``step``, or a wait if it would start the task before its dependencies are up."""
        if step.action is not TaskAction.START:
            handle.waits_since = None
            return step
        awaited = self._awaited(handle)
        now = trio.current_time()
        if handle.waits_since is None:
            if not awaited:
                return step
            handle.waits_since = now
        waited = now - handle.waits_since
        status = handle.observed.status
        if not awaited or waited >= LONGEST_WAIT:
            handle.waits_since = None
            if step.status is None and status is not None and status.err:
                return replace(step, status=replace(status, err=""))
            return step
        reason = f"it waits for {', '.join(awaited)}, on which it depends"
        if status is None or status.err == reason or waited < RECHECK:
            return LifecycleStep(TaskAction.WAIT)
        return LifecycleStep(TaskAction.WAIT, replace(status, err=reason))

    def _awaited(self, handle: TaskHandle) -> Sequence[str]:
        order = handle.task.start_order
        if order is None:
            return ()
        if self._has_leader():
            return order.awaited
        # Nobody would replace a task that exits because its database is not up yet.
        return sorted({need.service for need in order.needs if self._comes_up_here(need)})

    def _comes_up_here(self, need: Dependency) -> bool:
        own = (other for other in self._handles if other.task.service_name == need.service)
        wanted = list(filter(_runs_or_may_start, own))
        statuses = (other.observed.status for other in wanted if not other.halted)
        is_met = any(ends_wait(need.condition, status) for status in statuses if status)
        return bool(wanted) and not is_met


def _runs_or_may_start(handle: TaskHandle) -> bool:
    """Whether a task has a process, or can get one without the managers.

    A task that still needs its secrets from the managers cannot.
    """
    if handle.task.desired is not TaskState.RUNNING or handle.observed.state(handle.task).ended:
        return False
    return handle.has_process or not handle.observed.hold
