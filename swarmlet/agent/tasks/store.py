"""The tasks of this node, in memory and on disk, so that it can run them without managers."""

import math
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, NoReturn

import msgspec
import trio
from msgspec.structs import replace

from swarmlet.agent.core.check_report import CheckReport
from swarmlet.agent.core.healthcheck import EarlyHealth
from swarmlet.agent.core.lifecycle import ContainerTakeover, ObservedTask, ShutdownPhase
from swarmlet.agent.core.sidecars import MainTask
from swarmlet.engine.core.convert import Container
from swarmlet.errors import DiskFailed
from swarmlet.model.defaults import restart_policy
from swarmlet.model.generic_resources import named_resources
from swarmlet.model.objects import TaskState, TaskStatus
from swarmlet.model.specs import TaskSpec
from swarmlet.model.volumes.labels import has_volume_label
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime import fallback, log
from swarmlet.runtime.clock import Instant, Seconds
from swarmlet.runtime.durable import TRY_AGAIN
from swarmlet.runtime.wakeup import Wakeup

# One file, replaced atomically: a version byte and msgpack. Registry logins are left out, so that
# they are never on disk in plain text; a rebooted node has its images anyway. The file only caches
# the managers' state, so a damaged one is set aside with a warning.

#: Increase this when a change needs a migration; new fields with defaults need none.
VERSION: Final = 1

FILE: Final = "assignments.msgpack"


class StoredTask(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A task as saved on disk.

    ``seen_in`` identifies the engine process under which its container last ran. ``interrupted``:
    the host began to shut down while the task ran.
    """

    task: Assignment
    status: TaskStatus | None = None
    seen_in: str = ""
    joined: Instant = Instant(0)
    interrupted: bool = False
    prepared: Instant = Instant(0)
    takeover: ContainerTakeover | None = None


_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(list[StoredTask])


class TaskStorage:
    """The file of this node's tasks. Both methods block: call them in a thread."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / FILE

    def load(self) -> list[StoredTask]:
        """Read the saved tasks; none if the file is missing or damaged."""
        try:
            return _decode(fallback.locate(self.path).read_bytes())
        except FileNotFoundError:
            return []
        except (OSError, ValueError, msgspec.MsgspecError) as exc:
            damaged_path = self.path.with_suffix(".damaged")
            with suppress(OSError):  # the next write reports a broken disk
                self.path.replace(damaged_path)
            log.warning(
                "assignments-damaged",
                reason=str(exc),
                set_aside=str(damaged_path),
                consequence="the tasks of this node start when a manager answers",
            )
            return []

    def save(self, records: list[StoredTask]) -> None:
        """Replace the file atomically; it is on disk when this returns. Raises DiskFailed."""
        public = [
            replace(record, task=replace(record.task, registry_auth="")) for record in records
        ]
        fallback.save(self.path, bytes([VERSION]) + _ENCODER.encode(public))


def _decode(raw: bytes) -> list[StoredTask]:
    if not raw:
        raise ValueError("it is empty")
    if raw[0] != VERSION:
        msg = f"it has version {raw[0]}, but this version of swarmlet reads version {VERSION}"
        raise ValueError(msg)
    return _DECODER.decode(raw[1:])


# --- tasks in memory ----------------------------------------------------------------------------


class TaskHandle:
    """The mutable state of one task on this node, and the wake-up of its supervisor."""

    def __init__(self, task: Assignment, observed: ObservedTask, *, seen_in: str = "") -> None:
        self.task = task
        self.observed = observed
        self.seen_in = seen_in  # the engine's incarnation under which its container last ran
        self.joined = Instant(0)  # a sidecar: when the main process that it joined had started
        self.has_served = False  # it has been RUNNING
        self.gone = False
        self.stale = False  # the container may have changed: inspect it
        self.halted = False  # the container's process has ended
        self.check_report = CheckReport()
        self.early_health: EarlyHealth | None = None
        self.ended_pid = 0  # the last process that was seen to end
        self.watched_pid = 0
        self.waits_since: float | None = None  # its start waits for its depends_on
        self.acting = False
        self.supervised = False
        self.wakeup = Wakeup()
        self.pulling: trio.CancelScope | None = None
        #: Cancels its post_start hooks, or the trial of its image before its creation.
        self.preparing: trio.CancelScope | None = None
        #: Cancels the draining of its connections before a stop.
        self.draining: trio.CancelScope | None = None
        self.is_drained = False  # it is to stop, and its group has waited for its connections
        self.pre_stopped = Instant(0)  # the start of the process whose pre_stop hooks have run
        self.pulled = False  # a second "no such image" is final: wrong platform

    def wake(self) -> None:
        if self.preparing is not None and self.observed.must_stop(self.task):
            self.preparing.cancel()  # or a hook or a trial that hangs would delay its task's stop
        self.wakeup.set()

    def observe(self, **changes: object) -> None:
        """Update fields of the task's observed state."""
        self.observed = msgspec.structs.replace(self.observed, **changes)

    def runs(self, container: Container) -> bool:
        """Whether the task's container still runs the same process as in ``container``."""
        current = self.observed.container
        return current is not None and current.running and current.pid == container.pid

    @property
    def slot(self) -> tuple[str, int]:
        """The task's service ID and slot number; the number is 0 for a global service."""
        return (self.task.service_id, self.task.slot)

    @property
    def is_stopping(self) -> bool:
        """Whether the task must stop and its container still runs."""
        container = self.observed.container
        return self.task.desired > TaskState.RUNNING and container is not None and container.running

    @property
    def has_process(self) -> bool:
        """Whether the task's container runs, or a call that may start or stop it is under way."""
        container = self.observed.container
        return container is not None and (container.running or self.acting)

    @property
    def awaits_boot(self) -> bool:
        """Whether the host shuts down, so that the task must not be started before the boot."""
        return self.observed.shutdown is not ShutdownPhase.NONE

    @property
    def is_leaving_volumes(self) -> bool:
        """Whether the task must stop but may still use its volumes: it runs or is starting."""
        is_unwanted = self.task.desired > TaskState.RUNNING or self.observed.state(self.task).ended
        return is_unwanted and self.has_process

    @property
    def is_over(self) -> bool:
        """Whether the task has ended, and does nothing more to its container."""
        return self.observed.state(self.task).ended and not self.has_process

    @property
    def files_id(self) -> str:
        """The task ID in the paths of the secrets, files and socket that its container mounts."""
        takeover = self.observed.takeover
        return takeover.first_task if takeover else self.task.task_id

    def as_mounted(self, task: Assignment) -> Assignment:
        """``task`` with the ID that leads to the paths which this task's container mounts."""
        return replace(task, task_id=self.files_id)

    @property
    def container_ref(self) -> str:
        """The container's ID, or its name while the ID is unknown."""
        container = self.observed.container
        return container.id if container else self.task.name


def _must_outwait(task: Assignment, stopping: Assignment, shared: frozenset[str]) -> bool:
    """Whether a task must wait for ``stopping`` to end, since both mount the ``shared`` volumes."""
    is_managed = not shared.isdisjoint(task.volumes)
    if stopping.service_id == task.service_id:
        return is_managed
    if stopping.desired >= TaskState.REMOVE:
        # It may be the same database, whose service was renamed, or removed and created again.
        return bool(shared)
    # Under the default policy, an application must not stay down while its worker finishes a job.
    return is_managed and any(has_volume_label(each.service_labels) for each in (task, stopping))


class TaskHandles:
    """All tasks of a node by ID, including ended and unassigned ones."""

    def __init__(self) -> None:
        self._by_id: dict[str, TaskHandle] = {}
        self._by_slot: dict[tuple[str, int], set[TaskHandle]] = {}
        self._by_main: dict[str, dict[str, TaskHandle]] = {}
        #: By the ID of a container: the task that has taken it over.
        self._heirs: dict[str, TaskHandle] = {}
        #: Containers with a task label whose tasks have not been assigned to this node.
        self.orphans: dict[str, TaskHandle] = {}

    def __iter__(self) -> Iterator[TaskHandle]:
        """Iterate over a copy of the handles, without orphans."""
        return iter(list(self._by_id.values()))

    def __len__(self) -> int:
        return len(self._by_id)

    def get(self, task_id: str) -> TaskHandle | None:
        """The handle of a task; None for an unknown task or an orphan."""
        return self._by_id.get(task_id)

    def ids(self) -> set[str]:
        """The IDs of all tasks, without orphans."""
        return set(self._by_id)

    def add(self, handle: TaskHandle) -> None:
        self._by_id[handle.task.task_id] = handle
        self._by_slot.setdefault(handle.slot, set()).add(handle)
        if handle.task.main_task:
            self._by_main.setdefault(handle.task.main_task, {})[handle.task.task_id] = handle

    def remove(self, handle: TaskHandle) -> None:
        """Remove the handle of a task that is unassigned and cleaned up."""
        del self._by_id[handle.task.task_id]
        self.record_takeover(handle, None)
        others = self._by_slot[handle.slot]
        others.discard(handle)
        if not others:
            del self._by_slot[handle.slot]
        if sidecars := self._by_main.get(handle.task.main_task):
            del sidecars[handle.task.task_id]
            if not sidecars:
                del self._by_main[handle.task.main_task]

    def record_takeover(self, handle: TaskHandle, takeover: ContainerTakeover | None) -> None:
        """Record which container a task has taken over; None if it has none, or a new one."""
        if former := handle.observed.takeover:
            del self._heirs[former.container_id]
        if takeover is not None:
            if former_heir := self._heirs.get(takeover.container_id):
                former_heir.observe(takeover=None)
            self._heirs[takeover.container_id] = handle
        handle.observe(takeover=takeover)

    def owner_id(self, container_id: str, named_task: str) -> str:
        """The ID of a container's task. The record of a takeover precedes the container's name."""
        heir = self._heirs.get(container_id)
        return heir.task.task_id if heir else named_task

    def holder_for(self, heir: TaskHandle) -> TaskHandle | None:
        """The task of the same slot that has the container which ``heir`` is to take over."""
        for other in self.in_slot_of(heir) if heir.task.kept_container else ():
            container = other.observed.container
            if container is not None and container.id == heir.task.kept_container:
                return other
        return None

    def awaits_holder(self, heir: TaskHandle) -> bool:
        """Whether the container that ``heir`` is to take over cannot be given up yet."""
        holder = self.holder_for(heir)
        if holder is None:
            return False
        # Until its main task has taken over too, the old group may need it for a restart.
        main = self.main_of(heir)
        return not holder.is_over or (main is not None and main.observed.container is None)

    def in_slot_of(self, handle: TaskHandle) -> list[TaskHandle]:
        """The other tasks of a task's slot."""
        return [other for other in self._by_slot.get(handle.slot, ()) if other is not handle]

    def sidecars_of(self, handle: TaskHandle) -> Collection[TaskHandle]:
        """The tasks that run, or ran, in a task's network namespace."""
        return self._by_main.get(handle.task.task_id, {}).values()

    def main_of(self, handle: TaskHandle) -> MainTask | None:
        """The state of a sidecar's main task; None if this node does not have that task."""
        main = self._by_id.get(handle.task.main_task) or self.orphans.get(handle.task.main_task)
        return MainTask(main.task, main.observed, main.halted) if main else None

    def wake_group(self, handle: TaskHandle) -> None:
        """Wake the supervisors of a task's sidecars, or of its main task."""
        for other in filter(None, (self.get(handle.task.main_task), *self.sidecars_of(handle))):
            other.wake()

    def register_container(self, task_id: str, origin: tuple[str, str, str]) -> None:
        """Record a task's container as an orphan if the task is unknown.

        ``origin`` is the service's ID, its name, and a slot number or node ID.
        """
        if task_id in self._by_id or task_id in self.orphans:
            return
        service_id, service_name, slot = origin
        task = Assignment(
            task_id=task_id,
            service_id=service_id,
            service_name=service_name,
            slot=int(slot) if slot.isdigit() else 0,
            node_id="" if slot.isdigit() else slot,
            spec=TaskSpec(),
            desired=TaskState.RUNNING,
            state=TaskState.ASSIGNED,
        )
        self.orphans[task_id] = TaskHandle(task, ObservedTask())

    def slot_busy(self, handle: TaskHandle) -> bool:
        """Whether this task must wait for another to stop and free its slot, resources or volumes.

        Managers reassign a resource that is in use only after they lost contact with the node.
        """
        return any(other.is_stopping for other in self._conflicting_tasks(handle)) or any(
            other.is_leaving_volumes for other in self._sharing_volumes(handle)
        )

    def wake_slot(self, handle: TaskHandle) -> None:
        """Wake the supervisors of all tasks that may be waiting for this task to stop."""
        for other in self._conflicting_tasks(handle):
            other.wake()
        if handle.task.spec.container_spec is None or handle.task.spec.container.mounts:
            for other in self:
                container = other.observed.container
                if other.task.volumes or (container and container.volumes):
                    other.wake()

    def _sharing_volumes(self, handle: TaskHandle) -> Iterator[TaskHandle]:
        own = handle.observed.container
        if own is None or own.running or not own.volumes:
            return
        for other in self:
            container = other.observed.container
            if other is not handle and container:
                if _must_outwait(handle.task, other.task, own.volumes & container.volumes):
                    yield other

    def _conflicting_tasks(self, handle: TaskHandle) -> Iterator[TaskHandle]:
        claimed = named_resources(handle.task.generic_resources)
        same_slot = self._by_slot.get(handle.slot, set())
        for other in self if claimed else list(same_slot):
            shares = other in same_slot or not claimed.isdisjoint(
                named_resources(other.task.generic_resources)
            )
            if other is not handle and shares:
                yield other

    def halted(self) -> frozenset[str]:
        """The IDs of the tasks whose process has ended."""
        return frozenset(task_id for task_id, handle in self._by_id.items() if handle.halted)

    def out_of_service(self) -> frozenset[str]:
        """The IDs of the tasks that lack a sidecar, or are withdrawn for the host's shutdown."""
        groups = self._by_main.items()
        incomplete = (main for main, sidecars in groups if _has_lost_member(sidecars.values()))
        withdrawn = (
            task_id
            for task_id, handle in self._by_id.items()
            if handle.observed.shutdown >= ShutdownPhase.WITHDRAWN
        )
        return frozenset((*incomplete, *withdrawn))

    def to_stored(self) -> list[StoredTask]:
        return [
            StoredTask(
                task=handle.task,
                status=handle.observed.status,
                seen_in=handle.seen_in,
                joined=handle.joined,
                interrupted=handle.observed.interrupted,
                prepared=handle.observed.prepared,
                takeover=handle.observed.takeover,
            )
            for handle in self._by_id.values()
        ]


def _has_lost_member(sidecars: Collection[TaskHandle]) -> bool:
    """Whether a sidecar that has served is down, while its desired state is still running."""
    for handle in sidecars:
        task = handle.task
        status = handle.observed.status
        is_wanted = task.desired is TaskState.RUNNING and handle.has_served
        if is_wanted and status is not None and (handle.halted or status.halted):
            is_done = status.state is TaskState.COMPLETE
            if not is_done or restart_policy(task.spec).condition == "any":
                return True
    return False


# Changes are saved soon. A container starts only after its task is on disk, so that a node that
# boots without managers after a power cut has a record of it.

#: Seconds between writes, so that a burst of changes causes only a few.
SAVE_EVERY: Final = Seconds(0.25)

#: Seconds that a start waits for the write: running the task matters more than saving it.
PERSIST_TIMEOUT: Final = Seconds(2.0)


class _PersistedState(NamedTuple):
    """The fields of a task that must be on disk before its container starts or stops."""

    desired: TaskState
    seen_in: str
    joined: Instant
    interrupted: bool
    takeover: ContainerTakeover | None


class TaskPersister:
    """Saves the tasks from ``get_records`` to disk soon after each change."""

    def __init__(self, storage: TaskStorage, get_records: Callable[[], list[StoredTask]]) -> None:
        self._storage = storage
        self._get_records = get_records
        self._dirty = Wakeup()
        self._flush_requested = Wakeup()
        self._write_attempted = Wakeup()
        self._on_disk: dict[str, _PersistedState] = {}
        self._retry_at = math.inf

    async def load(self) -> list[StoredTask]:
        return await trio.to_thread.run_sync(self._storage.load)

    def mark_dirty(self) -> None:
        self._dirty.set()

    async def wait_persisted(self, handle: TaskHandle) -> bool:
        """Wait until a task's current state is on disk; False after a timeout or a failure.

        One write serves all waiters.
        """
        observed = handle.observed
        expected = _PersistedState(
            handle.task.desired,
            handle.seen_in,
            handle.joined,
            observed.interrupted,
            observed.takeover,
        )
        if self._is_on_disk(handle, expected):
            return True
        self._dirty.set()
        self._flush_requested.set()
        with trio.move_on_after(PERSIST_TIMEOUT):
            for _ in range(2):  # the write in progress may predate the change
                await self._write_attempted.wait()
                if self._is_on_disk(handle, expected):
                    return True
        log.warning("task-not-persisted", task=handle.task.task_id)
        return False

    def _is_on_disk(self, handle: TaskHandle, expected: _PersistedState) -> bool:
        return self._on_disk.get(handle.task.task_id) == expected

    async def run(self) -> NoReturn:
        """Save changes until cancelled. The caller must then :meth:`save` the last changes."""
        while True:
            await self._dirty.wait_until(self._retry_at)
            await self.save()
            with trio.move_on_after(SAVE_EVERY):
                await self._flush_requested.wait()

    async def save(self) -> bool:
        """Write the tasks now. Returns False if the write failed and is still pending."""
        self._dirty.clear()
        self._flush_requested.clear()
        records = self._get_records()
        saved = False
        try:
            await trio.to_thread.run_sync(self._storage.save, records)
        except DiskFailed as exc:
            # Running the tasks matters more than saving them.
            if self._retry_at == math.inf:
                log.warning("assignments-not-saved", reason=exc.message)
            self._retry_at = trio.current_time() + TRY_AGAIN
        else:
            self._on_disk = {
                k.task.task_id: _PersistedState(
                    k.task.desired, k.seen_in, k.joined, k.interrupted, k.takeover
                )
                for k in records
            }
            saved = True
            self._retry_at = math.inf
        self._write_attempted.notify()
        return saved
