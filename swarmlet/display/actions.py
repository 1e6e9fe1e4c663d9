"""Actions on rows: their consequences, and the command lines that carry them out. Pure.

The commands are those that a user would type, and the dialog shows them so that users learn them.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, Generic, NamedTuple

from swarmlet.display import amounts
from swarmlet.display.cells import ENDED
from swarmlet.display.cluster import ClusterModel, service_health, task_summary
from swarmlet.display.resources import nodes, services, tasks, work
from swarmlet.display.resources.images import ImageRow
from swarmlet.display.resources.secrets import FileRow
from swarmlet.display.resources.stacks import StackRow
from swarmlet.display.resources.volumes import VolumeRow
from swarmlet.display.resources.work import WorkRow
from swarmlet.display.table import Row
from swarmlet.model.dashboard import NetworkRow, NodeRow, ServiceRow, TaskRow, image_version


class RowAction(NamedTuple, Generic[Row]):
    """An action on dashboard rows of one kind, such as scaling services.

    ``command`` builds the command line from a row and the typed text. ``describe`` lists the
    consequences, and ``refuse`` returns why a row does not allow the action. ``prompt`` asks for a
    value, prefilled by ``default``. ``confirm_by_name`` protects actions that cannot be undone.
    """

    verb: str
    command: Callable[[Row, str], tuple[str, ...]]
    describe: Callable[[ClusterModel, Sequence[Row]], Sequence[str]]
    refuse: Callable[[ClusterModel, Row], str] = lambda *_: ""
    prompt: str = ""
    default: Callable[[Row], str] = lambda _: ""
    confirm_by_name: bool = False


# -- consequences ----------------------------------------------------------------------------------


def _replica_lines(cluster: ClusterModel, rows: Sequence[ServiceRow]) -> list[str]:
    return [
        f"{row.name} runs {services.ready_count(cluster, row)} of {row.wanted} tasks"
        for row in rows
    ]


def _image_lines(_: ClusterModel, rows: Sequence[ServiceRow]) -> list[str]:
    return [f"{row.name} is set to {image_version(row.image, row.digest)}" for row in rows]


def _rollback_effects(_: ClusterModel, rows: Sequence[ServiceRow]) -> list[str]:
    return [line for row in rows for line in _rollback_effect(row)]


def _rollback_effect(row: ServiceRow) -> list[str]:
    if (row.before, row.before_digest) != (row.image, row.digest):
        return [
            f"{row.name} returns to its earlier settings, with another image:",
            f"  from {image_version(row.image, row.digest)}",
            f"  to   {image_version(row.before, row.before_digest)}",
        ]
    # Without digests, the name may have meant another image then.
    image = "the same image" if row.digest else "an image named"
    return [f"{row.name} returns to its earlier settings, with {image} {row.image}"]


def _promotion_effects(_: ClusterModel, rows: Sequence[ServiceRow]) -> list[str]:
    return [
        f"The release of {image_version(row.image, row.digest)} goes on to its next step."
        for row in rows
    ]


def _task_restart_effects(cluster: ClusterModel, rows: Sequence[TaskRow]) -> list[str]:
    return [
        *(
            f"{tasks.unique_name(cluster, row)} on {tasks.task_node(cluster, row) or 'no node'}, "
            f"{image_version(row.image, row.digest)}"
            for row in rows
        ),
        "A new task takes its place, perhaps on another node.",
    ]


def _restart_effects(cluster: ClusterModel, rows: Sequence[ServiceRow]) -> list[str]:
    count = sum(len(task_summary(cluster, row).live) for row in rows)
    return [
        f"{amounts.format_count(count, 'task')} will be replaced, as set in the update settings."
    ]


def _removal_effects(cluster: ClusterModel, rows: Sequence[ServiceRow]) -> list[str]:
    count = sum(service_health(cluster, row).running for row in rows)
    return [
        f"{amounts.format_count(count, 'running task')} will be stopped. This cannot be undone."
    ]


def _stop_effects(cluster: ClusterModel, rows: Sequence[ServiceRow]) -> list[str]:
    count = sum(service_health(cluster, row).running for row in rows)
    return [
        f"{amounts.format_count(count, 'running task')} will be stopped.",
        "Settings and data stay. Starting brings the replicas back.",
    ]


def _start_effects(_: ClusterModel, rows: Sequence[ServiceRow]) -> list[str]:
    names = ", ".join(row.name for row in rows if services.is_stopped(row))
    return [f"{names or 'Nothing'} will start again."]


def _of_stacks(
    describe: Callable[[ClusterModel, Sequence[ServiceRow]], list[str]],
) -> Callable[[ClusterModel, Sequence[StackRow]], list[str]]:
    """Describe an action on stacks as that action on all their services."""
    return lambda cluster, rows: describe(cluster, [s for row in rows for s in row.services])


def _stack_removal_effects(cluster: ClusterModel, rows: Sequence[StackRow]) -> list[str]:
    stack_services = [service for row in rows for service in row.services]
    return [
        (
            f"{amounts.format_count(len(stack_services), 'service')} will be removed, with "
            "their networks."
        ),
        *_removal_effects(cluster, stack_services),
    ]


def _drain_effects(cluster: ClusterModel, rows: Sequence[NodeRow]) -> list[str]:
    """What a drain does to the tasks, and to the other nodes."""
    leaving = {row.id for row in rows}
    moving = [t for t in cluster.tasks.values() if t.node in leaving and t.state not in ENDED]
    others = [n for n in cluster.nodes.values() if n.id not in leaving and _takes_tasks(n)]
    owners = {task.service for task in moving}
    task_count = amounts.format_count(len(moving), "task")
    service_count = amounts.format_count(len(owners), "service")
    node_count = amounts.format_count(len(others), "other node")
    lines = [f"{task_count} of {service_count} will move to {node_count}."]
    affected = [cluster.services[owner] for owner in owners if owner in cluster.services]
    stuck = sorted(service.name for service in affected if service.mode.startswith("global"))
    if stuck:
        lines.append(f"! {', '.join(stuck)}: global, so the task here stops and is not replaced")
    if not others:
        lines.append("! no other node can run them: they will stay pending")
    elif memory_line := _memory_after_drain(cluster, moving, others):
        lines.append(memory_line)
    return lines


def _memory_after_drain(cluster: ClusterModel, moving: list[TaskRow], others: list[NodeRow]) -> str:
    """A line on the memory of the nodes that take the tasks; "" if their use is not known."""
    others = [node for node in others if node.id in cluster.sample.nodes]
    used = sum(nodes.node_usage(cluster, node).memory for node in others)
    total = sum(node.memory for node in others)
    if not used or not total:
        return ""
    needed = used + sum(tasks.task_usage(cluster, task).memory for task in moving)
    mark = "!" if needed > total else " "
    before = amounts.format_percent(used, total)
    after = amounts.format_percent(needed, total)
    return f"{mark} memory of the other nodes: {before} → {after}"


def _takes_tasks(node: NodeRow) -> bool:
    return node.state == "ready" and node.availability == "active"


def _quorum_lines(cluster: ClusterModel, rows: Sequence[NodeRow]) -> list[str]:
    """Describe how a promotion or demotion changes the number of managers that may fail."""
    current = sum(node.manager for node in cluster.nodes.values())
    after = current + sum(-1 if row.manager else 1 for row in rows)
    manager_count = amounts.format_count(current, "manager")
    return [f"{manager_count} now, {after} afterwards: {max(0, after - 1) // 2} of them may fail."]


def _scale_refusal(_: ClusterModel, row: ServiceRow) -> str:
    return "a global service has one task on each node" if row.mode.startswith("global") else ""


def _rollback_refusal(_: ClusterModel, row: ServiceRow) -> str:
    return "" if row.before else "there is no earlier version"


def _demote_refusal(cluster: ClusterModel, row: NodeRow) -> str:
    if not row.manager:
        return "it is not a manager"
    others = any(node.manager for node in cluster.nodes.values() if node.id != row.id)
    return "" if others else "it is the only manager: promote another one first"


def _transfer_refusal(_: ClusterModel, row: NodeRow) -> str:
    if not row.manager:
        return "it is not a manager"
    return "it is already the leader" if row.leader else ""


ACTIONS: Final[dict[str, RowAction[Any]]] = {
    "scale": RowAction[ServiceRow](
        "Scale",
        lambda row, text: ("service", "scale", "--detach", f"{row.name}={text}"),
        _replica_lines,
        refuse=_scale_refusal,
        prompt="replicas",  # no default: a typed 9 would turn 2 into 29
    ),
    "image": RowAction[ServiceRow](
        "Update",
        lambda row, text: ("service", "update", "--detach", "--image", text, row.name),
        _image_lines,
        prompt="image",
        default=lambda row: row.image,
    ),
    "back": RowAction[ServiceRow](
        "Roll back",
        lambda row, _: ("service", "rollback", "--detach", row.name),
        _rollback_effects,
        refuse=_rollback_refusal,
    ),
    "force": RowAction[ServiceRow](
        "Restart",
        lambda row, _: ("service", "update", "--detach", "--force", row.name),
        _restart_effects,
        refuse=lambda _, row: "it is stopped: start it first" if services.is_stopped(row) else "",
    ),
    "force stacks": RowAction[StackRow](
        "Restart stack",
        lambda row, _: ("stack", "restart", "--detach", row.id),
        _of_stacks(_restart_effects),
    ),
    "stop": RowAction[ServiceRow](
        "Stop",
        lambda row, _: ("service", "stop", "--detach", row.name),
        _stop_effects,
        refuse=lambda _, row: "it is already stopped" if services.is_stopped(row) else "",
    ),
    "stop stacks": RowAction[StackRow](
        "Stop stack",
        lambda row, _: ("stack", "stop", "--detach", row.id),
        _of_stacks(_stop_effects),
    ),
    "start": RowAction[ServiceRow](
        "Start",
        lambda row, _: ("service", "start", "--detach", row.name),
        _start_effects,
        refuse=lambda _, row: "" if services.is_stopped(row) else "it is not stopped",
    ),
    "start stacks": RowAction[StackRow](
        "Start stack",
        lambda row, _: ("stack", "start", "--detach", row.id),
        _of_stacks(_start_effects),
    ),
    "release": RowAction[ServiceRow](
        "Promote",
        lambda row, _: ("service", "promote", "--detach", row.name),
        _promotion_effects,
        refuse=lambda _, row: "" if row.update == "updating" else "it has no release in progress",
    ),
    "run": RowAction[ServiceRow](
        "Run",
        lambda row, _: ("job", "run", "--detach", row.name),
        lambda *_: ["The job starts now. Its schedule stays as it is."],
    ),
    "forward": RowAction[ServiceRow](
        "Forward",
        lambda row, text: ("forward", row.name, text),
        lambda *_: [
            "A port of the service opens on this computer, until you quit or switch.",
            "The service does not change.",
        ],
        prompt="port, or LOCAL:PORT",
    ),
    "suspend": RowAction[ServiceRow](
        "Suspend",
        lambda row, _: ("job", "suspend", row.name),
        lambda *_: ["No more scheduled runs start. A current run continues."],
    ),
    "resume": RowAction[ServiceRow](
        "Resume",
        lambda row, _: ("job", "resume", row.name),
        lambda *_: ["The job runs again from its next due time."],
    ),
    "backup": RowAction[VolumeRow](
        "Back up",
        lambda row, _: ("volume", "backup", "--detach", row.name),
        lambda *_: ["A backup begins now, as the labels of the volume's service describe it."],
    ),
    "cancel": RowAction[WorkRow](
        "End the work on",
        lambda row, _: ("work", "cancel", row.id),
        lambda _, rows: [work.cancel_effect(row.work) for row in rows],
        refuse=work.cancel_refusal,
    ),
    "drain": RowAction[NodeRow](
        "Drain", lambda row, _: ("node", "drain", row.name), _drain_effects
    ),
    "activate": RowAction[NodeRow](
        "Activate",
        lambda row, _: ("node", "activate", row.name),
        lambda *_: ["The node can get new tasks. Running tasks stay on their nodes."],
    ),
    "promote": RowAction[NodeRow](
        "Promote",
        lambda row, _: ("node", "promote", row.name),
        _quorum_lines,
        refuse=lambda _, row: "it is already a manager" if row.manager else "",
    ),
    "demote": RowAction[NodeRow](
        "Demote",
        lambda row, _: ("node", "demote", row.name),
        _quorum_lines,
        refuse=_demote_refusal,
    ),
    "lead": RowAction[NodeRow](
        "Elect",
        lambda row, _: ("node", "lead", row.name),
        lambda *_: ["This manager becomes the leader. Running tasks are not affected."],
        refuse=_transfer_refusal,
    ),
    "restart": RowAction[TaskRow](
        "Restart",
        lambda row, _: ("task", "restart", row.id),
        _task_restart_effects,
        refuse=lambda _, row: "it has ended" if row.state in ENDED else "",
    ),
    "remove services": RowAction[ServiceRow](
        "Remove",
        lambda row, _: ("service", "rm", row.name),
        _removal_effects,
        confirm_by_name=True,
    ),
    "remove stacks": RowAction[StackRow](
        "Remove stack",
        lambda row, _: ("stack", "rm", "--yes", row.id),
        _stack_removal_effects,
        confirm_by_name=True,
    ),
    "remove nodes": RowAction[NodeRow](
        "Remove",
        lambda row, _: ("node", "rm", row.name),
        lambda *_: ["The node will be removed from the cluster. If it is up, it must leave first."],
        confirm_by_name=True,
    ),
    "remove networks": RowAction[NetworkRow](
        "Remove",
        lambda row, _: ("network", "rm", row.name),
        lambda *_: ["Only an unused network can be removed."],
        confirm_by_name=True,
    ),
    "remove secrets": RowAction[FileRow](
        "Remove",
        lambda row, _: ("secret", "rm", row.name),
        lambda *_: ["Only an unused secret can be removed. Its data cannot be brought back."],
        confirm_by_name=True,
    ),
    "remove configs": RowAction[FileRow](
        "Remove",
        lambda row, _: ("config", "rm", row.name),
        lambda *_: ["Only an unused config can be removed."],
        confirm_by_name=True,
    ),
    "remove images": RowAction[ImageRow](
        "Remove",
        lambda row, _: ("image", "rm", row.name),
        lambda *_: ["An image that a service runs or can roll back to stays, without its tag."],
        confirm_by_name=True,
    ),
}
