"""When the clients of a service without a serving task wait, and when they are refused."""

import pytest
from msgspec.structs import replace
from swarmlet.control import forwarding
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.sidecars import OF
from swarmlet.model.specs import Availability
from swarmlet.state.commands import ChangeTasks, TaskChange

from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import a_network, a_service
from tests.unit.control.test_stalls import going_down


def web(image: str = "app:1", replicas: int = 1):
    return a_service(replicas=replicas, image=image, networks=("net",))


class WatchedWorld(VolumeWorld):
    """Notes what a new client would meet after each command."""

    def __init__(self) -> None:
        self.answers: list[str] = []
        super().__init__()
        self.networks(a_network("net"))
        self.fates["slow"] = TaskState.STARTING

    def do(self, *commands):
        outcomes = []
        for command in commands:
            outcomes += super().do(command)
            if self.store.service("web") and self.answers[-1:] != [self.new_client()]:
                self.answers.append(self.new_client())
        return outcomes

    def new_client(self) -> str:
        tasks = self.store.active_tasks("web")
        if any(task.serves and task.node_id not in self.store.down_nodes() for task in tasks):
            return "served"
        return "waits" if forwarding.find_record(self.store, "web").in_gap else "refused"


@pytest.fixture
def world():
    """A service whose only task serves."""
    world = WatchedWorld()
    world.service(web())
    world.run()
    assert world.answers == ["refused", "served"], "its first start is no gap"
    world.answers = ["served"]
    world.pass_time(100)
    return world


@pytest.mark.parametrize("history", [0, 1, 5])
def test_clients_wait_and_are_never_refused_while_an_update_replaces_the_only_task(world, history):
    world.history_limit(history)
    world.update(web("app:2"))
    world.finish()
    assert world.answers == ["served", "waits", "served"]


def test_clients_wait_and_are_never_refused_while_a_drain_moves_the_only_task(world):
    (task,) = world.running()
    world.availability(task.node_id, Availability.DRAIN)
    world.run()
    assert world.answers == ["served", "waits", "served"]


def test_clients_wait_and_are_never_refused_while_a_task_moves_with_its_volume():
    world = WatchedWorld()
    service = with_volumes("web", "data", volumes_policy="move")
    template = replace(service.spec.task_template, networks=web().spec.task_template.networks)
    world.service(replace(service, spec=replace(service.spec, task_template=template)))
    world.rest()
    world.availability(world.group().primary, Availability.DRAIN)
    world.rest()
    assert world.answers == ["refused", "served", "waits", "served"]


def test_clients_wait_while_a_required_sidecar_is_updated(world):
    def sidecar(image: str):
        return a_service("log", replicas=1, image=image, labels={OF.name: "name-web"})

    world.service(sidecar("log:1"))
    world.run()
    world.answers = ["served"]
    world.update(sidecar("log:2"))
    world.finish("log")
    assert world.answers == ["served", "waits", "served"]


def test_clients_keep_waiting_when_a_second_update_replaces_a_task_that_had_not_come_up(world):
    world.update(web("slow"))
    world.run()
    world.update(web("app:2"))
    world.finish()
    assert world.answers == ["served", "waits", "served"]


def test_waiting_clients_are_refused_once_the_replacement_task_fails(world):
    world.update(web("slow"))
    world.run()
    world.pass_time(1)
    (successor,) = world.wanted()
    world.report(successor.id, TaskState.FAILED)
    world.settle()
    assert world.answers == ["served", "waits", "refused"]


@pytest.mark.parametrize("fault", ["crash", "unready", "halted", "lost node", "scaled to zero"])
def test_clients_of_a_service_that_is_down_are_refused_even_after_an_earlier_update(world, fault):
    world.update(web("app:2"))
    world.finish()
    world.pass_time(100)
    world.answers = ["served"]
    (task,) = world.running()
    match fault:
        case "crash":
            world.report(task.id, TaskState.FAILED)
        case "unready":
            world.report(task.id, TaskState.RUNNING, unready="its check fails")
        case "halted":
            world.report(task.id, TaskState.RUNNING, halted=True)
        case "lost node":
            world.node_state(task.node_id, NodeState.DOWN)
        case _:
            world.update(web("app:2", replicas=0))
    world.settle()
    assert world.answers == ["served", "refused"]


def test_clients_wait_while_the_node_of_a_stopping_task_stalls(world):
    (task,) = world.running()
    world.ok(ChangeTasks(changes=(TaskChange(id=task.id, desired=TaskState.SHUTDOWN),)))
    world.ok(going_down(world, task.node_id))
    assert world.answers == ["served", "waits"]
    world.node_state(task.node_id, NodeState.DOWN)
    assert world.new_client() == "refused", "the node is no longer awaited"
