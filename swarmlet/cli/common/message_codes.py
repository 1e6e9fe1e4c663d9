"""The only place that derives facts from the wording of a daemon's messages.

These facts have no code: daemons of swarmlet 0.1 and 0.2 send only the text, or the cluster stores
only the text. So the wording that is matched here must not change.
"""

import enum

from swarmlet.cli.common.api_objects import ApiNode
from swarmlet.model import naming, objects
from swarmlet.model.json_types import Json


class NodeCondition(enum.Enum):
    """A detail that only a node's status message reveals, such as that it was shut down."""

    NONE = enum.auto()
    SHUT_DOWN = enum.auto()
    #: The node is down for the leader, but other nodes received its heartbeats.
    HEARD_BY_OTHERS = enum.auto()
    #: The replicated state of this manager differs from that of the other managers.
    STATE_DIFFERS = enum.auto()
    #: The leader refused another machine with this node's identity.
    COPIED = enum.auto()


def node_condition(node: ApiNode) -> NodeCondition:
    message = node.status.message
    is_copied = message and node.status.state == "ready"
    return {
        naming.NODE_SHUT_DOWN: NodeCondition.SHUT_DOWN,
        objects.HEARD_BY_OTHERS: NodeCondition.HEARD_BY_OTHERS,
        objects.STATE_DIFFERS: NodeCondition.STATE_DIFFERS,
    }.get(message, NodeCondition.COPIED if is_copied else NodeCondition.NONE)


def is_aborted_release(update_message: str) -> bool:
    """Whether an update's status message, as 0.2 words it, reports an aborted canary release."""
    return update_message.startswith("update rolled back in ")


def budget_wait(update_message: str) -> str:
    """The "waiting for …" part of an update's status message if a budget blocks it; else ""."""
    _, waiting, reason = update_message.partition("waiting for ")
    return waiting + reason if reason.endswith(" must serve") else ""


def lacks_room(task_error: str) -> bool:
    """Whether the scheduler rejected a node because of the tasks that already run there."""
    phrases = ("insufficient resources", "host-mode port", "max replicas", "anti-affinity")
    return any(phrase in task_error for phrase in phrases)


def is_only_exit_code(run: Json) -> bool:
    """Whether the message of a job's run only repeats its exit code."""
    return bool(run["Message"] == f"non-zero exit ({run['ExitCode']})")
