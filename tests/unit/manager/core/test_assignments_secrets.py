"""Secrets and configs are sent only to the nodes whose tasks use them."""

import pytest
from msgspec.structs import replace
from swarmlet.manager.core import assignments
from swarmlet.manager.core.assignments import PayloadSync
from swarmlet.model.objects import TaskState, TaskStatus
from swarmlet.model.specs import Driver
from swarmlet.rpc.core.messages import Assignments, Payloads, StatusReport
from swarmlet.state.commands import (
    ChangeTasks,
    CreateTasks,
    DeleteTasks,
    NewTask,
    PutSecret,
    PutService,
    TaskChange,
)

from tests.fakes.world import World, a_config, a_node, a_secret, a_service
from tests.unit.manager.rig import NOW, Agent, Rig


def placed(world: World, task_id: str, *, service: str = "web", node: str = "n0") -> None:
    stored = world.found(service)
    world.ok(
        CreateTasks(
            service_id=service,
            spec_version=stored.spec_version,
            tasks=(NewTask(id=task_id, slot=1),),
        )
    )
    status = TaskStatus(state=TaskState.ASSIGNED, at=world.now)
    change = TaskChange(id=task_id, node_id=node, status=status)
    world.ok(ChangeTasks(changes=(change,)))


@pytest.fixture
def world():
    world = World()
    world.nodes(a_node("n0"))
    world.secrets(a_secret("key", data=b"k"), a_secret("other", data=b"o"))
    world.configs(a_config("conf", data=b"c"))
    world.service(a_service(secrets=("key",), configs=("conf",)))
    return world


def contents(messages: list[Payloads]) -> list[tuple[dict[str, bytes], tuple[str, ...]]]:
    return [(message.data, message.gone) for message in messages]


def test_a_secret_shared_by_many_tasks_is_sent_once(world):
    sync = PayloadSync()
    for number in range(100):
        placed(world, f"t{number}")
    ids = [f"t{number}" for number in range(100)]
    assert contents(sync.next_messages(world.store, ids[:60])) == [
        ({"id-conf": b"c", "id-key": b"k"}, ())
    ]
    assert sync.next_messages(world.store, ids) == []
    assert sync.sent_ids == ("id-conf", "id-key")


def test_a_secret_is_revoked_with_the_last_task_that_uses_it(world):
    sync = PayloadSync()
    placed(world, "t1")
    placed(world, "t2")
    sync.next_messages(world.store, ["t1", "t2"])
    world.report("t1", TaskState.FAILED)
    assert sync.next_messages(world.store, ["t1"]) == []
    world.ok(ChangeTasks(changes=(TaskChange(id="t2", desired=TaskState.SHUTDOWN),)))
    assert sync.next_messages(world.store, ["t2"]) == []  # it still runs
    world.ok(DeleteTasks(ids=("t2",)))
    assert contents(sync.next_messages(world.store, ["t2"])) == [({}, ("id-conf", "id-key"))]
    assert sync.sent_ids == ()


def test_a_secret_stays_if_the_replacement_task_uses_it_too(world):
    sync = PayloadSync()
    placed(world, "t1")
    sync.next_messages(world.store, ["t1"])
    world.service(a_service(secrets=("key", "other")))
    placed(world, "t2")
    world.report("t1", TaskState.SHUTDOWN)
    assert contents(sync.next_messages(world.store, ["t1", "t2"])) == [
        ({"id-other": b"o"}, ("id-conf",))
    ]


def test_an_unscheduled_task_gets_no_secrets(world):
    sync = PayloadSync()
    stored = world.found()
    task = NewTask(id="t1", slot=1, node_id="n0")
    command = CreateTasks(service_id="web", spec_version=stored.spec_version, tasks=(task,))
    world.ok(command)
    assert sync.next_messages(world.store, ["t1"]) == []


def test_large_secrets_are_split_over_several_messages(world, monkeypatch):
    monkeypatch.setattr(assignments, "MAX_DATA", 10)
    names = ("a", "b", "c", "d")
    world.secrets(*(a_secret(name, data=bytes(6 if name != "c" else 20)) for name in names))
    world.service(a_service("many", secrets=names))
    placed(world, "t1", service="many")
    messages = PayloadSync().next_messages(world.store, ["t1"])
    assert [list(message.data) for message in messages] == [["id-a"], ["id-b"], ["id-c"], ["id-d"]]


def test_templated_configs_are_marked_in_the_message(world):
    template = a_config("page", data=b"{{.Task.Slot}}")
    spec = replace(template.spec, templating=Driver(name="golang"))
    world.configs(replace(template, spec=spec))
    world.service(a_service("many", secrets=("key",), configs=("page",)))
    placed(world, "t1", service="many")
    (message,) = PayloadSync().next_messages(world.store, ["t1"])
    assert (sorted(message.data), message.templates) == (["id-key", "id-page"], ("id-page",))


def test_the_repr_of_a_payload_message_hides_its_data():
    assert "hidden" not in repr(Payloads(data={"id-key": b"hidden"}))


# --- on the wire --------------------------------------------------------------------------------


@pytest.fixture
async def rig():
    """A manager that leads, two nodes, and a service whose tasks need a secret."""
    rig = Rig()
    await rig.init_cluster()
    await rig.node("w1")
    await rig.node("w2")
    await rig.proposer.propose(PutSecret(secret=a_secret("key", data=b"k"), expect=0))
    service = a_service("s1", secrets=("key",))
    await rig.proposer.propose(PutService(service=service, expect=0))
    return rig


async def receive_many(agent: Agent, count: int) -> list[object]:
    return [await agent.receive() for _ in range(count)]


async def test_a_secret_is_sent_before_its_task_and_only_to_that_node(rig, autojump_clock):
    async with rig.running() as nursery:
        first, other = await rig.agent(nursery, "w1"), await rig.agent(nursery, "w2")
        for agent in (first, other):
            assert (await agent.welcomed()).payloads == ()
        await rig.task("t1", "w1")
        data, tasks = await receive_many(first, 2)
        assert data == Payloads(data={"id-key": b"k"})
        assert isinstance(tasks, Assignments)
        assert [task.task_id for task in tasks.tasks] == ["t1"]
        await rig.proposer.propose(PutService(service=a_service("s2"), expect=0))
        stop = TaskChange(id="t1", desired=TaskState.SHUTDOWN)
        await rig.proposer.propose(ChangeTasks(changes=(stop,)))
        assert isinstance(await first.receive(), Assignments)
        ended = TaskStatus(state=TaskState.SHUTDOWN, at=NOW)
        await first.send(StatusReport(seq=1, statuses=(("t1", ended),)))
        while not isinstance(message := await first.receive(), Payloads):
            pass
        assert message == Payloads(gone=("id-key",))
        await rig.task("t2", "w2", slot=2)
        assert await other.receive() == Payloads(data={"id-key": b"k"})  # its first message


async def test_a_new_session_lists_the_payloads_that_the_node_may_keep(rig, autojump_clock):
    await rig.task("t1", "w1")
    async with rig.running() as nursery:
        for _ in range(2):
            agent = await rig.agent(nursery)
            await agent.receive()  # Welcome
            data, tasks = await receive_many(agent, 2)
            assert data == Payloads(data={"id-key": b"k"})
            assert isinstance(tasks, Assignments)
            assert (tasks.full, tasks.payloads) == (True, ("id-key",))
