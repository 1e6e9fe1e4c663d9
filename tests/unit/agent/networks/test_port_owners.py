"""Finding the container behind a bridge port, from the engine's data only."""

import os
import random
from collections.abc import Mapping, Sequence
from typing import Any

import pytest
import trio
from swarmlet.agent.networks import port_owners
from swarmlet.agent.networks.port_owners import PortOwnerResolver
from swarmlet.engine.client import Engine
from swarmlet.engine.core.networks import NETWORK_LABEL
from swarmlet.net.kernel.port_owners import Sandbox
from swarmlet.net.plan.facts import BridgePort, PortOwner

from tests.fakes.fake_engine import FakeEngine, Refusal
from tests.waiting import eventually

MAC = "02:42:0a:09:01:05"
OWNER = PortOwner("10.9.1.5", MAC)


class FakeForwarder:
    """A forwarder that records the port owners that it gets, with their namespaces."""

    may_get_ports = True

    def __init__(self) -> None:
        self.ports: Mapping[str, BridgePort] = {}
        self.identified: list[tuple[int, Mapping[str, PortOwner]]] = []
        self._changed = trio.Event()

    def plug(self, *ports: BridgePort) -> None:
        self.ports = {f"veth{port.number}": port for port in ports}
        self._changed.set()
        self._changed = trio.Event()

    async def wait_ports_changed(self) -> None:
        await self._changed.wait()

    async def set_port_owners(self, containers: Sequence[Sandbox]) -> None:
        await trio.lowlevel.checkpoint()
        self.identified += [
            (os.fstat(sandbox.namespace).st_ino, sandbox.endpoints) for sandbox in containers
        ]


class Rig:
    def __init__(self, fake: FakeEngine, forwarder: FakeForwarder) -> None:
        self.fake, self.forwarder = fake, forwarder

    def container(self, name: str, **overrides: str) -> dict[str, Any]:
        """Add a container in network net1 whose process is the test's own."""
        endpoint = {"NetworkID": "n1", "IPAddress": "10.9.1.5", "MacAddress": MAC} | overrides
        state = {"Status": "running", "Running": True, "Pid": os.getpid()}
        container = {
            "Id": name,
            "Name": f"/{name}",
            "Config": {"Labels": {}, "Healthcheck": None},
            "State": state,
            "NetworkSettings": {"Networks": {"front": endpoint}},
        }
        self.fake.containers[name] = container
        return container


@pytest.fixture
async def rig(fake, nursery):
    fake.networks["n1"] = {"Id": "n1", "Name": "front", "Labels": {NETWORK_LABEL: "net1"}}
    fake.networks["n2"] = {"Id": "n2", "Name": "bridge", "Labels": {}}
    forwarder = FakeForwarder()
    engine = Engine(fake.socket_path)
    resolver = PortOwnerResolver(engine, forwarder, rng=random.Random(1))
    nursery.start_soon(resolver.run)
    await eventually(lambda: fake.count("GET /events") == 1)
    yield Rig(fake, forwarder)
    nursery.cancel_scope.cancel()


def own_namespace() -> int:
    return os.stat("/proc/self/ns/net").st_ino  # noqa: PTH116  # followed, it is no path


async def test_a_containers_port_is_identified_when_it_starts(rig):
    """The forwarder gets its namespace and its addresses on the cluster's bridges."""
    container = rig.container("web", MacAddress=MAC.upper())
    container["NetworkSettings"]["Networks"]["other"] = {
        "NetworkID": "n2", "IPAddress": "172.17.0.2", "MacAddress": "02:42:ac:11:00:02",
    }  # fmt: skip
    rig.fake._emit("start", container)
    await eventually(lambda: rig.forwarder.identified == [(own_namespace(), {"sl-net1": OWNER})])


async def test_no_container_is_inspected_on_a_node_without_networks(rig, monkeypatch):
    answers = [True, False]
    monkeypatch.setattr(FakeForwarder, "may_get_ports", property(lambda _: answers.pop()))
    for name in ("early", "web"):
        rig.fake._emit("start", rig.container(name))
    await eventually(lambda: bool(rig.forwarder.identified))
    assert rig.fake.count("GET /containers/early/json") == 0


async def test_the_owner_of_an_unknown_port_is_searched_until_it_is_found(rig, monkeypatch):
    """Only unidentified containers are inspected; a process may not exist at first."""
    monkeypatch.setattr(port_owners, "SEARCH_INTERVAL", 0)
    rig.container("known")
    container = rig.container("late", IPAddress="10.9.1.6")
    state = container["State"] | {}
    container["State"] |= {"Running": False, "Pid": 0}
    rig.forwarder.plug(BridgePort("sl-net1", 7, 1, OWNER), BridgePort("sl-net1", 8, 2))
    await eventually(lambda: rig.fake.count("GET /containers/late/json") >= 2)
    assert rig.forwarder.identified == []
    container["State"] = state
    await eventually(lambda: bool(rig.forwarder.identified))
    assert rig.forwarder.identified[0][1] == {"sl-net1": PortOwner("10.9.1.6", MAC)}
    assert rig.fake.count("GET /containers/known/json") == 0


async def test_a_namespace_is_discarded_if_the_containers_pid_changed_meanwhile(rig):
    """The process may have ended, and its PID been reused."""
    container = rig.container("web")
    inspections = 0

    def restart() -> None:
        nonlocal inspections
        inspections += 1
        container["State"]["Pid"] = os.getpid() if inspections == 1 else os.getppid()

    with rig.fake.fault("GET /containers/web/json", restart):
        rig.fake._emit("start", container)
        await eventually(lambda: inspections == 2)
    rig.container("next")
    rig.fake._emit("start", rig.fake.containers["next"])
    await eventually(lambda: bool(rig.forwarder.identified))
    assert len(rig.forwarder.identified) == 1


@pytest.mark.parametrize("overrides", [{"IPAddress": ""}, {"MacAddress": "} drop"}])
async def test_a_container_with_an_invalid_address_is_skipped(rig, overrides):
    rig.fake._emit("start", rig.container("odd", **overrides))
    rig.fake._emit("start", rig.container("even"))
    await eventually(lambda: bool(rig.forwarder.identified))
    assert rig.forwarder.identified == [(own_namespace(), {"sl-net1": OWNER})]


async def test_the_search_for_port_owners_is_retried_after_an_engine_error(rig):
    rig.container("web")
    failures = [Refusal(500, "busy"), Refusal(500, "busy")]

    def fail() -> None:
        if failures:
            raise failures.pop()

    with rig.fake.fault("GET /networks", fail):
        rig.forwarder.plug(BridgePort("sl-net1", 8, 2))
        await eventually(lambda: bool(rig.forwarder.identified))


async def test_a_container_start_does_not_repeat_the_search_for_port_owners(rig, monkeypatch):
    monkeypatch.setattr(port_owners, "SEARCH_INTERVAL", 1000)
    rig.container("first")
    rig.forwarder.plug(BridgePort("sl-net1", 8, 2))
    await eventually(lambda: len(rig.forwarder.identified) == 1)
    rig.fake._emit("start", rig.container("second"))
    await eventually(lambda: len(rig.forwarder.identified) >= 2)
    assert rig.fake.count("GET /containers/json") == 1
