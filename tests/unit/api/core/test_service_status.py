"""The health that a manager sends has what a command needs, so that it reads no message."""

import msgspec
import pytest
from swarmlet.api.core import service_status, shapes
from swarmlet.api.core.json_stream import join_fragments
from swarmlet.cli.service.convergence import ServiceProgress, parse_progress
from swarmlet.client.typed import decode
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import RestartPolicy

from tests.fakes.wire import wire
from tests.fakes.world import World, a_node, a_service


def started(**how) -> World:
    world = World()
    world.nodes(a_node("n0"))
    world.service(a_service(replicas=1, **how))
    world.run()
    return world


def progress_of(world: World) -> ServiceProgress:
    service = world.found()
    document = wire(shapes.api_service(service, world.store))
    health = service_status.health_to_json(service, world.store, detailed=False)
    details = decode(document | {"Health": msgspec.json.decode(join_fragments(health))}, ApiService)
    assert details.health.verdict is not None
    return parse_progress(details)


def test_a_service_is_reported_as_failed_if_its_task_will_not_be_restarted():
    world = started(restart=RestartPolicy(condition="none"))
    assert not progress_of(world).failed
    world.report(world.wanted()[0].id, TaskState.FAILED, err="boom")
    world.settle()
    assert progress_of(world).failed == "1 of 1 tasks failed and will not be started again"


@pytest.mark.parametrize(("second_error", "lines"), [("no curl", 1), ("no answer", 2)])
def test_a_check_that_also_ended_the_previous_task_is_listed_once(second_error, lines):
    world = started(restart=RestartPolicy(delay=0))
    world.report(world.wanted()[0].id, TaskState.FAILED, err="unhealthy", failed_check="no curl")
    world.settle()
    world.report(world.wanted()[0].id, TaskState.STARTING, failed_check=second_error)
    progress = progress_of(world)
    assert len(progress.failing_checks) == 1
    assert len(progress.troubles) == lines
