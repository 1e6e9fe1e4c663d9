"""Evicts tasks from nodes that are drained, down or removed, or that no longer fit them.

A paused node keeps its tasks, and so does a suspect one (DISCONNECTED): it may yet come back. Tasks
on a down node continue if the node returns in time (:mod:`.lost_nodes`). After a day they become
ORPHANED, and their addresses and other resources are released.

A drain queues the running replicas for the :mod:`.migrator`, unless they wait for a reboot.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from swarmlet.control import evictions, lost_nodes
from swarmlet.control.access.confinement import is_manager, needs_workers
from swarmlet.control.budgets import RECHECK, Gate
from swarmlet.control.decision import (
    ALWAYS_STEADY,
    Decision,
    DirtyKey,
    build_decision,
    change_commands,
)
from swarmlet.control.filters import is_eligible
from swarmlet.control.placement.pinning import pin_reason
from swarmlet.control.sidecars.status import suits_group
from swarmlet.control.task_template import TaskTemplate
from swarmlet.model import capabilities
from swarmlet.model.objects import (
    Eviction,
    EvictionReason,
    Node,
    NodeState,
    Task,
    TaskState,
    TaskStatus,
)
from swarmlet.model.reboots import turn_of
from swarmlet.model.specs import TaskSpec
from swarmlet.model.volumes.labels import is_managed
from swarmlet.runtime.clock import SECOND, Instant, Nanos
from swarmlet.state import task_claims, volumes
from swarmlet.state.commands import TaskAnnotation, TaskChange
from swarmlet.state.store import StoreView

#: How long the tasks of a node that is down may still run there (swarmkit's nodeDownPeriod).
ORPHANED_AFTER: Final = Nanos(24 * 3600 * SECOND)


def decide(
    view: StoreView, nodes: Iterable[str], now: Instant, steady_since: Instant = ALWAYS_STEADY
) -> Decision:
    """Stop the tasks that must leave these nodes, and orphan those of nodes that are long down."""
    changes: list[TaskChange] = []
    annotations: list[TaskAnnotation] = []
    wakeups: dict[DirtyKey, Instant] = {}
    templates: dict[str, TaskTemplate] = {}
    gate = Gate(view, now)
    for node_id in sorted(set(nodes)):
        for task in _tasks_to_evict(view, node_id, now, steady_since, templates):
            # The migrator would cancel the drain of a task that only no longer fits its node.
            if evictions.is_drained(view, task) and drains_gradually(view, task):
                if gate.awaited_job(task):
                    # Queued now, its move would use up the time limits of the drain by waiting.
                    wakeups[node_id] = Instant(now + RECHECK)
                elif eviction := _drain_eviction(task, now):
                    annotations.append(evictions.record(task, eviction))
            elif stop := gate.stop(task):
                changes.append(stop)
            else:
                # The member that its budget lacks may be on another node, and not wake this one.
                wakeups[node_id] = Instant(now + RECHECK)
        annotations += _moves_to_workers(view, node_id)
        orphaned_at = _orphan_deadline(view, node_id, now, steady_since)
        if orphaned_at is None:
            continue
        if now < orphaned_at:
            jobs_leave_at = Instant(orphaned_at - ORPHANED_AFTER + lost_nodes.JOB_GRACE)
            wakeups[node_id] = jobs_leave_at if now < jobs_leave_at else orphaned_at
        else:
            # The node will not report their ends, so they would hold their addresses for ever.
            orphaned = TaskStatus(
                state=TaskState.ORPHANED, at=now, message="its node has been down for a long time"
            )
            changes += [
                TaskChange(id=task.id, status=orphaned) for task in _active_tasks(view, node_id)
            ]
    return build_decision(
        change_commands(changes) + evictions.annotation_commands(annotations), wakeups
    )


def _moves_to_workers(view: StoreView, node_id: str) -> Iterator[TaskAnnotation]:
    """Queue moves of a deployer's replicas off a manager, which holds all secrets of the cluster.

    They are moves of a rebalance, not stops: if one fails, the task stays, and no replica is lost.
    """
    node = view.node(node_id)
    if not view.grants or node is None or not is_manager(node):
        return
    if not node.schedulable:
        return  # the migrator would cancel each move, and it would be queued again
    for turn, task in enumerate(sorted(view.tasks_on_node(node_id), key=lambda task: task.id)):
        service = view.service(task.service_id)
        if service is None or not _may_queue_move(task):
            continue
        if not needs_workers(view, service):
            continue
        if pin_reason(view, service):
            continue  # a move would leave its data behind, or run its work twice
        workers = sorted(
            n.id for n in view.nodes() if n.schedulable and suits_group(view, service, n)
        )
        if not workers:
            continue
        target = workers[turn % len(workers)]  # in turn, or the first worker would get them all
        message = f"{evictions.slot_name(task)} is a deployer's task, and leaves the manager"
        move = Eviction(reason=EvictionReason.REBALANCE, target=target, message=message)
        yield evictions.record(task, move)


def _may_queue_move(task: Task) -> bool:
    if not task.is_active or not evictions.is_movable(task):
        return False
    if task.main_task:
        return False  # a sidecar cannot run apart from its main task, and moves with it
    # A new record would replace that of a move under way, and forget its successor.
    return task.eviction is None or not task.eviction.is_open


def _drain_eviction(task: Task, now: Instant) -> Eviction | None:
    """The eviction record for a task on a drained node; None if the task has it already."""
    old = task.eviction
    if old is None or not old.is_open:
        return Eviction(reason=EvictionReason.DRAIN, since=now)
    if old.reason is EvictionReason.DRAIN:
        return None  # a new record would begin its deadline and its attempts again
    # The drain takes over the move of a rebalance, which would leave the task here if it failed.
    return Eviction(
        reason=EvictionReason.DRAIN, since=now, state=old.state, successor=old.successor
    )


def drains_gradually(view: StoreView, task: Task) -> bool:
    """Whether a drain of its node would keep a task running until the migrator has replaced it."""
    service = view.service(task.service_id)
    if service is None:
        return False
    reboot = turn_of(view.node(task.node_id))
    if reboot and service.id in reboot.held:
        return False  # its slot waits for this node, so no successor could start
    if not evictions.is_movable(task):
        # A global task has no other node, a job's must not run twice, and one that has not
        # started has no clients to keep.
        return False
    if service.is_canary(task):
        return False  # its successor would be a second task of the stable version
    if is_managed(service.spec) or volumes.groups_of(view, task):
        return False  # its successor gets the volumes only after it has stopped
    if task.node_id in view.down_nodes():
        return False  # it serves nobody, and waiting for its turn would prolong the outage
    return view.supports(capabilities.EVICTIONS)


def _orphan_deadline(
    view: StoreView, node_id: str, now: Instant, steady_since: Instant
) -> Instant | None:
    """When the tasks of a down node become orphaned; None if there are none."""
    node = view.node(node_id)
    if node is None or node.status.state is not NodeState.DOWN or not _active_tasks(view, node_id):
        return None
    return Instant(lost_nodes.wait_start(node.status.since, now, steady_since) + ORPHANED_AFTER)


def _active_tasks(view: StoreView, node_id: str) -> list[Task]:
    return [task for task in view.tasks_on_node(node_id) if not task.status.state.ended]


def keeps_tasks(node: Node | None) -> bool:
    """Whether a node may keep its tasks: it exists, and is neither down nor drained."""
    return node is not None and node.status.state is not NodeState.DOWN and not node.is_drained


def _tasks_to_evict(
    view: StoreView,
    node_id: str,
    now: Instant,
    steady_since: Instant,
    templates: dict[str, TaskTemplate],
) -> list[Task]:
    """The active tasks that must leave a node."""
    node = view.node(node_id)
    # A sidecar stops with its main task. Stopped alone, it would be created again on this node.
    tasks = [task for task in view.tasks_on_node(node_id) if task.is_active and not task.main_task]
    if node is None or node.is_drained:
        # The move of a volume stops its task itself, or it would be down for the whole copy.
        return [task for task in tasks if not volumes.awaits_move(view, task)]
    # Only generic resources are checked against the node's capacity: the engine may have lost a
    # device, while a task goes on working on a node that reports a little less memory.
    overcommitted = _overcommitted_tasks(view, node)

    def must_leave(task: Task) -> bool:
        if task.id in overcommitted:
            return True
        if not is_eligible(_placement_spec(view, task, templates), node):
            return True  # or constraints would hold only until a node's labels change
        if task.group and _has_misplaced_sidecar(view, task, node, overcommitted):
            return True
        if node.is_shutting_down and task.status.state < TaskState.STARTING:
            return True  # the node starts nothing more, so the slot would wait for the boot
        if not lost_nodes.is_down(node):
            return False
        # A down node may only be paused. If its tasks were stopped now, it would lose them when it
        # returns, even where no successor runs or has their data.
        return not lost_nodes.awaits_reconnect(node, task, now, steady_since)

    return [task for task in tasks if must_leave(task)]


def _has_misplaced_sidecar(
    view: StoreView, main: Task, node: Node, overcommitted: set[str]
) -> bool:
    """Whether a node no longer meets a placed sidecar's requirements, so its group must move."""
    for task in view.sidecar_tasks(main.id):
        service = view.service(task.service_id)
        if service is None or not task.is_active or task.status.state < TaskState.ASSIGNED:
            continue
        specs = (task.spec, service.spec.task_template)  # an update moves groups one by one
        if task.id in overcommitted or not any(is_eligible(spec, node) for spec in specs):
            return True
    return False


def _overcommitted_tasks(view: StoreView, node: Node) -> set[str]:
    """Tasks that hold generic resources which their node no longer has, the youngest first."""
    claimants = [task for task in _active_tasks(view, node.id) if task.generic_resources]
    # A held task may have the resources of the task that it is to replace.
    claimants = [task for task in claimants if not _follows_any(task, claimants)]
    inventory = task_claims.node_inventory(node)
    return {
        task.id
        for task in sorted(claimants, key=lambda task: (task.created_at, task.id))
        if not inventory.claim(task.generic_resources)
    }


def _follows_any(task: Task, others: list[Task]) -> bool:
    """Whether a task is held back until one of ``others`` in the same slot has ended."""
    if task.desired is not TaskState.READY:
        return False
    return any(other is not task and other.slot_key == task.slot_key for other in others)


def _placement_spec(view: StoreView, task: Task, templates: dict[str, TaskTemplate]) -> TaskSpec:
    """The spec whose constraints apply to a task. They can change without replacing the task."""
    service = view.service(task.service_id)
    if service is None or task.spec_version == service.spec_version:
        return task.spec
    if task.spec.placement == service.spec.task_template.placement:
        return task.spec
    if service.has_open_update and (node := view.node(task.node_id)):
        if is_eligible(task.spec, node):
            return task.spec  # the update replaces it, once its successor has found a node
    return templates.setdefault(service.id, TaskTemplate(view, service)).placement_spec(task)
