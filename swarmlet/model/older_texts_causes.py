"""Reads the cause of a status from its text, for releases up to 0.4, which stored only the text.

The wording here is what those releases wrote. It must not follow a change of today's messages.
Managers also write it while one of them runs such a release, if they must read it back.
"""

import re
from typing import Final

from swarmlet.model.objects import NodeCause, TaskCause, UpdateCause, UpdateWait, WaitCause

# --- tasks --------------------------------------------------------------------------------------

#: 0.4: a command or an HTTP request of a readiness check has timed out.
_READINESS_TIMEOUT: Final = re.compile(
    r"readiness check failed: (\S+ at port \d+ gave )?no answer within \S+"
)
#: 0.1 to 0.4: the scheduler's filters have rejected every node.
_NO_NODE: Final = re.compile(r"no suitable node( \(.*\))?")
#: 0.4: the end of a pending task's error. A name of the service, or a placeholder, follows.
_PREEMPTION_WAITS: Final = "; preemption waits for the budget of "


def task_cause(err: str, unready: str = "") -> TaskCause | None:
    """The cause of a task's status; None for the errors that need no cause to be told apart."""
    if err.startswith("no suitable node"):
        is_whole = _NO_NODE.fullmatch(err.partition(_PREEMPTION_WAITS)[0])
        return TaskCause.NO_NODE if is_whole else TaskCause.PINNED
    if re.fullmatch(r"task: non-zero exit \(-?\d+\)", err):  # 0.1 to 0.4
        return TaskCause.EXIT_CODE
    if _READINESS_TIMEOUT.fullmatch(unready):
        return TaskCause.CHECK_TIMED_OUT
    return TaskCause.UNREADY if unready else None


def lacks_room(err: str) -> bool:
    """Whether the scheduler of 0.1 to 0.4 rejected a node because of the tasks that run there."""
    phrases = ("insufficient resources", "host-mode port", "max replicas", "anti-affinity")
    return any(phrase in err for phrase in phrases)


def spared_service_name(err: str) -> str:
    """How a pending task's error of 0.4 names the service whose budget blocks preemption; or ""."""
    return err.partition(_PREEMPTION_WAITS)[2]


# --- nodes --------------------------------------------------------------------------------------

#: 0.2 to 0.4: the message of a manager whose state has diverged.
STATE_DIFFERS_MESSAGE: Final = "the state of this manager differs from that of the other managers"
#: 0.1 to 0.4, as far as the release knew the cause.
_NODE_CAUSES: Final = {
    "joining": NodeCause.JOINING,
    "the node shut down": NodeCause.SHUT_DOWN,
    "not heard since this manager began to lead": NodeCause.UNHEARD,
    "heartbeat failure, though other nodes heard it": NodeCause.HEARD_BY_OTHERS,
    STATE_DIFFERS_MESSAGE: NodeCause.STATE_DIFFERS,
}


def node_cause(message: str, *, is_ready: bool) -> NodeCause | None:
    """The cause of a node's status; None if it has no message."""
    if not message:
        return None
    return _NODE_CAUSES.get(message, NodeCause.COPIED if is_ready else NodeCause.SILENT)


# --- updates ------------------------------------------------------------------------------------

#: 0.1 to 0.4: Docker's phrase for the failure that ends an update.
_TASK_FAILED: Final = re.compile(r"due to failure or early termination of task (\w+)")
#: 0.1 to 0.4: separates an update's message from what the update waits for.
_UPDATE_WAITS: Final = "; waiting for "


def update_cause(message: str) -> UpdateCause:
    """The cause of an update's status. It is lost once the message says "rollback completed"."""
    if message.startswith("update rolled back in "):  # 0.2 to 0.4
        return UpdateCause.STEP_FAILED
    if message.startswith("update rolled back together with "):  # 0.4
        return UpdateCause.WITH_GROUP
    return UpdateCause.TASK_FAILED if _TASK_FAILED.search(message) else UpdateCause.REQUESTED


def failed_task(message: str) -> str:
    """The ID of the task whose failure paused or rolled back an update; "" if there is none."""
    match = _TASK_FAILED.search(message) or re.search(r"\): task (\w+) failed: ", message)
    return match[1] if match else ""


def update_reason(message: str, task_name: str = "") -> str:
    """An update's message without Docker's phrases. ``task_name`` names its failed task."""
    message = re.sub(r"\b(update|rollback) (paused|rolled back):? ", "", message)
    message = message.replace("task: non-zero exit", "non-zero exit")
    name = task_name or f"task {failed_task(message)}"
    return _TASK_FAILED.sub(lambda _: f"{name} has failed", message)


def update_wait(message: str) -> UpdateWait | None:
    """What an update of 0.1 to 0.4 waits for; None if its message names nothing."""
    earlier_message, _, subject = message.partition(_UPDATE_WAITS)
    if not subject:
        return None
    if subject.endswith(" must serve"):
        cause = WaitCause.BUDGET
    elif subject.startswith("task "):
        cause = WaitCause.TASK
    else:
        cause = WaitCause.GROUP
    return UpdateWait(cause=cause, subject=subject, earlier_message=earlier_message)


def message_with_wait(earlier_message: str, subject: str) -> str:
    """An update's message in the words that :func:`update_wait` reads."""
    return f"{earlier_message}{_UPDATE_WAITS}{subject}"


def is_step_starting(waiting: str) -> bool:
    """Whether the step of a release of 0.2 to 0.4 waits only for its canaries to start."""
    return waiting == "the new tasks to start"
