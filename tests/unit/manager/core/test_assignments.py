"""The assignments that agents receive."""

import pytest
from msgspec.structs import replace
from swarmlet.manager.core import assignments
from swarmlet.model.objects import Cluster, JoinTokens, RootCa, Service, TaskState
from swarmlet.model.specs import ClusterSpec, Driver, TaskDefaults
from swarmlet.runtime.clock import SECOND
from swarmlet.state.commands import PutCluster, PutService

from tests.fakes.world import World, a_node, a_service


def test_only_an_active_task_is_sent_the_registry_login():
    world = World()
    world.nodes(a_node("n0"))
    world.ok(PutService(service=replace(a_service(replicas=1), registry_auth="login"), expect=0))
    world.settle()
    (task,) = world.wanted()
    assert assignments.build_assignment(world.store, task).registry_auth == "login"
    world.service(a_service(replicas=0))
    world.settle()
    assert assignments.build_assignment(world.store, world.task(task.id)).registry_auth == ""


def test_a_task_gets_the_clusters_log_driver_unless_it_has_its_own():
    world = World()
    world.nodes(a_node("n0"))
    world.service(a_service(replicas=1))
    world.settle()
    (task,) = world.wanted()
    assert task.status.state is TaskState.ASSIGNED
    assert assignments.build_assignment(world.store, task).spec.log_driver is None
    journald, own = Driver(name="journald"), Driver(name="local")
    cluster = Cluster(
        id="c",
        spec=ClusterSpec(task_defaults=TaskDefaults(log_driver=journald)),
        root_ca=RootCa(cert="", key=""),
        tokens=JoinTokens(worker="", manager=""),
    )
    world.ok(PutCluster(cluster=cluster, expect=0))
    assert assignments.build_assignment(world.store, task).spec.log_driver == journald
    task = replace(task, spec=replace(task.spec, log_driver=own))
    assert assignments.build_assignment(world.store, task).spec.log_driver == own


@pytest.mark.parametrize(("before", "after", "given"), [(2, 60, 60), (60, 2, 60), (None, 5, None)])
def test_a_longer_stop_grace_period_applies_to_the_tasks_that_the_update_replaces(
    before, after, given
):
    """A shorter grace period does not apply to them: they may need their original one."""
    world = World()
    world.nodes(a_node("n0"))
    world.service(stopping_within(before))
    world.run()
    (old,) = world.wanted()
    world.update(stopping_within(after))
    assert period(world, old.id) == (before and before * SECOND)
    world.prepare()
    assert world.task(old.id).desired is TaskState.SHUTDOWN
    assert period(world, old.id) == (given and given * SECOND)


def stopping_within(seconds: int | None) -> Service:
    service = a_service(replicas=1)
    template = service.spec.task_template
    period = None if seconds is None else seconds * SECOND
    container = replace(template.container, stop_grace_period=period)
    template = replace(template, container_spec=container)
    return replace(service, spec=replace(service.spec, task_template=template))


def period(world: World, task_id: str) -> int | None:
    assignment = assignments.build_assignment(world.store, world.task(task_id))
    return assignment.spec.container.stop_grace_period
