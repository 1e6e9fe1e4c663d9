"""What a rehearsal takes from its tasks and its volumes, so that it reaches nothing outside."""

import pytest
from msgspec.structs import replace
from swarmlet.control import rehearsal
from swarmlet.control.forwarding import find_record
from swarmlet.control.volumes import node_requests, protection, user_requests
from swarmlet.engine.core.convert import create_body
from swarmlet.errors import FailedPrecondition
from swarmlet.manager.core.assignments import build_assignment, service_assignment
from swarmlet.model import host_access
from swarmlet.model.access import viewer_socket
from swarmlet.model.specs import Driver, Mount, NetworkAttachment, VolumeOptions
from swarmlet.model.volumes.records import OperationKind

from tests.fakes.rehearsal import rehearse
from tests.fakes.world import World, a_network, a_node, a_secret, a_service
from tests.unit.control.volumes.cluster import BACKUP, deployed, operation, wait


def running(*, is_rehearsal=True, template=None, **container):
    world = World()
    world.nodes(a_node("n1"))
    service = a_service(replicas=1)
    task = replace(service.spec.task_template, **template or {})
    task = replace(task, container_spec=replace(task.container, **container))
    world.service(replace(service, spec=replace(service.spec, task_template=task)))
    world.run()
    if is_rehearsal:
        world.ok(rehearse(world.store))
    return world


def assignment(world):
    [task] = world.running()
    return build_assignment(world.store, task)


def host_config(world):
    return create_body(assignment(world))["HostConfig"]


def bind(source):
    return Mount(type="bind", source=source, target="/mounted", read_only=True)


def volume(driver="local", **options):
    config = VolumeOptions(driver_config=Driver(name=driver, options=options))
    return Mount(type="volume", source="data", target="/mounted", volume_options=config)


@pytest.mark.parametrize("networks", [(), ("host",), ("bridge",)])
def test_a_task_outside_overlay_networks_has_no_network(networks):
    template = {"networks": tuple(NetworkAttachment(target=name) for name in networks)}
    assert host_config(running(template=template, is_rehearsal=False)).get("NetworkMode") != "none"
    world = running(template=template)
    assert host_config(world)["NetworkMode"] == "none"
    one_off = service_assignment(world.store, world.found(), 1, "n1")
    assert create_body(one_off)["HostConfig"]["NetworkMode"] == "none"
    assert "have no network" in next(rehearsal.notes(world.store, world.found()))


def test_nodes_learn_of_each_overlay_network_as_internal_but_its_spec_stays():
    world, network = World(), a_network()
    world.networks(network)
    assert not find_record(world.store, network.id).internal
    world.ok(rehearse(world.store))
    assert find_record(world.store, network.id).internal
    assert not world.store.network(network.id).spec.internal


@pytest.mark.parametrize(
    ("driver", "used"), [(None, "json-file"), ("gelf", "json-file"), ("local", "local")]
)
def test_a_rehearsal_uses_no_log_driver_that_sends_logs_off_the_node(driver, used):
    world = running(template={"log_driver": driver and Driver(name=driver)})
    assert host_config(world)["LogConfig"]["Type"] == used


@pytest.mark.parametrize("mount", [volume(type="nfs", o="addr=10.0.0.5"), volume("rclone")])
def test_a_rehearsal_replaces_a_volume_on_a_file_server_with_an_empty_local_one(mount):
    world = running(mounts=(mount,))
    assert assignment(world).spec.container.mounts == (Mount(type="volume", target="/mounted"),)
    assert "is an empty local volume" in "".join(rehearsal.notes(world.store, world.found()))


@pytest.mark.parametrize(
    "mount",
    [
        volume(),
        volume(type="tmpfs", device="tmpfs"),
        volume(type="none", o="bind", device="/srv"),
        bind("/srv/data"),
        bind("/runs"),
    ],
)
def test_a_rehearsal_keeps_a_mount_of_the_machines_local_files(mount):
    assert assignment(running(mounts=(mount,))).spec.container.mounts == (mount,)


@pytest.mark.parametrize("source", ["/", "/var", "//run", "/var/run/dbus", "/srv/engine.sock"])
def test_a_folder_with_sockets_of_the_host_is_not_mounted(source):
    assert assignment(running(mounts=(bind(source),))).spec.container.mounts == ()


def test_a_task_can_neither_start_containers_nor_enter_the_host():
    labels = {host_access.PRIVILEGED.name: "true", host_access.NAMESPACES.name: "pid"}
    world = running(labels=labels, mounts=(bind(viewer_socket.DOCKER_SOCKET),))
    assert viewer_socket.is_requested(assignment(world).spec.container.labels)
    assert not host_config(world).keys() & {"Privileged", "PidMode"}


@pytest.mark.parametrize("is_rehearsal", [False, True])
def test_only_the_real_cluster_makes_scheduled_backups(is_rehearsal):
    world = deployed(backup_to="/b", backup_secret="key", backup_schedule="@hourly")
    world.secrets(a_secret())
    if is_rehearsal:
        world.ok(rehearse(world.store))
    wait(world, 3 * 3600)
    group = world.group("data")
    assert (group.result(OperationKind.BACKUP) is None) == is_rehearsal
    assert not list(protection.overdue(world.store, group, world.now))


def test_a_rehearsal_refuses_new_backups_and_does_not_continue_a_running_one():
    world = deployed()
    world.ok(rehearse(world.store))
    group = world.group("data")
    with pytest.raises(FailedPrecondition, match="rehearsal"):
        user_requests.back_up(world.store, group, BACKUP, "request")
    with pytest.raises(FailedPrecondition, match="rehearsal"):
        node_requests.requests(world.store, group, operation(OperationKind.BACKUP, "n1"), {})
