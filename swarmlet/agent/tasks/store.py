"""The tasks of this node, in memory and on disk, so that it runs them if it boots alone."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, NoReturn

import msgspec
import structlog
import trio
from msgspec.structs import replace

from swarmlet.agent.core.check_report import CheckReport
from swarmlet.agent.core.lifecycle import ObservedTask
from swarmlet.errors import DiskFailed
from swarmlet.model.generic_resources import named_resources
from swarmlet.model.objects import TaskState, TaskStatus
from swarmlet.model.specs import TaskSpec
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime import durable
from swarmlet.runtime.clock import Seconds
from swarmlet.runtime.durable import TRY_AGAIN
from swarmlet.runtime.wakeup import Wakeup

log = structlog.get_logger(__name__)


# --- the files ----------------------------------------------------------------------------------
# One file, replaced whole: a version byte and msgpack. Logins for registries are left out: no disk
# has them in plain, and a node that boots has its images. The file is a cache of what managers
# know, so a damaged one costs little: it is set aside, with a warning.

#: Raised when a change needs a migration; new fields with defaults do not.
VERSION: Final = 1

FILE: Final = "assignments.msgpack"


class StoredTask(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One task. ``seen_in``: the engine's incarnation under which its container last ran."""

    task: Assignment
    status: TaskStatus | None = None
    seen_in: str = ""


_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(list[StoredTask])


class TaskStorage:
    """The file in ``directory``. Both methods block: call them in a thread."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / FILE

    def load(self) -> list[StoredTask]:
        """Read what was saved; nothing when there is no file, or none that can be read."""
        try:
            return _decode(self.path.read_bytes())
        except FileNotFoundError:
            return []
        except (OSError, ValueError, msgspec.MsgspecError) as exc:
            damaged_path = self.path.with_suffix(".damaged")
            with suppress(OSError):  # what the disk says at the next write, if it takes nothing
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
        durable.save_private_file(self.path, bytes([VERSION]) + _ENCODER.encode(public))


def _decode(raw: bytes) -> list[StoredTask]:
    if not raw:
        msg = "it is empty"
        raise ValueError(msg)
    if raw[0] != VERSION:
        msg = f"it has version {raw[0]}, but this version of swarmlet reads version {VERSION}"
        raise ValueError(msg)
    return _DECODER.decode(raw[1:])


# --- tasks in memory ----------------------------------------------------------------------------


class TaskHandle:
    """One task: what is known of it, and its supervisor's alarm clock."""

    def __init__(self, task: Assignment, observed: ObservedTask, *, seen_in: str = "") -> None:
        self.task = task
        self.known = observed
        self.seen_in = seen_in  # the engine's incarnation under which its container last ran
        self.gone = False
        self.stale = False  # the engine hinted at a change of the container: inspect it
        self.halted = False  # its container had a process and has none
        self.check_report = CheckReport()
        self.ended_pid = 0  # the last process that was seen to end
        self.watched_pid = 0
        self.acting = False
        self.supervised = False
        self.wakeup = Wakeup()
        self.pulling: trio.CancelScope | None = None
        #: The wait for its clients to leave, if it has to stop.
        self.draining: trio.CancelScope | None = None
        self.pulled = False  # a second "no such image" is final: it is of another platform

    def wake(self) -> None:
        """Let its supervisor look again."""
        self.wakeup.set()

    def observe(self, **changes: object) -> None:
        """Change what is known of it."""
        self.known = msgspec.structs.replace(self.known, **changes)

    @property
    def slot(self) -> tuple[str, int]:
        """The slot it fills on this node: of a global service, 0."""
        return (self.task.service_id, self.task.slot)

    @property
    def is_stopping(self) -> bool:
        """Whether it must stop and may still run."""
        container = self.known.container
        return self.task.desired > TaskState.RUNNING and container is not None and container.running

    @property
    def is_leaving_volumes(self) -> bool:
        """Whether it must stop, and has a process or is just getting one."""
        container = self.known.container
        is_unwanted = self.task.desired > TaskState.RUNNING or self.known.state(self.task).ended
        return is_unwanted and container is not None and (container.running or self.acting)

    @property
    def container_ref(self) -> str:
        """What the engine finds its container by: the identifier, or until that is known a name."""
        container = self.known.container
        return container.id if container else self.task.name


class TaskHandles:
    """All tasks of a node by identifier, ended and dismissed ones included."""

    def __init__(self) -> None:
        self._by_id: dict[str, TaskHandle] = {}
        self._by_slot: dict[tuple[str, int], set[TaskHandle]] = {}
        #: Units whose containers are ours by label, of tasks that nobody named yet.
        self.orphans: dict[str, TaskHandle] = {}

    def __iter__(self) -> Iterator[TaskHandle]:
        """Those that were named; what comes or goes meanwhile does no harm."""
        return iter(list(self._by_id.values()))

    def __len__(self) -> int:
        return len(self._by_id)

    def __contains__(self, task_id: str) -> bool:
        return task_id in self._by_id

    def get(self, task_id: str) -> TaskHandle | None:
        """The unit of a task that was named."""
        return self._by_id.get(task_id)

    def ids(self) -> set[str]:
        """Identifiers of the tasks that were named."""
        return set(self._by_id)

    def add(self, handle: TaskHandle) -> None:
        """Take in a task that was named."""
        self._by_id[handle.task.task_id] = handle
        self._by_slot.setdefault(handle.slot, set()).add(handle)

    def remove(self, handle: TaskHandle) -> None:
        """A task is gone and left nothing behind."""
        del self._by_id[handle.task.task_id]
        others = self._by_slot[handle.slot]
        others.discard(handle)
        if not others:
            del self._by_slot[handle.slot]

    def register_container(self, task_id: str, origin: tuple[str, str, str]) -> None:
        """Note a container of a task; one that nobody named so far is a stranger's.

        ``origin`` is the service's identifier, its name, and a slot or a node.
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
        """Whether another task must stop first: of its slot, or with its resources or volumes.

        Managers give a resource away while it is in use only when the node was lost to them.
        """
        return any(other.is_stopping for other in self._conflicting(handle)) or any(
            other.is_leaving_volumes for other in self._sharing_volumes(handle)
        )

    def wake_slot(self, handle: TaskHandle) -> None:
        """Let those look again that may have waited for a task to stop."""
        for other in self._conflicting(handle):
            other.wake()
        if handle.task.spec.container_spec is None or handle.task.spec.container.mounts:
            for other in filter(lambda other: other.task.volumes, self):
                other.wake()

    def _sharing_volumes(self, handle: TaskHandle) -> Iterator[TaskHandle]:
        own = handle.known.container
        managed = own.volumes.intersection(handle.task.volumes) if own and not own.running else ()
        for other in self if managed else ():
            container = other.known.container
            if other is not handle and container and not container.volumes.isdisjoint(managed):
                yield other

    def _conflicting(self, handle: TaskHandle) -> Iterator[TaskHandle]:
        claimed = named_resources(handle.task.generic_resources)
        same_slot = self._by_slot.get(handle.slot, set())
        for other in self if claimed else list(same_slot):
            shares = other in same_slot or not claimed.isdisjoint(
                named_resources(other.task.generic_resources)
            )
            if other is not handle and shares:
                yield other

    def halted(self) -> frozenset[str]:
        """Tasks that have no process any more, or not now."""
        return frozenset(task_id for task_id, handle in self._by_id.items() if handle.halted)

    def to_stored(self) -> list[StoredTask]:
        """What is to be on disk."""
        return [
            StoredTask(task=handle.task, status=handle.known.status, seen_in=handle.seen_in)
            for handle in self._by_id.values()
        ]


# --- when to save -------------------------------------------------------------------------------
# What changes is written soon. A container starts only when its task is on disk: after a power cut
# in the next moment, a node that boots alone must know of it.

#: A burst of changes (a full assignment, 50 tasks that start) becomes a few writes of the file.
SAVE_EVERY: Final = Seconds(0.25)

#: Seconds that a start waits for a disk: a task that runs is worth more than the memory of it.
PERSIST_TIMEOUT: Final = Seconds(2.0)


class _PersistedState(NamedTuple):
    """What of a task must be on disk before its container starts."""

    desired: TaskState
    seen_in: str


class TaskPersister:
    """Writes what ``get_records`` returns soon after it changed."""

    def __init__(self, storage: TaskStorage, get_records: Callable[[], list[StoredTask]]) -> None:
        self._storage = storage
        self._get_records = get_records
        self._dirty = Wakeup()
        self._flush_requested = Wakeup()
        self._write_attempted = Wakeup()
        self._on_disk: dict[str, _PersistedState] = {}

    async def load(self) -> list[StoredTask]:
        """Read what was there when this node stopped."""
        return await trio.to_thread.run_sync(self._storage.load)

    def mark_dirty(self) -> None:
        """Something is to be written."""
        self._dirty.set()

    async def wait_persisted(self, handle: TaskHandle) -> None:
        """Return once a task is on disk as it is now, or when that takes too long or fails.

        What many wait for is written at once.
        """
        expected = _PersistedState(handle.task.desired, handle.seen_in)
        if self._holds(handle, expected):
            return
        self._dirty.set()
        self._flush_requested.set()
        with trio.move_on_after(PERSIST_TIMEOUT):
            for _ in range(2):  # the write that is under way may have begun before
                await self._write_attempted.wait()
                if self._holds(handle, expected):
                    return
        log.warning("task-not-persisted", task=handle.task.task_id)

    def _holds(self, handle: TaskHandle, expected: _PersistedState) -> bool:
        return self._on_disk.get(handle.task.task_id) == expected

    async def run(self) -> NoReturn:
        """Write until cancelled; what changes last is the caller's to :meth:`save`."""
        while True:
            await self._dirty.wait()
            saved = await self.save()
            with trio.move_on_after(SAVE_EVERY if saved else TRY_AGAIN):
                await self._flush_requested.wait()

    async def save(self) -> bool:
        """Write now. False if the disk did not take it, and it is still to be written."""
        self._dirty.clear()
        self._flush_requested.clear()
        records, saved = self._get_records(), False
        try:
            await trio.to_thread.run_sync(self._storage.save, records)
        except DiskFailed as exc:
            # Running tasks matter more than the memory of them.
            log.warning("assignments-not-saved", reason=exc.message)
            self._dirty.set()
        else:
            self._on_disk = {
                k.task.task_id: _PersistedState(k.task.desired, k.seen_in) for k in records
            }
            saved = True
        self._write_attempted.notify()
        return saved
