"""Rules for tasks on down nodes, which may still run and continue when their node returns.

A silent node may only be paused (a snapshot of a VM, a live migration, a cable). So a service's
task stays active on a down node, and its slot gets a successor at once. When the node reconnects,
one of the two is stopped (docs/design/manager.md):

* The one that runs stays. If both run, the older one stays: it has its data.
* But once a successor has run for :data:`SETTLED_AFTER`, its predecessor is given up.

A job's task should run only once, so it gets a successor only after :data:`JOB_GRACE`, and
not while its node is awaited. A service's only task may wait as well (:mod:`.stalls`).

No wrong clock decides any of this: a successor is recorded as the younger task, and waits count
only time for which this leader's clock has not jumped (``steady_since``).
"""

from collections.abc import Collection, Iterable
from typing import Final

from msgspec.structs import replace

from swarmlet.control.sidecars.status import displayed_main
from swarmlet.model.objects import Credentials, Node, NodeState, Task, TaskState
from swarmlet.runtime.clock import JUMP, SECOND, Instant, Nanos
from swarmlet.state.commands import TaskChange
from swarmlet.state.store import StoreView
from swarmlet.state.task_claims import is_stopped_with_host

#: How long a successor runs until it keeps the slot for good. A switch restarts and a VM is moved
#: in less; a user who restores a backup into the successor needs longer, and must not lose that
#: data.
SETTLED_AFTER: Final = Nanos(5 * 60 * SECOND)

#: How long a node is down before its jobs restart elsewhere. A VM pauses for seconds, and a job
#: that runs twice (a migration, a payment run) does more harm than a late one.
JOB_GRACE: Final = Nanos(15 * SECOND)

#: The errors that are shown for a task on a down node, and for one that its node has stopped.
MAY_RUN: Final = "its node is down; the task may still run there"
STOPPED_WITH_HOST: Final = "it was stopped for its node's shutdown"


def is_down(node: Node | None) -> bool:
    return node is not None and node.status.state is NodeState.DOWN


def may_resume(node: Node | None, task: Task) -> bool:
    """Whether a task's node is unavailable, and the task may continue when it returns.

    The node is down, or has stopped the task to shut down. A task that had not started has nothing
    to lose, and does not resume.
    """
    return (
        node is not None
        and (is_down(node) or is_stopped_with_host(node, task))
        and not node.is_drained
        and not has_left(node)
        and task.is_active
        and task.desired is TaskState.RUNNING
        and task.status.state >= TaskState.STARTING
    )


def is_unheard(view: StoreView, task: Task) -> bool:
    """Whether a task ran when its node went down, and may still run there."""
    node = view.node(task.node_id)
    if node is None or is_stopped_with_host(node, task):
        return False
    return is_down(node) and task.status.state is TaskState.RUNNING


def is_withdrawn(view: StoreView, task: Task) -> bool:
    """Whether a task has stopped taking clients because its host shuts down."""
    node = view.node(task.node_id)
    if node is None or not node.is_shutting_down or not task.is_active:
        return False
    return task.status.state is TaskState.RUNNING and not task.serves


def has_left(node: Node) -> bool:
    """Whether a node left the cluster: it stopped its tasks, and never comes back."""
    return node.description is not None and node.description.credentials == Credentials()


def wait_start(stamp: Instant, now: Instant, steady_since: Instant) -> Instant:
    """When a wait began: ``stamp``, or a corrected time if that came from another clock.

    This manager has been leader, without a clock jump, since ``steady_since``. A stamp before that,
    or in the future, is from another clock.
    """
    return stamp if steady_since <= stamp <= now + 2 * JUMP else steady_since


def awaits_reconnect(node: Node, task: Task, now: Instant, steady_since: Instant) -> bool:
    """Whether a task on a down node stays active, until a successor has run long enough."""
    down_since = wait_start(node.status.since, now, steady_since)
    in_time = task.job_iteration is None or node.is_awaited or now < down_since + JOB_GRACE
    return in_time and may_resume(node, task)


def replacement_final_at(
    task: Task, successor: Task, now: Instant, steady_since: Instant
) -> Instant | None:
    """The time after which a task on a down node is given up; None until its successor runs."""
    if not successor.is_up:
        return None
    if age_rank(successor) < age_rank(task):
        return now  # it is the original, and back
    return Instant(wait_start(successor.running_at, now, steady_since) + SETTLED_AFTER)


def survivor_rank(task: Task) -> tuple[bool, int, str]:
    """A sort key for duplicate tasks of a slot. The highest is kept: running, then older."""
    created_at, ident = age_rank(task)
    return (task.is_up, -created_at, ident)


def age_rank(task: Task) -> tuple[Instant, str]:
    return (max(task.created_at, task.not_before), task.id)


def successor_not_before(view: StoreView, slot: Iterable[Task], now: Instant) -> Instant:
    """A ``not_before`` that makes a new task younger than the lost ones of its slot.

    It is 0 unless this leader's clock is behind the clock that dated those tasks.
    """
    lost = (task for task in slot if may_resume(view.node(task.node_id), task))
    latest = max((age_rank(task)[0] for task in lost), default=None)
    return Instant(0 if latest is None or latest < now else latest + 1)


def stop_ended(view: StoreView, node_id: str, running: Collection[str]) -> list[TaskChange]:
    """Record which tasks of a returning node run there; stop the others if they were replaced.

    Call this before the node becomes ready. Otherwise it would restart the replaced tasks first,
    and until its first report, the cluster would decide by what ran there earlier.
    """
    node = view.node(node_id)
    changes = list[TaskChange]()
    if node is None:
        return changes
    was_silent = node.status.state in {NodeState.DOWN, NodeState.DISCONNECTED}
    if not (was_silent or node.is_shutting_down):
        return changes
    for task in view.tasks_on_node(node_id):
        halted = task.id not in running
        others = view.tasks_in_slot(task.slot_key)
        status = replace(task.status, halted=halted)
        if halted and may_resume(node, task) and any(_has_replaced(view, o, task) for o in others):
            changes.append(TaskChange(id=task.id, desired=TaskState.SHUTDOWN, status=status))
        elif status.state is TaskState.RUNNING and status != task.status:
            changes.append(TaskChange(id=task.id, status=status))
    return changes


def _has_replaced(view: StoreView, other: Task, task: Task) -> bool:
    return (
        other.id != task.id
        and other.is_active
        and other.is_up
        and not is_down(view.node(other.node_id))
    )


def displayed_task(view: StoreView, task: Task) -> Task:
    """A task as users see it: on a down node, its desired state is shown as SHUTDOWN.

    So clients send it no traffic, and count only its successor. The same holds for a task that
    takes no more clients because its host shuts down.
    """
    node = view.node(task.node_id)
    if node is not None and may_resume(node, task):
        status = replace(task.status, err=task.status.err or MAY_RUN)
        if is_stopped_with_host(node, task):
            status = replace(task.status, cause=None, unready="", err=STOPPED_WITH_HOST)
        return replace(task, desired=TaskState.SHUTDOWN, status=status)
    if is_withdrawn(view, task):
        return replace(task, desired=TaskState.SHUTDOWN)
    return displayed_main(view, task) if task.group else task
