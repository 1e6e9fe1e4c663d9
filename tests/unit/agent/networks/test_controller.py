"""The node's part in networks: bridges in the engine, before containers, and gone afterwards."""

import itertools
import random
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple
from unittest.mock import create_autospec

import msgspec
import pytest
import trio
import trio.testing
from msgspec.structs import replace
from structlog.testing import capture_logs
from swarmlet.agent.networks import controller
from swarmlet.agent.networks.controller import NetworkManager
from swarmlet.agent.networks.records import ForwardingFile, ForwardingReceiver
from swarmlet.engine.client import Engine
from swarmlet.engine.core.networks import NETWORK_LABEL
from swarmlet.errors import EngineError, EngineUnavailable, ForwardingFailed
from swarmlet.model import diagnostics
from swarmlet.model.basic_labels import DRAIN
from swarmlet.model.forwarding import (
    Attachment,
    ForwardingTables,
    NetworkRecord,
    PeerRecord,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import DnsConfig
from swarmlet.net.kernel.conntrack import ConnectionCounts
from swarmlet.net.kernel.port_owners import Sandbox
from swarmlet.net.plan.facts import BridgePort, HostNetworkFacts
from swarmlet.net.plan.planner import ForwardingPlan, build_plan
from swarmlet.net.relay.supervisor import RelaySupervisor
from swarmlet.rpc.core.messages import Assignment, ForwardingUpdate

from tests.fakes.fake_engine import FakeEngine, Refusal
from tests.fakes.fake_podman import FakePodman
from tests.rig import task
from tests.unit.net.clusters import large_service
from tests.waiting import eventually

NO_CHAIN = "No chain/target/match by that name"

FRONT = NetworkRecord(id="net1", name="front", subnet="10.9.1.0/24", gateway="10.9.1.1")
BACK = NetworkRecord(id="net2", name="back", subnet="10.9.2.0/24", gateway="10.9.2.1")


class FakeBridge(NamedTuple):
    name: str
    mtu: int


class FakeForwarder:
    """A kernel that forwards at once, unless ``stuck``."""

    def __init__(self) -> None:
        self.tables = ForwardingTables()
        self.adopted: list[str] = []
        self.discarded: list[str] = []
        #: Bridges that were made for an engine that makes none.
        self.built: set[str] = set()
        #: What the next bridges are refused with.
        self.refusals: list[ForwardingFailed] = []
        self.stuck = False
        self.cleared = False
        self.failure = ""
        self.engine_has_rules = True
        self.engine_rules_gone = False
        #: What each look at a task's connections will find; and how many looks there were.
        self.busy: list[int] = []
        self.looks = 0
        self.trouble = self.inability = ""
        #: What is not as it should be; a repair puts right what ends in "!".
        self.wrong: list[str] = []
        #: What only one look each finds, beside it.
        self.passing: list[str] = []

    async def desired_plan(self) -> ForwardingPlan:
        return build_plan(self.tables, HostNetworkFacts())

    async def find_drift(self) -> list[str]:
        return [*self.wrong, *(self.passing.pop(0) for _ in self.passing[:1])]

    async def firewall_blocks(
        self,
    ) -> tuple[tuple[diagnostics.FirewallBlock, ...], tuple[str, ...]]:
        return (), ()

    async def repair(self) -> None:
        self.wrong = [one for one in self.wrong if not one.endswith("!")]

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        await trio.sleep_forever()

    def set_tables(self, tables: ForwardingTables) -> None:
        self.tables = tables

    async def wait_applied(self) -> None:
        if self.stuck:
            await trio.sleep_forever()
        await trio.lowlevel.checkpoint()

    def bridge(self, network: NetworkRecord) -> FakeBridge:
        return FakeBridge(f"sl-{network.id}", 1450)

    async def connections(self, addresses: Collection[str]) -> dict[str, ConnectionCounts]:
        self.looks += 1
        busy = self.busy.pop(0) if self.busy else 0
        return dict.fromkeys(addresses, ConnectionCounts(open=2, busy=busy))

    async def configure_bridge(self, network: NetworkRecord) -> None:
        if self.refusals:
            raise self.refusals.pop()
        self.adopted.append(network.name)

    async def ensure_bridge(self, network: NetworkRecord) -> bool:
        missing = network.id not in self.built
        self.built.add(network.id)
        self.built_mtu = network.mtu
        return missing

    async def remove_bridge(self, network_id: str) -> None:
        self.discarded.append(network_id)
        self.built.discard(network_id)

    async def clear(self) -> None:
        self.cleared = True

    @property
    def ports(self) -> Mapping[str, BridgePort]:
        return {}

    async def wait_ports_changed(self) -> None:
        await trio.sleep_forever()

    async def set_port_owners(self, containers: Sequence[Sandbox]) -> None:
        await trio.lowlevel.checkpoint()

    def tunnel_unsupported_reason(self) -> str:
        return self.inability

    def tunnel_problem(self) -> str:
        return self.inability or self.trouble


class FakeNames:
    """Remembers what was published."""

    def __init__(self) -> None:
        self.tables = ForwardingTables()
        self.listen: Sequence[str] = ()
        self.nameservers: Mapping[str, Sequence[str]] = {}
        self.stopped = False

    async def run(self) -> None:
        await trio.sleep_forever()

    async def publish(
        self,
        tables: ForwardingTables,
        listen: Sequence[str],
        nameservers: Mapping[str, Sequence[str]],
    ) -> None:
        self.tables, self.listen, self.nameservers = tables, listen, nameservers

    async def problem(self) -> str:
        return "it does not run" if self.stopped else ""

    async def restart(self) -> None:
        self.stopped = False

    async def stop(self) -> None:
        self.stopped = True


class Node(NamedTuple):
    networking: NetworkManager
    forwarder: FakeForwarder
    names: FakeNames
    engine: FakeEngine
    directory: Path

    def tell(
        self,
        *networks: NetworkRecord,
        tasks: tuple[TaskRecord, ...] = (),
        services: tuple[ServiceRecord, ...] = (),
    ) -> None:
        """Everything that a manager says."""
        self.networking.apply_forwarding(
            ForwardingUpdate(
                seq=1, full=True, me=1, networks=tuple(networks), tasks=tasks, services=services
            )
        )

    def made(self) -> dict[str, str]:
        """The engine's networks by name, with the cluster's identifiers."""
        return {n["Name"]: n["Labels"][NETWORK_LABEL] for n in self.engine.networks.values()}


@asynccontextmanager
async def a_node(fake: FakeEngine, directory: Path) -> AsyncIterator[Node]:
    forwarder, names = FakeForwarder(), FakeNames()
    engine = Engine(fake.socket_path)
    async with trio.open_nursery() as nursery:
        part = NetworkManager(
            engine,
            forwarder,
            names,
            relay=create_autospec(RelaySupervisor, instance=True, **{"problems.return_value": ()}),
            control_port=2377,
            directory=directory,
            rng=random.Random(1),
        )
        await nursery.start(part.run)
        yield Node(part, forwarder, names, fake, directory)
        nursery.cancel_scope.cancel()


@pytest.fixture
async def node(fake, directory):
    async with a_node(fake, directory) as node:
        yield node


def attached(*places: tuple[NetworkRecord, str], dns: DnsConfig | None = None) -> Assignment:
    attachments = tuple(Attachment(network.id, address) for network, address in places)
    return replace(task(dns_config=dns), attachments=attachments)


def is_serving(names: FakeNames, ident: str, *, expected: bool) -> bool:
    task = names.tables.tasks.get(ident)
    return task is not None and task.serving is expected


def as_record(assignment: Assignment) -> TaskRecord:
    return TaskRecord(
        id=assignment.task_id,
        service_id=assignment.service_id,
        name=assignment.name,
        node=1,
        attachments=assignment.attachments,
    )


async def test_a_task_gets_a_bridge_for_each_of_its_networks(node):
    node.tell(FRONT, BACK)
    first, second = await node.networking.prepare(attached((FRONT, "10.9.1.5"), (BACK, "10.9.2.7")))
    assert (first.address, first.gateway) == ("10.9.1.5", "10.9.1.1")
    assert (second.address, second.gateway) == ("10.9.2.7", "10.9.2.1")
    made = node.engine.networks[first.network]
    assert made["Name"] == "front"
    assert made["IPAM"]["Config"] == [{"Subnet": "10.9.1.0/24", "Gateway": "10.9.1.1"}]
    assert made["Options"]["com.docker.network.bridge.name"] == "sl-net1"
    assert node.forwarder.adopted == ["front", "back"]


async def test_the_second_task_finds_the_bridge_there(node):
    node.tell(FRONT)
    (one,) = await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    (two,) = await node.networking.prepare(attached((FRONT, "10.9.1.6")))
    assert one.network == two.network
    assert node.engine.count("POST /networks/create") == 1


async def test_a_network_of_another_mtu_is_made_anew_unless_a_container_needs_it(node):
    """It is there since a release that did not look at that option."""
    node.tell(FRONT)
    (old,) = await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    node.engine.networks[old.network]["Options"]["com.docker.network.driver.mtu"] = "1500"
    (same,) = await node.networking.prepare(attached((FRONT, "10.9.1.6")))
    assert same.network == old.network
    node.tell(replace(FRONT, mtu=1450))
    (new,) = await node.networking.prepare(attached((FRONT, "10.9.1.7")))
    made = node.engine.networks[new.network]
    assert made["Options"]["com.docker.network.driver.mtu"] == "1450"
    made["Options"]["com.docker.network.driver.mtu"] = "1500"
    node.engine.images.add("web:1")
    body = {"Image": "web:1", "Labels": {}, "NetworkingConfig": {"EndpointsConfig": {"front": {}}}}
    await node.networking._bridges._engine.create("web.1", body)
    (kept,) = await node.networking.prepare(attached((FRONT, "10.9.1.8")))
    assert kept.network == new.network


async def test_a_bridge_that_was_not_set_up_is_set_up_for_the_next(node):
    node.tell(FRONT)
    node.forwarder.refusals = [ForwardingFailed("bridge sl-net1", "busy")]
    with pytest.raises(ForwardingFailed):
        await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    for _ in range(2):
        await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    assert node.forwarder.adopted == ["front"]
    assert node.engine.count("POST /networks/create") == 1


async def test_networks_that_are_gone_are_forgotten(node):
    node.tell(FRONT, BACK)
    await node.networking.prepare(attached((FRONT, "10.9.1.5"), (BACK, "10.9.2.7")))
    made = node.networking._bridges
    assert set(made._creation_locks) == {FRONT.id, BACK.id}
    node.tell(BACK)
    await eventually(lambda: set(made._creation_locks) == {BACK.id})


async def test_many_tasks_at_once_make_one_bridge(node):
    node.tell(FRONT)
    async with trio.open_nursery() as nursery:
        for number in range(5, 15):
            nursery.start_soon(node.networking.prepare, attached((FRONT, f"10.9.1.{number}")))
    assert node.engine.count("POST /networks/create") == 1


async def test_a_network_of_an_earlier_cluster_is_replaced(node):
    node.tell(replace(FRONT, subnet="10.8.1.0/24", gateway="10.8.1.1"))
    await node.networking.prepare(attached((FRONT, "10.8.1.5")))
    node.tell(FRONT)
    (place,) = await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    (made,) = node.engine.networks.values()
    assert made["Id"] == place.network
    assert made["IPAM"]["Config"][0]["Subnet"] == "10.9.1.0/24"


async def test_a_network_that_was_made_anew_under_its_name_gets_a_bridge_of_its_own(node):
    node.tell(FRONT)
    await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    again = replace(FRONT, id="net9")
    node.tell(again)
    await node.networking.prepare(attached((again, "10.9.1.5")))
    assert node.made() == {"front": "net9"}


async def test_a_network_may_have_the_addresses_of_one_that_was_removed(node):
    node.tell(FRONT)
    await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    other = replace(FRONT, id="net9", name="other")
    node.tell(other)
    await node.networking.prepare(attached((other, "10.9.1.5")))
    assert node.made() == {"other": "net9"}


async def test_a_foreign_network_of_that_name_is_left_alone_and_named(node):
    node.engine.networks["x"] = {"Id": "x", "Name": "front", "Labels": {}}
    node.tell(FRONT)
    said = r"network front \(10.9.1.0/24\) cannot be made on this node: network with name front"
    with pytest.raises(EngineError, match=said) as caught:
        await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    assert "x" in node.engine.networks
    assert (await node.networking.check()).unmade == (caught.value.message,)
    del node.engine.networks["x"]
    await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    assert (await node.networking.check()).unmade == ()


async def test_an_engine_without_its_rules_is_waited_for_and_named(node):
    """It makes no bridge before it is restarted: the fault of no task."""

    def refuse() -> None:
        raise Refusal(500, f"Unable to enable NAT rule: iptables: {NO_CHAIN}. (exit status 1)")

    node.tell(FRONT)
    one = attached((FRONT, "10.9.1.5"))
    with (
        node.engine.fault("POST /networks/create", refuse),
        pytest.raises(EngineUnavailable, match=NO_CHAIN) as caught,
    ):
        await node.networking.prepare(one)
    assert "systemctl restart docker" in caught.value.advice
    assert node.forwarder.discarded == [FRONT.id]  # the engine leaves a part of it behind
    node.forwarder.engine_has_rules = False
    assert "firewall rules" in (await node.networking.check()).engine
    node.forwarder.engine_has_rules = True  # whether or not anything was made since
    assert (await node.networking.check()).engine == ""
    node.forwarder.engine_has_rules = False
    await node.networking.prepare(one)
    assert (await node.networking.check()).engine == ""
    node.forwarder.engine_rules_gone = True
    assert "firewall rules" in (await node.networking.check()).engine


async def test_an_engine_that_makes_no_bridges_gets_them(directory):
    """Podman is told to plug containers into what is there, and to leave it alone."""
    podman = FakePodman(directory / "podman.sock")
    async with podman.serve(), a_node(podman, directory) as node:
        node.tell(FRONT)
        (place,) = await node.networking.prepare(attached((FRONT, "10.9.1.5")))
        made = podman.networks[place.network]["own"]
        assert made["network_interface"] == "sl-net1"
        assert made["options"] == {"mode": "unmanaged", "mtu": "1450"}
        assert (node.forwarder.built, node.forwarder.adopted) == ({FRONT.id}, ["front"])
        node.tell()
        await eventually(lambda: not podman.networks and not node.forwarder.built)


async def test_podman_gets_a_network_while_the_host_has_no_bridge_of_it(directory):
    """Podman 5.4 refuses a subnet of the host. A user's prune leaves the bridge behind."""
    podman = FakePodman(directory / "podman.sock")
    async with podman.serve(), a_node(podman, directory) as node:
        podman.bridged = node.forwarder.built
        node.tell(FRONT)
        for _ in range(2):
            (place,) = await node.networking.prepare(attached((FRONT, "10.9.1.5")))
            assert node.forwarder.built == {FRONT.id}
            del podman.networks[place.network]


async def test_a_bridge_that_a_boot_took_is_made_anew(directory):
    """For the next task, and for a container that somebody may start."""
    podman = FakePodman(directory / "podman.sock")
    async with podman.serve(), a_node(podman, directory) as node:
        node.tell(FRONT)
        one = attached((FRONT, "10.9.1.5"))
        (place,) = await node.networking.prepare(one)
        node.forwarder.built.clear()
        assert await node.networking.prepare(one) == [place]
        assert node.forwarder.adopted == ["front", "front"]
        node.forwarder.built.clear()
        node.tell(FRONT, BACK)
        await eventually(lambda: node.forwarder.adopted == ["front", "front", "front"])
        assert node.forwarder.built_mtu == 1450, "that of the copy, whatever fits by now"


async def test_a_network_that_nobody_told_of_is_waited_for(node):
    with pytest.raises(EngineUnavailable, match="not known on this node yet"):
        await node.networking.prepare(attached((FRONT, "10.9.1.5")))


async def test_a_node_that_cannot_encrypt_runs_no_task_of_an_encrypted_network(node):
    """It says why, and what is to be done; other networks are none the worse for it."""
    secret = replace(FRONT, encrypted=True)
    node.tell(secret, BACK)
    node.forwarder.inability = "wg is not installed"
    with pytest.raises(EngineError, match=r"network front.*wg is not installed"):
        await node.networking.prepare(attached((secret, "10.9.1.5")))
    node.forwarder.inability, node.forwarder.trouble = "", "the program ended"
    with pytest.raises(EngineUnavailable, match=r"network front.*the program ended"):
        await node.networking.prepare(attached((secret, "10.9.1.5")))
    await node.networking.prepare(attached((BACK, "10.9.2.5")))
    assert node.made() == {"back": "net2"}


async def test_no_container_begins_before_the_kernel_forwards(node, autojump_clock):
    node.tell(FRONT)
    node.forwarder.stuck = True
    with pytest.raises(EngineUnavailable, match="network is not ready"):
        await node.networking.prepare(attached((FRONT, "10.9.1.5")))


async def test_what_lost_its_process_is_told_to_the_kernel(node):
    """Whatever managers say meanwhile; and it is not kept for the next boot."""
    node.tell(FRONT)
    node.networking.set_halted(frozenset({"t1"}))
    assert node.forwarder.tables.halted == {"t1"}
    node.tell(FRONT, BACK)
    assert node.forwarder.tables.halted == {"t1"}
    assert node.networking.tables.halted == frozenset()
    node.networking.set_halted(frozenset())
    assert node.forwarder.tables.halted == frozenset()


async def test_a_node_that_does_not_answer_is_avoided_until_it_does(node):
    """By packets and by names, whatever managers said last."""
    peers = tuple(PeerRecord(id=f"n{n}", number=n, addr=f"192.0.2.{n}") for n in (1, 2))
    tasks = tuple(
        TaskRecord(id=f"t{n}", service_id="web", name="web", node=n, serving=True) for n in (1, 2)
    )
    told = ForwardingUpdate(seq=1, full=True, me=1, networks=(FRONT,), peers=peers, tasks=tasks)
    node.networking.apply_forwarding(told)
    for silent in ({2}, set[int]()):
        node.networking.set_unreachable(frozenset(silent))
        assert [task.serving for task in node.forwarder.tables.tasks.values()] == [True, not silent]
        await eventually(partial(is_serving, node.names, "t2", expected=not silent))
        assert node.networking.tables.tasks["t2"].serving


async def test_names_are_answered_before_a_container_begins(node):
    """At the gateways of the networks here; the task's own servers are asked for the rest."""
    one = attached((FRONT, "10.9.1.5"), dns=DnsConfig(nameservers=("10.0.0.53",)))
    node.tell(FRONT, BACK, tasks=(as_record(one),))
    await node.networking.prepare(one)
    assert node.names.listen == ["10.9.1.1"]
    assert node.names.nameservers == {one.task_id: ("10.0.0.53",)}
    assert one.task_id in node.names.tables.tasks


async def test_networks_that_are_gone_leave_the_engine(node):
    node.tell(FRONT, BACK)
    await node.networking.prepare(attached((FRONT, "10.9.1.5"), (BACK, "10.9.2.7")))
    node.networking.apply_forwarding(ForwardingUpdate(seq=2, me=1, gone=("net1",)))
    await eventually(lambda: node.made() == {"back": "net2"}, what="front is gone")


async def test_a_network_that_is_gone_leaves_the_engine_once_its_last_container_did(
    node, monkeypatch
):
    """Without another word of managers: they have nothing more to say."""
    monkeypatch.setattr(controller, "SWEEP_EVERY", 0.01)
    node.tell(FRONT, BACK)
    await node.networking.prepare(attached((FRONT, "10.9.1.5"), (BACK, "10.9.2.7")))
    tries = itertools.count(1)

    def in_use() -> None:
        if next(tries) <= 3:
            raise Refusal(403, "network front has active endpoints")

    with node.engine.fault("DELETE /networks", in_use):
        node.networking.apply_forwarding(ForwardingUpdate(seq=2, me=1, gone=("net1",)))
        await eventually(lambda: node.made() == {"back": "net2"}, what="front is gone")


async def test_an_engine_that_is_away_for_long_is_logged_once(node):
    asked = []

    def refuse() -> None:
        asked.append(1)
        raise Refusal(500, "not now")

    with node.engine.fault("networks", refuse), capture_logs() as logs:
        node.tell(FRONT)
        await eventually(lambda: len(asked) > 3, what="it is asked again")
    assert [entry["event"] for entry in logs] == ["networks-not-reconciled"]


async def test_a_node_without_managers_forwards_by_what_it_knew(fake, directory):
    async with a_node(fake, directory) as node:
        kept = directory / "forwarding"
        node.tell(FRONT)
        await eventually(lambda: kept.exists() and b"front" in kept.read_bytes(), what="it is kept")
    async with a_node(fake, directory) as again:
        assert again.forwarder.tables.networks == {"net1": FRONT}
        assert again.forwarder.tables.me == 1


async def test_a_damaged_file_costs_no_more_than_asking_again(fake, directory):
    (directory / "forwarding").write_bytes(b"\x01\xc1rubbish")
    async with a_node(fake, directory) as node:
        assert node.networking.tables == ForwardingTables()


async def test_leaving_takes_everything_away(node):
    node.tell(FRONT)
    await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    await node.networking.leave()
    assert node.engine.networks == {}
    assert node.names.stopped
    assert node.forwarder.cleared
    assert not (node.directory / "forwarding").exists()


@pytest.mark.parametrize("engine", ["away", "hung"])
async def test_leaving_does_not_depend_on_the_engine(node, autojump_clock, engine):
    """Its networks are its own; the kernel's state and the resolver are ours."""
    node.tell(FRONT)
    await node.networking.prepare(attached((FRONT, "10.9.1.5")))

    def refuse() -> None:
        raise Refusal(500, "not now")

    with node.engine.fault("networks", refuse if engine == "away" else trio.sleep_forever):
        await node.networking.leave()
    assert node.names.stopped
    assert node.forwarder.cleared
    assert not (node.directory / "forwarding").exists()


async def test_what_managers_say_to_a_node_that_leaves_changes_nothing(node):
    node.tell(FRONT)
    await node.networking.leave()
    node.names.tables = ForwardingTables()
    node.tell(FRONT, BACK)
    await trio.testing.wait_all_tasks_blocked()
    assert node.names.tables == ForwardingTables()
    assert not (node.directory / "forwarding").exists()


def test_a_change_in_pieces_counts_when_it_is_whole():
    records = ForwardingReceiver()
    assert not records.apply(
        ForwardingUpdate(seq=1, full=True, last=False, me=1, networks=(FRONT,))
    )
    assert records.tables == ForwardingTables()
    assert records.apply(ForwardingUpdate(seq=1, me=1, networks=(BACK,)))
    assert records.tables.networks.keys() == {"net1", "net2"}
    assert records.apply(ForwardingUpdate(seq=2, me=1, gone=("net1", "unknown")))
    assert records.tables.networks.keys() == {"net2"}
    assert records.apply(ForwardingUpdate(seq=1, full=True, me=1))
    assert records.tables == ForwardingTables(me=1)


def test_later_pieces_win_and_earlier_tables_stay_as_they_were():
    records = ForwardingReceiver()
    records.apply(ForwardingUpdate(seq=1, full=True, me=1, networks=(FRONT,)))
    before = records.tables
    records.apply(ForwardingUpdate(seq=2, last=False, networks=(BACK,), gone=("net1",)))
    records.apply(ForwardingUpdate(seq=2, me=1, networks=(FRONT,), gone=("net2",)))
    assert records.tables == before == ForwardingTables(me=1, networks={"net1": FRONT})
    assert records.tables.tasks is before.tasks


@pytest.mark.parametrize("tasks", [0, 3, 1500])
async def test_the_file_has_the_same_bytes_however_many_tasks_it_holds(tasks, tmp_path):
    tables, file = large_service(tasks, nodes=5), ForwardingFile(tmp_path)
    await file.save(tables)
    assert (tmp_path / "forwarding").read_bytes() == b"\x01" + msgspec.msgpack.encode(tables)
    assert file.load() == tables


async def test_a_check_that_repairs_renews_a_resolver_that_is_no_good(node):
    node.tell(FRONT)
    node.names.stopped = True
    assert (await node.networking.check()).resolver == "it does not run"
    assert (await node.networking.check(fix=True)).resolver == ""


async def test_a_check_names_what_is_wrong_and_repairs_nothing(fake, directory, autojump_clock):
    """Unless it is asked to; then it says what is right again, and what is not."""
    async with a_node(fake, directory) as node:
        assert "no manager has sent" in (await node.networking.check()).failure
        node.tell(FRONT)
        well = await node.networking.check()
        assert (well.differences, well.failure, well.resolver, well.mtu) == ((), "", "", 1450)
        node.forwarder.wrong = ["route gone!", "rule gone"]
        looked = await node.networking.check()
        assert (looked.differences, looked.repaired) == (("route gone!", "rule gone"), ())
        fixed = await node.networking.check(fix=True)
        assert (fixed.differences, fixed.repaired) == (("rule gone",), ("route gone!",))
        node.forwarder.wrong = [f"route {n}" for n in range(60)]
        many = await node.networking.check()
        assert (len(many.differences), many.more) == (50, 10)


async def test_a_check_names_nothing_that_is_only_on_its_way(fake, directory, autojump_clock):
    """The kernel is always a little behind tasks that come and go, each moment in another thing."""
    async with a_node(fake, directory) as node:
        node.tell(FRONT)
        node.forwarder.passing = ["port of one", "port of another"]
        found = await node.networking.check()
        assert (found.differences, found.repaired) == ((), ())
        node.forwarder.wrong = ["route gone"]
        node.forwarder.passing = ["port of one", "port of another"]
        assert (await node.networking.check()).differences == ("route gone",)


async def test_a_check_says_why_kernel_and_names_lag_behind(fake, directory):
    async with a_node(fake, directory) as node:
        node.tell(FRONT)
        node.forwarder.failure, node.names.stopped = "nft: out of memory", True
        found = await node.networking.check()
        assert (found.failure, found.resolver) == ("nft: out of memory", "it does not run")
        assert (await node.networking.check(fix=True)).failure == "nft: out of memory"
        assert (await node.networking.desired_plan())[1] == "nft: out of memory"


async def test_a_network_that_is_made_during_a_sweep_stays(node):
    """The sweep began before anybody knew of it, and finds it without a container in it."""
    reached, release = trio.Event(), trio.Event()

    async def first_waits() -> None:
        if not reached.is_set():
            reached.set()
            await release.wait()

    with node.engine.fault("GET /networks", first_waits):
        node.tell(FRONT)
        await reached.wait()
        node.tell(FRONT, BACK)
        await node.networking.prepare(attached((BACK, "10.9.2.5")))
        listed = node.engine.count("GET /networks")
        release.set()
        await eventually(lambda: node.engine.count("GET /networks") > listed)
    assert "back" in node.made()


def stopping(node: Node, *others: TaskRecord, drain: str = "") -> Assignment:
    """A task that is to stop, of a service that has others too."""
    labels = {DRAIN.name: drain} if drain else {}
    ours = replace(
        task(labels=labels), attachments=(Attachment("net1", "10.9.1.5"),), service_id="web"
    )
    service = ServiceRecord(id="web", name="web", attachments=(Attachment("net1", "10.9.1.2"),))
    node.tell(FRONT, tasks=(as_record(ours), *others), services=(service,))
    return ours


OTHER = TaskRecord(
    id="other",
    service_id="web",
    name="web.2",
    node=1,
    attachments=(Attachment("net1", "10.9.1.6"),),
    serving=True,
)


async def test_a_task_is_not_stopped_while_clients_use_their_connections(node, autojump_clock):
    ours = stopping(node, OTHER)
    node.forwarder.busy = [2, 1, 1]
    await node.networking.drain_connections(ours)
    assert node.forwarder.looks == 4


async def test_clients_that_never_leave_are_not_waited_for_for_ever(node, autojump_clock):
    """But for some seconds, or as long as the service says."""
    for drain, seconds in (("", 15.0), ("3", 3.0), ("0", 0.0)):
        node.forwarder.busy = [1] * 1000
        began = trio.current_time()
        await node.networking.drain_connections(stopping(node, OTHER, drain=drain))
        assert trio.current_time() - began == pytest.approx(seconds, abs=0.3)


@pytest.mark.parametrize(
    "others",
    [
        (),
        (replace(OTHER, serving=False),),
        (replace(OTHER, weight=0),),
        (replace(OTHER, service_id="else"),),
        (replace(OTHER, node=9),),  # of which this node knows nothing
    ],
)
async def test_nobody_waits_for_clients_that_have_no_other_task_to_go_to(node, others):
    ours = stopping(node, *others)
    node.forwarder.busy = [1] * 1000
    await node.networking.drain_connections(ours)
    assert node.forwarder.looks == 0


@pytest.mark.parametrize(
    ("desired", "others", "seconds"),
    [(TaskState.REMOVE, (), 15), (TaskState.SHUTDOWN, (), 0), (TaskState.REMOVE, (OTHER,), 0)],
)
async def test_only_a_task_that_falls_asleep_waits_for_silent_connections(
    node, autojump_clock, desired, others, seconds
):
    ours = replace(stopping(node), desired=desired)
    service = ServiceRecord(id="web", name="web", on_demand=True)
    node.tell(FRONT, tasks=(as_record(ours), *others), services=(service,))
    began = trio.current_time()
    await node.networking.drain_connections(ours)
    assert trio.current_time() - began == pytest.approx(seconds)


async def test_a_removed_service_is_not_waited_for(node):
    ours = stopping(node, OTHER)
    node.tell(FRONT, tasks=(as_record(ours), OTHER))
    await node.networking.drain_connections(ours)
    assert node.forwarder.looks == 0


async def test_connections_are_counted_by_task(node):
    """In all of its networks; what is not here has none to tell of."""
    both = (Attachment("net1", "10.9.1.5"), Attachment("net2", "10.9.2.5"))
    near = replace(OTHER, id="near", attachments=both)
    node.tell(FRONT, BACK, tasks=(near, replace(OTHER, id="far", node=2)))
    assert await node.networking.connections(["near", "far", "unknown"]) == {"near": 4}
