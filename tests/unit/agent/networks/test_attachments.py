"""A node attaches plain containers, and keeps the managers' records in sync with its engine."""

import random
from collections.abc import Mapping, Sequence

import pytest
import trio
import trio.testing
from msgspec.structs import replace
from swarmlet.agent.networks.attachments import AttachmentManager
from swarmlet.control import forwarding
from swarmlet.engine.client import Engine
from swarmlet.engine.core.attachments import DNS_LABEL
from swarmlet.engine.core.convert import ATTACHED_LABEL, TASK_LABEL
from swarmlet.engine.core.networks import NETWORK_LABEL, Endpoint
from swarmlet.errors import EngineError, EngineUnavailable, FailedPrecondition, Unavailable
from swarmlet.model.forwarding import Attachment, ForwardingTables
from swarmlet.model.json_types import Json
from swarmlet.model.objects import AttachedContainer
from swarmlet.rpc.calls import (
    AttachmentRpcRequest,
    AttachRequest,
    ContainersRequest,
    ContainersResponse,
    DetachRequest,
    EmptyResponse,
    NetworkRequest,
    NetworkResponse,
    ReportContainersRequest,
    RpcResponse,
)
from swarmlet.state.commands import (
    AttachContainer,
    DetachContainers,
    ReportContainers,
)

from tests.fakes.fake_engine import FakeEngine, Refusal
from tests.fakes.world import World, a_network, a_node
from tests.waiting import eventually

IDENT = "c" * 25


class FakeNetworks:
    """A fake NetworkManager: forwarding tables, and endpoints in the network ``front``."""

    def __init__(self) -> None:
        self.tables = ForwardingTables(me=1)
        self.nameservers: dict[str, tuple[str, ...]] = {}
        self.failure: Exception | None = None

    async def prepare_endpoints(
        self, ident: str, attachments: Sequence[Attachment], nameservers: tuple[str, ...]
    ) -> list[Endpoint]:
        self.set_nameservers({ident: nameservers})
        if self.failure is not None:
            raise self.failure
        return [Endpoint("f" * 64, a.address, "10.9.0.1", "front") for a in attachments]

    def set_nameservers(self, nameservers: Mapping[str, tuple[str, ...]]) -> None:
        self.nameservers |= {k: v for k, v in nameservers.items() if v}


class Rig:
    """A node ``n1`` with its engine, and one state machine in place of the managers.

    Faults: ``managers_down``, ``wrong_responses`` (of another type), and ``updates_delayed``
    (committed changes do not reach the node).
    """

    def __init__(self, engine: FakeEngine) -> None:
        self.engine = engine
        self.world = World()
        self.world.nodes(a_node("n1"), a_node("n2"))
        self.world.networks(a_network("front", subnet="10.9.0.0/24", attachable=True))
        self.networks = FakeNetworks()
        self.requests: list[AttachmentRpcRequest] = []
        self.managers_down = self.updates_delayed = self.wrong_responses = False
        self.attachments: AttachmentManager
        engine.networks["f" * 64] = {
            "Id": "f" * 64,
            "Name": "front",
            "Labels": {NETWORK_LABEL: "id-front"},
        }

    async def call_manager(self, request: AttachmentRpcRequest) -> RpcResponse:
        await trio.lowlevel.checkpoint()
        if self.managers_down:
            raise Unavailable("no manager answers")
        self.requests.append(request)
        if self.wrong_responses:
            return EmptyResponse()
        match request:
            case AttachRequest():
                self._do(AttachContainer(container=request.container))
                container = self.world.store.container(request.container.id)
                assert container is not None
                return ContainersResponse(containers=(container,))
            case DetachRequest():
                self._do(
                    DetachContainers(node_id="n1", ids=request.ids, network_id=request.network_id)
                )
            case ReportContainersRequest():
                self._do(ReportContainers(node_id="n1", reports=request.reports))
            case ContainersRequest():
                return ContainersResponse(
                    containers=tuple(self.world.store.containers_on_node("n1"))
                )
            case NetworkRequest():
                named = self.world.store.network_by_name(request.wanted)
                return NetworkResponse(network=forwarding.network_record(named) if named else None)
        return EmptyResponse()

    def _do(self, command: AttachContainer | DetachContainers | ReportContainers) -> None:
        (outcome,) = self.world.do(command)
        if outcome is not None:
            raise FailedPrecondition(outcome.message)
        self.send_tables()

    def send_tables(self) -> None:
        """Send the current forwarding tables to the node."""
        if not self.updates_delayed:
            self.networks.tables = self.tables()
            self.attachments.on_tables()

    def tables(self) -> ForwardingTables:
        """The forwarding tables by the managers' current state."""
        store = self.world.store
        records = [forwarding.container_record(store, c) for c in store.attached_containers()]
        return ForwardingTables(me=1, tasks={r.id: r for r in records if r is not None})

    @property
    def recorded(self) -> dict[str, AttachedContainer]:
        """The attached containers in the cluster's state, by name."""
        return {c.name: c for c in self.world.store.attached_containers()}

    async def create(self, name: str = "box", **labels: str) -> str:
        """Create and attach a container as the API does; returns the engine's ID."""
        async with self.attachments.attaching(a_container(name), ("9.9.9.9",)) as [endpoint]:
            return await self.put(name, endpoint.address, **{ATTACHED_LABEL: IDENT, **labels})

    async def put(self, name: str, address: str, **labels: str) -> str:
        """Create a container in the engine's network ``front``, bypassing the managers."""
        engine = Engine(self.engine.socket_path)
        endpoint = {"IPAMConfig": {"IPv4Address": address}}
        return await engine.create(
            name,
            {
                "Image": "busybox:lab",
                "Labels": labels,
                "NetworkingConfig": {"EndpointsConfig": {"front": endpoint}},
            },
        )

    def endpoints_of(self, container_id: str) -> Json:
        return self.engine.containers[container_id]["NetworkSettings"]["Networks"]

    async def start(self, container_id: str) -> None:
        await Engine(self.engine.socket_path).start(container_id)

    async def remove(self, container_id: str) -> None:
        await Engine(self.engine.socket_path).remove(container_id)


def a_container(name: str = "box", address: str = "") -> AttachedContainer:
    attachments = (Attachment("id-front", address),)
    return AttachedContainer(id=IDENT, node_id="n1", name=name, attachments=attachments)


@pytest.fixture
async def rig(directory):
    async with (
        FakeEngine(directory / "docker.sock").serve() as fake,
        trio.open_nursery() as nursery,
    ):
        rig = Rig(fake)
        rig.attachments = AttachmentManager(
            Engine(fake.socket_path), rig.networks, rig.call_manager, rng=random.Random(1)
        )
        nursery.start_soon(rig.attachments.run)
        yield rig
        nursery.cancel_scope.cancel()


async def test_start_rename_exit_and_removal_of_a_container_reach_the_managers(rig):
    rig.send_tables()
    container_id = await rig.create()
    await eventually(lambda: rig.recorded["box"].container_id == container_id)
    assert not rig.recorded["box"].running
    await rig.start(container_id)
    await eventually(lambda: rig.recorded["box"].running)
    rig.engine.rename(container_id, "new")
    await eventually(lambda: "new" in rig.recorded)
    rig.engine.end(container_id, 0)
    await eventually(lambda: not rig.recorded["new"].running)
    await rig.remove(container_id)
    await eventually(lambda: rig.recorded == {})
    assert rig.networks.nameservers == {IDENT: ("9.9.9.9",)}


async def test_an_address_is_released_at_once_if_the_engine_refuses_the_container(rig):
    rig.send_tables()
    with pytest.raises(EngineError):
        async with rig.attachments.attaching(a_container()):
            raise EngineError("no", status=409)
    assert rig.recorded == {}


async def test_an_interrupted_create_keeps_its_address_only_if_the_container_exists(rig):
    rig.send_tables()

    async def broken_off(*, made: bool) -> None:
        async with rig.attachments.attaching(a_container()) as [endpoint]:
            if made:
                await rig.put("box", endpoint.address, **{ATTACHED_LABEL: IDENT})
            raise EngineUnavailable("it went away")

    with pytest.raises(EngineUnavailable):
        await broken_off(made=False)
    await eventually(lambda: rig.recorded == {})
    with pytest.raises(EngineUnavailable):
        await broken_off(made=True)
    await eventually(lambda: rig.recorded["box"].container_id)


async def test_an_attach_that_the_managers_refuse_raises_their_error(rig):
    rig.send_tables()
    with pytest.raises(FailedPrecondition, match="is no address"):
        async with rig.attachments.attaching(a_container(address="10.9.0.1")):
            pytest.fail("it has no place")
    assert rig.recorded == {}


async def test_an_attach_times_out_if_its_record_does_not_reach_the_node(rig, autojump_clock):
    """The next comparison releases the address that was committed anyway."""
    rig.send_tables()
    rig.updates_delayed = True
    with pytest.raises(Unavailable, match="did not receive it in time"):
        async with rig.attachments.attaching(a_container()):
            pytest.fail("its network is not ready")
    rig.updates_delayed = False
    rig.send_tables()
    await eventually(lambda: rig.recorded == {})


async def test_an_address_is_released_if_its_bridge_cannot_be_created(rig):
    rig.send_tables()
    rig.networks.failure = EngineError("Pool overlaps", status=403)
    with pytest.raises(EngineError, match="Pool overlaps"):
        async with rig.attachments.attaching(a_container()):
            pytest.fail("it has no bridge")
    assert rig.recorded == {}


async def test_no_container_is_disconnected_before_the_first_records_arrive(rig):
    """A node that boots without managers leaves its containers in their networks."""
    container_id = await rig.put("box", "10.9.0.2", **{ATTACHED_LABEL: IDENT})
    await eventually(lambda: rig.engine.count("GET /events"))
    await rig.start(container_id)
    assert rig.engine.count("GET /containers/json") == 0
    rig.send_tables()
    await eventually(lambda: rig.endpoints_of(container_id) == {})


async def test_stale_records_from_an_old_leader_disconnect_no_container(rig):
    """The records lack a container that the quorum has."""
    rig.send_tables()
    container_id = await rig.create()
    await eventually(lambda: rig.recorded["box"].container_id)
    rig.networks.tables = ForwardingTables(me=1)
    rig.attachments.on_tables()
    await eventually(lambda: ContainersRequest() in rig.requests)
    rig.send_tables()
    await rig.start(container_id)
    await eventually(lambda: rig.recorded["box"].running)
    assert list(rig.endpoints_of(container_id)) == ["front"]


async def test_a_failing_disconnect_does_not_delay_other_reports(rig):
    rig.world.ok(AttachContainer(container=a_container()))
    stray = await rig.put("stray", "10.9.0.7")

    def refuse() -> None:
        raise Refusal(500, "no")

    with rig.engine.fault("POST /networks/front/disconnect", refuse):
        rig.send_tables()
        await eventually(lambda: rig.engine.count("disconnect"))
        await eventually(lambda: rig.recorded == {})
        assert rig.endpoints_of(stray)
    await eventually(lambda: rig.endpoints_of(stray) == {})


async def test_the_container_of_a_task_is_never_disconnected_as_an_intruder(rig):
    rig.send_tables()
    task = await rig.put("web.1", "10.9.0.9", **{TASK_LABEL: "t1"})
    stray = await rig.put("stray", "10.9.0.7", **{ATTACHED_LABEL: "d" * 25})
    await rig.start(stray)
    await eventually(lambda: rig.endpoints_of(stray) == {})
    assert list(rig.endpoints_of(task)) == ["front"]


async def test_a_removal_is_reported_when_the_managers_are_back(rig):
    rig.send_tables()
    container_id = await rig.create()
    await eventually(lambda: rig.recorded["box"].container_id)
    rig.managers_down = True
    await rig.remove(container_id)
    await rig.attachments.on_disconnect(IDENT, "id-front")
    assert "box" in rig.recorded
    rig.managers_down = False
    await eventually(lambda: rig.recorded == {})


async def test_a_removal_during_a_gap_in_the_event_stream_is_noticed(rig):
    rig.send_tables()
    container_id = await rig.create()
    await eventually(lambda: rig.recorded["box"].container_id)
    streams = rig.engine.count("GET /events")
    rig.engine.cut_streams()
    del rig.engine.containers[container_id]
    await eventually(lambda: rig.engine.count("GET /events") > streams)
    await eventually(lambda: rig.recorded == {})


async def test_the_address_of_a_just_removed_container_can_be_reused(rig):
    """The engine's event about the removal has not arrived yet."""
    rig.send_tables()
    rig.world.ok(AttachContainer(container=replace(a_container(address="10.9.0.7"), id="a" * 25)))
    rig.networks.tables = rig.tables()
    async with rig.attachments.attaching(a_container(address="10.9.0.7")) as [endpoint]:
        assert endpoint.address == "10.9.0.7"
        await rig.put("box", endpoint.address, **{ATTACHED_LABEL: IDENT})
    await eventually(lambda: rig.recorded["box"].container_id)


async def test_name_servers_are_known_again_after_a_restart(rig):
    rig.world.ok(AttachContainer(container=a_container()))
    labels = {ATTACHED_LABEL: IDENT, DNS_LABEL: "9.9.9.9,8.8.8.8"}
    await rig.put("box", "10.9.0.2", **labels)
    rig.send_tables()
    await eventually(lambda: rig.networks.nameservers == {IDENT: ("9.9.9.9", "8.8.8.8")})


async def test_a_leaving_node_disconnects_all_its_containers(rig):
    rig.send_tables()
    container_id = await rig.create()
    stray = await rig.put("stray", "10.9.0.7")
    await eventually(lambda: rig.recorded["box"].container_id)
    await rig.attachments.detach_all(notify_managers=True)
    assert rig.endpoints_of(container_id) == rig.endpoints_of(stray) == {}
    assert rig.recorded == {}


async def test_a_response_of_the_wrong_type_fails_the_call_but_not_the_agent(rig):
    rig.wrong_responses = True
    await rig.put("intruder", "10.9.0.9")
    rig.send_tables()
    await eventually(
        lambda: sum(isinstance(request, ContainersRequest) for request in rig.requests) > 1
    )
    with pytest.raises(Unavailable, match="answered NetworkRequest with EmptyResponse"):
        await rig.attachments.find_network("front")
    with pytest.raises(Unavailable, match="answered AttachRequest with EmptyResponse"):
        async with rig.attachments.attaching(a_container()):
            pytest.fail("it has no place")
    rig.wrong_responses = False
    async with rig.attachments.attaching(a_container()) as [endpoint]:
        assert endpoint.address


async def test_attaches_of_the_same_container_run_one_at_a_time(rig):
    """Another container's attach does not wait."""
    rig.send_tables()
    inside: list[str] = []
    second = trio.Event()

    async def connect() -> None:
        async with rig.attachments.attaching(a_container()):
            inside.append("second")
            second.set()

    async with trio.open_nursery() as nursery:
        async with rig.attachments.attaching(a_container()):
            nursery.start_soon(connect)
            await trio.testing.wait_all_tasks_blocked()
            async with rig.attachments.attaching(replace(a_container("other"), id="d" * 25)):
                assert inside == []
            requests = [request for request in rig.requests if isinstance(request, AttachRequest)]
            assert len(requests) == 2
        await second.wait()
