"""Assignments as container bodies, and containers read back."""

import base64
from typing import Any

import msgspec
import pytest
from swarmlet.engine.core import convert
from swarmlet.engine.core.convert import create_body, parse_container, parse_instant
from swarmlet.engine.core.networks import Endpoint
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import (
    AppArmor,
    BindOptions,
    ContainerSpec,
    DnsConfig,
    HealthConfig,
    Mount,
    NetworkAttachment,
    PortConfig,
    Privileges,
    ResourceRequirements,
    Resources,
    Seccomp,
    SelinuxContext,
    TaskSpec,
    TmpfsOptions,
)
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime.clock import Instant

from tests.fakes.world import named


def assignment(ports: tuple[PortConfig, ...] = (), slot: int = 1, **spec: Any) -> Assignment:
    return Assignment(
        task_id="taskid",
        service_id="serviceid",
        service_name="web.blue",
        slot=slot,
        node_id="nodeid",
        spec=TaskSpec(container_spec=ContainerSpec(image="i", **spec)),
        desired=TaskState.RUNNING,
        state=TaskState.ASSIGNED,
        ports=ports,
    )


def test_an_empty_spec_leaves_everything_to_the_image_and_the_engine():
    body = create_body(assignment())
    assert body.keys() == {"Image", "Labels", "StopTimeout", "HostConfig"}
    assert body["HostConfig"] == {"RestartPolicy": {"Name": "no"}}
    assert body["StopTimeout"] == 10


@pytest.mark.parametrize(
    ("memory", "swap", "swappiness", "sent"),
    [
        (64, 0, 0, {"Memory": 64, "MemorySwap": 64, "MemorySwappiness": 0}),
        (64, 36, 100, {"Memory": 64, "MemorySwap": 100, "MemorySwappiness": 100}),
        (64, -1, -1, {"Memory": 64, "MemorySwap": -1}),
        (64, None, None, {"Memory": 64}),
        (0, None, 7, {"MemorySwappiness": 7}),
    ],
)
def test_swap_comes_on_top_of_the_memory(memory, swap, swappiness, sent):
    needs = ResourceRequirements(
        limits=Resources(memory_bytes=memory), swap_bytes=swap, memory_swappiness=swappiness
    )
    task = assignment()
    task = msgspec.structs.replace(task, spec=msgspec.structs.replace(task.spec, resources=needs))
    assert create_body(task)["HostConfig"] == {"RestartPolicy": {"Name": "no"}, **sent}


def test_generic_resources_are_in_the_environment():
    held = msgspec.structs.replace(assignment(env=("A=b",)), generic_resources=named("gpu", "x"))
    assert create_body(held)["Env"] == ["A=b", "DOCKER_RESOURCE_GPU=x"]


def test_who_mounts_dockers_socket_gets_the_daemons():
    """Other files stay as they are, and all do where the daemon has no socket."""
    dockers = ("/var/run/docker.sock", "/run/docker.sock", "//var/run/docker.sock")
    sources = (*dockers, "/run/docker.sock.d")
    task = assignment(mounts=tuple(Mount(type="bind", source=s, target="/t") for s in sources))
    mounted = create_body(task, api="/run/ours.sock")["HostConfig"]["Mounts"]
    assert [m["Source"] for m in mounted] == ["/run/ours.sock"] * 3 + [sources[3]]
    assert [m["Source"] for m in create_body(task)["HostConfig"]["Mounts"]] == [*sources]


@pytest.mark.parametrize(
    ("options", "search"),
    [
        ((), ["example.org"]),
        (("timeout:2",), ["example.org"]),
        (("ndots:2",), ["front", "back", "example.org"]),
    ],
)
def test_names_of_services_are_found_with_ndots(options, search):
    """An engine that is given this option answers a name without a dot itself: with nothing."""
    endpoints = [
        Endpoint("n1", "10.9.1.5", "10.9.1.1", "front"),
        Endpoint("n2", "10.9.2.5", "10.9.2.1", "back"),
    ]
    dns = DnsConfig(search=("example.org",), options=options)
    config = create_body(assignment(dns_config=dns), endpoints)["HostConfig"]
    assert config["DnsSearch"] == search
    assert config["Dns"] == ["10.9.1.1"]


@pytest.mark.parametrize(
    ("nanos", "seconds"), [(0, 0), (1, 1), (1_000_000_000, 1), (1_500_000_000, 2)]
)
def test_a_grace_period_is_rounded_up(nanos, seconds):
    assert create_body(assignment(stop_grace_period=nanos)).get("StopTimeout") == seconds


def test_a_command_drops_the_images_arguments():
    body = create_body(assignment(command=("a",)))
    assert (body["Entrypoint"], body["Cmd"]) == (["a"], [])
    assert "Entrypoint" not in create_body(assignment(args=("b",)))


@pytest.mark.parametrize(("given", "sent"), [(None, None), (True, True), (False, False)])
def test_init_has_three_values(given, sent):
    assert create_body(assignment(init=given))["HostConfig"].get("Init") is sent


def test_hosts_are_turned_around():
    body = create_body(assignment(hosts=("1.2.3.4 a b", "fd00::1 c", "d:5.6.7.8")))
    assert body["HostConfig"]["ExtraHosts"] == ["a:1.2.3.4", "b:1.2.3.4", "c:fd00::1", "d:5.6.7.8"]


def test_security_options():
    profile = base64.b64encode(b'{"x":1}').decode()
    body = create_body(
        assignment(
            privileges=Privileges(
                no_new_privileges=True,
                seccomp=Seccomp(mode="custom", profile=profile),
                app_armor=AppArmor(mode="disabled"),
                selinux_context=SelinuxContext(user="u", level="s0"),
            )
        )
    )
    assert body["HostConfig"]["SecurityOpt"] == [
        "no-new-privileges:true",
        'seccomp={"x":1}',
        "apparmor=unconfined",
        "label=user:u",
        "label=level:s0",
    ]


def test_only_host_ports_are_bound_here():
    ports = (
        PortConfig(target_port=80, published_port=8080, publish_mode="host"),
        PortConfig(target_port=80, published_port=8081, publish_mode="host", protocol="tcp"),
        PortConfig(target_port=53, publish_mode="host", protocol="udp"),
        PortConfig(target_port=90, published_port=9090, publish_mode="ingress"),
    )
    body = create_body(assignment(ports=ports))
    assert body["ExposedPorts"] == {"80/tcp": {}, "53/udp": {}}
    assert body["HostConfig"]["PortBindings"] == {
        "80/tcp": [{"HostPort": "8080"}, {"HostPort": "8081"}],
        "53/udp": [{"HostPort": ""}],
    }


def test_a_tmpfs_becomes_options_of_mount():
    mount = Mount(
        type="tmpfs",
        target="/t",
        read_only=True,
        tmpfs_options=TmpfsOptions(size_bytes=4096, mode=0o1777, options=(("noexec",),)),
    )
    host = create_body(assignment(mounts=(mount,)))["HostConfig"]
    assert host["Tmpfs"] == {"/t": "ro,size=4096,mode=1777,noexec"}
    assert "Mounts" not in host


def test_a_bare_tmpfs_is_mounted():
    host = create_body(assignment(mounts=(Mount(type="tmpfs", target="/t"),)))["HostConfig"]
    assert host["Tmpfs"] == {"/t": ""}


def test_a_health_check_of_none_is_passed_on():
    body = create_body(assignment(healthcheck=HealthConfig(test=("NONE",))))
    assert body["Healthcheck"] == {"Test": ["NONE"]}


def test_the_hosts_own_network_is_a_mode_of_the_container():
    one = assignment()
    spec = msgspec.structs.replace(one.spec, networks=(NetworkAttachment(target="host"),))
    body = create_body(msgspec.structs.replace(one, spec=spec))
    assert body["HostConfig"]["NetworkMode"] == "host"


def test_labels_that_say_whose_it_is_cannot_be_forged():
    marks = convert.container_labels(assignment(labels={convert.TASK_LABEL: "other", "mine": "1"}))
    assert marks[convert.TASK_LABEL] == "taskid"
    assert marks["mine"] == "1"


@pytest.mark.parametrize(("slot", "place"), [(3, "3"), (0, "nodeid")])
def test_a_strangers_slot_is_read_from_its_labels(slot, place):
    listed = {"Labels": convert.container_labels(assignment(slot=slot))}
    assert convert.task_id_of(listed) == "taskid"
    assert convert.orphan_slot(listed) == ("serviceid", "web.blue", place)


def test_containers_of_others_have_no_task():
    assert convert.task_id_of({"Labels": {"com.docker.swarm.task.id": "x"}}) == ""
    assert convert.task_id_of({"Labels": None}) == ""


@pytest.mark.parametrize(
    ("text", "nanos"),
    [
        ("", 0),
        ("0001-01-01T00:00:00Z", 0),
        ("1970-01-01T00:00:01Z", 1_000_000_000),
        ("1970-01-01T00:00:01.5Z", 1_500_000_000),
        ("1970-01-01T00:00:01.123456789Z", 1_123_456_789),
        ("1970-01-01T02:00:01.000000001+02:00", 1_000_000_001),
        ("1969-12-31T22:30:01-01:30", 1_000_000_000),
    ],
)
def test_times_keep_their_nanoseconds(text, nanos):
    assert parse_instant(text) == Instant(nanos)


def test_a_container_is_read_from_its_inspection():
    found = parse_container(
        {
            "Id": "c1",
            "Config": {"Labels": {convert.TASK_LABEL: "t1"}},
            "HostConfig": {"Memory": 4096},
            "State": {
                "Status": "exited",
                "ExitCode": 137,
                "OOMKilled": True,
                "FinishedAt": "1970-01-01T00:00:01Z",
                "Health": {"Status": "none"},
            },
        }
    )
    assert (found.task_id, found.running, found.health) == ("t1", False, "")
    assert found.status.exit_code == 137
    assert found.status.oom_killed
    assert found.memory_limit == 4096


def test_a_running_container_has_no_exit_code():
    found = parse_container({"Id": "c", "State": {"Status": "running", "Pid": 7, "ExitCode": 0}})
    assert found.status.exit_code is None
    assert found.status.pid == 7


@pytest.mark.parametrize(("code", "known"), [(0, None), (127, 127)])
def test_a_container_has_an_exit_code_if_its_start_failed(code, known):
    found = parse_container({"Id": "c", "State": {"Status": "created", "ExitCode": code}})
    assert found.status.exit_code == known


def test_a_bind_that_must_be_read_only_below_too_needs_an_engine_that_knows_how():
    strict = BindOptions(read_only_force_recursive=True)
    mount = Mount(type="bind", source="/srv", target="/srv", read_only=True, bind_options=strict)
    one = assignment(mounts=(mount,))
    assert convert.too_new(one, (1, 44)) == ""
    assert "Docker Engine 25.0" in convert.too_new(one, (1, 43))


def test_labels_give_power_over_the_host():
    labels = {
        "swarmlet.privileged": "true",
        "swarmlet.devices": "/dev/fuse, /dev/sda:/dev/xvda:r",
        "swarmlet.shm-size": "64m",
        "swarmlet.security-opt": "no-new-privileges,label:disable",
        "swarmlet.gpus": "all",
    }
    given = Privileges(seccomp=Seccomp(mode="unconfined"))
    config = create_body(assignment(labels=labels, privileges=given))["HostConfig"]
    del config["RestartPolicy"]
    assert config == {
        "Privileged": True,
        "Devices": [
            {
                "PathOnHost": "/dev/fuse",
                "PathInContainer": "/dev/fuse",
                "CgroupPermissions": "rwm",
            },
            {"PathOnHost": "/dev/sda", "PathInContainer": "/dev/xvda", "CgroupPermissions": "r"},
        ],
        "ShmSize": 64 << 20,
        "SecurityOpt": ["seccomp=unconfined", "no-new-privileges:true", "label=disable"],
        "DeviceRequests": [{"Count": -1, "Capabilities": [["gpu"]]}],
    }


def test_a_label_that_was_never_accepted_grants_nothing():
    """Services of an older version may have any."""
    labels = {"swarmlet.privileged": "1", "swarmlet.devices": "fuse"}
    assert create_body(assignment(labels=labels))["HostConfig"].keys() == {"RestartPolicy"}
