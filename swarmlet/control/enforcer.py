"""Evicts tasks from nodes that are drained, down or removed, or that no longer fit them.

A paused node keeps its tasks, and so does a suspect one (DISCONNECTED): it may yet come back. What
runs on one that is down goes on there if that comes back in time (:mod:`.lost_nodes`). After a day
nobody waits for it any more: its tasks are ORPHANED, and what they held (addresses above all) is
free again.

A drain queues the replicas of services with update settings or a proxy for the :mod:`.migrator`.
"""

from collections.abc import Iterable
from typing import Final

from swarmlet.control import evictions, lost_nodes
from swarmlet.control.decision import (
    ALWAYS_STEADY,
    Decision,
    DirtyKey,
    build_decision,
    change_commands,
    shut_down,
)
from swarmlet.control.filters import is_eligible
from swarmlet.control.task_template import TaskTemplate
from swarmlet.model.objects import (
    Eviction,
    EvictionReason,
    Node,
    NodeState,
    Task,
    TaskState,
    TaskStatus,
)
from swarmlet.model.proxies import is_behind_proxy
from swarmlet.model.specs import Availability, TaskSpec
from swarmlet.model.volume_labels import is_managed
from swarmlet.runtime.clock import SECOND, Instant, Nanos
from swarmlet.state import formats, placement, volumes
from swarmlet.state.commands import TaskAnnotation, TaskChange
from swarmlet.state.store import StoreView

#: How long the tasks of a node that is down may still run there (swarmkit's nodeDownPeriod).
ORPHANED_AFTER: Final = Nanos(24 * 3600 * SECOND)


def decide(
    view: StoreView, nodes: Iterable[str], now: Instant, steady_since: Instant = ALWAYS_STEADY
) -> Decision:
    """Ask the tasks to stop that must leave these nodes; give up those that cannot be asked."""
    changes: list[TaskChange] = []
    notes: list[TaskAnnotation] = []
    wakeups: dict[DirtyKey, Instant] = {}
    templates: dict[str, TaskTemplate] = {}
    for node_id in sorted(set(nodes)):
        for task in _tasks_to_evict(view, node_id, now, steady_since, templates):
            if not _drains_gradually(view, task):
                changes.append(shut_down(task.id))
            elif eviction := _drain_eviction(task, now):
                notes.append(evictions.record(task, eviction))
        given_up_at = _orphan_deadline(view, node_id, now, steady_since)
        if given_up_at is None:
            continue
        if now < given_up_at:
            jobs_leave_at = Instant(given_up_at - ORPHANED_AFTER + lost_nodes.JOB_GRACE)
            wakeups[node_id] = jobs_leave_at if now < jobs_leave_at else given_up_at
        else:
            orphaned = TaskStatus(
                state=TaskState.ORPHANED, at=now, message="its node has been down for a long time"
            )
            changes += [
                TaskChange(id=task.id, status=orphaned) for task in _active_tasks(view, node_id)
            ]
    return build_decision(change_commands(changes) + evictions.annotation_commands(notes), wakeups)


def _drain_eviction(task: Task, now: Instant) -> Eviction | None:
    """The record of a drain, unless the task has it. A move of a rebalance becomes part of it."""
    old, reason = task.eviction, EvictionReason.DRAIN
    if old is None or not old.is_open:
        return Eviction(reason=reason, since=now)
    if old.reason is reason:
        return None
    return Eviction(reason=reason, since=now, state=old.state, successor=old.successor)


def _drains_gradually(view: StoreView, task: Task) -> bool:
    """Whether a task that must go runs on until its turn comes and its successor is there."""
    service = view.service(task.service_id)
    return (
        service is not None
        and (service.spec.update_config is not None or is_behind_proxy(service.spec))
        and evictions.is_drained(view, task)
        and evictions.is_movable(task)
        and not service.is_canary(task)
        and not is_managed(service.spec)
        and not volumes.groups_of(view, task)
        and task.node_id not in view.down_nodes()
        and view.format >= formats.V0_2
    )


def _orphan_deadline(
    view: StoreView, node_id: str, now: Instant, steady_since: Instant
) -> Instant | None:
    """When nobody waits any more for the tasks of a node that is down."""
    node = view.node(node_id)
    if node is None or node.status.state is not NodeState.DOWN or not _active_tasks(view, node_id):
        return None
    return Instant(lost_nodes.wait_start(node.status.since, now, steady_since) + ORPHANED_AFTER)


def _active_tasks(view: StoreView, node_id: str) -> list[Task]:
    return [task for task in view.tasks_on_node(node_id) if not task.status.state.ended]


def keeps_tasks(node: Node | None) -> bool:
    """Whether tasks on a node may stay there at all."""
    return (
        node is not None
        and node.status.state is not NodeState.DOWN
        and node.spec.availability is not Availability.DRAIN
    )


def _tasks_to_evict(
    view: StoreView,
    node_id: str,
    now: Instant,
    steady_since: Instant,
    templates: dict[str, TaskTemplate],
) -> list[Task]:
    """Wanted tasks on a node that must go.

    Of resources only those with a name or a number are looked at: the engine may have lost some.
    """
    node = view.node(node_id)
    wanted_tasks = [task for task in view.tasks_on_node(node_id) if task.is_active]
    if node is None or node.spec.availability is Availability.DRAIN:
        return [task for task in wanted_tasks if not volumes.awaits_move(view, task)]
    overcommitted = _overcommitted_tasks(view, node)
    return [
        task
        for task in wanted_tasks
        if task.id in overcommitted
        or not is_eligible(_placement_spec(view, task, templates), node)
        or (
            lost_nodes.is_down(node)
            and not lost_nodes.awaits_reconnect(node, task, now, steady_since)
        )
    ]


def _overcommitted_tasks(view: StoreView, node: Node) -> set[str]:
    """Tasks that hold generic resources which their node no longer has, the youngest first."""
    claimants = [task for task in _active_tasks(view, node.id) if task.generic_resources]
    inventory = placement.node_inventory(node)
    return {
        task.id
        for task in sorted(claimants, key=lambda task: (task.created_at, task.id))
        if not inventory.claim(task.generic_resources)
    }


def _placement_spec(view: StoreView, task: Task, templates: dict[str, TaskTemplate]) -> TaskSpec:
    """The spec whose constraints count: they may have changed without a need for a new task."""
    service = view.service(task.service_id)
    if service is None or task.spec_version == service.spec_version:
        return task.spec
    if task.spec.placement == service.spec.task_template.placement:
        return task.spec
    return templates.setdefault(service.id, TaskTemplate(view, service)).placement_spec(task)
