"""The loop around plan and kernel, with a kernel that obeys, and one that refuses."""

from collections.abc import Callable, Iterable, Mapping, Sequence

import pytest
import trio
import trio.testing
from msgspec.structs import replace
from swarmlet.errors import ForwardingFailed, TunnelFailed
from swarmlet.model.forwarding import (
    Attachment,
    ForwardingTables,
    PeerRecord,
    Reachability,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.net import forwarder as module
from swarmlet.net.encryption import TUNNEL_RETRY
from swarmlet.net.forwarder import LAST_RETRY, OWNERS_WITHIN, SYSCTL_INTERVAL, Forwarder
from swarmlet.net.kernel import iptables, rtnetlink, stale_flows
from swarmlet.net.kernel.host import BridgeState, KernelState
from swarmlet.net.kernel.monitor import RECONCILE, InterfaceIndexes, KernelChange
from swarmlet.net.kernel.port_owners import Sandbox
from swarmlet.net.plan.constants import bridge_name
from swarmlet.net.plan.facts import BridgePort, HostNetworkFacts, LocalTunnel, PortOwner
from swarmlet.net.plan.links import LinkChanges, LinkState
from swarmlet.net.plan.planner import MANY_TASKS
from swarmlet.net.plan.ruleset import NftCommand, to_script

from tests.unit.net.clusters import keys, large_service, network
from tests.unit.net.kernel_model import obey


class FakeKernel:
    """Links that obey."""

    def __init__(self) -> None:
        self.links = LinkState()
        self.facts = HostNetworkFacts()
        self.bridges: frozenset[str] = frozenset()
        self.looks = 0
        self.broken = False
        self.no_tunnels = False
        self.private: dict[str, str] = {}
        #: Who was given what is its.
        self.seated: list[PortOwner] = []

    async def read_bridges(self) -> BridgeState:
        await trio.lowlevel.checkpoint()
        return BridgeState(self.facts.ports, self.links.hairpin, self.facts.gateways)

    async def pin_port_owners(self, ports: Mapping[str, BridgePort]) -> None:
        await trio.lowlevel.checkpoint()
        self.seated += [port.owner for port in ports.values() if port.owner]

    async def ensure_tunnels(self, changes: LinkChanges, private: Mapping[str, str]) -> None:
        await trio.lowlevel.checkpoint()
        if changes.tunnels and self.no_tunnels:
            raise TunnelFailed("swlw0", "wg is not installed")
        self.private |= private
        self.links = obey(self.links, LinkChanges(tunnels=changes.tunnels))

    async def read_state(self, _tables: ForwardingTables, _sysctls: object = None) -> KernelState:
        await trio.lowlevel.checkpoint()
        self.looks += 1
        return KernelState(self.facts, self.links, self.bridges, InterfaceIndexes())

    def read_sysctls(self, keys: Iterable[str]) -> dict[str, str]:
        return {key: self.links.sysctls[key] for key in keys if key in self.links.sysctls}

    def bridge_nf(self) -> bool:
        return self.facts.bridge_nf

    def write_sysctls(self, sysctls: dict[str, str]) -> list[str]:
        self.links = replace(self.links, sysctls=self.links.sysctls | sysctls)
        return []

    def others_set(self, key: str, value: str) -> None:
        self.links = replace(self.links, sysctls=self.links.sysctls | {key: value})

    async def apply(self, changes: LinkChanges) -> None:
        await trio.lowlevel.checkpoint()
        if self.broken:
            raise ForwardingFailed("ip", "it is broken")
        self.links = obey(self.links, replace(changes, tunnels=[], removals=[], gone_tunnels=[]))

    async def finish(self, changes: LinkChanges) -> None:
        await trio.lowlevel.checkpoint()
        self.links = obey(
            self.links, LinkChanges(removals=changes.removals, gone_tunnels=changes.gone_tunnels)
        )


class FakeNft:
    """Takes scripts; lists nothing."""

    def __init__(self) -> None:
        self.scripts: list[str] = []
        self.refuse: Callable[[str], bool] = lambda _: False

    async def run(self, script: str) -> None:
        await trio.lowlevel.checkpoint()
        if self.refuse(script):
            raise ForwardingFailed("nft", "it is broken")
        self.scripts.append(script)

    async def apply(self, commands: Sequence[NftCommand]) -> None:
        await self.run(to_script(commands))

    async def list_json(self, _what: str) -> bytes | None:
        await trio.lowlevel.checkpoint()
        return None


class Rig:
    def __init__(self, forwarder: Forwarder, kernel: FakeKernel, nft: FakeNft) -> None:
        self.forwarder, self.kernel, self.nft = forwarder, kernel, nft
        self.walks = 0  # of all that the kernel tracks


@pytest.fixture
def rig(tmp_path, monkeypatch):
    async def deaf(*_: object, **__: object) -> None:
        await trio.sleep_forever()

    async def forget(*_: object) -> None:
        await trio.lowlevel.checkpoint()
        made.walks += 1

    async def datagrams(*_: object) -> set[str]:
        await trio.lowlevel.checkpoint()
        return set()

    async def numbers(_: object, descriptors: Sequence[int]) -> list[int]:
        await trio.lowlevel.checkpoint()
        return list(descriptors)

    monkeypatch.setattr(module, "watch_links", deaf)
    monkeypatch.setattr(module, "watch_rules", deaf)
    monkeypatch.setattr(stale_flows, "delete_flows", forget)
    monkeypatch.setattr(stale_flows, "set_members", datagrams)
    monkeypatch.setattr(rtnetlink, "namespace_ids", numbers)
    forwarder, kernel, nft = Forwarder(tmp_path), FakeKernel(), FakeNft()
    monkeypatch.setattr(forwarder, "_kernel", kernel)
    monkeypatch.setattr(forwarder, "_nft", nft)
    made = Rig(forwarder, kernel, nft)
    return made


def tables(*, serving: bool = True, weight: int = 1) -> ForwardingTables:
    places = (Attachment("net1", "10.1.0.9"),)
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
                attachments=places if n == 1 else (Attachment("net1", "10.1.0.8"),),
                serving=serving or n > 1,
                weight=weight,
            )
            for n in (1, 2)
        },
    )


async def test_what_is_given_is_applied_whole_and_then_by_changes(rig, nursery):
    """The first time the tables are put in place; then only what changed."""
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(tables())
    await rig.forwarder.wait_applied()
    rig.forwarder.set_tables(tables(serving=False))
    await rig.forwarder.wait_applied()
    whole, change = rig.nft.scripts
    assert "delete table ip swarmlet" in whole
    assert change.startswith("flush chain ip swarmlet v_s_net1\nadd rule ip swarmlet v_s_net1 dnat")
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


async def test_tunnels_come_before_what_needs_them(rig, nursery):
    """With the private key that belongs to the public one; and they go with their need."""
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


async def test_other_networks_do_without_tunnels_that_cannot_be_made(rig, nursery, autojump_clock):
    """Encrypted ones are refused meanwhile, with the reason; and it is tried again."""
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


async def test_a_burst_of_records_is_one_change(rig, nursery):
    """Only the last one counts."""
    await nursery.start(rig.forwarder.run)
    for weight in range(1, 50):
        rig.forwarder.set_tables(tables(weight=weight))
    await rig.forwarder.wait_applied()
    assert len(rig.nft.scripts) == 1
    assert rig.forwarder.statistics().applied == 49


async def test_a_node_that_does_not_know_itself_touches_nothing(rig, nursery):
    """What an earlier life of it left in the kernel goes on."""
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(ForwardingTables())
    await rig.forwarder.wait_applied()
    assert rig.nft.scripts == []
    assert rig.kernel.looks == 0


@pytest.mark.parametrize("broken", ["kernel", "nft"])
async def test_what_fails_is_tried_until_it_works(rig, nursery, autojump_clock, broken):
    """Said once, and then what the kernel holds is looked at anew."""
    rig.kernel.broken = broken == "kernel"
    rig.nft.refuse = lambda _: broken == "nft"
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(tables())
    with trio.move_on_after(10 * LAST_RETRY) as waiting:
        await rig.forwarder.wait_applied()
    assert waiting.cancelled_caught
    assert "broken" in rig.forwarder.statistics().failure
    rig.kernel.broken = False
    rig.nft.refuse = lambda _: False
    await rig.forwarder.wait_applied()
    assert rig.forwarder.statistics().failure == ""
    assert "10.1.0.9" in rig.kernel.links.routes


async def test_a_change_that_the_kernel_refuses_becomes_a_replacement(rig, nursery):
    """Somebody took away what it builds on."""
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(tables())
    await rig.forwarder.wait_applied()
    rig.nft.refuse = lambda script: "delete table" not in script
    walks = rig.walks
    rig.forwarder.set_tables(tables(serving=False))
    await rig.forwarder.wait_applied()
    assert "delete table ip swarmlet" in rig.nft.scripts[-1]
    assert rig.walks == walks + 1  # the tables no longer know where flows went
    assert rig.forwarder.statistics().failures == 0


@pytest.mark.parametrize("heard", [True, False])
async def test_foreign_changes_are_repaired(rig, nursery, autojump_clock, heard):
    """At once where they are heard of, within a minute where not."""
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(tables())
    await rig.forwarder.wait_applied()
    rig.kernel.links = replace(rig.kernel.links, routes={})
    if heard:
        rig.forwarder._on_foreign_change(KernelChange.LINKS)
    await trio.sleep(2 if heard else RECONCILE + 1)
    assert "10.1.0.9" in rig.kernel.links.routes


@pytest.mark.parametrize(("news", "walks"), [(KernelChange.LINKS, 0), (KernelChange.RULES, 1)])
async def test_all_flows_are_walked_only_when_rules_were_in_doubt(
    rig, nursery, autojump_clock, news, walks
):
    """Each container that starts changes links; a walk takes milliseconds, however few flows."""
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(tables())
    await rig.forwarder.wait_applied()
    before = rig.walks
    rig.forwarder._on_foreign_change(news)
    await trio.sleep(2)
    assert rig.walks - before == walks


@pytest.mark.parametrize("other", ["nothing", "hairpin", "gateway", "legacy iptables"])
async def test_a_new_port_alone_needs_no_look_at_the_whole_host(
    rig, nursery, autojump_clock, monkeypatch, other
):
    monkeypatch.setattr(iptables, "has_legacy_tables", lambda: other == "legacy iptables")
    kernel, ports = rig.kernel, {f"veth{n}": BridgePort("sl-net1", n) for n in (1, 2)}
    kernel.facts = HostNetworkFacts(bridge_nf=True, ports={"veth1": ports["veth1"]})
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(tables())
    await rig.forwarder.wait_applied()
    before = kernel.looks
    kernel.facts = replace(kernel.facts, ports=ports)
    if other == "hairpin":
        kernel.links = replace(kernel.links, hairpin=frozenset())
    if other == "gateway":
        kernel.facts = replace(kernel.facts, gateways=frozenset({"02:42:0a:01:00:01"}))
    rig.forwarder._on_foreign_change(KernelChange.PORTS)
    await trio.sleep(2)
    assert rig.forwarder.ports == ports
    assert kernel.links.hairpin == set(ports)
    assert kernel.looks - before == (other != "nothing")


async def test_a_changed_setting_is_noticed_though_nobody_tells_of_it(rig, nursery, autojump_clock):
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(tables())
    await rig.forwarder.wait_applied()
    looks = rig.kernel.looks
    await trio.sleep(3 * SYSCTL_INTERVAL)
    assert rig.kernel.looks == looks
    rig.kernel.others_set("net/ipv4/conf/swl0/send_redirects", "1")
    await trio.sleep(SYSCTL_INTERVAL + 1)
    assert rig.kernel.links.sysctls["net/ipv4/conf/swl0/send_redirects"] == "0"


@pytest.mark.parametrize("doubted", [False, True])
async def test_clients_of_a_node_that_is_lost_are_made_to_speak(
    rig, nursery, autojump_clock, monkeypatch, doubted
):
    """Also when all that the host holds is looked at in the same moment; and nobody else's are."""
    asked: list[set[str]] = []

    def clients(left: set[str]) -> list[stale_flows.ConnectionTuple]:
        asked.append(set(left))
        return []

    monkeypatch.setattr(stale_flows, "_clients", clients)
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(tables())
    await rig.forwarder.wait_applied()
    lost = replace(tables().peers["p2"], reach=Reachability.LOST)
    rig.forwarder.set_tables(replace(tables(), peers=tables().peers | {"p2": lost}))
    await (rig.forwarder.repair() if doubted else rig.forwarder.wait_applied())
    assert asked == [{"10.1.0.8", "10.1.0.9"}]
    rig.forwarder.set_tables(replace(tables(), tasks={}))
    await rig.forwarder.wait_applied()
    assert len(asked) == 1


async def test_bridges_that_begin_to_ask_iptables_are_noticed_though_nobody_tells_of_it(
    rig, nursery, autojump_clock
):
    """A module is loaded: redirected packets between two tasks of this node would be lost."""
    await nursery.start(rig.forwarder.run)
    rig.forwarder.set_tables(tables())
    await rig.forwarder.wait_applied()
    assert "redirected" not in rig.forwarder.plan.rules["ip"].chains
    rig.kernel.facts = HostNetworkFacts(bridge_nf=True)
    await trio.sleep(SYSCTL_INTERVAL + 1)
    assert "redirected" in rig.forwarder.plan.rules["ip"].chains


class Host:
    """A host with a task of its own, with bridge-nf: what others do to it is heard."""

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
        """How many things were repaired by the look that a change leads to."""
        before = self.forwarder.statistics().repairs
        self.forwarder._on_foreign_change(KernelChange.LINKS)
        await trio.sleep(2)
        return self.forwarder.statistics().repairs - before


@pytest.fixture
async def host(rig, nursery):
    host = Host(rig)
    await nursery.start(rig.forwarder.run)
    there = tables()
    rig.forwarder.set_tables(replace(there, me=2))
    await rig.forwarder.wait_applied()
    # Rules are no matter here: FakeNft lists none.
    await host.repairs()
    return host


async def test_what_comes_and_goes_with_tasks_is_no_damage(host, autojump_clock):
    """A bridge that the engine has just made, a container that was plugged in, or that ended."""
    host.kernel.bridges = frozenset({host.bridge})
    host.kernel.others_set(host.setting, "1")
    assert await host.repairs() == 0
    assert host.kernel.links.sysctls[host.setting] == "2"
    host.ports("veth1", "veth2")
    assert await host.repairs() == 0
    assert host.kernel.links.hairpin == {"veth1", "veth2"}
    host.ports("veth2")
    assert await host.repairs() == 0


async def test_what_others_did_to_bridges_and_ports_is_damage(host, autojump_clock):
    host.kernel.bridges = frozenset({host.bridge})
    host.ports("veth1")
    await host.repairs()
    host.kernel.others_set(host.setting, "1")
    host.kernel.links = replace(host.kernel.links, hairpin=frozenset())
    assert await host.repairs() == 2
    host.kernel.bridges = frozenset()
    assert await host.repairs() == 1


async def test_a_bridge_that_was_set_up_is_nobodys_to_change(host, autojump_clock):
    """Before any look at it: who had it made sets it up at once."""
    host.kernel.bridges = frozenset({host.bridge})
    await host.forwarder.configure_bridge(network(1))
    host.kernel.others_set(host.setting, "1")
    assert await host.repairs() == 1


async def test_an_engine_whose_rules_were_flushed_is_said_once(host, capsys, autojump_clock):
    """Until it has made them anew; one that never had any is no news."""
    capsys.readouterr()
    for chain, gone, said in (
        ("FORWARD", False, 0),
        ("DOCKER-USER", False, 0),
        ("", True, 1),
        ("FORWARD", True, 0),
        ("DOCKER-USER", False, 0),
        ("", True, 1),
    ):
        host.kernel.facts = replace(host.kernel.facts, accept_chain=chain)
        await host.repairs()
        assert host.forwarder.engine_rules_gone is gone
        assert capsys.readouterr().out.count("engine-firewall-rules-missing") == said


OWNER = PortOwner("10.1.0.8", "02:42:0a:01:00:08")
BRIDGE = bridge_name("net1")


def plugged(kernel: FakeKernel, **ports: BridgePort) -> None:
    kernel.facts = replace(kernel.facts, ports=ports)


async def test_a_container_that_is_named_is_pinned_at_once(host, rig, autojump_clock):
    """At the port that leads to its namespace, in that network; and gets what is its."""
    plugged(rig.kernel, veth1=BridgePort(BRIDGE, 7, 1), veth2=BridgePort(BRIDGE, 8, 2))
    scripts = len(rig.nft.scripts)
    elsewhere = PortOwner("10.2.0.8", "02:42:0a:02:00:08")
    await host.forwarder.set_port_owners([Sandbox(2, {BRIDGE: OWNER, "sl-net2": elsewhere})])
    await host.forwarder.wait_applied()
    (script,) = rig.nft.scripts[scripts:]
    assert f'add element bridge swarmlet macs {{ "veth2" . {OWNER.mac} }}' in script
    assert {name: port.owner for name, port in host.forwarder.ports.items()} == {
        "veth1": None,
        "veth2": OWNER,
    }
    await host.repairs()
    assert rig.kernel.seated == [OWNER]
    host.forwarder._on_foreign_change(KernelChange.RULES)  # somebody took them away
    await trio.sleep(2)
    assert rig.kernel.seated == [OWNER, OWNER]


async def test_an_owner_goes_with_its_port(host, rig, autojump_clock):
    """A number of a namespace is used again; who has it next is somebody else."""
    plugged(rig.kernel, veth1=BridgePort(BRIDGE, 7, 1))
    await host.forwarder.set_port_owners([Sandbox(1, {BRIDGE: OWNER})])
    plugged(rig.kernel, veth1=BridgePort(BRIDGE, 9, 1))
    assert await host.repairs() == 0
    assert host.forwarder.ports["veth1"].owner is None
    assert host.forwarder.plan.rules["bridge"].sets["taken"].items == {}


@pytest.mark.parametrize("named", [True, False])
async def test_rules_of_before_stay_until_it_is_known_whom_they_are_about(
    rig, nursery, autojump_clock, named
):
    """But an engine that does not answer is not waited for for ever."""
    plugged(rig.kernel, veth1=BridgePort(BRIDGE, 7, 1))
    rig.forwarder.set_tables(replace(tables(), me=2))
    await nursery.start(rig.forwarder.run)
    await trio.sleep(OWNERS_WITHIN / 2)
    assert rig.nft.scripts == []
    if named:
        await rig.forwarder.set_port_owners([Sandbox(1, {BRIDGE: OWNER})])
    await rig.forwarder.wait_applied()
    assert (trio.current_time() < OWNERS_WITHIN) == named
    assert (OWNER.mac in rig.nft.scripts[0]) == named


async def test_a_kernel_that_cannot_log_gets_all_other_rules(rig, nursery, autojump_clock):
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


async def test_the_loop_runs_while_a_large_service_is_planned(rig, monkeypatch):
    """And records that come meanwhile are not lost."""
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
