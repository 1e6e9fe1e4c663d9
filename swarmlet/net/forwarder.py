"""Reconciles this node's kernel with the latest forwarding records.

One loop wakes for new records, for changes by other programs, and once a minute for a full
comparison. It polls sysctls every two seconds, because their changes are not announced. Failures
are logged and retried without limit.
"""

import contextlib
import functools
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final, TypeVar, TypeVarTuple

import trio
from msgspec.structs import replace

from swarmlet.errors import FailedPrecondition, ForwardingFailed, TunnelFailed
from swarmlet.model.diagnostics import FirewallBlock
from swarmlet.model.encryption import Encryption
from swarmlet.model.forwarding import ForwardingTables, NetworkRecord, RefusalCount
from swarmlet.model.node_faults import Fault, Faults
from swarmlet.net import encryption
from swarmlet.net.encryption import OverlayEncryption
from swarmlet.net.engine_rules import EngineRules
from swarmlet.net.kernel import (
    conntrack,
    firewall,
    iptables,
    network_policies,
    rtnetlink,
    stale_flows,
    traffic,
)
from swarmlet.net.kernel.abandoned_servers import AbandonedServers
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.conntrack import ConnectionCounts, delete_flows
from swarmlet.net.kernel.host import Kernel, KernelState
from swarmlet.net.kernel.monitor import (
    InterfaceIndexes,
    KernelChange,
    ResyncSchedule,
    watch_links,
    watch_rules,
)
from swarmlet.net.kernel.nft import Nft
from swarmlet.net.kernel.port_owners import PortOwners, Sandbox, unowned_ports
from swarmlet.net.kernel.reload_guard import GUARD_TABLE, refusals_dropped
from swarmlet.net.plan.constants import DEVICE, bridge_name
from swarmlet.net.plan.facts import BridgePort, HostNetworkFacts, LocalTunnel
from swarmlet.net.plan.links import LinkChanges, LinkState, diff_links
from swarmlet.net.plan.planner import MANY_TASKS, ForwardingPlan, build_plan, is_large
from swarmlet.net.plan.report import ObservedHost, find_drift, without_pending
from swarmlet.net.plan.routing import bridge_sysctls
from swarmlet.net.plan.ruleset import (
    BRIDGE_TABLE,
    IP_TABLE,
    IPV6_TABLE,
    SEAL_TABLE,
    NftCommand,
    ObservedTable,
    delete_script,
    diff_tables,
    expected_listing,
    parse_listing,
    replace_script,
)
from swarmlet.net.plan.services import ServicePlan
from swarmlet.net.plan.topology import Bridge, bridge_of, in_subnets, new_bridge
from swarmlet.net.plan.traffic import LOG_PROBE, PacketCounts
from swarmlet.net.repairs import Repairs
from swarmlet.runtime import log
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.pacing import compute
from swarmlet.runtime.polling import poll_until
from swarmlet.runtime.setbacks import Setbacks
from swarmlet.runtime.wakeup import Wakeup

T = TypeVar("T")
Args = TypeVarTuple("Args")

#: Seconds between checks of the sysctls, which read ten small files for each bridge.
SYSCTL_INTERVAL: Final = 2.0

#: Seconds for which a previous daemon's rules stay, until the engine identifies the containers.
OWNERS_TIMEOUT: Final = 2.0

#: The first and the longest pause in seconds before a failed step is retried.
FIRST_RETRY: Final = 0.2
LAST_RETRY: Final = 10.0

#: How many of the things that a plan leaves out are named in the list of problems.
MAX_NAMED: Final = 3


class Forwarder:
    """Keeps the kernel in line with the plan. ``directory`` stores the host's original sysctls."""

    def __init__(self, directory: Path) -> None:
        self._commands = CommandRunner()
        self._nft = Nft(self._commands)
        self._kernel = Kernel(self._commands, directory)
        self._tables = ForwardingTables()
        #: The records of the current step. Newer ones may be set while it runs.
        self._target = self._tables
        self._generation = 0
        self._applied = 0
        self._wake = Wakeup()
        self._progress = Wakeup()
        # Serialises all access to the kernel.
        self._lock = trio.Lock()
        self._plan = ForwardingPlan()
        self._facts = HostNetworkFacts()
        #: The facts that ``_plan`` was built from.
        self._plan_facts = self._facts
        self._indexes = InterfaceIndexes()
        self._resync = ResyncSchedule()
        #: The bridges and ports at the last comparison.
        self._bridges: frozenset[str] = frozenset()
        self._ports: frozenset[str] = frozenset()
        #: The bridges that were deleted under their containers. No repair brings those back.
        self._lost_bridges: frozenset[str] = frozenset()
        #: Whether the kernel is known to match ``_plan``.
        self._in_sync = False
        #: Whether the kernel accepts log rules; None until probed.
        self._can_log: bool | None = None
        self._encryption = OverlayEncryption()
        self._owners = PortOwners()
        #: Interface indexes of the ports that are already pinned.
        self._pinned_ports: frozenset[int] = frozenset()
        #: Notified when the ports or their owners change.
        self._ports_changed = Wakeup()
        self.logger = ForwardingLogger()
        self._engine_rules = EngineRules(directory)
        self._repairs = Repairs()
        self._abandoned = AbandonedServers(
            directory, self._commands, lambda: self._plan, self._progress
        )
        self._refused = Setbacks()
        self._omissions = Setbacks()
        self.seal_problem = ""
        #: The refusals that network policies counted before the tables were last replaced.
        self._refusals: network_policies.RefusalTotals = Counter()
        #: Called after each change with the services in the kernel, and the number of nodes.
        self.on_applied: Callable[[ServicePlan, int], None] = lambda _services, _nodes: None
        #: Waits for a leader's records, or until none can be expected.
        self.wait_for_records: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint

    @property
    def plan(self) -> ForwardingPlan:
        """The plan that was applied last."""
        return self._plan

    async def desired_plan(self) -> ForwardingPlan:
        """Build the plan for the latest records and the last known host facts."""
        return await self._compute(build_plan, self._tables, self._facts, self._plan)

    @property
    def may_get_ports(self) -> bool:
        """Whether a container can join one of our bridges: one exists, or a task has an address."""
        return bool(self._bridges or self._tables.tasks)

    @property
    def failure(self) -> str:
        return self.logger.failure

    @property
    def policy_problem(self) -> str:
        """Why this node may not enforce all network policies, or ""."""
        if self.failure and any(service.policy for service in self._tables.services.values()):
            return f"it cannot apply its rules: {self.failure}"
        return self.seal_problem

    @property
    def engine_has_rules(self) -> bool:
        return self._facts.engine_has_rules

    @property
    def engine_rules_gone(self) -> bool:
        return self._engine_rules.are_gone

    def faults(self) -> Faults:
        """The lasting failures of this node's packet forwarding, for the list of problems."""
        return {
            Fault.RULES_REFUSED: self._refused.lasting,
            Fault.REPAIR_FAILS: self._repairs.lasting,
            Fault.NETWORK_INCOMPLETE: self._omissions.lasting,
        }

    def set_tables(self, tables: ForwardingTables) -> None:
        """Set the cluster's nodes, networks, services and tasks that the kernel should route to."""
        if _own_identity(tables) != _own_identity(self._tables):
            # The underlay device depends on the node's address.
            self._resync.invalidate_all()
        self._tables = tables
        self._generation += 1
        self._wake.set()

    def set_tunnel(
        self, tunnel: LocalTunnel | None, private: Mapping[str, str], reason: str = ""
    ) -> None:
        """Set the WireGuard keys, or the ``reason`` for none. ``private`` is by public key."""
        self._encryption.set_keys(tunnel, private, reason)
        self._facts = self._merge_facts(self._facts)
        self._resync.invalidate_all()
        self.set_tables(self._tables)

    async def encryption_unsupported_reason(self) -> str:
        """Why this host cannot create tunnels, and how to fix that; "" if it can."""
        return await self._kernel.wireguard.unsupported_reason()

    async def handshakes(self) -> tuple[dict[int, int], dict[int, int]]:
        """Per WireGuard interface (there are two), the Unix time of each node's last handshake."""
        devices = self._plan.links.tunnels
        return await encryption.handshakes(self._kernel, self._tables.peers.values(), devices)

    def tunnel_unsupported_reason(self) -> str:
        return self._encryption.unsupported_reason()

    def tunnel_problem(self) -> str:
        return self._encryption.problem()

    def _merge_facts(self, facts: HostNetworkFacts) -> HostNetworkFacts:
        """Add what the daemon knows to ``facts``: WireGuard keys, containers, nft log support."""
        facts = replace(facts, can_log=self._can_log is not False)
        return self._owners.extend_facts(self._encryption.extend_facts(facts))

    @property
    def ports(self) -> Mapping[str, BridgePort]:
        return self._facts.ports

    async def wait_ports_changed(self) -> None:
        """Wait until a bridge port is added or removed, or is matched to its container."""
        await self._ports_changed.wait()

    async def set_port_owners(self, containers: Sequence[Sandbox]) -> None:
        """Record which container is behind each bridge port. Raises ForwardingFailed."""
        async with self._lock:
            ports = (await self._kernel.read_bridges()).ports
            numbers = await rtnetlink.namespace_ids(
                self._commands, [container.namespace for container in containers]
            )
            namespace_owners = zip(
                numbers, (container.endpoints for container in containers), strict=True
            )
            if not self._owners.register(ports, namespace_owners):
                return
            self._set_facts(self._owners.extend_facts(replace(self._facts, ports=ports)))
        self.set_tables(self._tables)

    def _set_facts(self, facts: HostNetworkFacts) -> None:
        changed = facts.ports != self._facts.ports
        self._facts = facts
        if changed:
            self._ports_changed.notify()

    async def wait_applied(self) -> None:
        """Wait until the records that were set last, or newer ones, are applied."""
        number = self._generation
        while self._applied < number:
            await self._progress.wait()
        await trio.lowlevel.checkpoint_if_cancelled()

    def bridge(self, network: NetworkRecord) -> Bridge:
        """The bridge of a network on this node. Its MTU is valid once a plan has been applied."""
        own = self._tables.own_peer
        encryption = own.encryption if own else Encryption.OFF
        return bridge_of(network, self._facts.underlay_mtu, encryption)

    async def configure_bridge(self, network: NetworkRecord) -> None:
        """Set the sysctls of a new bridge, before containers are connected to it."""
        name = self.bridge(network).name
        async with self._lock:
            observed = await self._kernel.read_state(self._tables)
            if name not in observed.bridges:
                raise FailedPrecondition(f"there is no bridge {name} on this host")
            self._indexes = observed.indexes
            if failures := self._kernel.write_sysctls(bridge_sysctls(name)):
                raise ForwardingFailed(f"bridge {name}", "; ".join(failures))
            self._bridges |= {name}
            # Rules match the bridge's MAC address.
            self._set_facts(replace(self._facts, gateways=observed.facts.gateways))
        self.set_tables(self._tables)

    async def ensure_bridge(self, network: NetworkRecord) -> bool:
        """Create a network's bridge; return False if it exists. Raises ForwardingFailed."""
        bridge = self.bridge(network)
        async with self._lock:
            if self._kernel.has_device(bridge.name):
                return False
            await self._kernel.apply(LinkChanges(ip=[*new_bridge(bridge)]))
            return True

    async def remove_bridge(self, network_id: str) -> None:
        """Remove the bridge of a network, unless it is used. Raises ForwardingFailed."""
        name = bridge_name(network_id)
        async with self._lock:
            ports = (await self._kernel.read_bridges()).ports
            if all(port.bridge != name for port in ports.values()):
                await self._kernel.finish(LinkChanges(removals=[f"link del {name}"]))

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Reconcile the kernel with the records until cancelled. The kernel state then stays."""
        is_own_pid = self._commands.is_own
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(
                self._run_watch,
                functools.partial(
                    watch_links,
                    self._on_foreign_change,
                    is_own_pid=is_own_pid,
                    port=self._commands.port,
                    indexes=lambda: self._indexes,
                ),
            )
            nursery.start_soon(
                self._run_watch,
                functools.partial(watch_rules, self._on_foreign_change, is_own_pid=is_own_pid),
            )
            nursery.start_soon(self._watch_sysctls)
            for servers in self._abandoned.load():
                nursery.start_soon(self._abandoned.reset, servers)
            await self._read_initial_facts()
            task_status.started()
            await self._await_owners()
            if self._kernel.has_device(DEVICE):
                # An earlier daemon may have applied records that it had not saved yet. With the
                # saved ones, a service that has just begun to serve would refuse its clients.
                await self.wait_for_records()
            await self._loop()

    async def _read_initial_facts(self) -> None:
        """Read the host facts early, so that the first bridge gets the right MTU."""
        if self._tables.me:
            with contextlib.suppress(ForwardingFailed):
                async with self._lock:
                    observed = await self._kernel.read_state(self._tables)
                    self._set_facts(self._merge_facts(observed.facts))
                    self._indexes = observed.indexes

    async def _await_owners(self) -> None:
        """Wait until each bridge port's container is known: the anti-spoofing rules need that."""
        with trio.move_on_after(OWNERS_TIMEOUT):
            while unowned_ports(self.ports):
                await self.wait_ports_changed()

    async def observe(self) -> tuple[ForwardingPlan, ObservedHost]:
        """The plan for the latest records, and the observed state of the host."""
        async with self._lock:
            observed = await self._kernel.read_state(self._tables)
            facts = self._merge_facts(observed.facts)
            desired = await self._compute(build_plan, self._tables, facts, self._plan)
            sysctls = self._kernel.read_sysctls(desired.links.sysctls)
            links = replace(observed.links, sysctls=sysctls)
            return desired, ObservedHost(links, await self._listings(desired), observed.bridges)

    async def find_drift(self) -> list[str]:
        """Describe each difference between the host and the plan, without repairing it."""
        return await self._compute(find_drift, *await self.observe())

    async def firewall_blocks(self) -> tuple[tuple[FirewallBlock, ...], tuple[str, ...]]:
        """Other programs' chains that block packets this node needs, and chains that might."""
        samples = firewall.required_packets(
            data_port=self._tables.data_port,
            control_port=self._tables.control_port,
            underlay=self._facts.underlay,
            encrypted=bool((await self.desired_plan()).links.tunnels),
        )
        return await firewall.find_firewall_blocks(self._nft, samples)

    async def repair(self) -> None:
        """Compare the whole kernel state with the plan now, and repair it."""
        self._resync.invalidate_all()
        self.set_tables(self._tables)
        await self.wait_applied()

    async def connections(self, addresses: Collection[str]) -> dict[str, ConnectionCounts]:
        """The TCP connections to tasks of this node, by address. Raises ForwardingFailed."""
        return await conntrack.count_connections(self._commands, addresses)

    async def forget_closed_connections(self, addresses: Collection[str]) -> None:
        """Stop tracking the closed connections to tasks of this node. Raises ForwardingFailed."""
        await stale_flows.forget_closed(self._commands, addresses)

    async def counters(self) -> dict[str, PacketCounts]:
        """The connection and packet counters by task address. Raises ForwardingFailed."""
        return await traffic.read_counters(self._commands)

    async def refusals(self, service_id: str) -> list[RefusalCount]:
        """What a service's network policy has refused on this node. Raises ForwardingFailed."""
        async with self._lock:
            if self._plan.policies is None:
                return []
            totals = await network_policies.read_totals(self._nft, self._plan, self._refusals)
            return network_policies.of_service(totals, self._plan, service_id)

    async def watch_held_packets(
        self, notify: Callable[[str, str], None], on_listening: Callable[[], None]
    ) -> None:
        """Report each client that waits for a service scaled to zero. Raises ForwardingFailed."""

        async def after_change(service_id: str, client: str) -> None:
            async with self._lock:  # a new rule can log before ``on_applied`` is called
                notify(service_id, client)

        async with self._lock:
            failure = await self._probe_log()
        if failure:
            raise failure
        await traffic.watch_held_packets(after_change, on_listening)

    async def watch_new_connections(self, notify: Callable[[str], None]) -> None:
        """Report tasks of other nodes that get new connections. Raises ForwardingFailed."""
        async with self._lock:
            failure = await self._probe_log()
        if failure:
            raise failure
        await traffic.watch_new_connections(notify)

    async def _probe_log(self) -> ForwardingFailed | None:
        """Test whether the kernel accepts log rules, and replan. Returns the error, if any."""
        failure = None
        try:
            await self._nft.run(LOG_PROBE)
        except ForwardingFailed as exc:
            failure = exc
        self._can_log = failure is None
        if self._can_log != self._facts.can_log:
            self._facts = self._merge_facts(self._facts)
            self.set_tables(self._tables)
        return failure

    async def clear(self) -> None:
        """Remove all our kernel state and restore the host's sysctls, when the node leaves.

        The engine's networks stay. Every step is tried, and may be repeated. Raises
        ForwardingFailed.
        """
        async with self._lock:
            subnets = [network.subnet for network in self._tables.networks.values()]
            self._tables = self._target = ForwardingTables()
            self._plan, self._in_sync = ForwardingPlan(), False
            self._indexes = InterfaceIndexes()
            self._engine_rules.forget()
            failures: list[str] = []
            tables = (IP_TABLE, BRIDGE_TABLE, IPV6_TABLE, SEAL_TABLE, GUARD_TABLE)
            for step in (
                functools.partial(network_policies.unseal, self._commands, self.ports),
                functools.partial(self._nft.run, delete_script(tables)),
                self._remove_links,
                # Redirected flows are useless without our rules.
                functools.partial(
                    delete_flows,
                    self._commands,
                    lambda flow: flow.redirected and in_subnets(flow.reply_address, subnets),
                ),
                self._kernel.restore_sysctls,
                self._abandoned.forget,
            ):
                try:
                    await step()
                except ForwardingFailed as exc:
                    failures.append(exc.message)
            if failures:
                raise ForwardingFailed("clearing", "; ".join(failures))

    async def _remove_links(self) -> None:
        """Remove our devices, routes, policy rules and iptables rules."""
        observed = await self._kernel.read_state(ForwardingTables())
        changes = await compute(
            lambda: diff_links(observed.links, LinkState()),
            is_long=len(observed.links.routes) > MANY_TASKS,
        )
        await self._kernel.finish(changes)

    async def _run_watch(self, watch: Callable[[], Awaitable[None]]) -> None:
        """Run a netlink watch, and restart it when it fails."""
        while True:
            try:
                await watch()
            except (OSError, LookupError, ValueError) as exc:
                log.warning("netlink-watch-failed", reason=repr(exc))
            await trio.sleep(LAST_RETRY)

    async def _watch_sysctls(self) -> None:
        while True:
            await poll_until(
                lambda: self._lock.locked() or self._sysctls_differ(), period=SYSCTL_INTERVAL
            )
            async with self._lock:
                if self._sysctls_differ():
                    self._on_foreign_change(KernelChange.LINKS)

    def _sysctls_differ(self) -> bool:
        desired = self._plan.links.sysctls
        return self._in_sync and (
            not self._kernel.read_sysctls(desired).items() <= desired.items()
            or self._kernel.bridge_nf() != self._facts.bridge_nf
        )

    async def _loop(self) -> None:
        backoff = Backoff(FIRST_RETRY, LAST_RETRY)
        while True:
            await self._wait()
            async with self._lock:
                number, tables = self._generation, self._tables
                if not tables.me:
                    self._mark_applied(number)
                    continue
                try:
                    await self._step(tables)
                except ForwardingFailed as exc:
                    self.logger.log_failure(exc)
                    if not isinstance(exc, TunnelFailed):  # the next plan names it as a problem
                        self._refused.failed(exc.message)
                    if self._can_log is None:  # the kernel may have refused a log rule
                        await self._probe_log()
                else:
                    self.logger.failure = ""
                    self._refused.succeeded()
                    backoff.reset()
                    self._mark_applied(number)
                    continue
            # The kernel is between two plans, so the next step compares everything.
            await trio.sleep(FIRST_RETRY)
            await self._wake.wait_until(trio.current_time() + backoff.delay() - FIRST_RETRY)
            self._wake.set()

    async def _wait(self) -> None:
        """Wait for new records, a foreign change, or the next periodic comparison."""
        deadline = min(self._resync.next_resync, self._next_retry())
        await self._wake.wait_until(max(deadline, 0.0) if self._tables.me else math.inf)
        self._wake.clear()

    def _next_retry(self) -> float:
        """When the next full comparison is due, to retry tunnels or to verify a repair."""
        return min(self._encryption.retry_at, self._repairs.verify_at)

    async def _step(self, tables: ForwardingTables) -> None:
        """Apply these records, with a comparison of the kernel state if one is due."""
        self._target = tables
        was_in_sync, self._in_sync = self._in_sync, False
        now = trio.current_time()
        to_check = self._resync.due(now, full=not was_in_sync or now >= self._next_retry())
        if to_check:
            self._resync.begin_resync(now, to_check)
            if to_check != KernelChange.PORTS or not await self._update_ports():
                await self._check(tables, to_check, in_sync=was_in_sync)
                return
        facts = self._facts
        if tables is self._plan.tables and facts is self._plan_facts:
            self._in_sync = was_in_sync
            return
        new = await self._compute(build_plan, tables, facts, self._plan)
        changes = await self._compute(diff_links, self._plan.links, new.links)
        commands = await self._compute(diff_tables, self._plan.rules, new.rules)
        await self._apply(new, facts, changes, commands, full_reload=False)

    async def _compute(self, function: Callable[[*Args], T], *args: *Args) -> T:
        """Call a pure function whose time grows with the number of tasks."""
        is_long = is_large(self._tables, self._target, self._plan.tables)
        return await compute(lambda: function(*args), is_long=is_long)

    async def _update_ports(self) -> bool:
        """Read added and removed bridge ports. Returns False if more may have changed."""
        if iptables.has_legacy_tables():  # an engine may add rules for each container
            return False
        bridges = await self._kernel.read_bridges()
        hairpin = self._plan.links.hairpin.intersection(bridges.ports)
        if bridges.gateways != self._facts.gateways or not hairpin <= bridges.hairpin:
            return False
        self._owners.retain(bridges.ports)
        self._set_facts(self._owners.extend_facts(replace(self._facts, ports=bridges.ports)))
        self._ports = frozenset(bridges.ports)
        return True

    async def _check(
        self, tables: ForwardingTables, to_check: KernelChange, *, in_sync: bool
    ) -> None:
        """Read the host's state, and repair every difference from the plan."""
        old = self._plan
        desired = await self._compute(build_plan, tables, self._facts, old)
        observed = await self._kernel.read_state(tables, desired.links.sysctls)
        self._engine_rules.observe(are_present=observed.facts.engine_has_rules)
        self._note_lost_bridges(desired, observed.bridges)
        self._owners.retain(observed.facts.ports)
        self._set_facts(facts := self._merge_facts(observed.facts))
        self._indexes = observed.indexes
        new = await self._compute(build_plan, tables, facts, desired)
        listings = await self._listings(new) if KernelChange.RULES in to_check else None
        if in_sync:
            await self._report(old, observed, listings)
        else:
            self._repairs.verify_soon()
        changes = await self._compute(diff_links, observed.links, new.links)
        may_have_flows = bool(old.tables.tasks or tables.tasks or new.limits)
        full_reload = not in_sync or (listings is not None and may_have_flows)
        if listings is None:
            commands = await self._compute(diff_tables, old.rules, new.rules)
        else:
            commands = [] if listings == await self._compute(_expected_rules, new) else None
        await self._apply(new, facts, changes, commands, full_reload=full_reload)
        self._bridges, self._ports = observed.bridges, frozenset(observed.facts.ports)

    def _note_lost_bridges(self, plan: ForwardingPlan, present: frozenset[str]) -> None:
        used = {port.bridge for port in self._facts.ports.values()}
        planned = {bridge.name for bridge in plan.bridges.values()}
        self._lost_bridges = ((self._lost_bridges | used) & planned) - present

    def _note_omissions(self, plan: ForwardingPlan) -> None:
        lost = (
            f"bridge {name} was deleted under its containers, so restart the engine"
            for name in sorted(self._lost_bridges)
        )
        if omissions := [*lost, *plan.problems]:
            self._omissions.failed("; ".join(omissions[:MAX_NAMED]))
        else:
            self._omissions.succeeded()

    async def _apply(
        self,
        new: ForwardingPlan,
        facts: HostNetworkFacts,
        changes: LinkChanges,
        commands: list[NftCommand] | None,
        *,
        full_reload: bool,
    ) -> None:
        """Change the kernel to a plan of these ``facts``. None for commands replaces the rules."""
        await self._encryption.ensure_tunnels(self._kernel, changes, planned=facts)
        await self._kernel.apply(changes)
        try:
            if commands:
                await self._nft.apply(commands)
        except ForwardingFailed:  # another program changed our tables
            commands = None
        if commands is None:
            await self._replace_rules(new)
            # While the rules were wrong, any container could have forged addresses.
            self._pinned_ports, full_reload = frozenset(), True
        await self._end_flows(new, full_reload=full_reload)
        await self._repair_neighbours()
        await self._kernel.finish(changes)
        sealed = None if self.seal_problem else self._plan
        self.seal_problem = await network_policies.seal(self._commands, sealed, new)
        self._plan, self._plan_facts, self._in_sync = new, facts, True
        self.logger.log_skipped(new.problems)
        self._note_omissions(new)

    async def _replace_rules(self, new: ForwardingPlan) -> None:
        totals = self._refusals
        # After a start, the kernel has the counts of the previous daemon, as in an upgrade.
        counting = self._plan if self._plan.rules else new
        if counting.policies:
            with contextlib.suppress(ForwardingFailed):
                totals = await network_policies.read_totals(self._nft, counting, totals)
        script = await self._compute(replace_script, new.rules)
        if not new.policies and (self._plan.policies or not self._plan.rules):
            await network_policies.unseal(self._commands, self.ports)
        async with refusals_dropped(self._nft):
            await self._nft.run(delete_script([IPV6_TABLE, SEAL_TABLE]) + script)
        self._refusals = totals

    async def _end_flows(self, new: ForwardingPlan, *, full_reload: bool) -> None:
        """Delete conntrack flows to removed backends. After a ``full_reload``, check all flows."""
        await stale_flows.redirect_attempts(self._commands, self._plan, new)
        waiting, abandoned = await stale_flows.end_lost_connections(self._commands, self._plan, new)
        for servers in abandoned:
            self._nursery.start_soon(self._abandoned.reset, servers)
        if idle := await stale_flows.ends_in_doubt(self._commands, self._plan, new):
            self._nursery.start_soon(stale_flows.probe_while_tasks_start, self._commands, idle)
        if full_reload or new.limits != self._plan.limits:
            await stale_flows.flush_stale_flows(self._commands, self._nft, new)
        else:
            await stale_flows.flush_changed_flows(
                self._commands, self._nft, old=self._plan, new=new, bridge_nf=self._facts.bridge_nf
            )
        await stale_flows.probe_clients(self._commands, waiting)
        if ends := await network_policies.concerned_ends(self._commands, self._plan, new):
            self._nursery.start_soon(network_policies.end_forbidden, self._commands, ends)

    async def _repair_neighbours(self) -> None:
        """Replace learned ARP and MAC entries of bridge ports whose container is now known."""
        ports = {name: port for name, port in self._facts.ports.items() if port.owner}
        await self._kernel.pin_port_owners(
            {n: p for n, p in ports.items() if p.number not in self._pinned_ports}
        )
        self._pinned_ports = frozenset(port.number for port in ports.values())

    async def _listings(self, desired: ForwardingPlan) -> dict[str, ObservedTable]:
        listings: dict[str, ObservedTable] = {}
        for key, table in desired.rules.items():
            listing = await self._nft.list_json(f"table {table.ref}")
            if listing is not None:
                listings[key] = await self._compute(parse_listing, listing, table)
        return listings

    async def _report(
        self, old: ForwardingPlan, observed: KernelState, listings: dict[str, ObservedTable] | None
    ) -> None:
        """Log what other programs changed: the kernel's differences from the last applied plan."""
        rules = await self._compute(_expected_rules, old) if listings is None else listings
        baseline = without_pending(old, self._bridges, self._ports & observed.facts.ports.keys())
        host = ObservedHost(observed.links, rules, observed.bridges)
        differences = await self._compute(find_drift, baseline, host)
        self.logger.log_repairs(differences)
        self._repairs.compared(differences, is_complete=listings is not None)

    def _mark_applied(self, number: int) -> None:
        self._applied = number
        self.on_applied(self._plan.parts.whole, len(self._plan.tables.peers))
        self._progress.notify()

    def _on_foreign_change(self, changed: KernelChange) -> None:
        """Schedule a comparison after another program has changed the kernel."""
        if self._resync.invalidate(changed, trio.current_time()):
            self._wake.set()


def _own_identity(tables: ForwardingTables) -> tuple[int, str]:
    return tables.me, own.addr if (own := tables.own_peer) else ""


def _expected_rules(desired: ForwardingPlan) -> dict[str, ObservedTable]:
    return {key: expected_listing(table) for key, table in desired.rules.items()}


# --- the log -------------------------------------------------------------------------------------


#: The limit of differences logged for one comparison; a flushed table has thousands.
MAX_LOGGED: Final = 20


class ForwardingLogger:
    """Logs and counts repairs and failures. ``failure`` is the current error, or ""."""

    def __init__(self) -> None:
        self.repairs = self.failures = 0
        self.failure = ""
        self._problems: frozenset[str] = frozenset()

    def log_repairs(self, differences: Sequence[str]) -> None:
        self.repairs += len(differences)
        for difference in differences[:MAX_LOGGED]:
            log.warning("forwarding-repaired", difference=difference)
        if len(differences) > MAX_LOGGED:
            log.warning("forwarding-repaired", more=len(differences) - MAX_LOGGED)

    def log_skipped(self, problems: Iterable[str]) -> None:
        """Warn once of each invalid or conflicting record that forwarding ignores."""
        current = frozenset(problems)
        for problem in sorted(current - self._problems)[:MAX_LOGGED]:
            log.warning("forwarding-record-skipped", problem=problem)
        self._problems = current

    def log_failure(self, exc: ForwardingFailed) -> None:
        """Count a failure, and log it unless it repeats the last one."""
        self.failures += 1
        if exc.message != self.failure:
            log.error("forwarding-failed", reason=exc.message)
        self.failure = exc.message
