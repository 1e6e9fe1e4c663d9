"""Which services a node's reboot would interrupt, what blocks it, and which have not recovered."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from swarmlet.control import planned_work, scheduler
from swarmlet.control.access.confinement import is_manager, needs_workers
from swarmlet.control.autoscaling.sleepers import has_unmanaged_data
from swarmlet.control.budgets import Gate, member_count
from swarmlet.control.nodeset import NodeSet
from swarmlet.control.restart import runs_once
from swarmlet.control.volumes.unmanaged import unmanaged_mounts
from swarmlet.model.defaults import update_policy
from swarmlet.model.objects import Node, Service, Task
from swarmlet.model.reboots import Gap, GapKind, Outlook, Reboot, turn_of
from swarmlet.model.specs import stack_of
from swarmlet.runtime.clock import Instant
from swarmlet.state import volumes
from swarmlet.state.budgets import serving_slots
from swarmlet.state.sidecars import as_unplaced, group_spec, sidecars_of
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView

_GAP_TEXTS: Final = {
    GapKind.UNTIL_RETURN: "until the node is back",
    GapKind.WHILE_MOVING: "whenever it moves",
    GapKind.STOPPED: "whose tasks there are stopped",
    GapKind.CANNOT_WAKE: "which cannot wake meanwhile",
}


def outlook(view: StoreView, node: Node, now: Instant) -> Outlook:
    """What a reboot of the node would interrupt and wait for, and what has not recovered yet."""
    # A sidecar stops and moves with its main task, so it is not judged on its own.
    tasks = [task for task in view.tasks_on_node(node.id) if task.is_active and not task.main_task]
    result = Outlook(warnings=planned_work.risk_warnings(view, tasks))
    nodes = NodeSet.from_view(view)
    gate = Gate(view, now)
    down_until_return: list[Task] = []
    down_while_moving: list[Task] = []
    for service, here in _by_service(view, tasks):
        # A drain alone would start these replicas on another node, with empty volumes.
        is_held = bool(here[0].slot) and has_unmanaged_data(group_spec(view, service))
        if is_held:
            result.held[service.id] = [task.slot for task in here]

        if runs_once(service.spec):
            # Left out of ``serving``: the reboot would wait for ever for a task that has ended.
            if gate.awaited_job(here[0]) != service.spec.name:
                _add_gap(result, service, GapKind.STOPPED)
            continue

        serving = serving_slots(view, [service.id])
        result.serving[service.id] = len(serving)
        serves_only_here = bool(serving) and serving <= {task.slot_key for task in here}

        groups = volumes.groups_of(view, here[0])
        can_leave = _can_leave(view, nodes, here[0])
        is_asked_for = all(volumes.is_move_asked_for(view, group) for group in groups)
        if is_held or not can_leave or not is_asked_for:
            down_until_return += here
            if can_leave and groups and not _leaves_data_behind(view, service):
                result.moved_by_drain.add(service.spec.name)
            if serves_only_here:
                _add_gap(result, service, GapKind.UNTIL_RETURN)
            continue

        policy = update_policy(service.spec.update_config)
        # A managed volume moves only after all tasks that use it have stopped, whatever the
        # service's update_config says.
        is_gradual = not groups
        if is_gradual and policy.start_first:
            continue
        down_while_moving += here
        moves_in_batches = is_gradual and 0 < policy.parallelism < len(serving)
        if serves_only_here and not moves_in_batches:
            _add_gap(result, service, GapKind.WHILE_MOVING)

    # The task of a global service belongs to its node: it is no reason to keep that node.
    result.staying = {task.service_name for task in down_until_return if task.slot}
    result.staying -= result.moved_by_drain
    result.stacks_without_worker = _stacks_without_worker(view, node)
    result.waiting = sorted({planned_work.job_line(gate, task) for task in tasks} - {""})
    result.waiting += _budget_waits(gate, down_until_return, down_while_moving)
    result.waiting += planned_work.one_off_lines(view, node.id)
    _hold_sleepers(view, node, result)
    for service, line in _unrecovered_services(view, node):
        result.lacking.append(line)
        if _is_starting(view.active_tasks(service.id)):
            result.moving.append(line)
    return result


def _add_gap(result: Outlook, service: Service, kind: GapKind) -> None:
    name = service.spec.name
    text = f"{name}, {_GAP_TEXTS[kind]}"
    result.gaps.append(Gap(name, kind, text))
    result.interrupted.append(text)


def _by_service(view: StoreView, tasks: Iterable[Task]) -> Iterator[tuple[Service, list[Task]]]:
    """The services of these tasks by name, each with its tasks by slot."""
    by_service = defaultdict[str, list[Task]](list)
    for task in sorted(tasks, key=lambda task: (task.service_name, task.slot)):
        by_service[task.service_id].append(task)
    for service_id, own in by_service.items():
        if service := view.service(service_id):
            yield service, own


def _budget_waits(
    gate: Gate, down_until_return: Iterable[Task], down_while_moving: Iterable[Task]
) -> Iterator[str]:
    """A line for each task whose budget would hold up the drain."""
    # These are all down at the same time, so the gate counts each stop against the next one.
    # Judged singly, two members of three could each stop, and the majority would be lost.
    for task in down_until_return:
        if not gate.stop(task):
            yield planned_work.waiting_line(task, gate.waits_for)
    # These can move one after the other. Counted together, they would hold up a reboot that the
    # drain can carry out within the budget.
    for task in down_while_moving:
        if obstacle := gate.obstacle(task):
            yield planned_work.waiting_line(task, obstacle)


def _hold_sleepers(view: StoreView, node: Node, result: Outlook) -> None:
    """Record the sleeping slots whose local data is on this node: they must wait for it.

    They have no task to hold, so a client would wake them on another node, with an empty volume.
    """
    for service in view.services():
        if not service.scaling or not has_unmanaged_data(group_spec(view, service)):
            continue
        awake = {task.slot for task in view.active_tasks(service.id) if task.node_id}
        homes = enumerate(service.scaling.data_nodes, start=1)
        asleep_here = [slot for slot, home in homes if home == node.id and slot not in awake]
        if not asleep_here:
            continue
        result.held.setdefault(service.id, []).extend(asleep_here)
        result.staying.add(service.spec.name)
        if not awake:
            _add_gap(result, service, GapKind.CANNOT_WAKE)


def _can_leave(view: StoreView, nodes: NodeSet, task: Task) -> bool:
    """Whether a task could move to another node if its own were drained."""
    groups = volumes.groups_of(view, task)
    if not task.slot or any(volumes.group_policy(view, group) != "move" for group in groups):
        return False
    needs = scheduler.requirements(view, nodes.policies, as_unplaced(view, task))
    others = (load for load in nodes.loads.values() if load.node.id != task.node_id)
    return any(needs.failed_filter(load) is None for load in others)


def _leaves_data_behind(view: StoreView, service: Service) -> bool:
    """Whether a service or a sidecar of it writes to a place that no move takes along."""
    members = (service, *sidecars_of(view, service))
    return any(mount for member in members for mount in unmanaged_mounts(view, member))


def _stacks_without_worker(view: StoreView, node: Node) -> set[str]:
    """The stacks whose services need workers, if no other one takes tasks.

    Services without a task count too: they could not wake, or start on their schedule.
    """
    others = (other for other in view.nodes() if other.schedulable and other.id != node.id)
    if not all(map(is_manager, others)):
        return set()
    here = {task.service_id for task in view.tasks_on_node(node.id) if task.is_active}
    services = (each for each in view.services() if each.id in here or not is_manager(node))
    return {stack_of(service.spec) for service in services if needs_workers(view, service)}


def _unrecovered_services(view: StoreView, node: Node) -> Iterator[tuple[Service, str]]:
    """The services that have not recovered from the node's drain, each with a description."""
    turn = turn_of(node) or Reboot()
    for service in filter(None, map(view.service, {**turn.serving, **turn.held})):
        if is_stopped(view, service):
            continue
        count = len(serving_slots(view, [service.id]))
        # A service that was scaled down meanwhile would never reach its earlier count.
        wanted = min(turn.serving.get(service.id, 0), member_count(view, service))
        if count < wanted:
            yield service, f"{service.spec.name} ({count} of {wanted} serve)"
            continue
        # The count misses a held task that did not serve before the drain. If the reboot ended
        # before that task is placed, nothing would keep it from starting elsewhere, empty.
        held = turn.held.get(service.id, ())
        if any(task.slot in held and not task.node_id for task in view.active_tasks(service.id)):
            yield service, f"{service.spec.name} (a task has not returned to its data)"


def _is_starting(tasks: Iterable[Task]) -> bool:
    """Whether any of these tasks is not serving yet, and is placed or not known to be stuck."""
    return any(not task.serves and (task.node_id or not task.status.err) for task in tasks)
