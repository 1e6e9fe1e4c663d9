"""A task with an archive in a secret runs only on nodes that unpack it."""

import pytest
from msgspec.structs import replace
from swarmlet.manager.core.assignments import build_assignment
from swarmlet.model.objects import ARCHIVE_PLUGIN, TaskState
from swarmlet.model.secret_files import UNPACK
from swarmlet.model.specs import (
    ContainerSpec,
    Driver,
    FileTarget,
    Mount,
    SecretReference,
    VolumeOptions,
)
from swarmlet.model.validate.secrets import file_problems
from swarmlet.state.commands import ChangeNodes, NodeChange

from tests.fakes.world import World, a_node, a_secret, a_service

ARCHIVE = SecretReference(
    file=FileTarget(name="/data", mode=UNPACK),
    secret_id="id-conf",
    secret_name="conf",
)


def unpacking_node(node_id):
    node = a_node(node_id)
    return replace(node, description=replace(node.description, plugins=(ARCHIVE_PLUGIN,)))


def with_archive(world, service):
    world.secrets(a_secret("conf"))
    template = service.spec.task_template
    container = replace(template.container, secrets=(ARCHIVE,))
    spec = replace(service.spec, task_template=replace(template, container_spec=container))
    world.service(replace(service, spec=spec))


def test_a_task_with_an_archive_secret_runs_only_on_a_node_that_can_unpack_it():
    world = World()
    world.nodes(a_node("older"))
    with_archive(world, a_service(replicas=1))
    world.run()
    (task,) = world.wanted()
    assert "swarmlet is too old to unpack a secret or config on 1 node" in task.status.err

    world.nodes(unpacking_node("new"))
    world.run()
    (task,) = world.running()
    assert task.node_id == "new"
    world.ok(ChangeNodes(changes=(NodeChange(id="new", description=a_node("new").description),)))
    assert build_assignment(world.store, task).desired is TaskState.SHUTDOWN


def test_a_global_service_with_an_archive_secret_skips_nodes_that_cannot_unpack_it():
    world = World()
    world.nodes(a_node("older"), unpacking_node("new"))
    with_archive(world, a_service(replicas=None))
    world.run()
    assert [task.node_id for task in world.wanted()] == ["new"]


NFS = VolumeOptions(driver_config=Driver(options={"type": "nfs"}))


@pytest.mark.parametrize(
    ("mount", "secrets", "problem"),
    [
        (Mount(type="volume", source="data"), (ARCHIVE,), ""),
        (Mount(type="volume", source="data", volume_options=NFS), (ARCHIVE,), "without a driver"),
        (Mount(type="volume"), (ARCHIVE,), "needs a named volume"),
        (Mount(type="bind", source="/etc"), (ARCHIVE,), "needs a named volume"),
        (
            Mount(type="volume", source="data"),
            (replace(ARCHIVE, file=FileTarget(name="/data")),),
            "duplicate mount point",
        ),
    ],
)
def test_a_secret_may_share_its_target_with_a_mount_only_as_an_archive_in_a_local_volume(
    mount, secrets, problem
):
    container = ContainerSpec(mounts=(replace(mount, target="/data/"),), secrets=secrets)
    problems = list(file_problems("", container))
    assert problem in str(problems)
    assert bool(problems) == bool(problem)
