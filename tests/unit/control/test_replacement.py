"""A task that works stops only for a successor whose container exists."""

import pytest
from msgspec.structs import replace
from swarmlet.control import evictions, planned_work
from swarmlet.model.budgets import MIN_AVAILABLE
from swarmlet.model.objects import ContainerStatus, NodeState, TaskCause, TaskState
from swarmlet.model.reboots import PROGRESS, Reboot
from swarmlet.model.specs import (
    Availability,
    Driver,
    GenericResource,
    Mount,
    NamedResource,
    Placement,
    PortConfig,
    UpdateConfig,
    VolumeOptions,
)
from swarmlet.model.update_states import UpdateState
from swarmlet.state import formats
from swarmlet.state.commands import TaskAnnotation

from tests.fakes.placement import START_FIRST, with_volume
from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import World, a_network, a_node, a_service

OLD, NEW, TYPO = "app:1", "app:2", "typo"
PORT = PortConfig(target_port=80, published_port=8080, publish_mode="host", protocol="tcp")
GPU = (GenericResource(named_resource_spec=NamedResource(kind="gpu", value="A")),)

#: What a successor may need of the old task, on a node that has it only once.
NEEDS = {
    "nothing": {},
    "port": {"ports": (PORT,)},
    "processors": {"cpus": 8},
    "device": {"generic": GPU},
    "place": {"placement": Placement(max_replicas=1)},
}


def cluster(nodes=1, service=None, **options):
    world = World()
    world.nodes(*(a_node(f"n{number}", generic=GPU) for number in range(nodes)))
    world.fates[TYPO] = TaskState.REJECTED
    world.service(service or a_service(**{"replicas": 1} | options))
    world.run()
    return world


def after(world, seconds, step=5):
    for _ in range(seconds // step):
        world.run()
        world.pass_time(step)
    world.run()


def serving(world, service_id="web"):
    return [task for task in world.wanted(service_id) if task.serves]


def images(world, service_id="web"):
    return [task.spec.container.image for task in serving(world, service_id)]


def held(world, service_id="web"):
    return [task for task in world.wanted(service_id) if task.desired is TaskState.READY]


def state(world):
    return world.found().update_status.state


def drain(world, node_id="n0"):
    node = world.store.node(node_id)
    world.nodes(replace(node, spec=replace(node.spec, availability=Availability.DRAIN)))


def with_container(service, **fields):
    template = service.spec.task_template
    template = replace(template, container_spec=replace(template.container, **fields))
    return replace(service, spec=replace(service.spec, task_template=template))


def waiting(world):
    tasks = [task for task in world.store.tasks_on_node("n0") if task.is_active]
    return list(planned_work.waiting_lines(world.store, tasks, world.now, drains=True))


# --- updates --------------------------------------------------------------------------------------


@pytest.mark.parametrize("replicas", [1, None], ids=["replicated", "global"])
@pytest.mark.parametrize("needs", NEEDS.values(), ids=NEEDS)
def test_the_old_task_and_its_version_stay_when_the_successor_is_rejected(needs, replicas):
    world = cluster(replicas=replicas, **needs)
    (old,) = serving(world)
    world.update(a_service(replicas=replicas, image=TYPO, **needs))
    after(world, 30)
    assert (state(world), world.wanted()) == (UpdateState.PAUSED, [old])
    world.report(old.id, TaskState.FAILED)
    after(world, 10)
    assert images(world) == [OLD]


@pytest.mark.parametrize("replicas", [1, None], ids=["replicated", "global"])
@pytest.mark.parametrize("needs", NEEDS.values(), ids=NEEDS)
def test_a_new_task_is_prepared_with_the_old_tasks_resources_and_starts_after_it_stops(
    needs, replicas
):
    world = cluster(replicas=replicas, **needs)
    (old,) = serving(world)
    world.update(a_service(replicas=replicas, image=NEW, **needs))
    world.settle()
    (new,) = held(world)
    assert (new.status.state, serving(world)) == (TaskState.ASSIGNED, [old])
    world.prepare()
    assert [task.id for task in world.wanted()] == [task.id for task in held(world)] == [new.id]
    assert world.finish().state is UpdateState.COMPLETED
    assert [task.id for task in serving(world)] == [new.id]


def with_port(name, port, **options):
    return a_service(name, ports=(replace(PORT, published_port=port),), **options)


@pytest.mark.parametrize(("nodes", "replicas"), [(1, 1), (3, 3), (3, None)])
@pytest.mark.parametrize("names", ["ab", "abc"])
def test_services_can_swap_their_host_ports_in_a_circle(names, nodes, replicas):
    world = cluster(nodes)
    for port, name in enumerate(names, 1):
        world.service(with_port(name, port, replicas=replicas))
    world.run()
    ports = {name: number % len(names) + 1 for number, name in enumerate(names, 1)}
    for name, port in ports.items():
        world.update(with_port(name, port, replicas=replicas))
    after(world, 60)
    for name, port in ports.items():
        assert [task.ports[0].published_port for task in serving(world, name)] == [port] * nodes


def test_two_services_can_swap_nodes_although_each_fills_its_node():
    def on(name, node):
        placement = Placement(constraints=(f"node.id=={node}",))
        return a_service(name, replicas=1, cpus=8, placement=placement)

    world = cluster(2, on("a", "n0"))
    world.service(on("b", "n1"))
    world.run()
    world.update(on("a", "n1"))
    world.update(on("b", "n0"))
    after(world, 30)
    assert [task.node_id for name in "ab" for task in serving(world, name)] == ["n1", "n0"]


@pytest.mark.parametrize(
    "second", [{"port": 1, "cpus": 100}, {"port": 3}, {"port": 2, "cpus": 100}]
)
def test_no_task_stops_for_a_swap_of_ports_that_one_of_the_services_cannot_complete(second):
    world = cluster(1, with_port("a", 1, replicas=1))
    world.service(with_port("b", 2, replicas=1))
    world.service(with_port("c", 3, replicas=1))
    world.run()
    before = serving(world, "a") + serving(world, "b")
    world.update(with_port("a", 2, replicas=1))
    world.update(with_port("b", replicas=1, **second))
    after(world, 30)
    assert serving(world, "a") + serving(world, "b") == before


@pytest.mark.parametrize(
    "needs", [{"cpus": 100}, {"placement": Placement(constraints=("node.id==x",))}]
)
@pytest.mark.parametrize("image", [OLD, NEW])
def test_an_update_that_fits_on_no_node_stops_no_task(needs, image):
    world = cluster(2, replicas=2)
    before = serving(world)
    world.update(a_service(replicas=2, image=image, **needs))
    after(world, 3600, step=600)
    assert serving(world) == before
    assert "no suitable node" in world.found().update_status.message


def test_an_old_task_that_crashes_starts_again_while_the_new_version_fits_nowhere():
    world = cluster()
    world.update(a_service(replicas=1, image=NEW, cpus=100))
    for _ in range(3):
        after(world, 10)
        assert images(world) == [OLD]
        world.report(serving(world)[0].id, TaskState.FAILED)
        world.run()
        assert images(world) == []  # its restart delay holds
    world.nodes(a_node("large", cpus=128))
    assert world.finish().state is UpdateState.COMPLETED
    assert images(world) == [NEW]


def test_with_a_replica_limit_per_node_each_successor_is_placed_on_its_predecessors_node():
    options = {"replicas": 3, "update": UpdateConfig(parallelism=0)} | NEEDS["place"]
    world = cluster(3, **options)
    for node_id in ("n0", "n1"):  # the nodes now rank in another order
        there = Placement(constraints=(f"node.id=={node_id}",))
        world.service(a_service(f"on-{node_id}", replicas=3 - int(node_id[1]), placement=there))
    world.run()
    world.update(a_service(image=NEW, **options))
    world.settle()
    assert [task.node_id for task in held(world)] == [task.node_id for task in serving(world)]


def test_a_crashed_task_restarts_on_its_own_node_while_the_new_version_fits_nowhere():
    options = {"replicas": 2} | NEEDS["place"]
    world = cluster(2, **options)
    first, second = serving(world)
    world.service(
        a_service("other", placement=Placement(constraints=(f"node.id=={second.node_id}",)))
    )
    world.update(a_service(image=NEW, cpus=100, **options))
    world.run()
    world.report(second.id, TaskState.FAILED)
    after(world, 10)
    assert [task.node_id for task in serving(world)] == [first.node_id, second.node_id]


def test_resources_that_an_update_frees_go_to_the_successor_and_not_to_another_service():
    world = cluster(cpus=8)
    world.service(a_service("other", replicas=1, cpus=8))
    world.update(a_service(replicas=1, image=NEW, cpus=8))
    world.finish()
    assert (images(world), images(world, "other")) == ([NEW], [])


def test_a_slow_pull_on_a_full_node_holds_up_no_other_service():
    world = cluster(cpus=4)
    world.service(a_service("other", replicas=1, cpus=4))
    world.run()
    world.fates["slow"] = TaskState.PREPARING
    world.update(a_service(replicas=1, image="slow", cpus=4))
    world.run()
    world.update(a_service("other", replicas=1, image=NEW, cpus=4))
    world.run()
    assert (images(world), images(world, "other")) == ([OLD], [NEW])


def test_with_unlimited_parallelism_old_tasks_stop_once_all_new_tasks_are_prepared():
    options = {"replicas": 2, "cpus": 4, "update": UpdateConfig(parallelism=0)}
    world = cluster(**options)
    world.update(a_service(image=NEW, **options))
    world.settle()
    first, second = held(world)
    world.report(first.id, TaskState.READY)
    world.settle()
    assert images(world) == [OLD, OLD]
    world.report(second.id, TaskState.READY)
    world.settle()
    assert images(world) == []


def test_a_prepared_successor_waits_without_failing_while_another_replica_is_down():
    options = {"replicas": 2, "labels": {MIN_AVAILABLE.name: "1"}, "ports": (PORT,)}
    world = cluster(2, **options)
    world.update(a_service(image=NEW, **options))
    world.settle()
    (new,) = held(world)
    first, second = serving(world)
    world.node_state(second.node_id, NodeState.DOWN)
    world.report(new.id, TaskState.READY)
    after(world, 3600, step=600)
    assert world.task(first.id).is_active
    world.node_state(second.node_id, NodeState.READY)
    world.settle()
    assert not world.task(first.id).is_active
    world.pass_time(60)  # the old task takes its time to stop
    world.settle()
    assert world.finish().state is UpdateState.COMPLETED


def test_a_replica_that_fails_during_the_pull_uses_up_the_parallelism():
    world = cluster(replicas=2)
    world.update(a_service(replicas=2, image=NEW))
    world.settle()
    first, second = serving(world)
    world.report(second.id, TaskState.FAILED)
    world.prepare()
    assert serving(world) == [first]


def test_a_paused_update_discards_the_new_tasks_that_were_waiting_to_start():
    options = {"replicas": 2, "update": UpdateConfig(parallelism=2)}
    world = cluster(**options)
    before = serving(world)
    world.update(a_service(image=NEW, **options))
    world.settle()
    world.report(held(world)[0].id, TaskState.REJECTED)
    after(world, 10)
    assert (state(world), world.wanted()) == (UpdateState.PAUSED, before)


def test_an_old_task_that_does_not_run_is_replaced_without_a_wait():
    world = cluster()
    world.fates[OLD] = TaskState.STARTING
    world.report(serving(world)[0].id, TaskState.FAILED)
    after(world, 10)
    world.update(a_service(replicas=1, image=NEW))
    world.settle()
    assert [task.spec.container.image for task in world.wanted()] == [NEW]


def test_without_a_free_address_the_old_task_stops_first():
    world = World()
    world.nodes(a_node("n0"))
    world.networks(a_network("small", subnet="10.9.0.0/29"))
    options = {"replicas": 8, "networks": ("id-small",)}
    world.service(a_service(**options))
    world.run()
    options["replicas"] = count = len(serving(world))
    world.update(a_service(image=NEW, **options))
    assert world.finish().state is UpdateState.COMPLETED
    assert images(world) == [NEW] * count


def test_with_older_managers_a_task_that_holds_a_device_stops_first():
    world = cluster(generic=GPU)
    world.update(a_service(replicas=1, image=NEW, generic=GPU))
    world.store.format = formats.V0_4
    world.ok_in_format(formats.V0_4, *world.orchestrate().commands)
    assert serving(world) == []


def test_a_successor_is_prepared_where_the_volume_of_a_plugin_is_attached():
    options = VolumeOptions(driver_config=Driver(name="block"))
    mounts = (Mount(type="volume", source="disk", target="/d", volume_options=options),)
    world = cluster(service=with_container(a_service(replicas=1), mounts=mounts))
    world.service(a_service("other", replicas=2))
    world.run()
    world.nodes(a_node("n1"))
    world.update(with_container(a_service(replicas=1, image=NEW), mounts=mounts))
    world.settle()
    assert [task.node_id for task in held(world)] == ["n0"]


# --- a new version that never ran -----------------------------------------------------------------


@pytest.mark.parametrize(
    ("end", "details", "image"),
    [
        (TaskState.FAILED, {"cause": TaskCause.NOT_STARTED}, OLD),
        (TaskState.FAILED, {"cause": TaskCause.EXIT_CODE}, NEW),
    ],
)
def test_the_old_version_restarts_on_its_volume_only_if_the_new_one_never_had_a_process(
    end, details, image
):
    world = cluster(service=with_volume(a_service(replicas=1)))
    world.history_limit(0)
    world.update(with_volume(a_service(replicas=1, image=NEW)))
    world.prepare()
    world.obey()
    world.settle()
    world.report(world.wanted()[0].id, end, container=ContainerStatus(exit_code=1), **details)
    world.fates[NEW] = TaskState.REJECTED  # such attempts push the first one out of the history
    after(world, 120)
    del world.fates[NEW]
    after(world, 10)
    assert (state(world), images(world)) == (UpdateState.PAUSED, [image])


# --- managed volumes ------------------------------------------------------------------------------


def database(image=OLD, source="data", replicas=1):
    service = with_volumes("web", source, replicas=replicas, volumes_policy="move")
    return with_container(service, image=image)


def with_database(**options):
    world = VolumeWorld()
    world.fates[TYPO] = TaskState.REJECTED
    for node_id in ("n2", "n3"):
        world.availability(node_id, Availability.PAUSE)
    world.service(database(**options))
    world.rest()
    world.availability("n2", Availability.ACTIVE)
    return world


def test_a_database_survives_an_update_to_a_mistyped_image_and_is_drained_with_the_old_one():
    world = with_database()
    (old,) = serving(world)
    world.update(database(TYPO))
    world.rest()
    assert (state(world), world.wanted()) == (UpdateState.PAUSED, [old])
    drain(world, "n1")
    world.rest()
    assert (images(world), world.group().primary) == ([OLD], "n2")
    assert sum(task.spec.container.image == TYPO for task in world.store.tasks()) == 1


def test_a_waiting_replacement_task_is_not_told_to_start_when_its_node_goes_down():
    """The node may return before the successor is stopped, and would then have two writers."""
    world = with_database()
    world.update(database(NEW))
    world.settle()
    world.node_state("n1", NodeState.DOWN)
    world.do(*world.orchestrate().commands)
    assert [task.node_id for task in held(world)] == ["n1"]


def test_replicas_with_volumes_of_their_own_move_one_at_a_time():
    world = with_database(source="d{{.Task.Slot}}", replicas=2)
    drain(world, "n1")
    for _ in range(40):
        world.plan()
        for call in list(world.calls):
            world.advance(call)
        world.settle()
        assert serving(world)
        world.obey()
    world.rest()
    assert [task.node_id for task in serving(world)] == ["n2", "n2"]


# --- drains ---------------------------------------------------------------------------------------


def test_a_drain_moves_one_replica_at_a_time_without_any_setting():
    world = cluster(replicas=3)
    world.nodes(a_node("n1"))
    drain(world)
    for _ in range(20):
        world.settle()
        assert len(serving(world)) >= 2
        world.obey()
    assert [task.node_id for task in serving(world)] == ["n1"] * 3


def test_a_drain_stops_its_tasks_even_if_no_other_node_can_take_them():
    world = cluster(replicas=2)
    drain(world)
    after(world, 15)
    assert world.running() == []


def test_a_drain_waits_for_the_only_other_node_while_that_stalls():
    world = cluster(replicas=2)
    world.nodes(a_node("n1"))
    world.node_state("n1", NodeState.DISCONNECTED)
    drain(world)
    after(world, 15)
    assert len(serving(world)) == 2
    world.node_state("n1", NodeState.READY)
    after(world, 15)
    assert [task.node_id for task in serving(world)] == ["n1", "n1"]


@pytest.mark.parametrize("fate", [TaskState.REJECTED, TaskState.PREPARING])
def test_a_drain_keeps_a_task_running_until_another_node_has_created_its_replacement(fate):
    world = cluster()
    (old,) = serving(world)
    world.nodes(a_node("n1"))
    world.fate = lambda task: fate if task.node_id == "n1" else TaskState.RUNNING
    drain(world)
    after(world, 2400, step=60)
    assert [task.id for task in serving(world)] == [old.id]
    del world.fate
    after(world, 15)
    assert [task.node_id for task in serving(world)] == ["n1"]


def test_a_reboot_does_not_wait_for_an_image_that_only_its_node_has():
    world = cluster()
    world.nodes(a_node("n1"))
    world.fate = lambda task: TaskState.REJECTED if task.node_id == "n1" else TaskState.RUNNING
    turn = {PROGRESS.name: Reboot(availability="active").encode()}
    world.nodes(a_node("n0", availability=Availability.DRAIN, labels=turn))
    after(world, 60)
    assert world.running() == []
    world.nodes(a_node("n0"))
    after(world, 30)
    assert [task.node_id for task in serving(world)] == ["n0"]


def test_a_drain_says_why_it_keeps_a_task_and_an_override_ends_that():
    world = cluster()
    (old,) = serving(world)
    world.nodes(a_node("n1"))
    drain(world)
    world.settle()
    world.report(held(world)[0].id, TaskState.REJECTED, err="no such image")
    world.settle()
    assert waiting(world) == [
        (
            "name-web.1 waits for a successor that can start (no such image); "
            "to stop it now: swarmlet service override name-web"
        )
    ]
    world.fate = lambda task: TaskState.REJECTED if task.node_id == "n1" else TaskState.RUNNING
    world.ok(*evictions.annotation_commands([TaskAnnotation(id=old.id, is_overridden=True)]))
    after(world, 60)
    assert world.running() == []


def test_no_budget_override_is_advised_while_a_start_first_successor_may_still_come_up():
    world = cluster(update=START_FIRST, labels={MIN_AVAILABLE.name: "1"})
    assert "service override" in waiting(world)[0]  # there is no other node
    world.nodes(a_node("n1"))
    assert waiting(world) == []
    drain(world)
    world.settle()
    assert waiting(world) == ["name-web.1 waits for its successor to serve"]
    world.report(world.wanted()[-1].id, TaskState.FAILED)
    world.settle()
    assert "service override" in waiting(world)[0]
