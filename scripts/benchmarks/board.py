#!/usr/bin/env -S sh -c 'exec "$(dirname "$0")/../../.venv/bin/python" "$0" "$@"'
"""Measure a manager's processor time and bytes for the dashboard's data stream.

The tasks exist only in an in-memory store. Sending is not measured.
"""

import argparse
import statistics
import sys
import time
from collections.abc import Callable

import msgspec
from msgspec.structs import replace
from swarmlet.api.core.dashboard import BoardDelta, BoardTables
from swarmlet.api.core.json_stream import join_fragments, json_array, json_object
from swarmlet.model.dashboard import Board, ResourceUsage, UsageSample
from swarmlet.model.objects import Node, Service, TaskState, TaskStatus
from swarmlet.model.specs import (
    Availability,
    ContainerSpec,
    NodeSpec,
    Replicated,
    Role,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state import fsm
from swarmlet.state.commands import (
    AnyCommand,
    Batch,
    ChangeTasks,
    CreateTasks,
    NewTask,
    PutNode,
    PutService,
    TaskChange,
)
from swarmlet.state.store import Store, full_change_set

NOW = Instant(1_700_000_000 * SECOND)
NODES = 100
OF_SERVICE = 50
RUNNING = TaskStatus(state=TaskState.RUNNING, at=NOW, message="started")


class Cluster:
    """An in-memory store with nodes, services and tasks that are marked as running."""

    def __init__(self, tasks: int) -> None:
        self.store = Store()
        spec = NodeSpec(role=Role.WORKER, availability=Availability.ACTIVE)
        for number in range(NODES):
            self.apply(PutNode(node=Node(id=f"n{number}", spec=spec, role=Role.WORKER), expect=0))
        for number in range(tasks // OF_SERVICE):
            self._service(f"service{number}")

    def apply(self, command: AnyCommand) -> None:
        """Apply a command to the store as the next log entry."""
        fsm.apply(self.store, Batch(1, NOW, (command,)), self.store.index + 1)

    def _service(self, name: str) -> None:
        template = TaskSpec(container_spec=ContainerSpec(image=f"registry.example/{name}:1"))
        mode = ServiceMode(replicated=Replicated(replicas=OF_SERVICE))
        spec = ServiceSpec(name=name, task_template=template, mode=mode)
        self.apply(PutService(service=Service(id=name, spec=spec), expect=0))
        new = tuple(NewTask(id=f"{name:0>21}{i:04}", slot=i + 1) for i in range(OF_SERVICE))
        version = self.store.index
        self.apply(CreateTasks(service_id=name, spec_version=version, tasks=new))
        placed = (
            TaskChange(id=task.id, node_id=f"n{slot}", status=RUNNING)
            for slot, task in enumerate(new)
        )
        self.apply(ChangeTasks(changes=tuple(placed)))


def measure(act: Callable[[], bytes], repeat: int) -> tuple[float, int]:
    """Return the median processor time of ``act`` in ms, and the size of its result."""
    times, size = [], 0
    for _ in range(repeat):
        began = time.thread_time()
        size = len(act())
        times.append((time.thread_time() - began) * 1000)
    return statistics.median(times), size


def encoded(delta: BoardDelta) -> bytes:
    """Encode the changed rows as one line of the dashboard's stream."""
    return join_fragments(
        json_object({table: json_array(rows) for table, rows in delta.rows.items()})
    )


def main() -> None:
    """Print a table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=5_000)
    parser.add_argument("--repeat", type=int, default=15)
    options = parser.parse_args()
    cluster = Cluster(options.tasks)
    store, known = cluster.store, BoardTables()
    encoded(known.apply_change(store, full_change_set(store), {}))
    store.take_change()
    [first, *_] = store.tasks()

    def whole() -> bytes:
        return encoded(BoardTables().apply_change(store, full_change_set(store), {}))

    def change() -> bytes:
        task = store.task(first.id)
        assert task is not None
        status = replace(task.status, err=f"{task.status.err}!")
        cluster.apply(ChangeTasks(changes=(TaskChange(id=task.id, status=status),)))
        return encoded(known.apply_change(store, store.take_change(), {}))

    def sample() -> bytes:
        used = {
            task.id: ResourceUsage(123_456_789, 1 << 26, 12_345, 6_789, 0, 4_096) for task in tasks
        }
        return msgspec.json.encode(Board(at=NOW, samples=(UsageSample(at=NOW, tasks=used),)))

    tasks = list(store.tasks())
    sys.stdout.write(f"{len(tasks)} tasks\n")
    for name, act in (("first line", whole), ("one task changed", change), ("sample", sample)):
        took, size = measure(act, options.repeat)
        sys.stdout.write(f"{name:<18}{took:>8.2f} ms {size:>10,} bytes\n")


if __name__ == "__main__":
    main()
