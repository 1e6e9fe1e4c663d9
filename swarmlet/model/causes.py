"""Why a task, a node or an update has its status. Decisions ask here, and never read a message.

A status has no cause if a node of 0.4 or earlier reported it, or if it was stored in log format 8
or earlier. Only then is the cause taken from its text.
"""

from swarmlet.model import older_texts
from swarmlet.model.objects import (
    NodeCause,
    NodeState,
    NodeStatus,
    Release,
    TaskCause,
    TaskStatus,
    UpdateCause,
    UpdateStatus,
    UpdateWait,
    WaitCause,
)

# --- tasks --------------------------------------------------------------------------------------


def of_task(status: TaskStatus) -> TaskCause | None:
    """Why a task is pending, takes no clients or has failed; None if no cause is known."""
    if status.cause or not (status.err or status.unready):
        return status.cause
    return older_texts.task_cause(status.err, status.unready)


def lacks_room(status: TaskStatus) -> bool:
    """Whether a node was refused to a pending task because of the tasks that run there."""
    return status.lacks_room if status.cause else older_texts.lacks_room(status.err)


def lacks_only_node(status: TaskStatus) -> bool:
    """Whether a pending task waits for any suitable node, and not for a volume or a budget."""
    if of_task(status) is not TaskCause.NO_NODE:
        return False
    if status.cause:
        return not status.spared_service
    return not older_texts.spared_service_name(status.err)


def is_plain_exit(status: TaskStatus) -> bool:
    """Whether the reason of a failed task says no more than its exit code."""
    return of_task(status) is TaskCause.EXIT_CODE and not (status.failed_check or status.unready)


# --- nodes --------------------------------------------------------------------------------------


def of_node(status: NodeStatus) -> NodeCause | None:
    """Why a node is not ready, or what is wrong with a ready one; None if nothing is."""
    if status.cause:
        return status.cause
    return older_texts.node_cause(status.message, is_ready=status.state is NodeState.READY)


# --- updates ------------------------------------------------------------------------------------


def of_update(status: UpdateStatus) -> UpdateCause:
    """Why an update has begun, paused or turned into a rollback."""
    return status.cause or older_texts.update_cause(status.message)


def failed_task(status: UpdateStatus) -> str:
    """The ID of the task whose failure paused or rolled back an update; "" if there is none."""
    return status.failed_task if status.cause else older_texts.failed_task(status.message)


def update_wait(status: UpdateStatus) -> UpdateWait | None:
    """What holds up an update or a rollback; None if nothing does."""
    if status.cause or status.wait:
        return status.wait
    return older_texts.update_wait(status.message)


def update_reason(status: UpdateStatus, task_name: str = "") -> str:
    """Why an update has paused or rolls back, in plain words; the message of any other update.

    The failed task is called ``task_name``, or else "task" with its ID.
    """
    if status.cause is None:
        return older_texts.update_reason(status.message, task_name)
    if not status.cause.is_failure:
        return status.message
    reason = status.reason
    name = task_name or f"task {status.failed_task}"
    if status.cause is UpdateCause.TASK_FAILED:
        reason = f"{name} {reason}"
    elif status.failed_task:
        reason = reason.replace(status.failed_task, name, 1)
    return with_wait(reason, status.wait.subject) if status.wait else reason


def with_wait(text: str, subject: str) -> str:
    """A text about an update, followed by what the update waits for."""
    return f"{text}; waiting for {subject}"


def is_blocked(release: Release) -> bool:
    """Whether a release's step waits for anything other than time or starting canaries."""
    if release.inconclusive:
        return True
    if not release.waiting:
        return False
    if release.wait_cause:
        return release.wait_cause is not WaitCause.STARTING
    return not older_texts.is_step_starting(release.waiting)
