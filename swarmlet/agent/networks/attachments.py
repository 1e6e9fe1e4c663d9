"""Attaches plain containers of this node to the cluster's attachable networks.

Managers allocate a container's addresses before the engine creates or connects it. Later changes
(start, stop, rename, remove) and operations that a crash interrupted are found by comparing the
engine's containers with the managers' records (:mod:`swarmlet.agent.core.attachment_diff`). The
comparison runs after an engine event, after a gap in the event stream, and when the records change.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Final, NoReturn, TypeVar

import trio
from msgspec.structs import replace

from swarmlet.agent.core.attachment_diff import (
    AttachmentDiff,
    UnknownAttachment,
    diff_attachments,
    resolve_container_id,
)
from swarmlet.agent.networks.controller import NetworkManager
from swarmlet.engine.client import ContainerEvent, Engine
from swarmlet.engine.core import attachments
from swarmlet.engine.core.attachments import PlainContainer
from swarmlet.engine.core.convert import ATTACHED_LABEL, TASK_LABEL, is_one_off
from swarmlet.engine.core.networks import NETWORK_LABEL, Endpoint
from swarmlet.errors import (
    EngineError,
    EngineUnavailable,
    FailedPrecondition,
    NotFound,
    SwarmletError,
    Unavailable,
)
from swarmlet.model.forwarding import Attachment, NetworkRecord, TaskRecord
from swarmlet.model.json_types import Json
from swarmlet.model.objects import AttachedContainer, ContainerReport, container_record_on
from swarmlet.rpc.calls import (
    AttachmentRpcRequest,
    AttachRequest,
    ContainersRequest,
    ContainersResponse,
    DetachRequest,
    NetworkRequest,
    NetworkResponse,
    ReportContainersRequest,
    RpcResponse,
)
from swarmlet.runtime import log
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.clock import Rng, Seconds
from swarmlet.runtime.wakeup import Wakeup

#: The container events that must be reported to managers.
ACTIONS: Final = ("start", "die", "destroy", "rename", "pause", "unpause")

#: Timeout in seconds for a committed attachment to arrive in this node's forwarding records.
RECORD_TIMEOUT: Final = Seconds(10.0)

#: Events within this time cause only one comparison.
DEBOUNCE: Final = Seconds(0.02)

#: Seconds to wait for a comparison before a refused attach is retried: the address may still be
#: allocated to a container that was just removed.
SETTLE_WITHIN: Final = 2.0

#: Containers per call, since calls from workers must be small.
MAX_PER_REPORT: Final = 100

#: Timeout in seconds for releasing addresses after the engine refused a container.
RELEASE_TIMEOUT: Final = 10.0

#: Timeout in seconds for detaching all containers when the node leaves.
LEAVE_TIMEOUT: Final = 10.0

#: Calls any reachable manager. Raises the manager's error, or Unavailable.
AttachmentCall = Callable[[AttachmentRpcRequest], Awaitable[RpcResponse]]


_Response = TypeVar("_Response", ContainersResponse, NetworkResponse)


class AttachmentManager:
    """Keeps the managers' records of this node's plain containers in sync with the engine."""

    def __init__(
        self, engine: Engine, networks: NetworkManager, call_manager: AttachmentCall, *, rng: Rng
    ) -> None:
        self._engine = engine
        self._networks = networks
        self._call_manager = call_manager
        self._rng = rng
        self._has_records = False  # forwarding records have arrived since the start
        self._leaving = False
        self._busy: dict[str, int] = {}
        self._locks: dict[str, trio.Lock] = {}  # serialise the attaches of each container
        self._recently_busy: set[str] = set()  # busy at some time since the last comparison began
        self._last_records: dict[str, TaskRecord] = {}
        self._detached: dict[str, ContainerReport] = {}  # the last report on each detached one-off
        self._stale: set[str] = set()  # containers with events since the last comparison
        self._dirty = Wakeup()
        self._reconciling = False
        self._reconciled = Wakeup()
        self._records_changed = Wakeup()

    # --- triggers -------------------------------------------------------------------------------

    def on_tables(self) -> None:
        """Schedule a comparison with the engine if the records of attached containers changed."""
        records = self._attached_records()
        if not self._has_records or records != self._last_records:
            self._has_records = True
            self._last_records = records
            self._dirty.set()
        self._records_changed.notify()

    def _attached_records(self) -> dict[str, TaskRecord]:
        tables = self._networks.tables
        return {
            ident: record
            for ident, record in tables.tasks.items()
            if (record.is_plain or record.is_one_off) and record.node == tables.me
        }

    async def run(self) -> None:
        """Reconcile the cluster's records with the engine, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_engine)
            nursery.start_soon(self._follow_changes)

    async def _follow_engine(self) -> NoReturn:
        retry = Backoff(rng=self._rng)
        while True:
            try:
                async with self._engine.events(actions=ACTIONS) as events:
                    self._dirty.set()  # events may have been missed
                    retry.reset()
                    async for event in events:
                        if self._is_relevant(event):
                            self._stale.add(event.container_id)
                            self._dirty.set()
            except (EngineUnavailable, EngineError, NotFound) as exc:
                log.debug("engine-events-not-read", reason=exc.message)
            await retry.wait()

    def _is_relevant(self, event: ContainerEvent) -> bool:
        """Whether an event is about a plain container that is attached, or labelled as such."""
        if TASK_LABEL in event.attributes:
            return False
        ident = self.resolve_container_id(event.attributes, event.container_id)
        return ATTACHED_LABEL in event.attributes or ident in self._last_records

    async def _follow_changes(self) -> NoReturn:
        retry = Backoff(rng=self._rng)
        while True:
            await self._dirty.wait()
            await trio.sleep(DEBOUNCE)
            self._dirty.clear()
            self._reconciling = True
            try:
                if self._has_records and not self._leaving:
                    await self._compare()
            except SwarmletError as exc:
                log.info("attachments-not-reconciled", reason=exc.message)
                self._dirty.set()
            else:
                retry.reset()
            finally:
                self._reconciling = False
                self._reconciled.notify()
            if self._dirty.is_set():
                await retry.wait()

    def resolve_container_id(self, labels: Mapping[str, str], container_id: str) -> str:
        """The ID that the cluster uses for a container of the local engine."""
        return resolve_container_id(
            self._attached_records(), labels.get(ATTACHED_LABEL, ""), container_id
        )

    async def find_network(self, reference: str) -> NetworkRecord | None:
        """Ask the managers for the network with this name or ID.

        This node's own records may lack a new network, or hold an old one of the same name. Raises
        Unavailable.
        """
        return (await self._request(NetworkRequest(wanted=reference), NetworkResponse)).network

    async def _request(self, request: AttachmentRpcRequest, kind: type[_Response]) -> _Response:
        """Call a manager. Raises Unavailable if the response is not of type ``kind``."""
        response = await self._call_manager(request)
        if not isinstance(response, kind):
            request_type = type(request).__name__
            response_type = type(response).__name__
            raise Unavailable(
                f"a manager answered {request_type} with {response_type}: its version of swarmlet "
                "may not match this one"
            )
        return response

    # --- attaching ------------------------------------------------------------------------------

    @asynccontextmanager
    async def attaching(
        self, container: AttachedContainer, nameservers: tuple[str, ...] = ()
    ) -> AsyncIterator[list[Endpoint]]:
        """Allocate a container's addresses, and yield the endpoints for the caller to connect.

        If the engine refuses the caller's request, the addresses are released; after any other
        error, the next comparison decides. Raises the managers' error, Unavailable, EngineError or
        EngineUnavailable.
        """
        ident = container.id
        self._busy[ident] = self._busy.get(ident, 0) + 1
        lock = self._locks.setdefault(ident, trio.Lock())
        try:
            async with lock:
                before = self._networks_of(ident)
                allocated = await self._attach(container)
                try:
                    yield await self._await_endpoints(allocated, container, nameservers)
                except (EngineError, NotFound):
                    with trio.CancelScope(
                        shield=True, deadline=trio.current_time() + RELEASE_TIMEOUT
                    ):
                        await self._release(container, retained=before)
                    raise
        finally:
            self._recently_busy.add(ident)
            self._busy[ident] -= 1
            if not self._busy[ident]:
                del self._busy[ident], self._locks[ident]
            self._dirty.set()

    def _networks_of(self, ident: str) -> frozenset[str]:
        """The IDs of the networks that a container is attached to, by this node's records."""
        record = self._attached_records().get(ident)
        return frozenset(a.network_id for a in record.attachments) if record else frozenset()

    async def _attach(self, container: AttachedContainer) -> AttachedContainer:
        """Request a container's addresses; if refused, report removed containers and retry once."""
        request = AttachRequest(container=container)
        try:
            response = await self._request(request, ContainersResponse)
        except FailedPrecondition:
            await self._settle()
            response = await self._request(request, ContainersResponse)
        if not response.containers:
            raise Unavailable("a manager gave the container no address")
        return response.containers[0]

    async def _settle(self) -> None:
        """Compare the engine's containers with the managers' records now, and wait for the end."""
        self._dirty.set()
        with trio.move_on_after(SETTLE_WITHIN):
            while self._dirty.is_set() or self._reconciling:
                await self._reconciled.wait()

    async def _await_endpoints(
        self,
        allocated: AttachedContainer,
        requested: AttachedContainer,
        nameservers: tuple[str, ...],
    ) -> list[Endpoint]:
        """Wait for the allocated addresses to reach this node, and set up their networks."""
        addresses = {a.network_id: a for a in allocated.attachments}
        attachments = [addresses[a.network_id] for a in requested.attachments]
        with trio.move_on_after(RECORD_TIMEOUT):
            while not self._has_attachments(allocated.id, attachments):
                await self._records_changed.wait()
            return await self._networks.prepare_endpoints(allocated.id, attachments, nameservers)
        raise Unavailable(
            "the managers gave the container an address, but this node did not receive it in time",
            advice="try again; swarmlet node ls shows whether this node is Ready",
        )

    def _has_attachments(self, ident: str, attachments: Sequence[Attachment]) -> bool:
        record = self._attached_records().get(ident)
        return record is not None and set(attachments) <= set(record.attachments)

    async def _release(self, container: AttachedContainer, *, retained: frozenset[str]) -> None:
        """Release a container's addresses, except those in the ``retained`` networks."""
        try:
            for attachment in container.attachments:
                if attachment.network_id not in retained:
                    await self._detach(container.id, attachment.network_id)
        except SwarmletError as exc:
            log.info("address-not-released", container=container.name, reason=exc.message)

    async def on_disconnect(self, ident: str, network_id: str) -> None:
        """Report that a container left a network. On failure, the next comparison reports it."""
        try:
            await self._detach(ident, network_id)
        except SwarmletError as exc:
            log.info("container-detach-delayed", reason=exc.message)
            self._dirty.set()

    async def _detach(self, ident: str, network_id: str) -> None:
        await self._call_manager(DetachRequest(ids=(ident,), network_id=network_id))

    # --- one-offs -------------------------------------------------------------------------------

    @contextmanager
    def holding(self, ident: str) -> Iterator[None]:
        """Protect a one-off's record and container from the cleanup while the block runs."""
        self._busy[ident] = 1
        self._recently_busy.add(ident)
        try:
            yield
        finally:
            del self._busy[ident]
            self._dirty.set()

    async def wait_recorded(self, ident: str) -> tuple[Attachment, ...]:
        """Wait for the record of a one-off, and return its addresses. Raises Unavailable."""
        with trio.move_on_after(RECORD_TIMEOUT):
            while ident not in self._last_records:
                await self._records_changed.wait()
            return self._last_records[ident].attachments
        raise Unavailable(
            "the one-off's node did not hear of it from the leader in time",
            advice="try again; swarmlet node ls shows whether the node is Ready",
        )

    async def wait_unrecorded(self, ident: str) -> None:
        while ident in self._last_records:
            await self._records_changed.wait()

    async def report_one_offs(self, reports: Sequence[ContainerReport]) -> None:
        """Tell the managers of the detached one-offs that have started or ended."""
        news = tuple(each for each in reports if self._detached.get(each.id) != each)
        await self._report(AttachmentDiff(news=news))
        self._detached |= {each.id: each for each in news}

    async def _settle_one_offs(self, entries: Sequence[Json], stale: set[str]) -> None:
        """Remove the one-offs that have lost their client or their record, and report the others.

        The first are left by a crash of the daemon, or by a boot.
        """
        reports = []
        for entry in entries:
            report = attachments.report_of_one_off(entry)
            if report.id in self._recently_busy:
                continue
            has_detached = attachments.is_detached(entry) and entry["State"] != "created"
            if has_detached and not self._leaving and await self._has_record(report.id):
                if report.container_id in stale:
                    report = replace(report, running=await self._is_running(report.container_id))
                reports.append(report)
            else:
                await self._engine.remove(entry["Id"])
        present = {report.id for report in reports} | self._recently_busy
        self._detached = {ident: each for ident, each in self._detached.items() if ident in present}
        await self.report_one_offs(reports)

    async def _has_record(self, ident: str) -> bool:
        # This node's own records may be from before its daemon's restart.
        return ident in self._last_records or ident in await self._fetch_records()

    async def _is_running(self, container_id: str) -> bool:
        try:
            return bool((await self._engine.inspect(container_id))["State"]["Running"])
        except NotFound:
            return False

    # --- comparing ------------------------------------------------------------------------------

    async def _compare(self) -> None:
        """Reconcile the managers' records of attached containers with the engine's containers."""
        self._recently_busy = set(self._busy)
        dialect = await self._engine.dialect()
        networks = await self._engine.list_local_networks()
        copies = {str(n["Name"]): str(n["Labels"][NETWORK_LABEL]) for n in networks}
        containers = await self._list_containers()
        local_records = self._attached_records()
        self._networks.set_nameservers(
            {
                resolve_container_id(
                    local_records, container.label, container.container_id
                ): container.nameservers
                for container in containers
            }
        )

        def diff(records: Mapping[str, TaskRecord]) -> AttachmentDiff:
            return diff_attachments(
                records,
                containers,
                copies,
                busy=self._recently_busy | self._busy.keys() | self._detached.keys(),
                lists_idle_addresses=dialect.lists_idle_addresses,
            )

        local_diff = diff(local_records)
        await self._report(local_diff)
        if local_diff.intruders:
            await self._disconnect(diff(await self._fetch_records()).intruders)

    async def _list_containers(self) -> list[PlainContainer]:
        """List the engine's plain containers, and inspect those with recent events.

        The engine sends an exit event before its list shows the exit; an inspection waits for it.
        """
        stale = self._stale
        self._stale = set()
        entries = await self._engine.containers()
        await self._settle_one_offs([entry for entry in entries if is_one_off(entry)], stale)
        containers = [
            container
            for entry in entries
            if not is_one_off(entry)
            and (container := attachments.parse_listed_container(entry)) is not None
        ]
        return [
            await self._inspect(container) if container.container_id in stale else container
            for container in containers
        ]

    async def _inspect(self, container: PlainContainer) -> PlainContainer:
        try:
            return attachments.with_inspection(
                container, await self._engine.inspect(container.container_id)
            )
        except NotFound:
            return replace(container, running=False)  # a destroy event will follow

    async def _fetch_records(self) -> dict[str, TaskRecord]:
        """Fetch this node's attached containers from a manager; local records may be stale."""
        response = await self._request(ContainersRequest(), ContainersResponse)
        own_number = self._networks.tables.me
        return {
            container.id: container_record_on(container, own_number)
            for container in response.containers
        }

    async def _disconnect(self, unauthorized: Sequence[UnknownAttachment]) -> None:
        """Disconnect containers from networks. Tries all of them, then raises the first error."""
        failures: list[EngineError] = []
        for attachment in unauthorized:
            log.warning(
                "container-disconnected",
                container=attachment.name,
                network=attachment.network,
                address=attachment.address,
                reason="the cluster did not assign this address to the container",
            )
            try:
                await self._engine.disconnect(attachment.network, attachment.container_id)
            except EngineError as exc:
                failures.append(exc)
        if failures:
            raise failures[0]
        self._dirty.set()

    async def _report(self, diff: AttachmentDiff) -> None:
        for start in range(0, len(diff.gone), MAX_PER_REPORT):
            await self._call_manager(DetachRequest(ids=diff.gone[start : start + MAX_PER_REPORT]))
        for ident, network_id in diff.left:
            await self._detach(ident, network_id)
        for start in range(0, len(diff.news), MAX_PER_REPORT):
            await self._call_manager(
                ReportContainersRequest(reports=diff.news[start : start + MAX_PER_REPORT])
            )

    # --- leaving --------------------------------------------------------------------------------

    async def detach_all(self, *, notify_managers: bool) -> None:
        """Disconnect all containers from the cluster's networks, when the node leaves.

        With ``notify_managers``, also report this to the managers. Failures are logged.
        """
        self._leaving = True
        try:
            with trio.fail_after(LEAVE_TIMEOUT):
                await self._disconnect_all()
                if notify_managers:
                    await self._report(AttachmentDiff(gone=tuple(sorted(self._attached_records()))))
        except (SwarmletError, trio.TooSlowError) as exc:
            log.warning("containers-not-detached", reason=str(exc) or "the engine hangs")

    async def _disconnect_all(self) -> None:
        networks = await self._engine.list_local_networks()
        for container in await self._list_containers():
            for network in networks:
                if network["Name"] in container.places:
                    await self._engine.disconnect(network["Id"], container.container_id)
