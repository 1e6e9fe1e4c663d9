"""The measured CPU and memory use of tasks, stored coarsely in the state for placement."""

from collections.abc import Mapping
from itertools import islice
from typing import Final

from swarmlet.model.dashboard import TaskUsage
from swarmlet.model.objects import Task
from swarmlet.model.specs import Resources
from swarmlet.state.commands import TaskAnnotation
from swarmlet.state.store import StoreView

#: A figure is written if it differs from the stored one by this share, and by these amounts.
_TOLERANCE: Final = 0.25
_MIN_NANO_CPUS: Final = 50_000_000
_MIN_BYTES: Final = 16 << 20

#: The estimate for a new task is the mean of this many other tasks.
_SAMPLE: Final = 50


def expected_usage(view: StoreView, service_id: str) -> Resources | None:
    """Estimate a new task's CPU and memory use from its service's current or earlier tasks."""
    for tasks in (view.active_tasks(service_id), view.tasks_of_service(service_id)):
        if sample := list(islice((task.usage for task in tasks if task.usage), _SAMPLE)):
            return Resources(
                nano_cpus=sum(usage.nano_cpus for usage in sample) // len(sample),
                memory_bytes=sum(usage.memory_bytes for usage in sample) // len(sample),
            )
    return None


def usage_change(
    view: StoreView, task: Task, measured: Mapping[str, TaskUsage]
) -> TaskAnnotation | None:
    """An annotation with a task's measured use, if it changed enough to be worth a log entry."""
    node = view.node(task.node_id)
    usage = measured.get(task.id)
    stored = task.usage or Resources()
    if usage is None or node is None or node.description is None:
        return None
    capacity = node.description.resources
    cpus = max(0, min(usage.cpu, capacity.nano_cpus))
    memory = max(0, min(usage.memory, capacity.memory_bytes))
    pairs = ((stored.nano_cpus, cpus, _MIN_NANO_CPUS), (stored.memory_bytes, memory, _MIN_BYTES))
    if all(abs(new - old) < max(least, old * _TOLERANCE) for old, new, least in pairs):
        return None
    return TaskAnnotation(id=task.id, usage=Resources(nano_cpus=cpus, memory_bytes=memory))
