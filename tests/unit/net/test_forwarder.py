"""The forwarder's reconciliation loop, with a fake kernel that can be made to fail."""

import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from unittest import mock

import pytest
import trio
import trio.testing
from msgspec.structs import replace
from swarmlet.errors import ForwardingFailed, TunnelFailed
from swarmlet.model.forwarding import (
    Attachment,
    ForwardingTables,
    NetworkPolicy,
    PeerRecord,
    Reachability,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.model.node_faults import Fault
from swarmlet.net import forwarder as module
from swarmlet.net.encryption import TUNNEL_RETRY
from swarmlet.net.engine_rules import EngineRules
from swarmlet.net.forwarder import LAST_RETRY, OWNERS_TIMEOUT, SYSCTL_INTERVAL, Forwarder
from swarmlet.net.kernel import abandoned_servers, iptables, rtnetlink, stale_flows
from swarmlet.net.kernel.conntrack import ConnectionTuple, TrackedConnection
from swarmlet.net.kernel.host import BridgeState, KernelState
from swarmlet.net.kernel.monitor import FULL_RESYNC_INTERVAL, InterfaceIndexes, KernelChange
from swarmlet.net.kernel.port_owners import Sandbox
from swarmlet.net.kernel.reload_guard import GUARD_SCRIPT, GUARD_TABLE
from swarmlet.net.plan.constants import bridge_name
from swarmlet.net.plan.facts import BridgePort, HostNetworkFacts, LocalTunnel, PortOwner
from swarmlet.net.plan.links import LinkChanges, LinkState
from swarmlet.net.plan.planner import MANY_TASKS
from swarmlet.net.plan.ruleset import NftCommand, delete_script, to_script
from swarmlet.net.repairs import VERIFY_AFTER
from swarmlet.runtime import fallback

from tests.logs import capture_logs
from tests.unit.net.clusters import keys, large_service, network
from tests.unit.net.kernel_model import apply_changes


class FakeKernel:
    """A fake kernel that applies link changes to a model."""

    def __init__(self) -> None:
        self.links = LinkState()
        self.facts = HostNetworkFacts()
        self.bridges: frozenset[str] = frozenset()
        self.reads = 0
        self.broken = False
        self.no_tunnels = False
        self.private: dict[str, str] = {}
        #: The port owners that were pinned.
        self.pinned: list[PortOwner] = []

    async def read_bridges(self) -> BridgeState:
        await trio.lowlevel.checkpoint()
        return BridgeState(self.facts.ports, self.links.hairpin, self.facts.gateways)

    async def pin_port_owners(self, ports: Mapping[str, BridgePort]) -> None:
        await trio.lowlevel.checkpoint()
        self.pinned += [port.owner for port in ports.values() if port.owner]

    async def ensure_tunnels(self, changes: LinkChanges, private: Mapping[str, str]) -> None:
        await trio.lowlevel.checkpoint()
        if changes.tunnels and self.no_tunnels:
            raise TunnelFailed("swlw0", "wg is not installed")
        self.private |= private
        self.links = apply_changes(self.links, LinkChanges(tunnels=changes.tunnels))

    async def read_state(self, _tables: ForwardingTables, _sysctls: object = None) -> KernelState:
        await trio.lowlevel.checkpoint()
        self.reads += 1
        return KernelState(self.facts, self.links, self.bridges, InterfaceIndexes())

    def read_sysctls(self, keys: Iterable[str]) -> dict[str, str]:
        return {key: self.links.sysctls[key] for key in keys if key in self.links.sysctls}

    def has_device(self, name: str) -> bool:
        return name in self.links.devices or name in self.bridges

    def bridge_nf(self) -> bool:
        return self.facts.bridge_nf

    def write_sysctls(self, sysctls: dict[str, str]) -> list[str]:
        self.links = replace(self.links, sysctls=self.links.sysctls | sysctls)
        return []

    def set_sysctl(self, key: str, value: str) -> None:
        self.links = replace(self.links, sysctls=self.links.sysctls | {key: value})

    async def apply(self, changes: LinkChanges) -> None:
        await trio.lowlevel.checkpoint()
        if self.broken:
            raise ForwardingFailed("ip", "it is broken")
        self.links = apply_changes(
            self.links, replace(changes, tunnels=[], removals=[], gone_tunnels=[])
        )

    async def finish(self, changes: LinkChanges) -> None:
        await trio.lowlevel.checkpoint()
        self.links = apply_changes(
            self.links, LinkChanges(removals=changes.removals, gone_tunnels=changes.gone_tunnels)
        )


class FakeNft:
    """Records nft scripts, except those for the guard of a reload, and lists no tables."""

    def __init__(self) -> None:
        self.scripts: list[str] = []
        self.is_guarded = False
        self.unguarded_reloads = 0
        self.refuse: Callable[[str], bool] = lambda _: False

    async def run(self, script: str) -> None:
        await trio.lowlevel.checkpoint()
        if self.refuse(script):
            raise ForwardingFailed("nft", "it is broken")
        if script.startswith(delete_script([GUARD_TABLE])):
            self.is_guarded = script == GUARD_SCRIPT
            return
        self.unguarded_reloads += "table ip swarmlet {" in script and not self.is_guarded
        self.scripts.append(script)

    async def apply(self, commands: Sequence[NftCommand]) -> None:
        await self.run(to_script(commands))

    async def list_json(self, _what: str) -> bytes | None:
        await trio.lowlevel.checkpoint()
        return None


class Rig:
    def __init__(self, forwarder: Forwarder, kernel: FakeKernel, nft: FakeNft) -> None:
        self.forwarder, self.kernel, self.nft = forwarder, kernel, nft
        self.dumps = 0  # dumps of the conntrack table


@pytest.fixture
def rig(tmp_path, monkeypatch):
    async def no_watch(*_: object, **__: object) -> None:
        await trio.sleep_forever()

    async def delete_flows(*_: object) -> None:
        await trio.lowlevel.checkpoint()
        fixture.dumps += 1

    async def datagrams(*_: object) -> set[str]:
        await trio.lowlevel.checkpoint()
        return set()

    async def numbers(_: object, descriptors: Sequence[int]) -> list[int]:
        await trio.lowlevel.checkpoint()
        return list(descriptors)

    monkeypatch.setattr(module, "watch_links", no_watch)
    monkeypatch.setattr(module, "watch_rules", no_watch)
    monkeypatch.setattr(stale_flows, "delete_flows", delete_flows)
    monkeypatch.setattr(stale_flows, "set_members", datagrams)
    for name in ("seal", "unseal"):  # they would run this machine's tc
        monkeypatch.setattr(module.network_policies, name, mock.AsyncMock(return_value=""))
    monkeypatch.setattr(rtnetlink, "namespace_ids", numbers)
    forwarder, kernel, nft = Forwarder(tmp_path), FakeKernel(), FakeNft()
    monkeypatch.setattr(forwarder, "_kernel", kernel)
    monkeypatch.setattr(forwarder, "_nft", nft)
    fixture = Rig(forwarder, kernel, nft)
    return fixture


def tables(*, serving: bool = True, weight: int = 1) -> ForwardingTables:
    attachments = (Attachment("net1", "10.1.0.9"),)
    return ForwardingTables(
        me=1,
        peers={f"p{n}": PeerRecord(id=f"p{n}", number=n, addr=f"192.0.2.{n}") for n in (1, 2)},
        networks={"net1": network(1)},
        services={
            "s": ServiceRecord(id="s", name="s", attachments=(Attachment("net1", "10.1.9.9"),))
        },
        tasks={
            f"t{n}": TaskRecord(
                id=f"t{n}",
                service_id="s",
                name=f"s.{n}",
                node=2,
                attachments=attachments if n == 1 else (Attachment("net1", "10.1.0.8"),),
                serving=serving or n > 1,
                weight=weight,
            )
            for n in (1, 2)
        },
    )


async def test_the_first_plan_replaces_the_tables_and_later_plans_only_change_them(rig, nursery):
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(tables())
    await rig.forwarder.wait_applied()
    rig.forwarder.set_tables(tables(serving=False))
    await rig.forwarder.wait_applied()
    whole, change = rig.nft.scripts
    assert (rig.nft.unguarded_reloads, rig.nft.is_guarded) == (0, False)
    assert "delete table ip swarmlet" in whole
    chain = "ip swarmlet swl_v_s_net1"
    assert change.startswith(f"flush chain {chain}\nadd rule {chain} dnat")
    assert "10.1.0.9" in rig.kernel.links.routes


def encrypted() -> ForwardingTables:
    plain = tables()
    return replace(
        plain,
        peers={k: replace(p, tunnel=keys(p.number)) for k, p in plain.peers.items()},
        networks={**plain.networks, "net2": network(2, encrypted=True)},
        tasks={
            **plain.tasks,
            "e": TaskRecord(
                id="e",
                service_id="e",
                name="e",
                node=2,
                attachments=(Attachment("net2", "10.2.0.9"),),
            ),
        },
    )


async def test_tunnels_are_created_with_their_private_key_and_removed_when_unneeded(rig, nursery):
    await nursery.start(rig.forwarder.run)
    own = keys(1)
    rig.forwarder.set_tunnel(LocalTunnel(own), {own.lanes[0]: "private"})
    rig.forwarder.set_tables(encrypted())
    await rig.forwarder.wait_applied()
    assert rig.kernel.links.routes["10.2.0.9"].gateway == "100.64.16.2"
    assert rig.kernel.links.tunnels["swlw0"].peers.keys() == {keys(2).lanes[0]}
    assert rig.kernel.private[own.lanes[0]] == "private"
    rig.forwarder.set_tables(tables())
    await rig.forwarder.wait_applied()
    assert not rig.kernel.links.tunnels
    assert "10.1.0.9" in rig.kernel.links.routes


async def test_a_failed_tunnel_blocks_only_encrypted_networks_and_is_retried(
    rig, nursery, autojump_clock
):
    await nursery.start(rig.forwarder.run)
    rig.kernel.no_tunnels = True
    rig.forwarder.set_tunnel(LocalTunnel(keys(1)), {})
    rig.forwarder.set_tables(encrypted())
    await rig.forwarder.wait_applied()
    assert "10.1.0.9" in rig.kernel.links.routes
    assert "10.2.0.9" not in rig.kernel.links.routes
    assert "10.2.0.9" not in rig.forwarder.plan.live
    assert "wg is not installed" in rig.forwarder.plan.problems[0]
    assert "wg is not installed" in rig.forwarder.tunnel_problem()
    rig.kernel.no_tunnels = False
    await trio.sleep(TUNNEL_RETRY + 1)
    assert "10.2.0.9" in rig.kernel.links.routes
    assert rig.forwarder.plan.problems == ()
    assert rig.forwarder.tunnel_problem() == ""


async def test_a_burst_of_records_is_applied_as_one_change(rig, nursery):
    await nursery.start(rig.forwarder.run)
    for weight in range(1, 50):
        rig.forwarder.set_tables(tables(weight=weight))
    await rig.forwarder.wait_applied()
    assert len(rig.nft.scripts) == 1


async def test_a_node_without_a_number_leaves_the_kernel_unchanged(rig, nursery):
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(ForwardingTables())
    await rig.forwarder.wait_applied()
    assert rig.nft.scripts == []
    assert rig.kernel.reads == 0


@pytest.mark.parametrize("broken", ["kernel", "nft"])
async def test_a_failed_kernel_change_is_retried_until_it_succeeds(
    rig, nursery, autojump_clock, broken
):
    rig.kernel.broken = broken == "kernel"
    rig.nft.refuse = lambda _: broken == "nft"
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(tables())
    with trio.move_on_after(10 * LAST_RETRY) as waiting:
        await rig.forwarder.wait_applied()
    assert waiting.cancelled_caught
    assert "broken" in rig.forwarder.logger.failure
    rig.kernel.broken = False
    rig.nft.refuse = lambda _: False
    await rig.forwarder.wait_applied()
    assert rig.forwarder.logger.failure == ""
    assert "10.1.0.9" in rig.kernel.links.routes


@pytest.mark.parametrize("policy", [None, NetworkPolicy(sources=())])
async def test_a_failure_to_apply_rules_is_reported_as_a_policy_problem(
    rig, nursery, autojump_clock, policy
):
    rig.nft.refuse, plain = lambda _: True, tables()
    await nursery.start(rig.forwarder.run)
    services = {"s": replace(plain.services["s"], policy=policy)}
    rig.forwarder.set_tables(replace(plain, services=services))
    await trio.sleep(LAST_RETRY)
    assert ("it is broken" in rig.forwarder.policy_problem) == bool(policy)
    rig.nft.refuse, rig.forwarder.seal_problem = lambda _: False, "no tc"
    rig.forwarder.logger.failure = ""
    assert rig.forwarder.policy_problem == "no tc"


async def test_a_refused_incremental_change_falls_back_to_replacing_the_tables(rig, nursery):
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(tables())
    await rig.forwarder.wait_applied()
    rig.nft.refuse = lambda script: "delete table" not in script
    dumps = rig.dumps
    rig.forwarder.set_tables(tables(serving=False))
    await rig.forwarder.wait_applied()
    assert "delete table ip swarmlet" in rig.nft.scripts[-1]
    assert rig.dumps == dumps + 1  # the new tables have empty sets of targets
    assert rig.forwarder.logger.failures == 0


@pytest.mark.parametrize("announced", [True, False])
async def test_foreign_changes_are_repaired(rig, nursery, autojump_clock, announced):
    """At once if netlink reports them, otherwise within a minute."""
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(tables())
    await rig.forwarder.wait_applied()
    rig.kernel.links = replace(rig.kernel.links, routes={})
    if announced:
        rig.forwarder._on_foreign_change(KernelChange.LINKS)
    await trio.sleep(2 if announced else FULL_RESYNC_INTERVAL + 1)
    assert "10.1.0.9" in rig.kernel.links.routes


@pytest.mark.parametrize(("change", "dumps"), [(KernelChange.LINKS, 0), (KernelChange.RULES, 1)])
async def test_conntrack_is_dumped_after_a_foreign_rule_change_but_not_a_link_change(
    rig, nursery, autojump_clock, change, dumps
):
    """Each new container changes links, and a dump takes milliseconds even with few flows."""
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(tables())
    await rig.forwarder.wait_applied()
    before = rig.dumps
    rig.forwarder._on_foreign_change(change)
    await trio.sleep(2)
    assert rig.dumps - before == dumps


@pytest.mark.parametrize("other", ["nothing", "hairpin", "gateway", "legacy iptables"])
async def test_a_new_bridge_port_alone_does_not_cause_a_full_read_of_the_host(
    rig, nursery, autojump_clock, monkeypatch, other
):
    monkeypatch.setattr(iptables, "has_legacy_tables", lambda: other == "legacy iptables")
    kernel, ports = rig.kernel, {f"veth{n}": BridgePort("sl-net1", n) for n in (1, 2)}
    kernel.facts = HostNetworkFacts(bridge_nf=True, ports={"veth1": ports["veth1"]})
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(tables())
    await rig.forwarder.wait_applied()
    before = kernel.reads
    kernel.facts = replace(kernel.facts, ports=ports)
    if other == "hairpin":
        kernel.links = replace(kernel.links, hairpin=frozenset())
    if other == "gateway":
        kernel.facts = replace(kernel.facts, gateways=frozenset({"02:42:0a:01:00:01"}))
    rig.forwarder._on_foreign_change(KernelChange.PORTS)
    await trio.sleep(2)
    assert rig.forwarder.ports == ports
    assert kernel.links.hairpin == set(ports)
    assert kernel.reads - before == (other != "nothing")


async def test_a_changed_sysctl_is_found_by_polling_and_repaired(
    rig, rules_hold, nursery, autojump_clock
):
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(tables())
    await trio.sleep(VERIFY_AFTER + 1)
    reads = rig.kernel.reads
    await trio.sleep(3 * SYSCTL_INTERVAL)
    assert rig.kernel.reads == reads
    rig.kernel.set_sysctl("net/ipv4/conf/swl0/send_redirects", "1")
    await trio.sleep(SYSCTL_INTERVAL + 1)
    assert rig.kernel.links.sysctls["net/ipv4/conf/swl0/send_redirects"] == "0"


def connection(client, server, via=0):
    request = ConnectionTuple(socket.inet_aton(client), 40_000, socket.inet_aton(server), 80)
    reply = ConnectionTuple(request.server, 80, request.client, 40_000)
    return TrackedConnection(request, reply, via, b"")


@pytest.fixture
def probes(monkeypatch):
    """The addresses that each round of probes reaches. Outside clients use the tasks of node 2."""
    tracked = [
        connection("192.0.2.8", "10.1.0.8"),
        connection("192.0.2.9", "10.1.0.9"),
        connection("10.1.0.9", "192.0.2.77", via=2),
    ]
    rounds = []

    async def open_connections(_, is_wanted):
        return list(filter(is_wanted, tracked))

    async def send_probes(_, ends, flags):
        if ends:
            rounds.append([socket.inet_ntoa(end.client) for end in ends])

    monkeypatch.setattr(stale_flows, "open_connections", open_connections)
    monkeypatch.setattr(stale_flows, "send_probes", send_probes)
    monkeypatch.setattr(abandoned_servers, "send_probes", send_probes)
    return rounds


CLIENTS = ["192.0.2.8", "192.0.2.9"]
SERVERS = ["10.1.0.8", "10.1.0.9"]


def with_node_2(**fields):
    peers = tables().peers
    return replace(tables(), peers=peers | {"p2": replace(peers["p2"], **fields)})


@pytest.mark.parametrize("full_check", [False, True])
async def test_idle_clients_are_probed_only_when_their_tasks_node_is_lost(
    rig, nursery, autojump_clock, probes, full_check
):
    """Also when a full comparison runs in the same step. The lost node's clients are not."""
    await nursery.start(rig.forwarder.run)
    for records in (tables(), replace(tables(), tasks={}), tables()):
        rig.forwarder.set_tables(records)
        await rig.forwarder.wait_applied()
    assert probes == []
    rig.forwarder.set_tables(with_node_2(reach=Reachability.LOST))
    await (rig.forwarder.repair() if full_check else rig.forwarder.wait_applied())
    assert probes == [CLIENTS]


@pytest.mark.parametrize(
    "silence", [{"reach": Reachability.SUSPECT}, {"reach": Reachability.LOST, "awaited": True}]
)
async def test_idle_clients_are_probed_for_a_while_after_their_tasks_node_is_back(
    rig, nursery, autojump_clock, probes, silence
):
    """It may have lost power, and then nobody else would tell them."""
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(with_node_2(**silence))
    await rig.forwarder.wait_applied()
    for _ in range(2):
        rig.forwarder.set_tables(tables())
        await trio.sleep(300)
    assert probes == [CLIENTS] * len(stale_flows.PROBE_PAUSES)


async def test_servers_to_reset_are_remembered_until_their_node_was_reachable_for_all_probes(
    rig, nursery, autojump_clock, probes, tmp_path, monkeypatch
):
    async def without_thread(function, *args):  # or the clock would jump during a write
        return function(*args)

    monkeypatch.setattr(trio.to_thread, "run_sync", without_thread)
    await nursery.start(rig.forwarder.run)
    lost = with_node_2(reach=Reachability.LOST)
    for records, seconds in ((tables(), 1), (lost, 300), (tables(), 1.5)):
        rig.forwarder.set_tables(records)
        await trio.sleep(seconds)
    assert probes == [CLIENTS, SERVERS]

    monkeypatch.setattr(stale_flows, "open_connections", mock.AsyncMock(return_value=[]))
    rig.forwarder.set_tables(lost)
    await trio.sleep(300)
    assert (tmp_path / abandoned_servers.FILE).exists()
    rig.forwarder.set_tables(tables())
    await trio.sleep(300)
    assert probes[2:] == [SERVERS] * len(stale_flows.PROBE_PAUSES)
    assert not (tmp_path / abandoned_servers.FILE).exists()


async def test_enabling_bridge_nf_is_found_by_polling_and_adds_its_chain(
    rig, nursery, autojump_clock
):
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(tables())
    await rig.forwarder.wait_applied()
    assert "redirected" not in rig.forwarder.plan.rules["ip"].chains
    rig.kernel.facts = HostNetworkFacts(bridge_nf=True)
    await trio.sleep(SYSCTL_INTERVAL + 1)
    assert "redirected" in rig.forwarder.plan.rules["ip"].chains


class Host:
    """A fake host with a local task and bridge-nf, whose foreign changes are reported."""

    bridge = bridge_name("net1")
    setting = f"net/ipv4/conf/{bridge}/rp_filter"

    def __init__(self, rig: Rig) -> None:
        self.forwarder, self.kernel = rig.forwarder, rig.kernel
        self.kernel.facts = HostNetworkFacts(bridge_nf=True)

    def ports(self, *names: str) -> None:
        self.kernel.facts = replace(
            self.kernel.facts, ports={name: BridgePort(self.bridge) for name in names}
        )
        self.kernel.links = replace(
            self.kernel.links, hairpin=self.kernel.links.hairpin & set(names)
        )

    async def repairs(self) -> int:
        """Report a foreign change; return the number of repairs that follow."""
        before = self.forwarder.logger.repairs
        self.forwarder._on_foreign_change(KernelChange.LINKS)
        await trio.sleep(2)
        return self.forwarder.logger.repairs - before


@pytest.fixture
def rules_hold(rig, monkeypatch):
    """Let the kernel list the rules that were loaded, unless the returned switch is off."""
    switch = mock.Mock(is_on=True)

    async def listings(_desired):
        await trio.lowlevel.checkpoint()
        return module._expected_rules(rig.forwarder.plan) if switch.is_on else {}

    monkeypatch.setattr(rig.forwarder, "_listings", listings)
    return switch


@pytest.fixture
async def host(rig, rules_hold, nursery):
    host = Host(rig)
    await nursery.start(rig.forwarder.run)
    records = tables()
    rig.forwarder.set_tables(replace(records, me=2))
    await rig.forwarder.wait_applied()
    await host.repairs()
    return host


async def test_new_bridges_and_added_or_removed_ports_do_not_count_as_repairs(host, autojump_clock):
    host.kernel.bridges = frozenset({host.bridge})
    host.kernel.set_sysctl(host.setting, "1")
    assert await host.repairs() == 0
    assert host.kernel.links.sysctls[host.setting] == "2"
    host.ports("veth1", "veth2")
    assert await host.repairs() == 0
    assert host.kernel.links.hairpin == {"veth1", "veth2"}
    host.ports("veth2")
    assert await host.repairs() == 0


async def test_foreign_changes_to_bridges_and_ports_count_as_repairs(host, autojump_clock):
    host.kernel.bridges = frozenset({host.bridge})
    host.ports("veth1")
    await host.repairs()
    host.kernel.set_sysctl(host.setting, "1")
    host.kernel.links = replace(host.kernel.links, hairpin=frozenset())
    assert await host.repairs() == 2
    host.kernel.bridges = frozenset()
    assert await host.repairs() == 1


async def test_a_foreign_change_to_a_newly_configured_bridge_counts_as_a_repair(
    host, autojump_clock
):
    host.kernel.bridges = frozenset({host.bridge})
    await host.forwarder.configure_bridge(network(1))
    host.kernel.set_sysctl(host.setting, "1")
    assert await host.repairs() == 1


async def test_missing_engine_firewall_rules_are_logged_once_per_disappearance(
    host, autojump_clock
):
    for chain, gone, logged in (
        ("FORWARD", False, 0),
        ("DOCKER-USER", False, 0),
        ("", True, 1),
        ("FORWARD", True, 0),
        ("DOCKER-USER", False, 0),
        ("", True, 1),
    ):
        is_called = chain == "DOCKER-USER"
        host.kernel.facts = replace(host.kernel.facts, accept_chain=chain, engine_chains=is_called)
        with capture_logs() as logs:
            await host.repairs()
        assert host.forwarder.engine_rules_gone is gone
        assert [entry["event"] for entry in logs].count("engine-firewall-rules-missing") == logged


def test_a_restarted_daemon_still_knows_that_the_engine_has_lost_its_rules(tmp_path, monkeypatch):
    monkeypatch.setattr(fallback, "MEMORY", tmp_path / "memory")

    def are_gone(*observations: bool) -> bool:
        rules = EngineRules(tmp_path)
        for are_present in observations:
            rules.observe(are_present=are_present)
        return rules.are_gone

    assert not are_gone(False)  # an engine that has no such rules
    assert not are_gone(True)
    assert are_gone(False)
    assert not are_gone(False, True)


def faults(forwarder: Forwarder) -> dict[Fault, str]:
    return {fault: reason for fault, reason in forwarder.faults().items() if reason}


@pytest.mark.parametrize("broken", ["kernel", "nft"])
async def test_rules_that_fail_to_load_at_the_start_are_a_fault_until_a_load_succeeds(
    rig, rules_hold, nursery, autojump_clock, broken
):
    rig.kernel.broken = broken == "kernel"
    rig.nft.refuse = lambda _: broken == "nft"
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(tables())
    await trio.sleep(2)
    assert faults(rig.forwarder) == {}
    await trio.sleep(2 * LAST_RETRY)
    assert list(faults(rig.forwarder)) == [Fault.RULES_REFUSED]
    assert "it is broken" in faults(rig.forwarder)[Fault.RULES_REFUSED]
    rig.kernel.broken, rig.nft.refuse = False, lambda _: False
    await rig.forwarder.wait_applied()
    assert faults(rig.forwarder) == {}


async def test_rules_that_the_kernel_accepts_but_does_not_keep_are_found_and_reported_as_a_fault(
    rig, rules_hold, nursery, autojump_clock
):
    rules_hold.is_on = False
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(tables())
    await trio.sleep(4 * VERIFY_AFTER)
    loads = len(rig.nft.scripts)
    for _ in range(12):
        assert "swarmlet is missing" in faults(rig.forwarder)[Fault.REPAIR_FAILS]
        await trio.sleep(FULL_RESYNC_INTERVAL / 4)
    assert len(rig.nft.scripts) == loads + 3  # a repair that cannot work is not hurried
    rules_hold.is_on = True
    await trio.sleep(FULL_RESYNC_INTERVAL)
    assert faults(rig.forwarder) == {}


async def test_a_changed_kernel_setting_is_a_fault_only_while_it_returns_after_each_repair(
    host, autojump_clock
):
    async def disturb() -> list[Fault]:
        host.kernel.set_sysctl("net/ipv4/conf/swl0/send_redirects", "1")
        await trio.sleep(30)
        return list(faults(host.forwarder))

    assert [await disturb() for _ in range(5)] == [[], [], [], *[[Fault.REPAIR_FAILS]] * 2]
    await trio.sleep(60)
    assert faults(host.forwarder) == {}


async def test_repairs_of_unrelated_differences_are_no_fault(host, autojump_clock):
    host.kernel.bridges = frozenset({host.bridge})
    for number in range(10):
        host.ports(f"veth{number}")
        await host.repairs()
        host.kernel.links = replace(host.kernel.links, hairpin=frozenset())
        assert await host.repairs() == 1
        assert faults(host.forwarder) == {}


@pytest.mark.parametrize("ports", [(), ("veth1",)])
async def test_a_deleted_bridge_is_a_fault_if_it_had_containers(host, autojump_clock, ports):
    host.kernel.bridges = frozenset({host.bridge})
    host.ports(*ports)
    await host.repairs()
    host.kernel.bridges = frozenset()
    host.ports()
    await host.repairs()
    await trio.sleep(2 * FULL_RESYNC_INTERVAL)
    assert (Fault.NETWORK_INCOMPLETE in faults(host.forwarder)) == bool(ports)
    host.kernel.bridges = frozenset({host.bridge})
    await host.repairs()
    assert faults(host.forwarder) == {}


async def test_a_network_that_stays_out_of_the_plan_is_a_fault_until_it_is_removed(
    rig, rules_hold, nursery, autojump_clock
):
    await nursery.start(rig.forwarder.run)
    twin = replace(network(1), id="net2", name="twin")
    rig.forwarder.set_tables(replace(tables(), networks={"net1": network(1), "net2": twin}))
    await trio.sleep(2 * FULL_RESYNC_INTERVAL)
    assert "twin: overlaps" in faults(rig.forwarder)[Fault.NETWORK_INCOMPLETE]
    rig.forwarder.set_tables(tables())
    await rig.forwarder.wait_applied()
    assert faults(rig.forwarder) == {}


OWNER = PortOwner("10.1.0.8", "02:42:0a:01:00:08")
BRIDGE = bridge_name("net1")


def set_ports(kernel: FakeKernel, **ports: BridgePort) -> None:
    kernel.facts = replace(kernel.facts, ports=ports)


async def test_a_bridge_port_is_restricted_as_soon_as_its_container_is_known(
    host, rig, rules_hold, autojump_clock
):
    set_ports(rig.kernel, veth1=BridgePort(BRIDGE, 7, 1), veth2=BridgePort(BRIDGE, 8, 2))
    scripts = len(rig.nft.scripts)
    elsewhere = PortOwner("10.2.0.8", "02:42:0a:02:00:08")
    await host.forwarder.set_port_owners([Sandbox(2, {BRIDGE: OWNER, "sl-net2": elsewhere})])
    await host.forwarder.wait_applied()
    (script,) = rig.nft.scripts[scripts:]
    assert f'add element bridge swarmlet swl_macs {{ "veth2" . {OWNER.mac} }}' in script
    assert {name: port.owner for name, port in host.forwarder.ports.items()} == {
        "veth1": None,
        "veth2": OWNER,
    }
    await host.repairs()
    assert rig.kernel.pinned == [OWNER]
    rules_hold.is_on = False  # another program deleted the rules
    host.forwarder._on_foreign_change(KernelChange.RULES)
    await trio.sleep(2)
    assert rig.kernel.pinned == [OWNER, OWNER]


async def test_a_removed_bridge_ports_container_is_not_inherited_by_a_reused_namespace_id(
    host, rig, autojump_clock
):
    set_ports(rig.kernel, veth1=BridgePort(BRIDGE, 7, 1))
    await host.forwarder.set_port_owners([Sandbox(1, {BRIDGE: OWNER})])
    set_ports(rig.kernel, veth1=BridgePort(BRIDGE, 9, 1))
    assert await host.repairs() == 0
    assert host.forwarder.ports["veth1"].owner is None
    assert host.forwarder.plan.rules["bridge"].sets["taken"].items == {}


@pytest.mark.parametrize("identified", [True, False])
async def test_existing_rules_stay_until_the_containers_are_identified_or_a_timeout(
    rig, nursery, autojump_clock, identified
):
    set_ports(rig.kernel, veth1=BridgePort(BRIDGE, 7, 1))
    rig.forwarder.set_tables(replace(tables(), me=2))
    await nursery.start(rig.forwarder.run)
    await trio.sleep(OWNERS_TIMEOUT / 2)
    assert rig.nft.scripts == []
    if identified:
        await rig.forwarder.set_port_owners([Sandbox(1, {BRIDGE: OWNER})])
    await rig.forwarder.wait_applied()
    assert (trio.current_time() < OWNERS_TIMEOUT) == identified
    assert (OWNER.mac in rig.nft.scripts[0]) == identified


async def test_a_kernel_without_nft_log_support_still_gets_all_other_rules(
    rig, nursery, autojump_clock
):
    rig.nft.refuse = lambda script: " log " in script
    await nursery.start(rig.forwarder.run)
    asleep = {"s": replace(tables().services["s"], on_demand=True)}
    rig.forwarder.set_tables(replace(tables(), services=asleep, tasks={}))
    with trio.fail_after(LAST_RETRY):
        await rig.forwarder.wait_applied()
    assert rig.forwarder.plan.rules["ip"].chains["v_s_net1"].rules[-1] == "drop"
    with pytest.raises(ForwardingFailed, match="it is broken"):
        await rig.forwarder.watch_held_packets(print, print)


@pytest.mark.parametrize(("number", "stay"), [(1, False), (2, True)])
async def test_tunnels_stay_for_a_sleeping_service_that_needs_them(rig, nursery, number, stay):
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tunnel(LocalTunnel(keys(1)), {keys(1).lanes[0]: "private"})
    vip = Attachment(f"net{number}", f"10.{number}.9.9")
    service = ServiceRecord(id="e", name="e", attachments=(vip,), on_demand=True)
    rig.forwarder.set_tables(replace(encrypted(), services={"e": service}, tasks={}))
    await rig.forwarder.wait_applied()
    assert bool(rig.kernel.links.tunnels) == stay


async def test_records_set_while_a_large_service_is_planned_in_a_thread_are_applied(
    rig, monkeypatch
):
    large, real = large_service(MANY_TASKS + 1, nodes=4), module.build_plan
    smaller = large_service(MANY_TASKS // 2, nodes=4)

    def plan_and_interrupt(records, *args):
        if records is large:
            trio.from_thread.run_sync(rig.forwarder.set_tables, smaller)
        return real(records, *args)

    monkeypatch.setattr(module, "build_plan", plan_and_interrupt)
    async with trio.open_nursery() as nursery:
        await nursery.start(rig.forwarder.run)
        rig.forwarder.set_tables(large)
        await rig.forwarder.wait_applied()
        await rig.forwarder.wait_applied()
        nursery.cancel_scope.cancel()
    assert rig.kernel.links.routes == real(smaller, HostNetworkFacts()).links.routes
