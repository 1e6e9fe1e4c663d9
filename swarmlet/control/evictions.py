"""Helpers for the eviction records of tasks that a drain, rebalance or preemption moves."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from swarmlet.model.objects import Eviction, EvictionReason, EvictionState, Task, TaskState
from swarmlet.state.commands import AnnotateTasks, AnyCommand, TaskAnnotation
from swarmlet.state.store import StoreView


def record(task: Task, eviction: Eviction) -> TaskAnnotation:
    """The task annotation that stores an eviction record, unless that changes concurrently."""
    revision = task.eviction.revision if task.eviction else 0
    return TaskAnnotation(id=task.id, eviction=replace(eviction, revision=revision))


def advance(task: Task, state: EvictionState, message: str = "") -> TaskAnnotation:
    """The task annotation that sets an eviction's state; ``message`` is shown as an event."""
    return record(task, replace(eviction_of(task), state=state, message=message))


def eviction_of(task: Task) -> Eviction:
    assert task.eviction is not None
    return task.eviction


def is_movable(task: Task) -> bool:
    """Whether a task is a running replica, and belongs to neither a job nor a global service."""
    return bool(task.slot) and task.job_iteration is None and task.status.state is TaskState.RUNNING


def is_drained(view: StoreView, task: Task) -> bool:
    node = view.node(task.node_id)
    return node is not None and node.is_drained


def rebalancing_tasks(view: StoreView) -> Iterator[Task]:
    """The tasks whose move by a rebalance is queued or in progress."""
    for tasks in view.open_evictions().values():
        yield from (t for t in tasks.values() if eviction_of(t).reason is EvictionReason.REBALANCE)


def annotation_commands(annotations: Sequence[TaskAnnotation]) -> tuple[AnyCommand, ...]:
    """A tuple with one command for these annotations; empty if there are none."""
    return (AnnotateTasks(annotations=tuple(annotations)),) if annotations else ()


def slot_name(task: Task) -> str:
    """A task's slot as in ``web.3``; only the service's name if the service is global."""
    return f"{task.service_name}.{task.number}" if task.slot else task.service_name
