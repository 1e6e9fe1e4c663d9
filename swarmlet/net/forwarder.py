"""Reconciles this node's kernel with the latest forwarding records.

One loop wakes for new records, for changes by other programs, and once a minute for a full
comparison. It polls sysctls every two seconds, because their changes are not announced. Failures
are logged and retried without limit.
"""

import contextlib
import functools
import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Final, TypeVar, TypeVarTuple

import msgspec
import structlog
import trio
from msgspec.structs import replace

from swarmlet.errors import FailedPrecondition, ForwardingFailed
from swarmlet.model.diagnostics import FirewallBlock
from swarmlet.model.encryption import Encryption
from swarmlet.model.forwarding import ForwardingTables, NetworkRecord
from swarmlet.net import encryption
from swarmlet.net.encryption import OverlayEncryption
from swarmlet.net.forwarder_log import ForwardingLogger
from swarmlet.net.kernel import conntrack, firewall, iptables, rtnetlink, stale_flows, traffic
from swarmlet.net.kernel.commands import CommandRunner
from swarmlet.net.kernel.conntrack import ConnectionCounts, delete_flows
from swarmlet.net.kernel.firewall import required_packets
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
from swarmlet.net.plan.constants import ENGINE_CHAIN, bridge_name
from swarmlet.net.plan.facts import BridgePort, HostNetworkFacts, LocalTunnel
from swarmlet.net.plan.links import LinkChanges, LinkState, diff_links
from swarmlet.net.plan.planner import MANY_TASKS, ForwardingPlan, build_plan, is_large
from swarmlet.net.plan.report import ObservedHost, find_drift, without_pending
from swarmlet.net.plan.routing import bridge_sysctls
from swarmlet.net.plan.ruleset import (
    BRIDGE_TABLE,
    IP_TABLE,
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
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.pacing import compute
from swarmlet.runtime.polling import poll_until
from swarmlet.runtime.wakeup import Wakeup

log = structlog.get_logger()

T = TypeVar("T")
Args = TypeVarTuple("Args")

#: Seconds between two looks at the settings: ten small files for each bridge.
SYSCTL_INTERVAL: Final = 2.0

#: Seconds that what an earlier life left is kept as it is when there are containers already, until
#: somebody says who they are. An engine that hangs is not waited for longer.
OWNERS_WITHIN: Final = 2.0

#: Seconds before what failed is tried again; doubled each time.
FIRST_RETRY: Final = 0.2
LAST_RETRY: Final = 10.0


class ForwarderStatistics(msgspec.Struct, frozen=True):
    """What the forwarder did so far. ``failure`` is why the kernel lags behind now, or ""."""

    given: int
    applied: int
    looks: int
    repairs: int
    failures: int
    failure: str


class Forwarder:
    """The node's forwarding. ``directory`` keeps what must be put back when the node leaves."""

    def __init__(self, directory: Path) -> None:
        self._commands = CommandRunner()
        self._nft = Nft(self._commands)
        self._kernel = Kernel(self._commands, directory)
        self._tables = ForwardingTables()
        #: Those of the current step: newer ones may be set while it runs.
        self._target = self._tables
        self._generation = 0
        self._applied = 0
        self._wake = Wakeup()
        self._progress = Wakeup()
        # One thing at a time: the loop, and who clears.
        self._lock = trio.Lock()
        self._plan = ForwardingPlan()
        self._facts = HostNetworkFacts()
        #: By which ``_plan`` was made.
        self._planned_by = self._facts
        self._indexes = InterfaceIndexes()
        self._resync = ResyncSchedule()
        #: Bridges and ports that were there when the kernel was last put in order.
        self._bridges: frozenset[str] = frozenset()
        self._ports: frozenset[str] = frozenset()
        #: Whether what the kernel holds is known to be ``_plan``.
        self._in_sync = False
        #: Whether the kernel accepts rules that log; None until it was asked.
        self._can_log: bool | None = None
        self._encryption = OverlayEncryption()
        self._owners = PortOwners()
        #: Interfaces of ports whose owner gets what is its.
        self._repaired_ports: frozenset[int] = frozenset()
        #: Other ports, or other owners, than before.
        self._ports_changed = Wakeup()
        self._journal = ForwardingLogger()
        #: Called after each change with the services in the kernel, and the number of nodes.
        self.on_applied: Callable[[ServicePlan, int], None] = lambda _services, _nodes: None

    @property
    def plan(self) -> ForwardingPlan:
        """What was applied last."""
        return self._plan

    async def desired_plan(self) -> ForwardingPlan:
        """What the records of now want, by what the host was when it was last looked at."""
        return await self._compute(build_plan, self._tables, self._facts, self._plan)

    @property
    def failure(self) -> str:
        """Why the kernel lags behind what was given, or nothing."""
        return self._journal.failure

    @property
    def engine_has_rules(self) -> bool:
        """Whether the engine's own firewall rules are there."""
        return self._facts.accept_chain == ENGINE_CHAIN

    @property
    def engine_rules_gone(self) -> bool:
        """Whether the engine's own firewall rules were there and are no more."""
        return self._journal.engine_rules_gone

    def statistics(self) -> ForwarderStatistics:
        """Counters, and whether the kernel has what was given."""
        return ForwarderStatistics(
            self._generation,
            self._applied,
            self._resync.resyncs,
            self._journal.repairs,
            self._journal.failures,
            self._journal.failure,
        )

    def set_tables(self, tables: ForwardingTables) -> None:
        """Forward by these from now on.

        Records that do not say who this node is change nothing: they come when it is known.
        """
        if _own_identity(tables) != _own_identity(self._tables):
            # What is read from the machine depends on it: which device is the underlay.
            self._resync.invalidate_all()
        self._tables = tables
        self._generation += 1
        self._wake.set()

    def set_tunnel(
        self, tunnel: LocalTunnel | None, private: Mapping[str, str], reason: str = ""
    ) -> None:
        """Encrypt with these keys from now on, ``private`` ones by public ones; or say why not."""
        self._encryption.set_keys(tunnel, private, reason)
        self._facts = self._merge_facts(self._facts)
        self._resync.invalidate_all()
        self.set_tables(self._tables)

    async def encryption_unsupported_reason(self) -> str:
        """Why this host can have no tunnels, and what to do about it; or nothing."""
        return await self._kernel.wireguard.unsupported_reason()

    async def handshakes(self) -> tuple[dict[int, int], dict[int, int]]:
        """When tunnels of each lane last agreed on session keys, by node, in seconds (epoch)."""
        devices = self._plan.links.tunnels
        return await encryption.handshakes(self._kernel, self._tables.peers.values(), devices)

    def tunnel_unsupported_reason(self) -> str:
        """Why this node will never exchange packets of encrypted networks as it is, or nothing."""
        return self._encryption.unsupported_reason()

    def tunnel_problem(self) -> str:
        """Why this node exchanges no packets of encrypted networks now, or nothing."""
        return self._encryption.problem()

    def _merge_facts(self, facts: HostNetworkFacts) -> HostNetworkFacts:
        """What was read from the machine, with what was told."""
        facts = replace(facts, can_log=self._can_log is not False)
        return self._owners.extend_facts(self._encryption.extend_facts(facts))

    @property
    def ports(self) -> Mapping[str, BridgePort]:
        """The ports of our bridges, by name, when they were last looked at."""
        return self._facts.ports

    async def wait_ports_changed(self) -> None:
        """Return when other ports are found than before, or owners of some become known."""
        await self._ports_changed.wait()

    async def set_port_owners(self, containers: Sequence[Sandbox]) -> None:
        """Take in who is plugged in now. Raises ForwardingFailed."""
        async with self._lock:
            ports = (await self._kernel.read_bridges()).ports
            numbers = await rtnetlink.namespace_ids(
                self._commands, [guest.namespace for guest in containers]
            )
            namespace_owners = zip(numbers, (guest.endpoints for guest in containers), strict=True)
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
        """Return once the kernel forwards by what was set last, or by something newer."""
        number = self._generation
        while self._applied < number:
            await self._progress.wait()
        await trio.lowlevel.checkpoint_if_cancelled()

    def bridge(self, network: NetworkRecord) -> Bridge:
        """The bridge of a network on this node. Its MTU is right once something is applied."""
        own = self._tables.own_peer
        encryption = own.encryption if own else Encryption.OFF
        return bridge_of(network, self._facts.underlay_mtu, encryption)

    async def configure_bridge(self, network: NetworkRecord) -> None:
        """Set up a bridge that was just made, before containers are plugged into it."""
        name = self.bridge(network).name
        async with self._lock:
            observed = await self._kernel.read_state(self._tables)
            if name not in observed.bridges:
                raise FailedPrecondition(f"there is no bridge {name} on this host")
            self._indexes = observed.indexes
            if failures := self._kernel.write_sysctls(bridge_sysctls(name)):
                raise ForwardingFailed(f"bridge {name}", "; ".join(failures))
            self._bridges |= {name}
            # Rules name its hardware address.
            self._set_facts(replace(self._facts, gateways=observed.facts.gateways))
        self.set_tables(self._tables)

    async def ensure_bridge(self, network: NetworkRecord) -> bool:
        """Make the bridge of a network if there is none; says whether. Raises ForwardingFailed."""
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
        """Keep the kernel as the records want it, until cancelled; then it still is."""
        is_own_pid = self._commands.is_own
        async with trio.open_nursery() as nursery:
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
            await self._read_initial_facts()
            task_status.started()
            await self._await_owners()
            await self._loop()

    async def _read_initial_facts(self) -> None:
        """Know the underlay's MTU before anybody asks for a bridge, if it can be known."""
        if self._tables.me:
            with contextlib.suppress(ForwardingFailed):
                async with self._lock:
                    observed = await self._kernel.read_state(self._tables)
                    self._set_facts(self._merge_facts(observed.facts))
                    self._indexes = observed.indexes

    async def _await_owners(self) -> None:
        """Without them the rules would be laxer than those that are there."""
        with trio.move_on_after(OWNERS_WITHIN):
            while unowned_ports(self.ports):
                await self.wait_ports_changed()

    async def observe(self) -> tuple[ForwardingPlan, ObservedHost]:
        """The plan as the records are now, and what the host holds instead."""
        async with self._lock:
            observed = await self._kernel.read_state(self._tables)
            facts = self._merge_facts(observed.facts)
            desired = await self._compute(build_plan, self._tables, facts, self._plan)
            sysctls = self._kernel.read_sysctls(desired.links.sysctls)
            links = replace(observed.links, sysctls=sysctls)
            return desired, ObservedHost(links, await self._listings(desired), observed.bridges)

    async def find_drift(self) -> list[str]:
        """Each thing in which the host is not as the records want it; it is only looked at."""
        return await self._compute(find_drift, *await self.observe())

    async def firewall_blocks(self) -> tuple[tuple[FirewallBlock, ...], tuple[str, ...]]:
        """Chains of other programs that refuse what this node needs, and who may do so."""
        samples = required_packets(
            data_port=self._tables.data_port,
            control_port=self._tables.control_port,
            underlay=self._facts.underlay,
            encrypted=bool((await self.desired_plan()).links.tunnels),
        )
        return await firewall.find_firewall_blocks(self._nft, samples)

    async def repair(self) -> None:
        """Look at everything now, and repair it."""
        self._resync.invalidate_all()
        self.set_tables(self._tables)
        await self.wait_applied()

    async def connections(self, addresses: Collection[str]) -> dict[str, ConnectionCounts]:
        """The TCP connections to tasks of this node, by address. Raises ForwardingFailed."""
        return await conntrack.count_connections(self._commands, addresses)

    async def counters(self) -> dict[str, PacketCounts]:
        """The counters of each metered address. Raises ForwardingFailed."""
        return await traffic.read_counters(self._commands)

    async def watch_held_packets(
        self, notify: Callable[[str, str], None], on_listening: Callable[[], None]
    ) -> None:
        """Pass on the service and the client of held packets. Raises ForwardingFailed."""

        async def after_change(service_id: str, client: str) -> None:
            async with self._lock:  # a new rule logs before ``on_applied`` tells of it
                notify(service_id, client)

        async with self._lock:
            failure = await self._probe_log()
        if failure:
            raise failure
        await traffic.watch_held_packets(after_change, on_listening)

    async def _probe_log(self) -> ForwardingFailed | None:
        """Find out whether rules may log, and plan accordingly. Returns the kernel's refusal."""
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
        """Take everything away and put the host's own settings back: the node leaves.

        The engine's networks are for their owner to remove. All of it is tried; raises
        ForwardingFailed when something stays. It may be called again.
        """
        async with self._lock:
            subnets = [network.subnet for network in self._tables.networks.values()]
            self._tables = self._target = ForwardingTables()
            self._plan, self._in_sync = ForwardingPlan(), False
            self._indexes = InterfaceIndexes()
            failures: list[str] = []
            for step in (
                functools.partial(self._nft.run, delete_script((IP_TABLE, BRIDGE_TABLE))),
                self._unlink,
                # Without our rules they lead nowhere.
                functools.partial(
                    delete_flows,
                    self._commands,
                    lambda flow: flow.redirected and in_subnets(flow.reply_address, subnets),
                ),
                self._kernel.restore_sysctls,
            ):
                try:
                    await step()
                except ForwardingFailed as exc:
                    failures.append(exc.message)
            if failures:
                raise ForwardingFailed("clearing", "; ".join(failures))

    async def _unlink(self) -> None:
        """Remove all that is ours beside the tables."""
        observed = await self._kernel.read_state(ForwardingTables())
        todo = await compute(
            lambda: diff_links(observed.links, LinkState()),
            is_long=len(observed.links.routes) > MANY_TASKS,
        )
        await self._kernel.finish(todo)

    async def _run_watch(self, watch: Callable[[], Awaitable[None]]) -> None:
        """Listen for ever; without it, foreign changes wait for the next minute's look."""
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
                    self._journal.log_failure(exc)
                    if self._can_log is None and any(s.on_demand for s in tables.services.values()):
                        await self._probe_log()
                else:
                    self._journal.failure = ""
                    backoff.reset()
                    self._mark_applied(number)
                    continue
            # The kernel holds something between two plans: only a look can tell what.
            await trio.sleep(FIRST_RETRY)
            await self._wake.wait_until(trio.current_time() + backoff.delay() - FIRST_RETRY)
            self._wake.set()

    async def _wait(self) -> None:
        """Until there is something to do."""
        deadline = min(self._resync.next_resync, self._encryption.retry_at)
        await self._wake.wait_until(max(deadline, 0.0) if self._tables.me else math.inf)
        self._wake.clear()

    async def _step(self, tables: ForwardingTables) -> None:
        """Make the kernel what these records want."""
        self._target = tables
        was_in_sync, self._in_sync = self._in_sync, False
        now = trio.current_time()
        to_check = self._resync.due(now, full=not was_in_sync or now >= self._encryption.retry_at)
        if to_check:
            self._resync.begin_resync(now, to_check)
            if to_check != KernelChange.PORTS or not await self._update_ports():
                await self._check(tables, to_check, in_sync=was_in_sync)
                return
        facts = self._facts
        if tables is self._plan.tables and facts is self._planned_by:
            self._in_sync = was_in_sync
            return
        await self._advance(await self._compute(build_plan, tables, facts, self._plan), facts)
        self._planned_by = facts

    async def _compute(self, function: Callable[[*Args], T], *args: *Args) -> T:
        """Call a pure function whose time grows with the number of tasks."""
        is_long = is_large(self._tables, self._target, self._plan.tables)
        return await compute(lambda: function(*args), is_long=is_long)

    async def _update_ports(self) -> bool:
        """Take in ports that came or went. Returns False if more may have changed."""
        if iptables.has_legacy_tables():  # an engine may add rules for each container
            return False
        found = await self._kernel.read_bridges()
        hairpin = self._plan.links.hairpin.intersection(found.ports)
        if found.gateways != self._facts.gateways or not hairpin <= found.hairpin:
            return False
        self._owners.retain(found.ports)
        self._set_facts(self._owners.extend_facts(replace(self._facts, ports=found.ports)))
        self._ports = frozenset(found.ports)
        return True

    async def _advance(self, new: ForwardingPlan, facts: HostNetworkFacts) -> None:
        """From the plan that the kernel holds to a new one, which was made by these facts."""
        todo = await self._compute(diff_links, self._plan.links, new.links)
        commands = await self._compute(diff_tables, self._plan.rules, new.rules)
        await self._encryption.ensure_tunnels(self._kernel, todo, planned=facts)
        await self._kernel.apply(todo)
        full_reload = commands is None
        if commands is None:
            await self._replace_rules(new)
        elif commands:
            try:
                await self._nft.apply(commands)
            except ForwardingFailed:  # another program changed our tables
                await self._replace_rules(new)
                self._repaired_ports, full_reload = frozenset(), True
        await self._end_flows(new, full_reload=full_reload)
        await self._repair_neighbours()
        await self._kernel.finish(todo)
        self._plan, self._in_sync = new, True
        self._journal.log_skipped(new.problems)

    async def _check(
        self, tables: ForwardingTables, to_check: KernelChange, *, in_sync: bool
    ) -> None:
        """Look at the host, and make it as planned, whatever it is now."""
        old = self._plan
        desired = await self._compute(build_plan, tables, self._facts, old)
        observed = await self._kernel.read_state(tables, desired.links.sysctls)
        self._journal.log_engine_chain(self._facts.accept_chain, observed.facts.accept_chain)
        self._owners.retain(observed.facts.ports)
        self._set_facts(facts := self._merge_facts(observed.facts))
        self._indexes = observed.indexes
        new = await self._compute(build_plan, tables, facts, desired)
        listings = await self._listings(new) if KernelChange.RULES in to_check else None
        if in_sync:
            await self._report(old, observed, listings)
        todo = await self._compute(diff_links, observed.links, new.links)
        await self._encryption.ensure_tunnels(self._kernel, todo, planned=facts)
        await self._kernel.apply(todo)
        full_reload = not in_sync or listings is not None
        if listings is None:
            commands = await self._compute(diff_tables, old.rules, new.rules)
        else:
            commands = [] if listings == await self._compute(_expected_rules, new) else None
        if commands is None:
            await self._replace_rules(new)
            # While they were others, anybody may have spoken in anybody's name.
            self._repaired_ports, full_reload = frozenset(), True
        elif commands:
            await self._nft.apply(commands)
        await self._end_flows(new, full_reload=full_reload)
        await self._repair_neighbours()
        await self._kernel.finish(todo)
        self._plan, self._planned_by, self._in_sync = new, facts, True
        self._bridges, self._ports = observed.bridges, frozenset(observed.facts.ports)
        self._journal.log_skipped(new.problems)

    async def _replace_rules(self, new: ForwardingPlan) -> None:
        await self._nft.run(await self._compute(replace_script, new.rules))

    async def _end_flows(self, new: ForwardingPlan, *, full_reload: bool) -> None:
        """End the flows to what left.

        ``full_reload``: the tables may not know where flows went so far.
        """
        waiting = await stale_flows.stalled_connections(self._commands, self._plan, new)
        if full_reload or new.limits != self._plan.limits:
            await stale_flows.flush_stale_flows(self._commands, self._nft, new)
        else:
            await stale_flows.flush_changed_flows(
                self._commands,
                self._nft,
                old=self._plan,
                new=new,
                bridge_nf=self._facts.bridge_nf,
            )
        await stale_flows.probe_clients(self._commands, waiting)

    async def _repair_neighbours(self) -> None:
        """Undo what was said in the names of owners while nobody knew them. Rules are first."""
        ports = {name: port for name, port in self._facts.ports.items() if port.owner}
        await self._kernel.pin_port_owners(
            {n: p for n, p in ports.items() if p.number not in self._repaired_ports}
        )
        self._repaired_ports = frozenset(port.number for port in ports.values())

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
        """Name what others changed; what is only newly wanted, or gone, is no difference."""
        rules = await self._compute(_expected_rules, old) if listings is None else listings
        baseline = without_pending(old, self._bridges, self._ports & observed.facts.ports.keys())
        host = ObservedHost(observed.links, rules, observed.bridges)
        self._journal.log_repairs(await self._compute(find_drift, baseline, host))

    def _mark_applied(self, number: int) -> None:
        self._applied = number
        self.on_applied(self._plan.parts.whole, len(self._plan.tables.peers))
        self._progress.notify()

    def _on_foreign_change(self, changed: KernelChange) -> None:
        """Somebody changed something: look at it soon."""
        if self._resync.invalidate(changed, trio.current_time()):
            self._wake.set()


def _own_identity(tables: ForwardingTables) -> tuple[int, str]:
    """Who this node is."""
    return tables.me, next((p.addr for p in tables.peers.values() if p.number == tables.me), "")


def _expected_rules(desired: ForwardingPlan) -> dict[str, ObservedTable]:
    return {key: expected_listing(table) for key, table in desired.rules.items()}
