"""Which stopping tasks keep running for a shutdown delay, so that a proxy can drop them."""

import pytest
from msgspec.structs import replace
from swarmlet.control import external_proxies
from swarmlet.control.service_notes import service_notes
from swarmlet.model.objects import NodeState
from swarmlet.model.specs import UpdateConfig
from swarmlet.runtime.clock import SECOND
from swarmlet.state.commands import DeleteService

from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import World, a_node, a_service

TRAEFIK = {"traefik.enable": "true"}


def deployed(**options) -> World:
    world = World()
    world.nodes(a_node("n0"), a_node("n1"))
    world.service(a_service(labels=TRAEFIK, **options))
    world.run()
    return world


def delays(world: World) -> list[int]:
    world.prepare()
    tasks = world.store.stopping_tasks("web")
    return [external_proxies.delay_of(world.store, task) // SECOND for task in tasks]


@pytest.mark.parametrize(
    ("replicas", "parallelism", "expected"), [(1, 1, [0]), (2, 0, [0, 0]), (2, 1, [20])]
)
def test_a_stop_first_update_delays_shutdown_only_if_another_task_serves(
    replicas, parallelism, expected
):
    world = deployed(replicas=replicas)
    update = UpdateConfig(parallelism=parallelism)
    world.update(a_service(replicas=replicas, image="app:2", labels=TRAEFIK, update=update))
    assert delays(world) == expected


@pytest.mark.parametrize(("replicas", "expected"), [(1, [20]), (0, [0, 0])])
def test_scaling_down_delays_shutdown_and_reports_why(replicas, expected):
    world = deployed(replicas=2)
    world.update(a_service(replicas=replicas, labels=TRAEFIK))
    assert delays(world) == expected
    assert ("stopping" in dict(service_notes(world.store, world.found()))) is bool(replicas)


def test_a_removed_service_gets_no_shutdown_delay():
    world = deployed(replicas=2)
    world.ok(DeleteService(id="web"))
    assert delays(world) == [0, 0]


def test_a_task_on_a_down_node_does_not_count_as_serving():
    world = deployed(replicas=2)
    first, second = world.wanted()
    world.node_state(second.node_id, NodeState.DOWN)
    world.node_state(first.node_id, NodeState.DOWN)
    assert not external_proxies.is_served(world.store, "web")


def test_an_update_to_the_virtual_ip_keeps_the_previous_shutdown_delay():
    world = deployed(replicas=2)
    labels = TRAEFIK | {"traefik.swarm.lbswarm": "true"}
    world.update(a_service(replicas=2, image="app:2", labels=labels))
    assert delays(world) == [20]


def test_a_task_with_outdated_volume_data_gets_no_shutdown_delay():
    world = VolumeWorld()
    settings = {"volumes_policy": "move", "lb_shutdown-delay": "9s"}
    world.service(with_volumes("web", "data{{.Task.Slot}}", replicas=2, **settings))
    world.rest()
    task = world.wanted()[0]
    assert external_proxies.delay_of(world.store, task) == 9 * SECOND
    assert external_proxies.delay_of(world.store, replace(task, node_id="elsewhere")) == 0
