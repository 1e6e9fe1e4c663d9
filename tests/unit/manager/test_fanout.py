"""Nodes end up with exactly the records that they need, however changes are split and batched."""

from random import Random

import msgspec
import pytest
import trio
from swarmlet.agent.networks.records import ForwardingReceiver
from swarmlet.control import forwarding
from swarmlet.manager import fanout, session
from swarmlet.manager.core import forwarding_sync
from swarmlet.manager.core.drain import PATIENCE
from swarmlet.manager.core.forwarding_sync import ForwardingSync, RecordTable
from swarmlet.model import defaults
from swarmlet.model.forwarding import ForwardingRecord
from swarmlet.model.objects import Service, Task, TaskState, TaskStatus
from swarmlet.model.specs import PortConfig
from swarmlet.rpc.core.messages import Assignments, ForwardingAck, ForwardingUpdate, StatusReport
from swarmlet.runtime.pacing import TIME_SLICE
from swarmlet.state.commands import (
    FORMAT,
    ChangeTasks,
    CreateTasks,
    DeleteService,
    DeleteTasks,
    NewTask,
    PutNetwork,
    PutSecret,
    PutService,
    ReportTasks,
    TaskChange,
    TaskReport,
)
from swarmlet.state.store import StoreView

from tests.fakes.routes import route_labels
from tests.fakes.world import a_network, a_secret, a_service
from tests.unit.manager.rig import NOW, Agent, Rig
from tests.waiting import eventually

NODES = ("w1", "w2", "w3", "w4")
NETWORKS = ("a", "b", "c")


class Subscribers:
    """Agents that apply and confirm records, and check each assignment against them."""

    def __init__(self, rig: Rig) -> None:
        self.rig = rig
        self.records = {node_id: ForwardingReceiver() for node_id in NODES}
        self.messages = dict.fromkeys(NODES, 0)
        self.assigned: dict[str, TaskState] = {}
        self.stopped: set[str] = set()
        self.updates = {node_id: list[ForwardingUpdate]() for node_id in NODES}
        self._scopes: dict[str, trio.CancelScope] = {}

    async def connect(self, nursery: trio.Nursery) -> None:
        for node_id in NODES:
            nursery.start_soon(self.session, node_id)
        await trio.sleep(PATIENCE)

    async def session(self, node_id: str, pause: float = 0) -> None:
        """Replace a node's session with a new one. ``w4`` runs version 0.1."""
        if old := self._scopes.get(node_id):
            old.cancel()
        async with trio.open_nursery() as nursery:
            self._scopes[node_id] = nursery.cancel_scope
            await trio.sleep(pause)
            if node_id == "w4":
                agent = await self.rig.agent(nursery, node_id)
            else:
                digests = self.updates[node_id][-1].digests if self.updates[node_id] else ()
                agent = await self.rig.agent(nursery, node_id, reads=FORMAT, digests=digests)
            await self._follow(node_id, agent)

    async def _follow(self, node_id: str, agent: Agent) -> None:
        while True:
            message = await agent.channel.receive()
            if isinstance(message, ForwardingUpdate):
                self.updates[node_id].append(message)
                message = message if node_id == "w4" else message.decompress()
            if isinstance(message, ForwardingUpdate) and self.records[node_id].apply(message):
                self.messages[node_id] += 1
                if message.confirm:
                    await agent.send(ForwardingAck(seq=message.seq))
            for task in message.tasks if isinstance(message, Assignments) else ():
                self.assigned[task.task_id] = task.desired
                if task.state.ended:
                    continue
                assert task.task_id in self.records[node_id].tables.tasks
                if task.desired > TaskState.RUNNING:
                    self.stopped.add(task.task_id)
                    copies = (r.tables.tasks.get(task.task_id) for r in self.records.values())
                    assert not any(copy and copy.serving for copy in copies)


@pytest.fixture
async def rig():
    rig = Rig()
    await rig.init_cluster()
    for node_id in NODES:
        await rig.node(node_id)
    await rig.proposer.propose(*(PutNetwork(network=a_network(n)) for n in (*NETWORKS, "ingress")))
    return rig


def make_large(monkeypatch):
    monkeypatch.setattr(defaults, "SIZE_STEP", len(NODES))
    monkeypatch.setattr(session, "LARGE_SERVICE", 3)
    monkeypatch.setattr(fanout, "_SENDERS", 1)
    monkeypatch.setattr(fanout, "_STAGGER", 0.1)


async def deploy(rig: Rig, number: int, *networks: str, published: bool = False) -> None:
    ports = (PortConfig(target_port=80, published_port=8000 + number),) if published else ()
    service = a_service(f"s{number}", networks=networks, ports=ports)
    old = rig.replica.view.service(service.id)
    await rig.proposer.propose(PutService(service=service, expect=old.version if old else 0))


async def start(rig: Rig, number: int, slot: int, node_id: str) -> None:
    service, task_id = rig.replica.view.service(f"s{number}"), f"t{slot}"
    assert service is not None
    new, assigned = NewTask(id=task_id, slot=slot), TaskStatus(state=TaskState.ASSIGNED, at=NOW)
    await rig.proposer.propose(
        CreateTasks(service_id=service.id, spec_version=service.spec_version, tasks=(new,)),
        ChangeTasks(changes=(TaskChange(id=task_id, node_id=node_id, status=assigned),)),
    )
    await report(rig, task_id, node_id, TaskState.RUNNING)


async def report(rig: Rig, task_id: str, node_id: str, state: TaskState) -> None:
    reports = (TaskReport(task_id, TaskStatus(state=state, at=NOW)),)
    await rig.proposer.propose(ReportTasks(node_id=node_id, reports=reports))


async def change_something(rig: Rig, rng: Random, slot: int) -> None:
    living = [task for task in rig.replica.view.tasks() if not task.status.state.ended]
    match rng.choice(("deploy", "start", "stop", "fail")) if len(living) > 2 else "start":
        case "deploy":
            networks = rng.sample(NETWORKS, rng.randint(1, 2))
            await deploy(rig, rng.randrange(3), *networks, published=rng.random() < 0.4)
        case "start":
            await start(rig, rng.randrange(3), slot, rng.choice(NODES))
        case "stop":
            stop = TaskChange(id=rng.choice(living).id, desired=TaskState.SHUTDOWN)
            await rig.proposer.propose(ChangeTasks(changes=(stop,)))
        case _:
            task = rng.choice(living)
            await report(rig, task.id, task.node_id, TaskState.FAILED)


def expected(view: StoreView, node_id: str) -> dict[str, ForwardingRecord]:
    networks = forwarding.networks_on(view, node_id)

    def concerns(member: Task | Service, service_id: str) -> bool:
        near = any(attachment.network_id in networks for attachment in member.attachments)
        return near or forwarding.is_published(view, view.service(service_id))

    records = [
        *(forwarding.find_record(view, s.id) for s in view.services() if concerns(s, s.id)),
        *(forwarding.task_record(view, t) for t in view.tasks() if concerns(t, t.service_id)),
    ]
    return {record.id: record for record in records if record}


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("large", [False, True])
async def test_nodes_converge_on_their_records(rig, large, seed, autojump_clock, monkeypatch):
    if large:
        make_large(monkeypatch)
    rng, agents, view, make = (
        Random(seed),
        Subscribers(rig),
        rig.replica.view,
        forwarding.find_record,
    )

    def slow_record(view: StoreView, ident: str) -> ForwardingRecord | None:
        autojump_clock.jump(TIME_SLICE)
        return make(view, ident)

    monkeypatch.setattr(forwarding, "find_record", slow_record)
    monkeypatch.setattr(forwarding_sync, "MAX_RECORDS", 2)
    monkeypatch.setattr(forwarding_sync, "MAX_HISTORY", 3)
    for name in ("COMPRESS_ROWS", "COMPRESS_AFTER"):
        monkeypatch.setattr(forwarding_sync, name, 1)
    for name in ("RECORD_RATE", "RECORD_BURST", "_STEP", "_SUBSCRIPTIONS_PER_STEP"):
        monkeypatch.setattr(fanout, name, 1)
    for number, network in enumerate(NETWORKS):
        await deploy(rig, number, network)
    async with rig.running() as nursery:
        await agents.connect(nursery)
        for slot in range(1, 81):
            if slot % 3 == 0:
                nursery.start_soon(agents.session, rng.choice(NODES), 0.5)
            await change_something(rig, rng, slot)
            await trio.sleep(rng.choice((0, 0.004, 0.3)))
            if slot % 8:
                continue
            await trio.sleep(PATIENCE / 2)
            assert {t.id for t in view.tasks() if forwarding.is_stopping(t)} <= agents.stopped
            assert {t.id for t in view.tasks() if t.serves} <= {*agents.assigned}
            for node_id, records in agents.records.items():
                assert records.tables.services | records.tables.tasks == expected(view, node_id)
    updates = [update for node_id in NODES for update in agents.updates[node_id]]
    assert any(update.compressed for update in updates)
    assert sum(u.full for u in updates) < sum(u.seq == 1 and u.last for u in updates)


@pytest.mark.parametrize("seed", range(8))
async def test_nodes_updated_at_different_times_all_get_the_right_records(rig, seed, monkeypatch):
    """A page that was built for another node may hold outdated or deleted records."""
    monkeypatch.setattr(forwarding_sync, "MAX_RECORDS", 2)
    monkeypatch.setattr(forwarding_sync, "_WHOLE_PAGES", 1)
    rng, view, table = Random(seed), rig.replica.view, RecordTable()
    nodes = {node_id: (ForwardingSync(node_id, table), ForwardingReceiver()) for node_id in NODES}
    for number, network in enumerate(NETWORKS):
        await deploy(rig, number, network)
    for slot in range(1, 121):
        await change_something(rig, rng, slot)
        for item in (*view.services(), *view.tasks()):
            table.refresh(view, item.id)
        table.publish()
        [node_id] = rng.choices(NODES, weights=(8, 4, 2, 1))
        sync, records = nodes[node_id]
        for update in sync.next_messages(view):
            records.apply(msgspec.msgpack.decode(msgspec.msgpack.encode(update), type=type(update)))
        assert records.tables.services | records.tables.tasks == expected(view, node_id)


async def test_a_new_leader_sends_only_what_a_node_has_missed(rig):
    def first_update(table, digests=(), node_id="w1"):
        table.publish()
        [update] = ForwardingSync(node_id, table, digests).next_messages(view)
        return msgspec.msgpack.decode(msgspec.msgpack.encode(update), type=ForwardingUpdate)

    await deploy(rig, 0, "a")
    for slot in (1, 2, 3):
        await start(rig, 0, slot, "w1")
    view, old, new = rig.replica.view, RecordTable(), RecordTable()
    for slot in (1, 2, 3):
        old.refresh(view, f"t{slot}")
        new.refresh(view, f"t{4 - slot}")
    digests = first_update(old).digests
    assert first_update(new, digests, "w2").full  # it is not in that network
    await report(rig, "t2", "w1", TaskState.FAILED)
    new.refresh(view, "t2")
    update = first_update(new, digests)
    assert (update.full, update.confirm, update.tasks, update.gone) == (False, True, (), ("t2",))
    assert first_update(old, update.digests).full


async def test_record_changes_are_batched_and_sent_only_within_their_network(
    rig, autojump_clock, monkeypatch
):
    monkeypatch.setattr(fanout, "RECORD_RATE", 2)
    monkeypatch.setattr(fanout, "RECORD_BURST", 0)
    agents = Subscribers(rig)
    await deploy(rig, 0, "a")
    await start(rig, 0, 1, "w2")
    async with rig.running() as nursery:
        await agents.connect(nursery)
        agents.messages = dict.fromkeys(NODES, 0)
        for slot in range(2, 12):
            await start(rig, 0, slot, "w1")
            await trio.sleep(0.02)
        await trio.sleep(PATIENCE)
    assert agents.messages == {"w1": 10, "w2": 1, "w3": 0, "w4": 0}
    assert len(agents.records["w2"].tables.tasks) == 11


async def test_a_large_cluster_sends_new_tasks_with_identical_forwarding_updates(
    rig, autojump_clock, monkeypatch
):
    make_large(monkeypatch)
    monkeypatch.setattr(fanout, "RECORD_RATE", 2)
    monkeypatch.setattr(fanout, "RECORD_BURST", 0)
    agents = Subscribers(rig)
    await deploy(rig, 0, "a")
    await deploy(rig, 1, "a")
    for slot, node_id in enumerate(NODES, start=1):
        await start(rig, 0, slot, node_id)
    async with rig.running() as nursery:
        await agents.connect(nursery)
        agents.updates = {node_id: [] for node_id in NODES}
        stop = TaskChange(id="t1", desired=TaskState.SHUTDOWN)
        await rig.proposer.propose(ChangeTasks(changes=(stop,)))
        for slot in range(5, 25):
            await start(rig, 0, slot, NODES[slot % 4])
            await trio.sleep(0.07)
        await trio.sleep(2)
        assert (len(agents.assigned), agents.stopped) == (24, {"t1"})
        [records] = {tuple(u.tasks for u in updates) for updates in agents.updates.values()}
        assert len(records) == 2

        await start(rig, 0, 25, "w1")
        await start(rig, 1, 26, "w1")  # of a small service
        await trio.sleep(0.1)
        assert agents.assigned.keys() & {"t25", "t26"} == {"t26"}
        successor = NewTask(id="successor", slot=1)
        version = rig.replica.view.service("s0").spec_version
        assigned = TaskStatus(state=TaskState.ASSIGNED, at=NOW)
        await rig.proposer.propose(
            CreateTasks(service_id="s0", spec_version=version, tasks=(successor,)),
            ChangeTasks(changes=(TaskChange(id="successor", node_id="w2", status=assigned),)),
        )
        await trio.sleep(0.1)
        assert agents.assigned["successor"] is TaskState.RUNNING


@pytest.mark.parametrize(("large", "sizes"), [(True, [1, 4]), (False, [1] * 5)])
async def test_task_removals_are_batched_in_a_large_cluster(
    rig, large, sizes, autojump_clock, monkeypatch
):
    if large:
        make_large(monkeypatch)
    monkeypatch.setattr(session, "START_SPACING", 1.0)
    await deploy(rig, 0)
    for slot in range(1, 6):
        await start(rig, 0, slot, "w1")
    removed = []

    async def listen(agent):
        while True:
            message = await agent.channel.receive()
            if isinstance(message, Assignments) and message.gone:
                removed.append(message.gone)

    async with rig.running() as nursery:
        nursery.start_soon(listen, await rig.agent(nursery, "w1"))
        await trio.sleep(1)
        for slot in range(1, 6):
            await rig.proposer.propose(DeleteTasks(ids=(f"t{slot}",)))
            await trio.sleep(0.1)
        await trio.sleep(session.MAX_START_SPACING)
    assert list(map(len, removed)) == sizes


@pytest.mark.parametrize(("large", "expected"), [(True, [0, 0, 0, 2]), (False, [0, 0, 0, 0])])
async def test_a_large_cluster_delays_status_acks_until_the_next_update(
    rig, large, expected, autojump_clock, monkeypatch
):
    if large:
        make_large(monkeypatch)
    monkeypatch.setattr(fanout, "RECORD_RATE", 0.5)
    monkeypatch.setattr(fanout, "RECORD_BURST", 0)
    async with rig.welcomed() as agent:
        await trio.sleep_until(10)
        await deploy(rig, 0, "a", published=True)
        await trio.sleep(0.1)
        for seq in range(4):
            await agent.send(StatusReport(seq=seq, statuses=()))
            await trio.sleep(0.01)
        for seq, delay in enumerate(expected):
            await agent.acknowledged(seq)
            assert round(trio.current_time()) == 10 + delay


async def test_a_stop_requests_confirmation_from_nodes_that_once_forwarded_to_the_task(
    rig, autojump_clock
):
    """Once the port is unpublished, nodes outside the network get no record of the stop itself."""
    agents = Subscribers(rig)
    await deploy(rig, 0, "a", published=True)
    await start(rig, 0, 1, "w1")
    async with rig.running() as nursery:
        await agents.connect(nursery)
        await deploy(rig, 0, "a")
        await trio.sleep(1)
        before = agents.messages["w2"]
        stop = TaskChange(id="t1", desired=TaskState.SHUTDOWN)
        await rig.proposer.propose(ChangeTasks(changes=(stop,)))
        await trio.sleep(1)
    assert (agents.messages["w2"], agents.stopped) == (before + 1, {"t1"})


async def test_a_node_new_to_a_network_gets_changes_since_the_cached_snapshot(
    rig, autojump_clock, monkeypatch
):
    monkeypatch.setattr(forwarding_sync, "MAX_RECORDS", 3)
    agents = Subscribers(rig)
    await deploy(rig, 0, "a")
    for slot in range(1, 9):
        await start(rig, 0, slot, "w1")
    async with rig.running() as nursery:
        await agents.connect(nursery)
        await report(rig, "t1", "w1", TaskState.FAILED)
        await start(rig, 0, 9, "w2")
        await trio.sleep(1)
    assert agents.records["w2"].tables.tasks.keys() == {f"t{slot}" for slot in range(2, 10)}


# --- shutdown delay -----------------------------------------------------------------------------

TRAEFIK = {"traefik.enable": "true"}


async def run_two_tasks(rig: Rig, labels: dict[str, str]) -> None:
    service = a_service("s0", networks=("a",), labels=labels)
    await rig.proposer.propose(PutService(service=service, expect=0))
    await start(rig, 0, 1, "w1")
    await start(rig, 0, 2, "w4")


async def stop(rig: Rig, *task_ids: str) -> None:
    changes = tuple(TaskChange(id=task_id, desired=TaskState.SHUTDOWN) for task_id in task_ids)
    await rig.proposer.propose(ChangeTasks(changes=changes))


@pytest.mark.parametrize(
    ("labels", "delay"), [(TRAEFIK, 20), ({"swarmlet.lb.shutdown-delay": "1m"}, 60)]
)
async def test_a_node_learns_of_a_stop_after_the_shutdown_delay(rig, labels, delay, autojump_clock):
    """Also on a node of version 0.1 that reconnects meanwhile."""
    agents = Subscribers(rig)
    await run_two_tasks(rig, labels)
    async with rig.running() as nursery:
        await agents.connect(nursery)
        await stop(rig, "t2")
        nursery.start_soon(agents.session, "w4", 1)
        await trio.sleep(delay - 1)
        assert not agents.stopped
        assert not agents.records["w1"].tables.tasks["t2"].serving
        await trio.sleep(2)
        assert agents.stopped == {"t2"}


@pytest.mark.parametrize("pause", [0, 3])
async def test_shutdown_delays_end_when_a_service_has_no_serving_task_left(
    rig, pause, autojump_clock
):
    agents = Subscribers(rig)
    await run_two_tasks(rig, TRAEFIK)
    async with rig.running() as nursery:
        await agents.connect(nursery)
        await stop(rig, "t1")
        await trio.sleep(pause)
        await stop(rig, "t2")
        await trio.sleep(1)
        assert agents.stopped == {"t1", "t2"}


@pytest.mark.parametrize("is_removed", [False, True])
async def test_nodes_keep_the_tasks_of_a_lost_route_for_a_while(rig, is_removed, autojump_clock):
    """Their proxies use them until the next reload."""
    agents, view = Subscribers(rig), rig.replica.view
    await rig.proposer.adopt_format(FORMAT)
    service = a_service("s1", networks=("a",), labels=route_labels("shop.test"))
    await rig.proposer.propose(PutService(service=service, expect=0))
    await start(rig, 1, 1, "w1")
    async with rig.running() as nursery:
        await agents.connect(nursery)
        assert view.routes
        if is_removed:
            await rig.proposer.propose(DeleteService(id="s1"))
        else:
            await deploy(rig, 1, "a")
        await trio.sleep(fanout.ROUTE_LINGER / 2)
        assert "t1" in agents.records["w2"].tables.tasks
        await trio.sleep(fanout.ROUTE_LINGER)
        assert not agents.records["w2"].tables.tasks
        assert not agents.records["w2"].tables.services


async def test_a_route_is_sent_again_when_its_secret_or_a_guard_on_its_host_changes(
    rig, autojump_clock
):
    agents = Subscribers(rig)
    await rig.proposer.adopt_format(FORMAT)
    web = a_service("web", networks=("a",), labels=route_labels("shop.test"))
    labels = route_labels("shop.test", path="/admin", password="secret:users")
    await rig.proposer.propose(PutService(service=web, expect=0))

    def route(service_id):
        return agents.records["w2"].tables.services[service_id].routes[0]

    async with rig.running() as nursery:
        await agents.connect(nursery)
        await eventually(lambda: "web" in agents.records["w2"].tables.services)
        admin = a_service("admin", networks=("a",), labels=labels)
        await rig.proposer.propose(PutService(service=admin, expect=0))
        await eventually(lambda: route("web").guarded_port)
        secret = a_secret("users", data=b"ann:x")
        await rig.proposer.propose(PutSecret(secret=secret, expect=0))
        await eventually(lambda: route("admin").passwords)
        await rig.proposer.propose(DeleteService(id="admin"))
        await eventually(lambda: route("web").port)
