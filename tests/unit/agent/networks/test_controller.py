"""The network manager creates bridges before containers start, and removes them afterwards."""

import itertools
import random
import shutil
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple
from unittest import mock
from unittest.mock import create_autospec

import msgspec
import pytest
import trio
import trio.testing
from msgspec.structs import replace
from swarmlet.agent.networks import controller
from swarmlet.agent.networks import diagnostics as networks_diagnostics
from swarmlet.agent.networks.controller import NetworkManager
from swarmlet.agent.networks.gaps import LONGEST_GAP
from swarmlet.agent.networks.records import ForwardingFile, ForwardingReceiver
from swarmlet.engine.client import Engine
from swarmlet.engine.core.networks import NETWORK_LABEL
from swarmlet.errors import EngineError, EngineUnavailable, ForwardingFailed
from swarmlet.model import diagnostics
from swarmlet.model.basic_labels import DRAIN
from swarmlet.model.forwarding import (
    Attachment,
    ForwardingTables,
    NetworkPolicy,
    NetworkRecord,
    PeerRecord,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.model.https.routes import RouteRecord
from swarmlet.model.node_faults import Fault
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import DnsConfig
from swarmlet.net.forwarder import Forwarder
from swarmlet.net.kernel.conntrack import ConnectionCounts
from swarmlet.net.kernel.port_owners import Sandbox
from swarmlet.net.plan.facts import BridgePort, HostNetworkFacts
from swarmlet.net.plan.planner import ForwardingPlan, build_plan
from swarmlet.net.relay.supervisor import RelaySupervisor
from swarmlet.rpc.core.messages import Assignment, ForwardingUpdate
from swarmlet.runtime import fallback

from tests.fakes.fake_engine import FakeEngine, Refusal
from tests.fakes.fake_podman import FakePodman
from tests.logs import capture_logs
from tests.rig import task
from tests.small_disk import unwritable
from tests.unit.net.clusters import large_service
from tests.waiting import eventually, eventually_async

NO_CHAIN = "No chain/target/match by that name"

FRONT = NetworkRecord(id="net1", name="front", subnet="10.9.1.0/24", gateway="10.9.1.1")
BACK = NetworkRecord(id="net2", name="back", subnet="10.9.2.0/24", gateway="10.9.2.1")


class FakeBridge(NamedTuple):
    name: str
    mtu: int


class FakeForwarder:
    """A forwarder that applies tables at once, unless ``stuck``."""

    def __init__(self) -> None:
        self.tables = ForwardingTables()
        self.configured: list[str] = []
        self.discarded: list[str] = []
        #: Bridges that were created for an engine that creates none.
        self.built: set[str] = set()
        #: Errors for the next calls of ``configure_bridge``.
        self.refusals: list[ForwardingFailed] = []
        self.stuck = False
        self.cleared = False
        self.failure = self.seal_problem = ""
        self.engine_has_rules = True
        self.engine_rules_gone = False
        #: The busy connections that each count will find, and the number of counts so far.
        self.busy: list[int] = []
        self.count_calls = 0
        #: The addresses of each call, and the counts that were made before it.
        self.forgotten: list[tuple[list[str], int]] = []
        self.clients: frozenset[str] = frozenset()
        self.tunnel_error = self.unsupported = ""
        #: Differences from the plan; a repair removes those that end in "!".
        self.drift: list[str] = []
        #: Further differences, each of which only one comparison finds.
        self.transient_drift: list[str] = []

    def faults(self) -> dict:
        return {}

    async def desired_plan(self) -> ForwardingPlan:
        return build_plan(self.tables, HostNetworkFacts())

    async def find_drift(self) -> list[str]:
        return [*self.drift, *(self.transient_drift.pop(0) for _ in self.transient_drift[:1])]

    async def firewall_blocks(
        self,
    ) -> tuple[tuple[diagnostics.FirewallBlock, ...], tuple[str, ...]]:
        return (), ()

    async def repair(self) -> None:
        self.drift = [difference for difference in self.drift if not difference.endswith("!")]

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        task_status.started()
        await trio.sleep_forever()

    async def watch_new_connections(self, notify: object) -> None:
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
        self.count_calls += 1
        busy = self.busy.pop(0) if self.busy else 0
        return dict.fromkeys(addresses, ConnectionCounts(open=2, busy=busy, clients=self.clients))

    async def forget_closed_connections(self, addresses: Collection[str]) -> None:
        self.forgotten.append((list(addresses), self.count_calls))

    async def configure_bridge(self, network: NetworkRecord) -> None:
        if self.refusals:
            raise self.refusals.pop()
        self.configured.append(network.name)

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
        return self.unsupported

    def tunnel_problem(self) -> str:
        return self.unsupported or self.tunnel_error


class FakeResolver:
    """A DNS supervisor that records what was published."""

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
    resolver: FakeResolver
    engine: FakeEngine
    directory: Path

    def send_records(
        self,
        *networks: NetworkRecord,
        tasks: tuple[TaskRecord, ...] = (),
        services: tuple[ServiceRecord, ...] = (),
    ) -> None:
        """Apply a full forwarding update, as a manager would send it."""
        self.networking.apply_forwarding(
            ForwardingUpdate(
                seq=1, full=True, me=1, networks=tuple(networks), tasks=tasks, services=services
            )
        )

    def engine_networks(self) -> dict[str, str]:
        """The engine's networks by name, with the cluster's identifiers."""
        return {n["Name"]: n["Labels"][NETWORK_LABEL] for n in self.engine.networks.values()}


@asynccontextmanager
async def a_node(fake: FakeEngine, directory: Path) -> AsyncIterator[Node]:
    forwarder, resolver = FakeForwarder(), FakeResolver()
    engine = Engine(fake.socket_path)
    async with trio.open_nursery() as nursery:
        manager = NetworkManager(
            engine,
            forwarder,
            resolver,
            relay=create_autospec(RelaySupervisor, instance=True, **{"problems.return_value": ()}),
            control_port=2377,
            directory=directory,
            rng=random.Random(1),
        )
        await nursery.start(manager.run)
        yield Node(manager, forwarder, resolver, fake, directory)
        nursery.cancel_scope.cancel()


@pytest.fixture
async def node(fake, directory):
    async with a_node(fake, directory) as node:
        yield node


def attached(*places: tuple[NetworkRecord, str], dns: DnsConfig | None = None) -> Assignment:
    attachments = tuple(Attachment(network.id, address) for network, address in places)
    return replace(task(dns_config=dns), attachments=attachments)


def is_serving(resolver: FakeResolver, ident: str, *, expected: bool) -> bool:
    task = resolver.tables.tasks.get(ident)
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
    node.send_records(FRONT, BACK)
    first, second = await node.networking.prepare(attached((FRONT, "10.9.1.5"), (BACK, "10.9.2.7")))
    assert (first.address, first.gateway) == ("10.9.1.5", "10.9.1.1")
    assert (second.address, second.gateway) == ("10.9.2.7", "10.9.2.1")
    engine_network = node.engine.networks[first.network]
    assert engine_network["Name"] == "front"
    assert engine_network["IPAM"]["Config"] == [{"Subnet": "10.9.1.0/24", "Gateway": "10.9.1.1"}]
    assert engine_network["Options"]["com.docker.network.bridge.name"] == "sl-net1"
    assert node.forwarder.configured == ["front", "back"]


async def test_a_second_task_reuses_the_existing_bridge(node):
    node.send_records(FRONT)
    (first,) = await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    (second,) = await node.networking.prepare(attached((FRONT, "10.9.1.6")))
    assert first.network == second.network
    assert node.engine.count("POST /networks/create") == 1


async def test_a_network_with_the_wrong_mtu_is_recreated_unless_a_container_uses_it(node):
    """An earlier version, which ignored that option, created it."""
    node.send_records(FRONT)
    (old,) = await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    node.engine.networks[old.network]["Options"]["com.docker.network.driver.mtu"] = "1500"
    (same,) = await node.networking.prepare(attached((FRONT, "10.9.1.6")))
    assert same.network == old.network
    node.send_records(replace(FRONT, mtu=1450))
    (new,) = await node.networking.prepare(attached((FRONT, "10.9.1.7")))
    engine_network = node.engine.networks[new.network]
    assert engine_network["Options"]["com.docker.network.driver.mtu"] == "1450"
    engine_network["Options"]["com.docker.network.driver.mtu"] = "1500"
    node.engine.images.add("web:1")
    body = {"Image": "web:1", "Labels": {}, "NetworkingConfig": {"EndpointsConfig": {"front": {}}}}
    await node.networking._bridges._engine.create("web.1", body)
    (kept,) = await node.networking.prepare(attached((FRONT, "10.9.1.8")))
    assert kept.network == new.network


async def test_a_bridge_whose_setup_failed_is_configured_for_the_next_task(node):
    node.send_records(FRONT)
    node.forwarder.refusals = [ForwardingFailed("bridge sl-net1", "busy")]
    with pytest.raises(ForwardingFailed):
        await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    for _ in range(2):
        await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    assert node.forwarder.configured == ["front"]
    assert node.engine.count("POST /networks/create") == 1


async def test_the_locks_of_removed_networks_are_dropped(node):
    node.send_records(FRONT, BACK)
    await node.networking.prepare(attached((FRONT, "10.9.1.5"), (BACK, "10.9.2.7")))
    bridges = node.networking._bridges
    assert set(bridges._creation_locks) == {FRONT.id, BACK.id}
    node.send_records(BACK)
    await eventually(lambda: set(bridges._creation_locks) == {BACK.id})


async def test_many_tasks_at_once_make_one_bridge(node):
    node.send_records(FRONT)
    async with trio.open_nursery() as nursery:
        for number in range(5, 15):
            nursery.start_soon(node.networking.prepare, attached((FRONT, f"10.9.1.{number}")))
    assert node.engine.count("POST /networks/create") == 1


async def test_a_network_of_an_earlier_cluster_is_replaced(node):
    node.send_records(replace(FRONT, subnet="10.8.1.0/24", gateway="10.8.1.1"))
    await node.networking.prepare(attached((FRONT, "10.8.1.5")))
    node.send_records(FRONT)
    (endpoint,) = await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    (engine_network,) = node.engine.networks.values()
    assert engine_network["Id"] == endpoint.network
    assert engine_network["IPAM"]["Config"][0]["Subnet"] == "10.9.1.0/24"


async def test_a_network_recreated_under_the_same_name_gets_a_new_bridge(node):
    node.send_records(FRONT)
    await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    again = replace(FRONT, id="net9")
    node.send_records(again)
    await node.networking.prepare(attached((again, "10.9.1.5")))
    assert node.engine_networks() == {"front": "net9"}


async def test_a_new_network_can_reuse_the_subnet_of_a_removed_network(node):
    node.send_records(FRONT)
    await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    other = replace(FRONT, id="net9", name="other")
    node.send_records(other)
    await node.networking.prepare(attached((other, "10.9.1.5")))
    assert node.engine_networks() == {"other": "net9"}


async def test_a_removed_network_in_use_holds_up_only_a_task_that_needs_its_subnet(node):
    def in_use() -> None:
        raise Refusal(403, "network front has active endpoints")

    node.send_records(FRONT)
    await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    heir = replace(FRONT, id="net3", name="heir")
    with node.engine.fault("DELETE /networks", in_use):
        node.send_records(BACK, heir)
        await node.networking.prepare(attached((BACK, "10.9.2.7")))
        with pytest.raises(EngineUnavailable, match="removed network front is still in use"):
            await node.networking.prepare(attached((heir, "10.9.1.5")))
    await node.networking.prepare(attached((heir, "10.9.1.5")))
    assert node.engine_networks() == {"back": "net2", "heir": "net3"}


async def test_a_local_network_gets_another_name_if_a_network_of_compose_has_its_name(node):
    node.engine.networks["x"] = {"Id": "x", "Name": "front", "Labels": {}}
    node.send_records(FRONT)
    await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    names = [network["Name"] for network in node.engine.networks.values()]
    assert names == ["front", "front.swarmlet"]


async def test_a_foreign_network_with_the_same_name_is_kept_and_reported(node):
    node.engine.networks["x"] = {"Id": "x", "Name": "front", "Labels": {}}
    node.engine.networks["y"] = {"Id": "y", "Name": "front.swarmlet", "Labels": {}}
    node.send_records(FRONT)
    message = r"network front \(10.9.1.0/24\) cannot be made on this node: network with name front"
    with pytest.raises(EngineError, match=message) as caught:
        await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    assert "x" in node.engine.networks
    assert (await node.networking.check()).unmade == (caught.value.message,)
    del node.engine.networks["x"]
    await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    assert (await node.networking.check()).unmade == ()


async def test_an_engine_without_its_firewall_rules_is_retried_and_reported(node):
    """It creates no bridge until it is restarted, which is not the task's fault."""

    def refuse() -> None:
        raise Refusal(500, f"Unable to enable NAT rule: iptables: {NO_CHAIN}. (exit status 1)")

    node.send_records(FRONT)
    assignment = attached((FRONT, "10.9.1.5"))
    with (
        node.engine.fault("POST /networks/create", refuse),
        pytest.raises(EngineUnavailable, match=NO_CHAIN) as caught,
    ):
        await node.networking.prepare(assignment)
    assert "systemctl restart docker" in caught.value.advice
    assert node.forwarder.discarded == [FRONT.id]  # the engine leaves a part of it behind
    node.forwarder.engine_has_rules = False
    assert "firewall rules" in (await node.networking.check()).engine
    node.forwarder.engine_has_rules = True  # whether or not anything was made since
    assert (await node.networking.check()).engine == ""
    node.forwarder.engine_has_rules = False
    await node.networking.prepare(assignment)
    assert (await node.networking.check()).engine == ""
    node.forwarder.engine_rules_gone = True
    assert "firewall rules" in (await node.networking.check()).engine


async def test_the_agent_creates_and_removes_the_bridges_for_podman(directory, monkeypatch):
    """Podman's network is unmanaged: it only connects containers to the existing bridge."""
    monkeypatch.setattr(controller, "SWEEP_EVERY", 0.01)
    podman = FakePodman(directory / "podman.sock")
    async with podman.serve(), a_node(podman, directory) as node:
        node.send_records(FRONT)
        (endpoint,) = await node.networking.prepare(attached((FRONT, "10.9.1.5")))
        engine_network = podman.networks[endpoint.network]["own"]
        assert engine_network["network_interface"] == "sl-net1"
        assert engine_network["options"] == {"mode": "unmanaged", "mtu": "1450"}
        assert (node.forwarder.built, node.forwarder.configured) == ({FRONT.id}, ["front"])
        node.send_records()
        await eventually(lambda: not podman.networks and not node.forwarder.built)


async def test_a_leftover_bridge_is_removed_before_podman_creates_its_network(directory):
    """Podman 5.4 refuses a subnet of the host. A user's prune leaves the bridge behind."""
    podman = FakePodman(directory / "podman.sock")
    async with podman.serve(), a_node(podman, directory) as node:
        podman.bridged = node.forwarder.built
        node.send_records(FRONT)
        for _ in range(2):
            (endpoint,) = await node.networking.prepare(attached((FRONT, "10.9.1.5")))
            assert node.forwarder.built == {FRONT.id}
            del podman.networks[endpoint.network]


async def test_podmans_bridge_is_recreated_after_a_boot(directory):
    """This happens for the next task, and after an update, for plain containers."""
    podman = FakePodman(directory / "podman.sock")
    async with podman.serve(), a_node(podman, directory) as node:
        node.send_records(FRONT)
        assignment = attached((FRONT, "10.9.1.5"))
        (endpoint,) = await node.networking.prepare(assignment)
        node.forwarder.built.clear()
        assert await node.networking.prepare(assignment) == [endpoint]
        assert node.forwarder.configured == ["front", "front"]
        node.forwarder.built.clear()
        node.send_records(FRONT, BACK)
        await eventually(lambda: node.forwarder.configured == ["front", "front", "front"])
        assert node.forwarder.built_mtu == 1450, "that of the copy, whatever fits by now"


async def test_preparing_a_task_in_an_unknown_network_fails_temporarily(node):
    with pytest.raises(EngineUnavailable, match="not known on this node yet"):
        await node.networking.prepare(attached((FRONT, "10.9.1.5")))


async def test_a_node_that_cannot_encrypt_runs_no_task_of_an_encrypted_network(node):
    """The error gives the reason, and other networks still work."""
    secret = replace(FRONT, encrypted=True)
    node.send_records(secret, BACK)
    node.forwarder.unsupported = "wg is not installed"
    with pytest.raises(EngineError, match=r"network front.*wg is not installed"):
        await node.networking.prepare(attached((secret, "10.9.1.5")))
    node.forwarder.unsupported, node.forwarder.tunnel_error = "", "the program ended"
    with pytest.raises(EngineUnavailable, match=r"network front.*the program ended"):
        await node.networking.prepare(attached((secret, "10.9.1.5")))
    await node.networking.prepare(attached((BACK, "10.9.2.5")))
    assert node.engine_networks() == {"back": "net2"}


async def test_no_container_starts_before_the_kernel_has_its_forwarding_rules(node, autojump_clock):
    node.send_records(FRONT)
    node.forwarder.stuck = True
    with pytest.raises(EngineUnavailable, match="network is not ready"):
        await node.networking.prepare(attached((FRONT, "10.9.1.5")))


async def test_the_forwarder_is_told_which_tasks_have_no_process(node):
    """They survive updates from managers, and are not saved for the next boot."""
    node.send_records(FRONT)
    node.networking.set_halted(frozenset({"t1"}))
    assert node.forwarder.tables.halted == {"t1"}
    node.send_records(FRONT, BACK)
    assert node.forwarder.tables.halted == {"t1"}
    assert node.networking.tables.halted == frozenset()
    node.networking.set_halted(frozenset())
    assert node.forwarder.tables.halted == frozenset()


async def test_the_forwarder_learns_of_each_new_session_with_a_leader(node):
    sessions = []
    for seq in (1, 2, 1):
        node.networking.apply_forwarding(ForwardingUpdate(seq=seq, me=1))
        sessions.append(node.forwarder.tables.session)
    assert sessions == [1, 1, 2]


async def test_a_node_that_does_not_answer_is_avoided_until_it_does(node):
    """Both the forwarder and DNS avoid it, although the managers' records say that it serves."""
    peers = tuple(PeerRecord(id=f"n{n}", number=n, addr=f"192.0.2.{n}") for n in (1, 2))
    tasks = tuple(
        TaskRecord(id=f"t{n}", service_id="web", name="web", node=n, serving=True) for n in (1, 2)
    )
    update = ForwardingUpdate(seq=1, full=True, me=1, networks=(FRONT,), peers=peers, tasks=tasks)
    node.networking.apply_forwarding(update)
    for silent in ({2}, set[int]()):
        node.networking.set_unreachable(frozenset(silent))
        assert [task.serving for task in node.forwarder.tables.tasks.values()] == [True, not silent]
        await eventually(partial(is_serving, node.resolver, "t2", expected=not silent))
        assert node.networking.tables.tasks["t2"].serving


async def test_a_stalled_node_is_avoided_except_for_the_last_task_of_a_service(node):
    peers = tuple(PeerRecord(id=f"n{n}", number=n, addr=f"192.0.2.{n}") for n in (1, 2))
    tasks = tuple(
        TaskRecord(id=f"{service}{n}", service_id=service, name=service, node=n, serving=True)
        for service, n in (("web", 1), ("web", 2), ("db", 2))
    )
    node.networking.apply_forwarding(
        ForwardingUpdate(seq=1, full=True, me=1, peers=peers, tasks=tasks)
    )
    for stalled, avoided in (({2}, {"web2"}), (set[int](), set[str]())):
        node.networking._set_stalled(frozenset(stalled))
        tables = node.forwarder.tables
        assert {task.id for task in tables.tasks.values() if not task.serving} == avoided
        assert tables.avoided == avoided
        await eventually(partial(is_serving, node.resolver, "web2", expected=not stalled))
        assert node.networking.unreached() == ()


async def test_dns_is_published_before_a_container_starts(node):
    """The resolver listens at the local gateways, and uses the task's own upstream servers."""
    assignment = attached((FRONT, "10.9.1.5"), dns=DnsConfig(nameservers=("10.0.0.53",)))
    node.send_records(FRONT, BACK, tasks=(as_record(assignment),))
    await node.networking.prepare(assignment)
    assert node.resolver.listen == ["10.9.1.1"]
    assert node.resolver.nameservers == {assignment.task_id: ("10.0.0.53",)}
    assert assignment.task_id in node.resolver.tables.tasks


async def test_deleted_networks_are_removed_from_the_engine(node):
    node.send_records(FRONT, BACK)
    await node.networking.prepare(attached((FRONT, "10.9.1.5"), (BACK, "10.9.2.7")))
    node.networking.apply_forwarding(ForwardingUpdate(seq=2, me=1, gone=("net1",)))
    await eventually(lambda: node.engine_networks() == {"back": "net2"}, what="front is gone")


async def test_a_deleted_network_is_removed_once_its_last_container_is_gone(node, monkeypatch):
    """The removal is retried without a further update from the managers."""
    monkeypatch.setattr(controller, "SWEEP_EVERY", 0.01)
    node.send_records(FRONT, BACK)
    await node.networking.prepare(attached((FRONT, "10.9.1.5"), (BACK, "10.9.2.7")))
    tries = itertools.count(1)

    def in_use() -> None:
        if next(tries) <= 3:
            raise Refusal(403, "network front has active endpoints")

    with node.engine.fault("DELETE /networks", in_use):
        node.networking.apply_forwarding(ForwardingUpdate(seq=2, me=1, gone=("net1",)))
        await eventually(lambda: node.engine_networks() == {"back": "net2"}, what="front is gone")


async def test_an_engine_that_is_away_for_long_is_logged_once(node):
    asked = []

    def refuse() -> None:
        asked.append(1)
        raise Refusal(500, "not now")

    with node.engine.fault("networks", refuse), capture_logs() as logs:
        node.send_records(FRONT)
        await eventually(lambda: len(asked) > 3, what="it is asked again")
    assert [entry["event"] for entry in logs] == ["networks-not-reconciled"]


async def test_a_node_without_managers_uses_its_saved_forwarding_records(fake, directory):
    async with a_node(fake, directory) as node:
        kept = directory / "forwarding"
        node.send_records(FRONT)
        await eventually(lambda: kept.exists() and b"front" in kept.read_bytes(), what="it is kept")
    async with a_node(fake, directory) as again:
        assert again.forwarder.tables.networks == {"net1": FRONT}
        assert again.forwarder.tables.me == 1


@pytest.mark.parametrize(
    ("is_restart", "leader_after", "first_applied"),
    [(True, 1, BACK), (True, 60, FRONT), (False, 1, FRONT)],
    ids=["restart", "restart without a leader", "boot"],
)
async def test_a_restarted_daemon_does_not_apply_saved_records_older_than_the_kernels_rules(
    fake, directory, autojump_clock, *, is_restart, leader_after, first_applied
):
    """Its predecessor may have applied later ones, in the half second before it ended."""
    saved = ForwardingTables(me=1, networks={"net1": FRONT})
    forwarder = Forwarder(directory)
    forwarder._kernel = mock.Mock(has_device=lambda _: is_restart)
    for part in ("_run_watch", "_watch_sysctls", "_read_initial_facts"):
        setattr(forwarder, part, mock.AsyncMock())
    applied = []
    forwarder._loop = mock.AsyncMock(side_effect=lambda: applied.append(forwarder._tables.networks))
    with mock.patch.object(ForwardingFile, "load", return_value=saved):
        others = {"relay": mock.Mock(), "control_port": 2377, "rng": random.Random(1)}
        manager = NetworkManager(fake, forwarder, FakeResolver(), directory=directory, **others)
    forwarder.set_tables(manager.tables)
    async with trio.open_nursery() as nursery:
        await nursery.start(forwarder.run)
        await trio.sleep(leader_after)
        manager.apply_forwarding(ForwardingUpdate(seq=1, full=True, me=1, networks=(BACK,)))
    assert list(applied[0].values()) == [first_applied]


async def test_a_daemon_that_starts_on_a_full_disk_uses_the_latest_records(
    fake, directory, monkeypatch
):
    """Older ones could open what a policy has closed since."""
    file = ForwardingFile(directory)
    await file.save(ForwardingTables(me=1, networks={"net1": FRONT}))
    with unwritable(monkeypatch, directory):
        async with a_node(fake, directory) as node:
            node.send_records(BACK)
            await eventually(lambda: "net2" in file.load().networks)
        async with a_node(fake, directory) as again:
            assert again.forwarder.tables.networks == {"net2": BACK}


@pytest.mark.parametrize("is_tightened", [False, True])
async def test_after_a_boot_all_traffic_is_denied_if_a_new_policy_could_not_be_saved(
    fake, directory, monkeypatch, is_tightened
):
    db, file = ServiceRecord(id="db", name="db"), ForwardingFile(directory)
    await file.save(ForwardingTables(me=1, services={"db": db}))
    new = replace(db, policy=NetworkPolicy(sources=())) if is_tightened else db
    with unwritable(monkeypatch, directory):
        async with a_node(fake, directory) as node:
            node.send_records(BACK, services=(new,))
            await eventually(lambda: file.load().networks)
            node.send_records(services=(new,))
            await eventually(lambda: not file.load().networks)
        assert file.load().services == {"db": new}
    shutil.rmtree(fallback.MEMORY)
    policy = file.load().services["db"].policy
    assert (policy and (policy.sources, policy.destinations)) == (
        ((), ()) if is_tightened else None
    )
    await file.save(ForwardingTables(me=1, services={"db": new}))
    assert file.load().services == {"db": new}


async def test_a_new_policy_is_saved_without_the_pause_between_writes(fake, directory, monkeypatch):
    monkeypatch.setattr(controller, "SAVE_EVERY", 1e6)
    db, file = ServiceRecord(id="db", name="db"), ForwardingFile(directory)
    await file.save(ForwardingTables(me=1, services={"db": db}))
    async with a_node(fake, directory) as node:
        for policy in (NetworkPolicy(sources=()), NetworkPolicy(destinations=())):
            node.send_records(services=(replace(db, policy=policy),))
            await eventually(lambda p=policy: file.load().services["db"].policy == p)


async def test_a_node_with_a_full_disk_removes_deleted_networks(node, monkeypatch):
    with unwritable(monkeypatch, node.directory):
        node.send_records(FRONT)
        await node.networking.prepare(attached((FRONT, "10.9.1.5")))
        node.send_records()
        await eventually(lambda: not node.engine.networks)


async def test_a_network_check_reports_a_full_disk_until_the_records_are_saved(
    fake, directory, monkeypatch
):
    monkeypatch.setattr(controller, "TRY_AGAIN", 0.01)

    async def is_reported(expected: bool) -> bool:
        return ("No space left" in (await node.networking.check()).unsaved) == expected

    async with a_node(fake, directory) as node:
        with unwritable(monkeypatch, directory):
            node.send_records(FRONT)
            await eventually(lambda: ForwardingFile(directory).load().networks)
            await eventually_async(lambda: is_reported(expected=True))
        await eventually_async(lambda: is_reported(expected=False))
    assert b"front" in (directory / "forwarding").read_bytes()


@pytest.mark.parametrize(("seconds", "is_problem"), [(0, False), (2, False), (60, True)])
async def test_a_network_check_reports_a_node_that_gets_no_changes(node, seconds, is_problem):
    node.send_records(FRONT)
    node.networking.disconnected_for = lambda: seconds
    problems = (await node.networking.check()).problems
    assert any("reaches no leader" in text for text in problems) == is_problem == bool(problems)


async def test_a_damaged_forwarding_file_is_treated_as_empty(fake, directory):
    (directory / "forwarding").write_bytes(b"\x01\xc1rubbish")
    async with a_node(fake, directory) as node:
        assert node.networking.tables == ForwardingTables()


async def test_leaving_removes_networks_dns_rules_and_saved_records(node):
    node.send_records(FRONT)
    await node.networking.prepare(attached((FRONT, "10.9.1.5")))
    await node.networking.leave()
    assert node.engine.networks == {}
    assert node.resolver.stopped
    assert node.forwarder.cleared
    assert not (node.directory / "forwarding").exists()


@pytest.mark.parametrize("engine", ["away", "hung"])
async def test_leaving_does_not_depend_on_the_engine(node, autojump_clock, engine):
    """The kernel's rules and the resolver are removed even if the engine's networks cannot be."""
    node.send_records(FRONT)
    await node.networking.prepare(attached((FRONT, "10.9.1.5")))

    def refuse() -> None:
        raise Refusal(500, "not now")

    with node.engine.fault("networks", refuse if engine == "away" else trio.sleep_forever):
        await node.networking.leave()
    assert node.resolver.stopped
    assert node.forwarder.cleared
    assert not (node.directory / "forwarding").exists()


async def test_a_node_that_has_left_ignores_forwarding_updates(node):
    node.send_records(FRONT)
    await node.networking.leave()
    node.resolver.tables = ForwardingTables()
    node.send_records(FRONT, BACK)
    await trio.testing.wait_all_tasks_blocked()
    assert node.resolver.tables == ForwardingTables()
    assert not (node.directory / "forwarding").exists()


def test_an_update_in_pieces_applies_only_after_its_last_piece():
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


def test_later_pieces_of_an_update_win_and_unchanged_tables_are_not_copied():
    records = ForwardingReceiver()
    records.apply(ForwardingUpdate(seq=1, full=True, me=1, networks=(FRONT,)))
    before = records.tables
    records.apply(ForwardingUpdate(seq=2, last=False, networks=(BACK,), gone=("net1",)))
    records.apply(ForwardingUpdate(seq=2, me=1, networks=(FRONT,), gone=("net2",)))
    assert records.tables == before == ForwardingTables(me=1, networks={"net1": FRONT})
    assert records.tables.tasks is before.tasks


@pytest.mark.parametrize("tasks", [0, 3, 1500])
async def test_the_forwarding_file_has_one_encoding_for_small_and_large_tables(tasks, tmp_path):
    tables, file = large_service(tasks, nodes=5), ForwardingFile(tmp_path)
    await file.save(tables)
    assert (tmp_path / "forwarding").read_bytes() == b"\x01" + msgspec.msgpack.encode(tables)
    assert file.load() == tables


async def test_a_check_with_fix_restarts_a_broken_resolver(node):
    node.send_records(FRONT)
    node.resolver.stopped = True
    assert (await node.networking.check()).resolver == "it does not run"
    assert (await node.networking.check(fix=True)).resolver == ""


async def test_a_network_check_lists_differences_and_repairs_only_with_fix(
    fake, directory, autojump_clock
):
    async with a_node(fake, directory) as node:
        assert "no manager has sent" in (await node.networking.check()).failure
        node.send_records(FRONT)
        clean = await node.networking.check()
        assert (clean.differences, clean.failure, clean.resolver, clean.mtu) == ((), "", "", 1450)
        node.forwarder.drift = ["route gone!", "rule gone"]
        unfixed = await node.networking.check()
        assert (unfixed.differences, unfixed.repaired) == (("route gone!", "rule gone"), ())
        fixed = await node.networking.check(fix=True)
        assert (fixed.differences, fixed.repaired) == (("rule gone",), ("route gone!",))
        node.forwarder.drift = [f"route {n}" for n in range(60)]
        many = await node.networking.check()
        assert (len(many.differences), many.more) == (50, 10)


async def test_a_network_check_ignores_transient_differences(fake, directory, autojump_clock):
    """The kernel always lags a little behind tasks that come and go."""
    async with a_node(fake, directory) as node:
        node.send_records(FRONT)
        node.forwarder.transient_drift = ["port of one", "port of another"]
        report = await node.networking.check()
        assert (report.differences, report.repaired) == ((), ())
        node.forwarder.drift = ["route gone"]
        node.forwarder.transient_drift = ["port of one", "port of another"]
        assert (await node.networking.check()).differences == ("route gone",)


async def test_a_stopped_dns_server_is_reported_only_if_it_does_not_restart_at_once(
    fake, directory, monkeypatch
):
    monkeypatch.setattr(networks_diagnostics, "CHECK_INTERVAL", 0)
    async with a_node(fake, directory) as node:
        node.resolver.problem = mock.AsyncMock(side_effect=["it does not run", ""])
        assert not any((await node.networking.faults()).values())
        monkeypatch.setattr(networks_diagnostics, "BACK_WITHIN", 0.01)
        node.resolver.problem = mock.AsyncMock(return_value="it does not run")
        node.forwarder.engine_rules_gone = True
        faults = await node.networking.faults()
        assert faults[Fault.DNS_SERVER] == "it does not run"
        assert "firewall rules" in faults[Fault.ENGINE_RULES_GONE]


async def test_a_daemon_that_stalls_does_not_blame_its_dns_server(mock_clock):
    async def healthy_server() -> str:
        mock_clock.jump(10)
        await trio.lowlevel.checkpoint()
        return ""

    assert await networks_diagnostics.lasting_problem(healthy_server) == ""


async def test_a_helper_process_that_never_answers_is_reported_as_a_fault(autojump_clock):
    assert "does not answer" in await networks_diagnostics.lasting_problem(trio.sleep_forever)


async def test_waiting_for_the_network_fails_with_the_error_of_the_refused_nftables_rules(
    fake, directory, monkeypatch
):
    monkeypatch.setattr("swarmlet.agent.networks.controller.READY_WITHIN", 0.01)
    async with a_node(fake, directory) as node:
        node.forwarder.stuck, node.forwarder.failure = True, "nft: syntax error"
        with pytest.raises(EngineUnavailable, match="not ready: nft: syntax error"):
            await node.networking.wait_ready()


async def test_a_network_check_reports_failures_of_forwarder_and_resolver(fake, directory):
    async with a_node(fake, directory) as node:
        node.send_records(FRONT)
        node.forwarder.failure, node.resolver.stopped = "nft: out of memory", True
        report = await node.networking.check()
        assert (report.failure, report.resolver) == ("nft: out of memory", "it does not run")
        assert (await node.networking.check(fix=True)).failure == "nft: out of memory"
        assert (await node.networking.desired_plan())[1] == "nft: out of memory"


async def test_a_network_that_is_created_during_a_prune_is_kept(node):
    """The prune began before the network was known, and finds it without containers."""
    reached, release = trio.Event(), trio.Event()

    async def first_waits() -> None:
        if not reached.is_set():
            reached.set()
            await release.wait()

    with node.engine.fault("GET /networks", first_waits):
        node.send_records(FRONT)
        await reached.wait()
        node.send_records(FRONT, BACK)
        await node.networking.prepare(attached((BACK, "10.9.2.5")))
        listed = node.engine.count("GET /networks")
        release.set()
        await eventually(lambda: node.engine.count("GET /networks") > listed)
    assert "back" in node.engine_networks()


def stopping(node: Node, *others: TaskRecord, drain: str = "") -> Assignment:
    """Set up a task that is about to stop, in a service that also has the ``others``."""
    labels = {DRAIN.name: drain} if drain else {}
    assignment = replace(
        task(labels=labels), attachments=(Attachment("net1", "10.9.1.5"),), service_id="web"
    )
    service = ServiceRecord(id="web", name="web", attachments=(Attachment("net1", "10.9.1.2"),))
    node.send_records(FRONT, tasks=(as_record(assignment), *others), services=(service,))
    return assignment


OTHER = TaskRecord(
    id="other",
    service_id="web",
    name="web.2",
    node=1,
    attachments=(Attachment("net1", "10.9.1.6"),),
    serving=True,
)


async def test_a_task_is_not_stopped_while_clients_use_their_connections(node, autojump_clock):
    assignment = stopping(node, OTHER)
    node.forwarder.busy = [2, 1, 1]
    await node.networking.drain_connections(assignment)
    assert node.forwarder.count_calls == 4


async def test_closed_connections_are_forgotten_once_the_clients_have_left(node, autojump_clock):
    node.forwarder.busy = [1]
    await node.networking.drain_connections(stopping(node, OTHER))
    assert node.forwarder.forgotten == [(["10.9.1.5"], 2)]


async def test_draining_ends_after_the_drain_period_of_the_service(node, autojump_clock):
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
        (replace(OTHER, node=9),),  # an unknown node
    ],
)
async def test_a_task_is_not_drained_if_its_service_has_no_other_backend(node, others):
    assignment = stopping(node, *others)
    node.forwarder.busy = [1] * 1000
    await node.networking.drain_connections(assignment)
    assert node.forwarder.count_calls == 0


async def test_a_node_stops_holding_clients_for_a_missing_task_without_word_from_the_managers(
    node, autojump_clock
):
    def send(*, in_gap: bool, name: str = "web") -> None:
        node.send_records(FRONT, services=(ServiceRecord(id="web", name=name, in_gap=in_gap),))

    def clients_wait() -> bool:
        return node.forwarder.tables.services["web"].in_gap

    for _ in range(2):  # the next gap has the whole time again
        send(in_gap=True)
        await trio.sleep(LONGEST_GAP - 1)
        send(in_gap=True, name="changed")
        assert clients_wait()
        await trio.sleep(2)
        assert not clients_wait()
        send(in_gap=True)
        assert not clients_wait()
        send(in_gap=False)


@pytest.mark.parametrize(
    ("desired", "others", "seconds"),
    [(TaskState.REMOVE, (), 15), (TaskState.SHUTDOWN, (), 0), (TaskState.REMOVE, (OTHER,), 0)],
)
async def test_only_a_task_that_scales_to_zero_waits_for_idle_connections(
    node, autojump_clock, desired, others, seconds
):
    assignment = replace(stopping(node), desired=desired)
    service = ServiceRecord(id="web", name="web", on_demand=True)
    node.send_records(FRONT, tasks=(as_record(assignment), *others), services=(service,))
    began = trio.current_time()
    await node.networking.drain_connections(assignment)
    assert trio.current_time() - began == pytest.approx(seconds)


@pytest.mark.parametrize(
    ("client", "others", "seconds"),
    [
        ("100.64.0.7", (OTHER,), 15),
        (FRONT.gateway, (OTHER,), 15),
        ("10.9.1.77", (OTHER,), 0),
        ("100.64.0.7", (), 5),
        ("10.9.1.77", (), 0),
    ],
)
async def test_draining_a_routed_task_waits_for_idle_connections_from_proxies(
    node, autojump_clock, client, others, seconds
):
    assignment = stopping(node)
    service = ServiceRecord(id="web", name="web", routes=(RouteRecord(hosts=("a",), port=80),))
    node.send_records(FRONT, tasks=(as_record(assignment), *others), services=(service,))
    node.forwarder.clients = frozenset({client})
    began = trio.current_time()
    await node.networking.drain_connections(assignment)
    assert trio.current_time() - began == pytest.approx(seconds, abs=0.3)


@pytest.mark.parametrize("remaining", [(), (ServiceRecord(id="web", name="web"),)])
@pytest.mark.parametrize(("later", "seconds"), [(1, 5), (61, 0)])
async def test_task_finishes_its_requests_if_its_route_has_just_gone(
    node, autojump_clock, remaining, later, seconds
):
    assignment = stopping(node)
    service = ServiceRecord(id="web", name="web", routes=(RouteRecord(hosts=("a",), port=80),))
    for services in ((service,), remaining):
        node.send_records(FRONT, tasks=(as_record(assignment),), services=services)
    await trio.sleep(later)
    node.forwarder.clients = frozenset({"100.64.0.7"})
    began = trio.current_time()
    await node.networking.drain_connections(assignment)
    assert trio.current_time() - began == pytest.approx(seconds, abs=0.3)


async def test_withdrawal_is_confirmed_only_after_the_proxy_has_it(node, autojump_clock):
    node.networking.follower = follower = mock.Mock(wait_applied=partial(trio.sleep, 2))
    node.send_records(FRONT, tasks=(OTHER,))
    assert follower.set_tables.call_args.args[0].tasks == {"other": OTHER}
    began = trio.current_time()
    await node.networking.wait_applied()
    assert trio.current_time() - began == pytest.approx(2)


async def test_the_task_of_a_removed_service_is_not_drained(node):
    assignment = stopping(node, OTHER)
    node.send_records(FRONT, tasks=(as_record(assignment), OTHER))
    await node.networking.drain_connections(assignment)
    assert node.forwarder.count_calls == 0


async def test_connections_are_counted_by_task(node):
    """All its networks count; remote and unknown tasks are left out."""
    both = (Attachment("net1", "10.9.1.5"), Attachment("net2", "10.9.2.5"))
    near = replace(OTHER, id="near", attachments=both)
    node.send_records(FRONT, BACK, tasks=(near, replace(OTHER, id="far", node=2)))
    assert await node.networking.connections(["near", "far", "unknown"]) == {"near": 4}
