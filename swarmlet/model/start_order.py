"""The rule by which a task's start waits for a service of its ``depends_on``.

It waits only for a service that is on its way up. One that is stopped, asleep or removed, has
failed or is unhealthy holds nothing back.
"""

from typing import Final

from swarmlet.model.dependencies import DependencyCondition
from swarmlet.model.objects import TaskCause, TaskState, TaskStatus
from swarmlet.runtime.clock import Seconds

#: After this time a task starts without its dependency. It may well serve in part without it.
LONGEST_WAIT: Final = Seconds(300.0)


def ends_wait(condition: DependencyCondition, status: TaskStatus) -> bool:
    """Whether a live task with this status lets the services that depend on it start."""
    if status.halted or condition is DependencyCondition.COMPLETED:
        return False
    if condition is DependencyCondition.STARTED:
        has_process = status.container is not None and status.container.pid > 0
        return has_process or status.state is TaskState.RUNNING
    is_ready = status.state is TaskState.RUNNING and not status.unready
    return is_ready or status.cause is TaskCause.UNHEALTHY
