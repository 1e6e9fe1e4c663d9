"""Parses the messages of older releases, which had no fields for these facts.

No other module but :mod:`.older_replies` may decide by the text of swarmlet's own messages.
Releases up to 0.4 sent and stored many facts only as text, and so do managers that still write
their log format. Ask here only if the field is absent. The wording is that of the releases named
beside it, and must not follow a change of today's messages.
"""

import re
from collections.abc import Callable, Iterable
from typing import Final

from swarmlet.model.objects import NodeCause, TaskCause, UpdateCause, UpdateWait, WaitCause
from swarmlet.model.paths import ObstacleKind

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
    """The service whose budget blocks preemption, parsed from a task error of 0.4; or ""."""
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


def plain_failure(message: str, task_name: Callable[[str], str]) -> str:
    """The failure of an update or a deployment of 0.1 to 0.4, with a name for each task's ID."""
    reason = update_reason(message)
    return re.sub(r"\btask ([0-9a-z]{25})\b", lambda task: task_name(task[1]), reason)


def update_wait(message: str) -> UpdateWait | None:
    """Parse what an update waits for from a message of releases 0.1 to 0.4; else None."""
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


# --- deployments, routes and peers --------------------------------------------------------------


def service_blamed_by_deployment(message: str, services: Iterable[str]) -> str:
    """Which of ``services`` the message of a failed deployment begins with; "" if none.

    Managers of 0.3 and 0.4 wrote "NAME: reason", and their clients also "NAME did not …".
    """
    return next((name for name in services if message.startswith((f"{name}:", f"{name} "))), "")


def peer_obstacle_kind(obstacle: str) -> ObstacleKind:
    """The kind of the reason that a node of 0.3 or 0.4 gave for having no path to a peer."""
    if obstacle == "both are behind NAT":
        return ObstacleKind.BOTH_BEHIND_NAT
    if obstacle.endswith("packets of networks pass between nodes over IPv4 only"):
        return ObstacleKind.NO_IPV4
    return ObstacleKind.NO_TUNNEL


def service_with_inactive_routes(line: str) -> str:
    """The service's name in a line of 0.3 or 0.4 about route labels that have no effect."""
    return line.removeprefix("service ").partition(": ")[0]


# --- jobs and volumes ---------------------------------------------------------------------------


def run_has_only_exit_code(message: str, exit_code: int | None) -> bool:
    """Whether the message of a scheduled run says no more than its exit code (0.2.0 to 0.4.0)."""
    return message == f"non-zero exit ({exit_code})"


def is_backup_to(result_message: str, repository: str) -> bool:
    """Whether the result of a backup names this repository.

    0.2.0 kept no other record of it, and neither do later releases while they write its format.
    The text is "backed up as ID to PLACE on node NAME", perhaps with a remark after ID or PLACE.
    """
    # The name must end there, or /srv/backup would also match /srv/backup2.
    is_before_node = f" to {repository} " in result_message
    is_before_remark = f" to {repository}, " in result_message
    return is_before_node or is_before_remark


# --- drains, reboots and plans ------------------------------------------------------------------


def warning_with_guard_kept(warning: str) -> str:
    """Reword 0.4's warning that a route loses an access restriction to say that it stays."""
    return warning.replace("is no longer guarded", "stays guarded")


def is_gap_until_return(gap: str) -> bool:
    """Whether an interruption by a reboot, as 0.4 words it, lasts until the node is back."""
    return gap.endswith(", until the node is back")


def volume_lacks_target(drain_line: str) -> bool:
    """Whether a line about a drain, as 0.2 to 0.4 word it, says that no node can take a volume."""
    return "waiting for a node" in drain_line


def errors_of_slot(message: str) -> tuple[str, ...]:
    """The errors that 0.2 to 0.4 join to the message of a slot, among them those of its checks."""
    return tuple(message.split("; "))


# --- errors, warnings and the output of commands ------------------------------------------------

#: The part of a refusal that names the users of a port, route or other object (0.1.0 to 0.4.0).
_USERS_IN_REFUSAL: Final = re.compile(
    r"(?<=is in use by ).*|(?<=already in use by ).*|(?<= used by )service [\w.-]+"
)


def replace_users_in_refusal(message: str, replacement: Callable[[str], str]) -> str:
    """Replace the part of a refusal that says who uses something (0.1.0 to 0.4.0)."""
    return _USERS_IN_REFUSAL.sub(lambda users: replacement(users[0]), message)


def services_in_refusal(message: str) -> list[str]:
    """The names that a refusal calls services (0.1.0 to 0.4.0)."""
    return re.findall(r"service ([\w-]+)", message)


def replace_service_in_refusal(message: str, name: str, replacement: str) -> str:
    """Replace a service in a refusal, and in the advice that it ends with (0.1.0 to 0.4.0)."""
    return re.sub(rf"(service |(?<=from )|(?<=let )){name}(?![\w-])", replacement, message)


def missing_log_reasons(notice: str) -> str:
    """The reasons in the notice "some logs could not be retrieved …" (0.1.0, 0.2.0)."""
    return notice.rpartition("reasons: ")[2].strip()


def split_registry_error(text: str) -> tuple[str, str]:
    """The message and the advice in an error of the image store (0.2.0 to 0.4.0)."""
    message, _, advice = text.partition("; ")
    return message, advice


def is_halted_without_state(reason: str) -> bool:
    """Whether ``node.json`` says that its manager stopped without any state (0.3.0, 0.4.0)."""
    return reason == "its state directory was replaced by a copy without the cluster's state"


def cannot_start_again(restart_reason: str) -> bool:
    """Whether a daemon that needs a restart says that it would not start again (0.4.0)."""
    return restart_reason.startswith("its Python or its files were removed")


def is_settled_by_import(warning: str) -> bool:
    """Whether a warning is about an unmanaged volume, or a port of dockerd (0.3.0, 0.4.0)."""
    return "swarmlet.volumes.policy" in warning or "dockerd" in warning


def install_failed_to_start(output: str) -> bool:
    """Whether ``swarmlet install`` has failed at the start of the daemon (0.1.0 to 0.4.0)."""
    return "systemctl start " in output


def install_failure(output: str) -> str:
    """The error that ``swarmlet install`` has printed, with its reason (0.1.0 to 0.4.0)."""
    return ": ".join(re.findall(r"^ *(?:error|why): *(.*)", output, re.MULTILINE))
