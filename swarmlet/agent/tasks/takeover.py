"""Hands an ended task's container to its successor, which starts it again.

The leader names the container (:mod:`swarmlet.control.kept_containers`). It then starts in the same
way as after a boot, with all the checks that precede a start.
"""

from collections.abc import Awaitable, Callable, Sequence

from msgspec.structs import replace

from swarmlet.agent.core.lifecycle import ContainerTakeover
from swarmlet.agent.tasks.monitor import EngineWatcher
from swarmlet.agent.tasks.store import TaskHandle, TaskHandles, TaskPersister
from swarmlet.engine.client import Engine
from swarmlet.engine.core import convert
from swarmlet.engine.core.networks import Endpoint
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime.clock import WallClock


class ContainerHandover:
    """Takes containers over.

    ``archive_log`` saves the log of a task, by its ID. ``expand`` fills in the templates of a task.
    """

    def __init__(  # noqa: PLR0913 - the executor wires it once
        self,
        engine: Engine,
        watcher: EngineWatcher,
        handles: TaskHandles,
        persister: TaskPersister,
        *,
        archive_log: Callable[[str], Awaitable[None]],
        expand: Callable[[Assignment], Awaitable[Assignment]],
        clock: WallClock,
    ) -> None:
        self._engine = engine
        self._watcher = watcher
        self._handles = handles
        self._persister = persister
        self._archive_log = archive_log
        self._expand = expand
        self._clock = clock

    async def is_possible(self, heir: TaskHandle, main_container: str) -> bool:
        """Whether the container that the leader has named is here, and fits the task."""
        holder = self._handles.holder_for(heir)
        if holder is not None and holder.is_over:
            await self._watcher.inspect(holder)  # the event of its removal may be on its way
        container = holder.observed.container if holder else None
        if holder is None or container is None or container.state in {"dead", "removing"}:
            return False
        if container.joined_container != main_container:
            return False  # a sidecar cannot be moved to the network of another container
        # The leader compares templates, but one with the task's ID has another value now.
        old = (await self._expand(holder.task)).spec.container
        new = (await self._expand(heir.task)).spec.container
        return set(old.env) == set(new.env) and _same_items(old.mounts, new.mounts)

    async def take(self, heir: TaskHandle) -> None:
        """Make the container the task's own, or let the task wait until its holder has ended."""
        if self._handles.awaits_holder(heir):
            heir.observe(awaits_container=True)
            return
        holder = self._handles.holder_for(heir)
        if holder is not None:
            # Once the container runs again, its log would show the new lines as the holder's.
            await self._archive_log(holder.task.task_id)
        container = holder.observed.container if holder else None
        if holder is None or container is None or not holder.is_over:
            return  # it is being removed, and the next step decides again
        # Nothing is awaited until the heir has it, or the holder could still remove it.
        takeover = ContainerTakeover(
            container_id=container.id,
            first_task=container.first_task,
            earlier_start=container.started_at,
            at=self._clock(),
        )
        self._handles.record_takeover(heir, takeover)
        self._watcher.observe(holder, None)
        self._watcher.observe(heir, replace(container, task_id=heir.task.task_id))
        holder.wake()
        # Without the record, a new daemon would take the holder's exit for that of this task.
        await self._persister.wait_persisted(heir)
        await self._engine.rename(container.id, heir.task.name)

    async def refit(self, heir: TaskHandle, endpoints: Sequence[Endpoint]) -> None:
        """Give a container its task's name, and take the addresses of earlier tasks from it."""
        details = await self._engine.inspect(heir.container_ref)
        if details["Name"].lstrip("/") != heir.task.name:
            await self._engine.rename(heir.container_ref, heir.task.name)
        # Without endpoints, it is in one of the engine's own networks, and stays there.
        for network in convert.outdated_networks(details, endpoints) if endpoints else ():
            await self._engine.disconnect(network, heir.container_ref)


def _same_items(first: Sequence[object], second: Sequence[object]) -> bool:
    return sorted(map(repr, first)) == sorted(map(repr, second))
