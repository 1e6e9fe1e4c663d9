"""A task with the label gets a viewer's socket in place of every other, on new nodes only."""

import pytest
import trio
from msgspec.structs import replace
from swarmlet.agent.viewer_sockets import ViewerSockets
from swarmlet.control.filters import FilterReason, TaskRequirements
from swarmlet.errors import PreparationFailed
from swarmlet.model import service_labels
from swarmlet.model.access.viewer_socket import DOCKER_SOCKET, LABEL
from swarmlet.model.objects import Task, TaskState, TaskStatus
from swarmlet.model.specs import ContainerSpec, Mount, ServiceSpec, TaskSpec
from swarmlet.rpc.core.messages import Assignment

from tests.fakes.world import a_node


def task_spec(*mounts, label="true"):
    binds = tuple(Mount(type="bind", source=source, target=target) for source, target in mounts)
    return TaskSpec(container_spec=ContainerSpec(labels={LABEL.name: label}, mounts=binds))


def assignment(spec):
    return Assignment(
        task_id="t1", service_id="s1", service_name="tool", slot=1, node_id="n1", spec=spec,
        desired=TaskState.RUNNING, state=TaskState.ASSIGNED,
    )  # fmt: skip


@pytest.fixture
async def sockets(nursery, tmp_path):
    async def serve(_path, _name, *, task_status):
        task_status.started()
        await trio.sleep_forever()

    sockets = ViewerSockets(tmp_path / "sockets")
    sockets.serve_with(serve, nursery)
    return sockets


@pytest.mark.parametrize(
    ("mounts", "target"),
    [
        ([], DOCKER_SOCKET),
        ([("//var/run/docker.sock", "/tmp/docker.sock")], "/tmp/docker.sock"),
        ([("/run/swarmlet/swarmlet.sock", "/api")], "/api"),
        ([("/home/engine.sock", "/run/docker.sock")], "/run/docker.sock"),
    ],
)
async def test_the_viewer_socket_replaces_a_socket_with_all_rights(sockets, mounts, target):
    task = await sockets.provide(assignment(task_spec(("/srv", "/srv"), *mounts)))
    assert [(mount.source, mount.target) for mount in task.spec.container.mounts] == [
        ("/srv", "/srv"),
        (str(sockets.directory / "t1"), target),
    ]
    assert sockets.directory.stat().st_mode & 0o777 == 0o700


async def test_a_task_without_the_label_gets_no_viewer_socket(sockets):
    task = assignment(task_spec((DOCKER_SOCKET, DOCKER_SOCKET), label="false"))
    assert await sockets.provide(task) is task
    assert not sockets.directory.exists()


async def test_a_task_fails_if_its_socket_cannot_be_made(sockets):
    sockets.directory.write_text("not a directory")
    with pytest.raises(PreparationFailed, match="cannot listen on"):
        await sockets.provide(assignment(task_spec()))


def test_a_mounted_folder_with_a_socket_gets_a_warning():
    spec = ServiceSpec(task_template=task_spec(("/var/run/", "/host"), ("/var/log", "/logs")))
    assert list(service_labels.warnings(spec)) == [
        (LABEL.name, "the mount of /var/run/ still holds a socket with all rights")
    ]


@pytest.mark.parametrize(("version", "reason"), [(0, FilterReason.VIEWER_SOCKET), (1, None)])
def test_a_task_with_a_viewer_socket_is_not_scheduled_on_an_older_node(version, reason):
    node = a_node("w1")
    node = replace(node, description=replace(node.description, network_version=version))
    task = Task(
        id="t1",
        service_id="s1",
        service_name="tool",
        spec=task_spec(),
        status=TaskStatus(state=TaskState.NEW, at=0),
    )
    assert TaskRequirements.from_task(task).mismatch(node) is reason
