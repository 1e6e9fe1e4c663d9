"""Converting assignments to container-create bodies, and parsing inspected containers."""

import base64
from typing import Any

import msgspec
import pytest
from swarmlet.engine.core import convert
from swarmlet.engine.core.convert import (
    create_body,
    parse_container,
    parse_instant,
    spare_image_data,
)
from swarmlet.engine.core.networks import Endpoint
from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.model.objects import TaskState
from swarmlet.model.serving import EXPOSE, rule_of
from swarmlet.model.specs import (
    AppArmor,
    BindOptions,
    ContainerSpec,
    DnsConfig,
    EndpointSpec,
    HealthConfig,
    Mount,
    NetworkAttachment,
    PortConfig,
    Privileges,
    ResourceRequirements,
    Resources,
    Seccomp,
    SelinuxContext,
    ServiceSpec,
    TaskSpec,
    TmpfsOptions,
)
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime.clock import Instant

from tests.fakes.world import named

ALWAYS = {"RestartPolicy": {"Name": "no"}, "OomScoreAdj": 500}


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
    assert body["HostConfig"] == ALWAYS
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
def test_the_swap_limit_is_added_to_the_memory_limit(memory, swap, swappiness, sent):
    resources = ResourceRequirements(
        limits=Resources(memory_bytes=memory), swap_bytes=swap, memory_swappiness=swappiness
    )
    task = assignment()
    task = msgspec.structs.replace(
        task, spec=msgspec.structs.replace(task.spec, resources=resources)
    )
    assert create_body(task)["HostConfig"] == ALWAYS | sent


def test_generic_resources_are_in_the_environment():
    held = msgspec.structs.replace(assignment(env=("A=b",)), generic_resources=named("gpu", "x"))
    assert create_body(held)["Env"] == ["A=b", "DOCKER_RESOURCE_GPU=x"]


@pytest.mark.parametrize(
    ("spec", "score"),
    [
        ({"mounts": (Mount(type="volume", source="data", target="/data"),)}, None),
        ({"mounts": (Mount(type="bind", source="/srv", target="/srv"),)}, None),
        ({"mounts": (Mount(type="bind", source="/srv", target="/srv", read_only=True),)}, 500),
        ({"oom_score_adj": -5}, -5),
    ],
)
def test_the_kernel_kills_tasks_without_data_first(spec, score):
    assert create_body(assignment(**spec))["HostConfig"].get("OomScoreAdj") == score


@pytest.mark.parametrize(("reserved", "limit", "sent"), [(64, 0, 64), (64, 32, 32), (1, 0, 0)])
def test_a_reservation_reaches_the_kernel_as_far_as_the_engine_accepts_it(reserved, limit, sent):
    resources = ResourceRequirements(
        limits=Resources(memory_bytes=limit << 20),
        reservations=Resources(memory_bytes=reserved << 20),
    )
    task = assignment()
    spec = msgspec.structs.replace(task.spec, resources=resources)
    config = create_body(msgspec.structs.replace(task, spec=spec))["HostConfig"]
    assert config.get("MemoryReservation", 0) == sent << 20


def test_a_mount_of_dockers_socket_gets_the_daemons_socket():
    """Other paths are unchanged, and so is Docker's socket if the daemon has none."""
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
def test_ndots_adds_the_networks_as_search_domains(options, search):
    """With this option, an engine answers names without a dot itself, and finds nothing."""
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
def test_init_is_passed_on_as_true_false_or_unset(given, sent):
    assert create_body(assignment(init=given))["HostConfig"].get("Init") is sent


def test_hosts_lines_are_converted_to_name_colon_address():
    body = create_body(assignment(hosts=("1.2.3.4 a b", "fd00::1 c", "d:5.6.7.8")))
    assert body["HostConfig"]["ExtraHosts"] == ["a:1.2.3.4", "b:1.2.3.4", "c:fd00::1", "d:5.6.7.8"]


def test_privileges_become_security_options():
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


@pytest.mark.parametrize(
    ("labels", "exposed"),
    [({AS_COMPOSE_LABEL: "true"}, {"90/tcp": {}, "3000/tcp": {}}), ({}, None)],
)
def test_only_a_compose_service_shows_its_declared_ports_through_the_engine(labels, exposed):
    published = EndpointSpec(ports=(PortConfig(target_port=90, published_port=9090),))
    spec = ServiceSpec(labels=labels | {EXPOSE.name: "3000"}, endpoint_spec=published)
    body = create_body(msgspec.structs.replace(assignment(), serving=rule_of(spec)))
    assert body.get("ExposedPorts") == exposed
    assert "PortBindings" not in body["HostConfig"]


def test_only_host_mode_ports_become_port_bindings():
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


def test_a_tmpfs_mount_is_converted_to_a_mount_option_string():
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
    assert body["Healthcheck"] == {"Test": ("NONE",)}


def test_the_host_network_becomes_the_containers_network_mode():
    task = assignment()
    spec = msgspec.structs.replace(task.spec, networks=(NetworkAttachment(target="host"),))
    body = create_body(msgspec.structs.replace(task, spec=spec))
    assert body["HostConfig"]["NetworkMode"] == "host"


def test_user_labels_cannot_override_the_task_label():
    labels = convert.container_labels(assignment(labels={convert.TASK_LABEL: "other", "mine": "1"}))
    assert labels[convert.TASK_LABEL] == "taskid"
    assert labels["mine"] == "1"


@pytest.mark.parametrize(("slot", "place"), [(3, "3"), (0, "nodeid")])
def test_a_containers_task_service_and_slot_are_read_from_its_labels(slot, place):
    listed = {"Labels": convert.container_labels(assignment(slot=slot))}
    assert convert.task_id_of(listed) == "taskid"
    assert convert.orphan_slot(listed) == ("serviceid", "web.blue", place)


def test_foreign_containers_have_no_task_id():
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
    container = parse_container(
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
    assert (container.task_id, container.running, container.health) == ("t1", False, "")
    assert container.status.exit_code == 137
    assert container.status.oom_killed
    assert container.memory_limit == 4096


def test_a_running_container_has_no_exit_code():
    container = parse_container(
        {"Id": "c", "State": {"Status": "running", "Pid": 7, "ExitCode": 0}}
    )
    assert container.status.exit_code is None
    assert container.status.pid == 7


@pytest.mark.parametrize(("code", "known"), [(0, None), (127, 127)])
def test_a_container_has_an_exit_code_if_its_start_failed(code, known):
    container = parse_container({"Id": "c", "State": {"Status": "created", "ExitCode": code}})
    assert container.status.exit_code == known


def test_a_recursively_read_only_bind_needs_engine_25():
    strict = BindOptions(read_only_force_recursive=True)
    mount = Mount(type="bind", source="/srv", target="/srv", read_only=True, bind_options=strict)
    task = assignment(mounts=(mount,))
    assert convert.too_new(task, (1, 44)) == ""
    assert "Docker Engine 25.0" in convert.too_new(task, (1, 43))


def test_a_runtime_reaches_the_engine_also_for_a_sidecar():
    body = create_body(assignment(labels={"swarmlet.runtime": "runsc"}))
    assert convert.in_namespace_of(body, "main")["HostConfig"]["Runtime"] == "runsc"


def test_namespaces_of_the_host_are_shared_by_a_label():
    host = create_body(assignment(labels={"swarmlet.host-namespaces": "pid,cgroup"}))["HostConfig"]
    assert [key for key, value in host.items() if value == "host"] == ["PidMode", "CgroupnsMode"]


def test_host_access_labels_set_privileges_devices_and_gpus():
    labels = {
        "swarmlet.privileged": "true",
        "swarmlet.devices": "/dev/fuse, /dev/sda:/dev/xvda:r",
        "swarmlet.shm-size": "64m",
        "swarmlet.security-opt": "no-new-privileges,label:disable",
        "swarmlet.gpus": "all",
    }
    given = Privileges(seccomp=Seccomp(mode="unconfined"))
    config = create_body(assignment(labels=labels, privileges=given))["HostConfig"]
    assert config == ALWAYS | {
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


def test_an_invalid_host_access_label_grants_nothing():
    """A service that an older version accepted may have any value in these labels."""
    labels = {"swarmlet.privileged": "1", "swarmlet.devices": "fuse"}
    assert create_body(assignment(labels=labels))["HostConfig"] == ALWAYS


@pytest.mark.parametrize(("declared", "score"), [([], 500), (["/t"], 500), (["/data"], None)])
def test_a_volume_that_only_the_image_declares_counts_as_data(declared, score):
    task = assignment(mounts=(Mount(type="tmpfs", target="/t"),))
    body = create_body(task)
    spare_image_data(body, task.spec, frozenset(declared))
    assert body["HostConfig"].get("OomScoreAdj") == score
