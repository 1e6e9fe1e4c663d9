"""Applies the forwarding records of this node to the kernel, the engine and DNS.

Managers send the records (:mod:`.records`), and :mod:`swarmlet.net` programs the kernel and serves
DNS. The engine gets a bridge for each network that a task of this node joins. The latest records
are saved, so a node that boots without managers still forwards.
"""

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import Final, Protocol

import trio
from msgspec.structs import replace

from swarmlet.agent.networks import diagnostics, drain, peer_health
from swarmlet.agent.networks.bridges import BridgeManager
from swarmlet.agent.networks.gaps import GapLimit
from swarmlet.agent.networks.port_owners import PortOwnerResolver
from swarmlet.agent.networks.records import ForwardingFile, ForwardingReceiver, has_new_policy
from swarmlet.agent.networks.stall_watch import StallWatch
from swarmlet.engine.client import Engine
from swarmlet.engine.core.networks import Endpoint
from swarmlet.errors import (
    DiskFailed,
    EngineError,
    EngineUnavailable,
    ForwardingFailed,
    SwarmletError,
)
from swarmlet.model.diagnostics import NodeCheck
from swarmlet.model.forwarding import (
    Attachment,
    ForwardingTables,
    NetworkRecord,
    RefusalCount,
    TaskRecord,
)
from swarmlet.model.node_faults import Fault, Faults
from swarmlet.net.dns.supervisor import ResolverSupervisor
from swarmlet.net.forwarder import Forwarder
from swarmlet.net.plan.planner import ForwardingPlan
from swarmlet.net.plan.topology import Topology
from swarmlet.net.relay.supervisor import RelaySupervisor
from swarmlet.rpc.core.messages import Assignment, ForwardingUpdate
from swarmlet.runtime import log
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.clock import Rng, Seconds
from swarmlet.runtime.durable import TRY_AGAIN
from swarmlet.runtime.setbacks import Setbacks
from swarmlet.runtime.wakeup import Wakeup

# --- DNS records --------------------------------------------------------------------------------
# The names that this node resolves for its tasks, published again whenever they change.


#: Seconds between publications, unless a container waits for one.
PUBLISH_EVERY: Final = Seconds(0.2)


class DnsPublisher:
    """Publishes the current forwarding tables to this node's DNS server after each change."""

    def __init__(
        self, resolver: ResolverSupervisor, tables: Callable[[], ForwardingTables]
    ) -> None:
        self._resolver = resolver
        self._tables = tables
        #: The upstream nameservers of each task or container that sets its own.
        self._nameservers: dict[str, tuple[str, ...]] = {}
        self._version = 1  # incremented with each change
        self._published = 0  # the version that the DNS server has
        self._awaited = 0  # the newest version that a container waits for
        self._progress = Wakeup()

    def mark_dirty(self) -> None:
        """Schedule a publication, because the tables have changed."""
        self._version += 1
        self._progress.notify()

    def set_nameservers(self, nameservers: Mapping[str, tuple[str, ...]]) -> None:
        """Set the upstream nameservers of tasks and containers, by ID. Ignores unknown IDs."""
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
        """Wait until all changes so far are published to the DNS server."""
        target_version = self._awaited = self._version
        self._progress.notify()
        while self._published < target_version:
            await self._progress.wait()

    async def run(self) -> None:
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
                log.warning("dns-table-not-written", reason=exc.message)
                failed = True
            self._published = version  # also after a failure, so that containers can start
            self._progress.notify()
            with trio.move_on_after(PUBLISH_EVERY):
                while self._awaited <= version:
                    await self._progress.wait()

    async def _publish(self) -> None:
        tables = self._tables()
        local = [task for task in tables.tasks.values() if task.node == tables.me]
        network_ids = {attachment.network_id for task in local for attachment in task.attachments}
        listen = sorted(n.gateway for n in tables.networks.values() if n.id in network_ids)
        task_ids = {task.id for task in local}
        self._nameservers = {k: v for k, v in self._nameservers.items() if k in task_ids}
        await self._resolver.publish(tables, listen, self._nameservers)


# --- controller ---------------------------------------------------------------------------------

#: Seconds between writes and between prunes, so that a burst of changes causes only a few.
SAVE_EVERY: Final = Seconds(0.5)

#: Seconds between attempts to remove a deleted network that is still in use here.
SWEEP_EVERY: Final = Seconds(5.0)

#: Timeout in seconds for a container's forwarding rules, which normally take milliseconds.
READY_WITHIN: Final = Seconds(10.0)

#: Seconds for which a restarted daemon leaves the kernel as it is, if no leader sends records.
RECORDS_WITHIN: Final = Seconds(5.0)

#: Timeout in seconds for removing the engine's networks when the node leaves.
SWEEP_TIMEOUT: Final = Seconds(10.0)


class RecordFollower(Protocol):
    """A program that sends requests to tasks (the HTTP proxy), and so needs forwarding updates."""

    def set_tables(self, tables: ForwardingTables) -> None: ...

    async def wait_applied(self) -> None:
        """Wait until all changes so far are in effect."""

    async def wait_policies(self) -> None:
        """Wait until the network policies of all changes so far are in effect."""

    async def stop(self) -> None:
        """End for good, because the node leaves its cluster."""


class NetworkManager:
    """Applies this node's forwarding records, and sets up the networks of its containers."""

    def __init__(  # noqa: PLR0913 - one parameter for each part
        self,
        engine: Engine,
        forwarder: Forwarder,
        resolver: ResolverSupervisor,
        *,
        relay: RelaySupervisor,
        control_port: int,
        directory: Path,
        rng: Rng,
    ) -> None:
        self._control_port = control_port
        self._forwarder = forwarder
        self._resolver = resolver
        self._relay = relay
        self._dns = DnsPublisher(resolver, self._reachable_tables)
        self._bridges = BridgeManager(engine, forwarder)
        self._port_owners = PortOwnerResolver(engine, forwarder, rng=rng)
        self._file = ForwardingFile(directory)
        self._rng = rng
        self._records = ForwardingReceiver(self._file.load())
        self._has_fresh_records = trio.Event()
        forwarder.wait_for_records = self._wait_for_records
        self._session = 0
        self._halted: frozenset[str] = frozenset()
        self._out_of_service: frozenset[str] = frozenset()
        self._before_shutdown: dict[str, TaskRecord] = {}
        self._silent: frozenset[int] = frozenset()
        self._stalled: frozenset[int] = frozenset()
        self._stall_watch = StallWatch(forwarder, self._set_stalled, rng=rng)
        #: Returns why the tunnel key cannot be rotated, or "".
        self.key_problem: Callable[[], str] = str
        #: Returns the seconds since this node's last session with a leader; 0 during a session.
        self.disconnected_for: Callable[[], float] = float
        self._save_error = ""
        self._pruning = Setbacks()
        self.follower: RecordFollower | None = None
        self._routed = drain.RoutedServices()
        self._gaps = GapLimit(self._forward)
        self._version = 1  # incremented with each change that must be saved
        self._updated = Wakeup()
        self._follow_scope = trio.CancelScope()

    @property
    def tables(self) -> ForwardingTables:
        return self._records.tables

    def apply_forwarding(self, message: ForwardingUpdate) -> None:
        if self._records.apply(message):
            if message.seq == 1:  # each session counts its updates anew
                self._session += 1
            self._forward()
            self._notify_changed()
            self._has_fresh_records.set()

    async def _wait_for_records(self) -> None:
        with trio.move_on_after(RECORDS_WITHIN):
            await self._has_fresh_records.wait()

    def _forward(self) -> None:
        tables = self._reachable_tables()
        self._forwarder.set_tables(self._gaps.apply(tables))
        self._relay.set_tables(tables)
        self._routed.update(tables.services, trio.current_time())
        if self.follower is not None:
            self.follower.set_tables(tables)

    def _reachable_tables(self) -> ForwardingTables:
        tables = peer_health.avoid_silent(self._own_tables(), self._silent)
        return peer_health.avoid_stalled(tables, self._stalled)

    def _own_tables(self) -> ForwardingTables:
        tables = replace(
            self.tables, control_port=self._control_port, halted=self._halted, session=self._session
        )
        records = filter(None, map(tables.tasks.get, self._out_of_service))
        if withdrawn := {task.id: replace(task, serving=False) for task in records if task.serving}:
            return replace(tables, tasks={**tables.tasks, **withdrawn})
        return tables

    def _notify_changed(self) -> None:
        self._dns.mark_dirty()
        self._version += 1
        self._updated.notify()

    async def wait_applied(self) -> None:
        """Wait until the kernel and the follower have all forwarding updates so far."""
        await self._forwarder.wait_applied()
        if self.follower is not None:
            await self.follower.wait_applied()

    async def applied_records(self) -> tuple[Topology | None, ForwardingTables]:
        """Wait for the kernel; return the topology and the records that it forwards by."""
        await self._forwarder.wait_applied()
        plan = self._forwarder.plan
        return plan.parts.topology, plan.parts.tables

    async def wait_ready(self) -> None:
        """Wait until the kernel has all forwarding updates so far. Raises EngineUnavailable."""
        await self._ready(self._forwarder.wait_applied())

    async def _ready(self, awaitable: Coroutine[object, object, None]) -> None:
        """Await a network operation. Raises EngineUnavailable after ``READY_WITHIN`` seconds."""
        with trio.move_on_after(READY_WITHIN):
            await awaitable
            return
        if failure := self._forwarder.failure:
            raise EngineUnavailable(f"this node's network is not ready: {failure}")
        raise EngineUnavailable("this node's network is not ready; the log says why")

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep kernel, DNS and engine up to date until cancelled. Cancelling undoes nothing."""
        self._forward()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._resolver.run)
            await nursery.start(self._follow)
            task_status.started()

    async def _follow(self, *, task_status: trio.TaskStatus[None]) -> None:
        with self._follow_scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._keep_saved, self.tables)
                await nursery.start(self._forwarder.run)
                nursery.start_soon(self._port_owners.run)
                nursery.start_soon(self._stall_watch.run)
                nursery.start_soon(self._dns.run)
                nursery.start_soon(self._relay.run)
                nursery.start_soon(self._keep_pruned)
                nursery.start_soon(self._gaps.run)
                task_status.started()

    async def leave(self) -> None:
        """Remove all of this node's cluster networking. A failed step is logged and skipped.

        Updates from managers are ignored from now on, or they would restore everything.
        """
        self._follow_scope.cancel()
        if self.follower is not None:
            await self.follower.stop()
        await self._relay.stop()
        await self._resolver.stop()
        try:
            with trio.fail_after(SWEEP_TIMEOUT):
                await self._bridges.prune(dict)
        except (SwarmletError, trio.TooSlowError) as exc:
            log.warning("engine-networks-not-removed", reason=str(exc) or "the engine hangs")
        try:
            await self._forwarder.clear()
        except ForwardingFailed as exc:
            log.warning("forwarding-rules-not-removed", reason=exc.message)
        await self._file.remove()

    # --- diagnostics ----------------------------------------------------------------------------

    async def desired_plan(self) -> tuple[ForwardingPlan, str]:
        """The forwarding state that the kernel should have, and the error in applying it, or ""."""
        return await self._forwarder.desired_plan(), self._forwarder.failure

    async def faults(self) -> Faults:
        """List the faults of this node's network. That takes seconds if a helper process hangs."""
        faults = {
            **self._forwarder.faults(),
            Fault.ENGINE_RULES_GONE: self._bridges.firewall_problem(),
            Fault.TUNNEL_KEY: self.key_problem(),
            Fault.OLD_NETWORKS: self._pruning.lasting,
        }

        async def relay_problem() -> str:
            return "; ".join(await self._relay.problems())

        async def ask(fault: Fault, check: Callable[[], Awaitable[str]]) -> None:
            faults[fault] = await diagnostics.lasting_problem(check)

        async def ask_firewalls() -> None:
            faults.update(await diagnostics.firewall_faults(self._forwarder, self.tables))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask_firewalls)
            nursery.start_soon(ask, Fault.DNS_SERVER, self._resolver.problem)
            nursery.start_soon(ask, Fault.IPV6_RELAY, relay_problem)
        return faults

    async def check(self, *, fix: bool = False) -> NodeCheck:
        """Compare the kernel and DNS with the plan; with ``fix``, repair them first."""
        dns_error = await self._resolver.problem()
        if fix and dns_error:
            await self._resolver.restart()
            dns_error = await self._resolver.problem()
        report = await diagnostics.check_networking(
            self._forwarder, self._own_tables(), resolver=dns_error, fix=fix
        )
        return replace(
            report,
            problems=(
                *report.problems,
                *await self._relay.problems(fix=fix),
                *filter(
                    None, [self.key_problem(), diagnostics.session_problem(self.disconnected_for())]
                ),
            ),
            unsaved=self._save_error,
            engine=self._bridges.firewall_problem(),
            unmade=self._bridges.failed_networks(self.tables.networks),
        )

    async def connections(self, tasks: Collection[str]) -> dict[str, int]:
        """Count the open TCP connections of each of these local tasks. Raises ForwardingFailed."""
        task_by_address = {
            attachment.address: task.id
            for task in map(self.tables.tasks.get, tasks)
            if task is not None and task.node == self.tables.me
            for attachment in task.attachments
            if attachment.address
        }
        counts: Counter[str] = Counter()
        for address, connections in (await self._forwarder.connections(task_by_address)).items():
            counts[task_by_address[address]] += connections.open
        return dict(counts)

    async def refusals(self, service_id: str) -> list[RefusalCount]:
        """What the kernel has refused by a service's policy. Raises ForwardingFailed."""
        return await self._forwarder.refusals(service_id)

    # --- endpoints ------------------------------------------------------------------------------

    async def prepare(self, task: Assignment) -> list[Endpoint]:
        """Set up a task's networks on this node, and return its endpoints."""
        if not task.attachments:
            return []
        dns = task.spec.container.dns_config
        nameservers = dns.nameservers if dns is not None else ()
        return await self.prepare_endpoints(task.task_id, task.attachments, nameservers)

    async def prepare_endpoints(
        self, ident: str, attachments: Sequence[Attachment], nameservers: tuple[str, ...]
    ) -> list[Endpoint]:
        """Set up the networks of a task or container on this node, and return its endpoints.

        ``nameservers`` resolve names outside the cluster; () means those of the host. Raises
        EngineError for a permanent failure, EngineUnavailable for a temporary one.
        """
        await self.wait_ready()  # the bridge's MTU is known then, too
        endpoints = [await self._endpoint(attachment) for attachment in attachments]
        self.set_nameservers({ident: nameservers})
        await self._ready(self._dns.wait_published())
        await self._relay.wait_applied()
        await self._wait_proxy_policies(ident)
        return endpoints

    async def _wait_proxy_policies(self, ident: str) -> None:
        """Wait until the proxy has a container's addresses, and the limits of its destinations."""
        if self.follower is None or not any(s.policy for s in self.tables.services.values()):
            return
        task = self.tables.tasks.get(ident)
        service = self.tables.services.get(task.service_id) if task else None
        if service and service.policy and service.policy.destinations:
            await self._ready(self.follower.wait_policies())
        else:
            await self.follower.wait_applied()

    def set_halted(self, task_ids: frozenset[str]) -> None:
        """Set the tasks that have no process, so that connections to them are refused."""
        if task_ids != self._halted:
            self._halted = task_ids
            self._forward()

    def set_out_of_service(self, task_ids: frozenset[str]) -> None:
        """Set the local tasks that get no new clients, but keep their network."""
        if task_ids != self._out_of_service:
            self._out_of_service = task_ids
            self._forward()

    def keep_for_boot(self) -> None:
        """Freeze the saved forwarding records of local tasks, because the host shuts down.

        Saved as withdrawn, the tasks would get no clients after the boot until a leader answers.
        """
        tables = self.tables
        self._before_shutdown = {t.id: t for t in tables.tasks.values() if t.node == tables.me}

    def set_nameservers(self, nameservers: Mapping[str, tuple[str, ...]]) -> None:
        """Set the upstream nameservers of tasks and containers, by ID. Ignores unknown IDs."""
        self._dns.set_nameservers(nameservers)

    async def drain_connections(self, task: Assignment) -> None:
        """Wait until the clients of a stopping task have moved to other tasks, if they can."""
        await drain.drain_connections(
            task, tables=lambda: self.tables, count=self._forwarder.connections, routed=self._routed
        )
        addresses = [attachment.address for attachment in task.attachments if attachment.address]
        try:
            await self._forwarder.forget_closed_connections(addresses)
        except ForwardingFailed as exc:
            log.warning("closed-connections-not-deleted", task=task.name, reason=exc.message)

    # --- other nodes ----------------------------------------------------------------------------

    async def probe_peers(self, only: Collection[int] | None = None) -> peer_health.ProbeReplies:
        """Probe the node numbers in ``only``, or all nodes that are not lost."""
        return await peer_health.probe_peers(self._own_tables(), self._rng, only)

    def unreached(self) -> tuple[str, ...]:
        """The IDs of the nodes that do not answer probes."""
        return tuple(sorted(p.id for p in self.tables.peers.values() if p.number in self._silent))

    def unreached_tunnels(self) -> tuple[str, ...]:
        """The IDs of nodes whose tunnel for encrypted networks does not answer probes."""
        peers = self.tables.peers.values()
        return tuple(sorted(p.id for p in peers if peer_health.tunnel_of(p.number) in self._silent))

    def set_unreachable(self, numbers: frozenset[int]) -> bool:
        """Send no new connections to these nodes' tasks. Returns whether the set changed."""
        if numbers == self._silent:
            return False
        before = self._silent
        for number in sorted(peer.number for peer in self.tables.peers.values()):
            tunnel = peer_health.tunnel_of(number)
            if tunnel in numbers and tunnel not in before:
                consequence = "this node avoids its tasks in encrypted networks"
                log.warning("tunnel-unreachable", number=number, consequence=consequence)
            elif tunnel in before and tunnel not in numbers:
                log.info("tunnel-reachable-again", number=number)
        if silent := sorted(n for n in numbers - before if n > 0):
            consequence = "this node avoids their tasks"
            log.warning("peers-unreachable", numbers=silent, consequence=consequence)
        if answering := sorted(n for n in before - numbers if n > 0):
            log.info("peers-reachable-again", numbers=answering)
        self._silent = numbers
        self._forward()
        self._notify_changed()
        return True

    def _set_stalled(self, numbers: frozenset[int]) -> None:
        self._stalled = numbers
        self._forward()
        self._dns.mark_dirty()

    # --- the engine's networks ------------------------------------------------------------------

    async def _endpoint(self, attachment: Attachment) -> Endpoint:
        record = self.tables.networks.get(attachment.network_id)
        if record is None or not attachment.address:
            raise EngineUnavailable(
                f"network {attachment.network_id} is not known on this node yet"
            )
        if record.encrypted:
            self._require_tunnel(record)
        network = await self._bridges.ensure_local_network(record, lambda: self.tables.networks)
        return Endpoint(network, attachment.address, record.gateway, record.name)

    def _require_tunnel(self, record: NetworkRecord) -> None:
        """Raises EngineError if this node cannot encrypt, EngineUnavailable if it cannot now."""
        summary = f"this node cannot encrypt packets of network {record.name}"
        if reason := self._forwarder.tunnel_unsupported_reason():
            raise EngineError(f"{summary}: {reason}", status=503)  # another node may be able to
        if reason := self._forwarder.tunnel_problem():
            raise EngineUnavailable(f"{summary} at the moment: {reason}")

    # --- saving and pruning ---------------------------------------------------------------------

    async def _keep_saved(self, tables: ForwardingTables) -> None:
        while True:
            version = self._version
            before = tables
            tables = self.tables
            try:
                await self._file.save(self._for_boot(tables))
                self._save_error = ""
            except DiskFailed as exc:
                if has_new_policy(before, tables):
                    await self._file.mark_outdated()
                if exc.message != self._save_error:
                    log.warning("forwarding-records-not-saved", reason=exc.message)
                self._save_error = exc.message
            with trio.move_on_after(SAVE_EVERY):
                while not has_new_policy(tables, self.tables):
                    await self._updated.wait()
            with trio.move_on_after(TRY_AGAIN if self._save_error else math.inf):
                while version == self._version:
                    await self._updated.wait()

    def _for_boot(self, tables: ForwardingTables) -> ForwardingTables:
        kept = {i: task for i, task in self._before_shutdown.items() if i in tables.tasks}
        return replace(tables, tasks={**tables.tasks, **kept}) if kept else tables

    async def _keep_pruned(self) -> None:
        retry = Backoff(rng=self._rng)
        seen_version = 0
        pending = False
        last_error = ""
        pruned_for = set[str]()
        prune_at = -math.inf
        while True:
            with trio.move_on_after(SWEEP_EVERY if pending else math.inf):
                while seen_version == self._version:
                    await self._updated.wait()
            version = self._version
            try:
                # Most changes concern only tasks, so one later prune can serve many of them.
                networks = set(self.tables.networks)
                pending = True
                if networks != pruned_for or trio.current_time() >= prune_at:
                    pending = await self._bridges.prune(lambda: self.tables.networks)
                    pruned_for = networks
                    prune_at = -math.inf if pending else trio.current_time() + SWEEP_EVERY
            except SwarmletError as exc:
                if exc.message != last_error:  # the engine may be down for hours
                    log.warning("networks-not-reconciled", reason=exc.message)
                last_error = exc.message
                if not isinstance(exc, EngineUnavailable):  # then the whole node is down
                    self._pruning.failed(exc.message)
                await retry.wait()
            else:
                seen_version = version
                last_error = ""
                self._pruning.succeeded()
                retry.reset()
                await trio.sleep(SAVE_EVERY)
