"""The names that this node answers for its tasks: published anew whenever they change."""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

import structlog
import trio

from swarmlet.durable import TRY_AGAIN
from swarmlet.errors import DiskFailed
from swarmlet.model.forwarding import ForwardingTables

log = structlog.get_logger(__name__)


class DnsService(Protocol):
    """What answers the names of services and tasks (:mod:`swarmlet.net.dns.supervisor`)."""

    async def run(self) -> None:
        """See to it that names are answered, until cancelled; then they still are."""
        ...

    async def publish(
        self,
        tables: ForwardingTables,
        listen: Sequence[str],
        nameservers: Mapping[str, Sequence[str]],
    ) -> None:
        """Answer by these from now on. Raises DiskFailed."""
        ...

    async def problem(self) -> str:
        """Why names are not answered now, or nothing."""
        ...

    async def restart(self) -> None:
        """Put another in place of what is no good."""
        ...

    async def stop(self) -> None:
        """Answer no more."""
        ...


class DnsPublisher:
    """Has names answered by what ``tables`` are at any moment."""

    def __init__(self, names: DnsService, tables: Callable[[], ForwardingTables]) -> None:
        self._names = names
        self._tables = tables
        #: Of each task and container, those that it wants asked for what is not the cluster's.
        self._nameservers: dict[str, tuple[str, ...]] = {}
        self._version = 1  # of what names must show
        self._published = 0  # the version that names are answered by
        self._progress = trio.Event()

    def mark_dirty(self) -> None:
        """The tables are others now."""
        self._version += 1
        self._wake()

    def set_nameservers(self, nameservers: Mapping[str, tuple[str, ...]]) -> None:
        """Ask these for what is not the cluster's, for those of the tasks and containers there."""
        tasks = self._tables().tasks
        changed = {
            k: v
            for k, v in nameservers.items()
            if v and k in tasks and self._nameservers.get(k) != v
        }
        if changed:
            self._nameservers |= changed
            self.mark_dirty()

    async def wait_published(self) -> None:
        """Return once names are answered by all that was said so far."""
        target_version = self._version
        while self._published < target_version:
            await self._progress.wait()

    async def run(self) -> None:
        """Publish what changed, until cancelled."""
        failed = False
        while True:
            with trio.move_on_after(TRY_AGAIN if failed else math.inf):
                while self._published == self._version:
                    await self._progress.wait()
            version = self._version
            try:
                await self._publish()
                failed = False
            except DiskFailed as exc:
                log.warning("names-not-published", reason=exc.message)
                failed = True
            self._published = version  # failed or not: a container that starts matters more
            self._wake()

    def _wake(self) -> None:
        self._progress.set()
        self._progress = trio.Event()

    async def _publish(self) -> None:
        tables = self._tables()
        local = [task for task in tables.tasks.values() if task.node == tables.me]
        network_ids = {attachment.network_id for task in local for attachment in task.attachments}
        listen = sorted(n.gateway for n in tables.networks.values() if n.id in network_ids)
        task_ids = {task.id for task in local}
        self._nameservers = {k: v for k, v in self._nameservers.items() if k in task_ids}
        await self._names.publish(tables, listen, self._nameservers)
