"""A test rig for the agent's task worker: it assigns tasks and records their reports."""

import contextlib
import itertools
import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import trio
from swarmlet.agent.logs.keeper import LogKeeper
from swarmlet.agent.tasks.secrets import PayloadStore
from swarmlet.agent.tasks.store import TaskStorage
from swarmlet.agent.tasks.worker import Worker
from swarmlet.engine.client import Engine
from swarmlet.engine.core.dialect import EngineRequest
from swarmlet.engine.core.networks import Endpoint
from swarmlet.model.forwarding import ForwardingTables
from swarmlet.model.ids import new_id
from swarmlet.model.objects import TaskState, TaskStatus
from swarmlet.model.specs import ContainerSpec, PortConfig, ResourceRequirements, TaskSpec
from swarmlet.rpc.core.messages import Assignment, Assignments
from swarmlet.runtime.clock import Seconds, wall_clock

from tests.waiting import eventually

RNG = random.Random()  # names of containers must differ between runs on one engine
SLOTS = itertools.count(1)
FOREVER = ("sleep", "1000000")


def task(
    *args: str,
    slot: int = 0,
    resources: ResourceRequirements | None = None,
    ports: tuple[PortConfig, ...] = (),
    desired: TaskState = TaskState.RUNNING,
    image: str = "busybox:lab",
    **spec: Any,
) -> Assignment:
    # As the first process of its container, sleep(1) ignores SIGTERM.
    spec.setdefault("stop_grace_period", 0)
    container = ContainerSpec(image=image, args=args or FOREVER, **spec)
    return Assignment(
        task_id=new_id(RNG),
        service_id="service0000000000000000000",
        service_name="web",
        slot=slot or next(SLOTS),
        node_id="node000000000000000000000",
        spec=TaskSpec(container_spec=container, resources=resources),
        desired=desired,
        state=TaskState.ASSIGNED,
        ports=ports,
    )


def wanting(assignment: Assignment, desired: TaskState) -> Assignment:
    return msgspec.structs.replace(assignment, desired=desired)


class NoPlaces:
    """A fake of the worker's network interface, for tasks without networks."""

    def __init__(self) -> None:
        self.halted: frozenset[str] = frozenset()
        self.ever_halted: set[str] = set()
        self.tables = ForwardingTables()

    async def prepare(self, task: Assignment) -> list[Endpoint]:
        assert not task.attachments
        return []

    def set_out_of_service(self, task_ids: frozenset[str]) -> None:
        self.out_of_service = task_ids

    def keep_for_boot(self) -> None:
        pass

    def set_halted(self, task_ids: frozenset[str]) -> None:
        self.halted = task_ids
        self.ever_halted |= task_ids

    async def wait_ready(self) -> None:
        await trio.lowlevel.checkpoint()

    async def drain_connections(self, task: Assignment) -> None:
        assert not task.attachments


class Rig:
    """A task worker with a stand-in for its manager, which assigns tasks and records reports."""

    def __init__(
        self,
        engine: Engine,
        directory: Path,
        *,
        alone_after: float = 1e9,
        places: "NoPlaces | None" = None,
        files: PayloadStore | None = None,
        logs: LogKeeper | None = None,
    ) -> None:
        self.engine = engine
        self.places = places or NoPlaces()
        self.reports: list[tuple[str, TaskStatus]] = []
        #: The engine's API version, once for each time that the engine came back.
        self.engine_lives: list[str] = []
        self.out_of_memory: list[Assignment] = []
        self.worker = Worker(
            engine,
            TaskStorage(directory),
            lambda task_id, status: self.reports.append((task_id, status)),
            self.places,
            files or PayloadStore(directory / "files"),
            clock=wall_clock,
            rng=RNG,
            logs=logs,
            awaits_leader=self._awaits_leader,
            engine_back=lambda: self.engine_lives.append(engine.api_version),
            out_of_memory=self.out_of_memory.append,
            alone_after=Seconds(alone_after),
        )
        #: Whether a leader exists that has not accepted this node yet, and how often the worker
        #: checked.
        self.undecided = False
        self.asked = 0

    def _awaits_leader(self) -> bool:
        self.asked += 1
        return self.undecided

    def assign(
        self,
        *tasks: Assignment,
        full: bool = False,
        gone: tuple[str, ...] = (),
        payloads: tuple[str, ...] = (),
    ) -> None:
        self.worker.assign(Assignments(full=full, tasks=tasks, gone=gone, payloads=payloads))

    def states(self, task_id: str) -> list[TaskState]:
        return [status.state for of, status in self.reports if of == task_id]

    def status(self, task_id: str) -> TaskStatus | None:
        return self.worker.statuses().get(task_id)

    async def until(self, task: Assignment, state: TaskState) -> TaskStatus:
        """Wait until a task is in ``state``, and return its status. Fails if it ends otherwise."""

        def reached() -> TaskStatus | None:
            status = self.status(task.task_id)
            if status is not None and status.state.ended and status.state is not state:
                raise AssertionError(status)
            return status if status is not None and status.state is state else None

        return await eventually(reached, what=f"{task.name} {state.name}")

    def is_cleaned_up(self) -> bool:
        """Whether the worker has removed all unassigned tasks and unknown containers."""
        handles = self.worker._handles
        return not handles.orphans and not any(handle.gone for handle in handles)

    def task_ids(self) -> set[str]:
        return self.worker._handles.ids()

    def container_id(self, task: Assignment) -> str:
        container = self.worker._handles.get(task.task_id).observed.container
        assert container is not None
        return container.id

    async def kill(self, task):
        await self.engine.http.call(
            EngineRequest("POST", f"/containers/{self.container_id(task)}/kill")
        )

    async def inspect(self, task: Assignment) -> Any:
        return await self.engine.inspect(task.name)


@contextlib.asynccontextmanager
async def running(
    socket: Path,
    directory: Path,
    *,
    alone_after: float = 1e9,
    full: bool = True,
    places: NoPlaces | None = None,
    files: PayloadStore | None = None,
) -> AsyncIterator[Rig]:
    """Run a task worker for the ``with`` block; the exit cancels it like a daemon stop."""
    engine = Engine(socket)
    async with trio.open_nursery() as nursery:
        rig = Rig(engine, directory, alone_after=alone_after, places=places, files=files)
        await nursery.start(rig.worker.run)
        if full:
            rig.assign(full=True)
        yield rig
        nursery.cancel_scope.cancel()
