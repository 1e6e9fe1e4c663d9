"""Stack files become Docker's ServiceSpec."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.model import quantities
from swarmlet.model.json_types import Json
from swarmlet.model.specs import ServiceSpec
from swarmlet.stack import values
from swarmlet.stack.problems import StackError
from swarmlet.stack.spec_parts import parse_short_mount

from tests.unit.stack.stacks import stack_of


def _specs(text: str) -> list[Json]:
    return stack_of(text).services


def _container(line: str, more: str = "") -> Json:
    text = f"services:\n  web:\n    image: nginx\n    {line}\n{more}"
    return _specs(text)[0]["TaskTemplate"]["ContainerSpec"]


def test_a_minimal_stack_becomes_one_replicated_service():
    assert _specs("services: {web: {image: 'nginx:1.29'}}") == [
        {
            "Name": "shop_web",
            "Labels": {
                "com.docker.stack.image": "nginx:1.29",
                "com.docker.stack.namespace": "shop",
            },
            "TaskTemplate": {
                "ContainerSpec": {
                    "Image": "nginx:1.29",
                    "Labels": {"com.docker.stack.namespace": "shop"},
                },
                "Networks": [{"Target": "shop_default", "Aliases": ["web"]}],
            },
            "Mode": {"Replicated": {"Replicas": 1}},
        }
    ]


@pytest.mark.parametrize(
    ("line", "field", "value"),
    [
        ("command: sh -c 'sleep 1'", "Args", ["sh", "-c", "sleep 1"]),
        ("command: a#b '# c' \\# # d", "Args", ["a#b", "# c", "#"]),
        ("command: [sleep, 1.50]", "Args", ["sleep", "1.50"]),
        ("entrypoint: [a, 'b c']", "Command", ["a", "b c"]),
        ("environment: {B: 1.10, A: true, C: , D: ''}", "Env", ["A=true", "B=1.10", "C", "D="]),
        ("environment: [B=2, A=x=y, C, D=]", "Env", ["A=x=y", "B=2", "C", "D="]),
        ("environment: {A: $$HOME}", "Env", ["A=$HOME"]),
        ("user: 1000", "User", "1000"),
        ("working_dir: /srv", "Dir", "/srv"),
        ("init: false", "Init", False),
        (
            "privileged: true\n    devices: [/dev/fuse, '/dev/a:/dev/b:r']\n    shm_size: 64m",
            "Labels",
            {
                "swarmlet.privileged": "true",
                "swarmlet.devices": "/dev/fuse,/dev/a:/dev/b:r",
                "swarmlet.shm-size": "64m",
                "com.docker.stack.namespace": "shop",
            },
        ),
        ("security_opt: ['label=level:s0:c1,c2', 'no-new-privileges:true']", "Labels", {
            "swarmlet.security-opt": "label=level:s0:c1,c2,no-new-privileges:true",
            "com.docker.stack.namespace": "shop"}),
        ("read_only: true", "ReadOnly", True),
        ("stop_grace_period: 1m30s", "StopGracePeriod", 90_000_000_000),
        ("cap_drop: [all]", "CapabilityDrop", ["ALL"]),
        ("extra_hosts: ['db:10.0.0.5']", "Hosts", ["10.0.0.5 db"]),
        ("extra_hosts: {db: 10.0.0.5}", "Hosts", ["10.0.0.5 db"]),
        ("dns: 1.1.1.1", "DNSConfig", {"Nameservers": ["1.1.1.1"]}),
        ("sysctls: {a.b: 1}", "Sysctls", {"a.b": "1"}),
        ("ulimits: {nproc: 5}", "Ulimits", [{"Name": "nproc", "Soft": 5, "Hard": 5}]),
        ("healthcheck: {test: curl x, retries: 3}", "Healthcheck", {
            "Test": ["CMD-SHELL", "curl x"], "Retries": 3}),
        ("healthcheck: {disable: true}", "Healthcheck", {"Test": ["NONE"]}),
        ("tmpfs: /t:size=1M", "Mounts", [
            {"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"SizeBytes": 1 << 20}}]),
        ("tmpfs: '/t:rw,noexec,uid=1000,size=10%'", "Mounts", [{"Type": "tmpfs", "Target": "/t",
            "TmpfsOptions": {"Options": [["noexec"], ["uid", "1000"], ["size", "10%"]]}}]),
        ("volumes: ['/a:/b:ro']", "Mounts", [
            {"Type": "bind", "Target": "/b", "Source": "/a", "ReadOnly": True}]),
        ("volumes: [{type: bind, source: /a, target: /b, bind: {}}]", "Mounts", [
            {"Type": "bind", "Target": "/b", "Source": "/a"}]),
        ("volumes: [{type: volume, target: /b, volume: {}}]", "Mounts", [
            {"Type": "volume", "Target": "/b"}]),
        ("volumes: ['/a:/b:RO,shared']", "Mounts", [{"Type": "bind", "Target": "/b",
            "Source": "/a", "BindOptions": {"Propagation": "shared"}}]),
        ("labels: [a=b]", "Labels", {"a": "b", "com.docker.stack.namespace": "shop"}),
    ],
)  # fmt: skip
def test_service_keys_become_fields_of_the_container_spec(line, field, value):
    assert _container(line)[field] == value


def test_unordered_lists_are_sorted_as_by_dockers_client():
    """Otherwise swarmlet would replace the tasks of a stack that Docker's client deployed."""
    [spec] = _specs("""
services:
  web:
    image: x
    networks: [front, back]
    secrets: [tls, db]
    cap_add: [SYS_TIME, chown, CAP_SYS_TIME]
    ulimits: {nproc: 1, core: 1}
    extra_hosts: {two: 10.0.0.2, one: 10.0.0.1}
networks: {front: , back: }
secrets: {tls: {external: true}, db: {external: true}}
""")
    container = spec["TaskTemplate"]["ContainerSpec"]
    targets = [network["Target"] for network in spec["TaskTemplate"]["Networks"]]
    assert targets == ["shop_back", "shop_front"]
    assert [secret["SecretName"] for secret in container["Secrets"]] == ["db", "tls"]
    assert container["CapabilityAdd"] == ["CAP_CHOWN", "CAP_SYS_TIME"]
    assert [ulimit["Name"] for ulimit in container["Ulimits"]] == ["core", "nproc"]
    assert container["Hosts"] == ["10.0.0.1 one", "10.0.0.2 two"]


def test_named_volumes_get_the_stacks_name_and_driver():
    more = (
        "volumes:\n  data: {driver: nfs, driver_opts: {o: rw}}\n"
        "  old: {external: true}\n  other: {name: mine}\n"
    )
    mounts = _container("volumes: ['data:/d', 'old:/o', 'other:/x']", more)["Mounts"]
    label = {"com.docker.stack.namespace": "shop"}
    assert mounts == [
        {
            "Type": "volume",
            "Target": "/d",
            "Source": "shop_data",
            "VolumeOptions": {
                "Labels": label,
                "DriverConfig": {"Name": "nfs", "Options": {"o": "rw"}},
            },
        },
        {"Type": "volume", "Target": "/o", "Source": "old"},
        {"Type": "volume", "Target": "/x", "Source": "mine", "VolumeOptions": {"Labels": label}},
    ]


def test_deploy_keys_become_mode_resources_placement_and_update_settings():
    [spec] = _specs(
        """
services:
  web:
    image: nginx
    ports: [{target: 80, published: "8080", mode: host}]
    deploy:
      replicas: "3"
      labels: {a: b}
      resources:
        limits: {cpus: '0.50', memory: 64M, pids: 9}
        reservations:
          memory: 1g
          generic_resources: [discrete_resource_spec: {kind: gpu, value: 2}]
      restart_policy: {condition: on-failure, delay: 0s, max_attempts: 3, window: 2m}
      placement:
        constraints: [node.role == worker]
        preferences: [{spread: node.labels.zone}]
        max_replicas_per_node: 2
      update_config: {parallelism: 0, delay: 10s, order: start-first, failure_action: rollback}
      rollback_config: {monitor: 1m, max_failure_ratio: 0.25, failure_action: rollback}
"""
    )
    assert spec["UpdateConfig"] == {
        "Parallelism": 0,
        "Delay": 10_000_000_000,
        "FailureAction": "rollback",
        "Order": "start-first",
    }
    assert spec["RollbackConfig"] == {
        "Parallelism": 1,
        "Monitor": 60_000_000_000,
        "MaxFailureRatio": 0.25,
        "FailureAction": "rollback",  # a copy of update_config, say; it pauses, as in Swarm
    }
    assert spec["Mode"] == {"Replicated": {"Replicas": 3}}
    assert spec["Labels"]["a"] == "b"
    assert spec["EndpointSpec"]["Ports"][0]["PublishMode"] == "host"
    template = spec["TaskTemplate"]
    assert template["Resources"] == {
        "Limits": {"NanoCPUs": 500_000_000, "MemoryBytes": 64 << 20, "Pids": 9},
        "Reservations": {
            "MemoryBytes": 1 << 30,
            "GenericResources": [{"DiscreteResourceSpec": {"Kind": "gpu", "Value": 2}}],
        },
    }
    assert template["RestartPolicy"] == {
        "Condition": "on-failure",
        "Delay": 0,
        "MaxAttempts": 3,
        "Window": 120_000_000_000,
    }
    assert template["Placement"] == {
        "Constraints": ["node.role == worker"],
        "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}],
        "MaxReplicas": 2,
    }


def test_an_empty_string_for_an_enum_key_such_as_mode_counts_as_absent():
    """An empty variable leaves such a string, and Docker accepts it."""
    [spec] = _specs("""
services:
  web:
    image: x
    deploy:
      mode: ""
      endpoint_mode: ""
      restart_policy: {condition: ""}
      update_config: {failure_action: ""}
""")
    assert spec["Mode"] == {"Replicated": {"Replicas": 1}}
    msgspec.convert(spec, ServiceSpec)


def test_converted_specs_decode_as_service_spec_without_loss():
    """Every field that the plan writes exists in the daemon's ServiceSpec."""
    [spec] = _specs(
        """
services:
  web:
    image: nginx
    command: a
    tty: true
    healthcheck: {test: x, interval: 1s, timeout: 1s, start_period: 1s, start_interval: 1s}
    volumes: [{type: bind, source: /a, target: /b, bind: {propagation: rshared}}]
    tmpfs: /t:size=1M,mode=1777
    deploy: {replicas: 2, restart_policy: {delay: 1s}}
"""
    )
    decoded = msgspec.convert(spec, ServiceSpec)
    again = msgspec.json.decode(msgspec.json.encode(decoded))
    assert again["TaskTemplate"] == spec["TaskTemplate"]
    assert again["Mode"] == spec["Mode"]


def test_later_files_override_and_extend_earlier_ones():
    first = "services: {web: {image: a, command: [x], environment: {A: 1}}}"
    second = "services: {web: {image: b, command: [y], environment: {B: 2}}, db: {image: c}}"
    web, db = stack_of({"1.yml": first, "2.yml": second}).services
    container = web["TaskTemplate"]["ContainerSpec"]
    assert container["Image"] == "b"
    assert container["Args"] == ["y"]
    assert container["Env"] == ["A=1", "B=2"]
    assert db["Name"] == "shop_db"


def test_a_problem_names_the_file_it_is_in():
    second = "services:\n  web:\n    foo: 1\n"
    with pytest.raises(StackError) as caught:
        stack_of({"one.yml": "services: {web: {image: a}}", "two.yml": second})
    assert [p.render().split(": ")[0] for p in caught.value.problems] == ["two.yml:3:5"]


def test_an_error_in_an_aliased_fragment_is_reported_once():
    text = "x-d: &d {replicas: many}\nservices:\n"
    text += "".join(f"  s{i}: {{image: x, deploy: *d}}\n" for i in range(3))
    with pytest.raises(StackError, match="1 problem"):
        _specs(text)


NETWORKS = """
networks:
  front:
  back: {driver: overlay, internal: true, attachable: true, labels: {a: b}, driver_opts: {mtu: 9,
    com.docker.network.driver.mtu: ""},
    ipam: {driver: default, config: [{subnet: 10.9.0.0/24, gateway: 10.9.0.9, ip_range: 10.9.0.0/25,
      aux_addresses: {tv: 10.9.0.7}}]}}
  named: {name: own}
  old: {external: {name: theirs}}
  ext: {external: true}
  unused: {internal: true}
"""


def _attached(line: str) -> Json:
    text = f"services:\n  web:\n    image: nginx\n    {line}\n{NETWORKS}"
    stack = stack_of(text)
    return stack.services[0]["TaskTemplate"]["Networks"], stack.networks


@pytest.mark.parametrize(
    ("line", "targets"),
    [
        ("hostname: x", {"shop_default": ["web"]}),
        ("networks: []", {"shop_default": ["web"]}),
        ("networks:", {"shop_default": ["web"]}),
        ("networks: [front, default]", {"shop_front": ["web"], "shop_default": ["web"]}),
        ("networks: {front: , ext: {aliases: [x, y]}}", {
            "shop_front": ["web"], "ext": ["x", "y", "web"]}),
        ("networks: [named, old]", {"own": ["web"], "theirs": ["web"]}),
    ],
)  # fmt: skip
def test_a_service_has_its_short_name_as_an_alias_in_its_networks(line, targets):
    """As with Docker: only networks that a service is in are created, and one by default."""
    attachments, networks = _attached(line)
    assert {a["Target"]: a["Aliases"] for a in attachments} == targets
    assert {n.name for n in networks} == targets.keys()
    assert {n.name for n in networks if n.body is None} == {"theirs", "ext"} & targets.keys()


def test_a_node_local_network_has_no_aliases():
    """Otherwise swarmlet would replace a task that Docker's client deployed."""
    text = "services: {web: {image: x, networks: [h]}}\nnetworks: {h: {external: true, name: host}}"
    assert _specs(text)[0]["TaskTemplate"]["Networks"] == [{"Target": "host"}]


def test_an_unused_network_may_have_a_local_driver():
    [spec] = _specs("services: {web: {image: x}}\nnetworks: {old: {driver: bridge}}")
    assert spec["TaskTemplate"]["Networks"] == [{"Target": "shop_default", "Aliases": ["web"]}]


def test_a_network_becomes_dockers_create_request():
    _, networks = _attached("networks: [back, front]")
    label = {"com.docker.stack.namespace": "shop"}
    back, front = (n.body for n in networks)
    assert front == {
        "Name": "shop_front",
        "Driver": "overlay",
        "CheckDuplicate": True,
        "Labels": label,
    }
    assert back == front | {
        "Name": "shop_back",
        "Labels": {"a": "b"} | label,
        "Options": {"mtu": "9"},
        "Internal": True,
        "Attachable": True,
        "IPAM": {
            "Driver": "default",
            "Config": [
                {
                    "Subnet": "10.9.0.0/24",
                    "IPRange": "10.9.0.0/25",
                    "Gateway": "10.9.0.9",
                    "AuxiliaryAddresses": {"tv": "10.9.0.7"},
                }
            ],
        },
    }


def test_ports_and_the_endpoint_mode_become_the_endpoint_spec():
    [spec] = _specs(
        "services: {web: {image: x, deploy: {endpoint_mode: vip}, "
        "ports: ['8080:80', '53:53/udp', {target: 9000-9001, published: '9100-9101'}]}}"
    )
    assert spec["EndpointSpec"]["Mode"] == "vip"
    assert [
        (p["Protocol"], p["PublishedPort"], p["TargetPort"], p["PublishMode"])
        for p in spec["EndpointSpec"]["Ports"]
    ] == [
        ("udp", 53, 53, "ingress"),  # in Docker's order, or stacks of its client are deployed anew
        ("tcp", 8080, 80, "ingress"),
        ("tcp", 9100, 9000, "ingress"),
        ("tcp", 9101, 9001, "ingress"),
    ]


@pytest.mark.parametrize(
    ("text", "nanos"),
    [("0", 0), ("1.5s", 1_500_000_000), ("1h2m3s", 3_723_000_000_000), ("2d", 172_800 * 10**9)],
)
def test_durations_are_parsed_to_nanoseconds(text, nanos):
    assert quantities.parse_duration(text) == nanos


@pytest.mark.parametrize("text", ["", "10", "s", "1x", "1s ", "-1s", "1e3s", "9" * 30 + "h"])
def test_a_malformed_duration_is_refused(text):
    with pytest.raises(ValueError, match="is wanted"):
        quantities.parse_duration(text)


@given(st.integers(0, 10**18))
def test_a_formatted_duration_parses_back(nanos):
    assert (
        abs(quantities.parse_duration(quantities.format_duration(nanos)) - nanos) <= nanos * 1e-12
    )


@pytest.mark.parametrize(
    ("text", "number"),
    [("64", 64), ("64b", 64), ("1K", 1024), ("1.5GiB", 3 << 29), ("2tb", 2 << 40)],
)
def test_sizes_are_parsed_to_bytes(text, number):
    assert quantities.parse_size(text) == number


@pytest.mark.parametrize("text", ["", "x", "-1", "1Z", "1 2", "9" * 30])
def test_a_malformed_size_is_refused(text):
    with pytest.raises(ValueError, match=r"wanted|machine"):
        quantities.parse_size(text)


@given(st.text(max_size=30))
def test_value_parsers_raise_only_value_error(text):
    readers = (
        quantities.parse_duration, quantities.parse_size, quantities.parse_cpus,
        quantities.parse_count,
        values.parse_short_port, parse_short_mount, values.parse_constraint,
        values.normalize_capability,
        values.parse_extra_host, values.service_name,
        lambda t: values.ports_from_fields({"target": t, "published": t}),
        lambda t: values.ports_from_fields({"target": "80", "published": t}),
    )  # fmt: skip
    for read in readers:
        try:
            read(text)
        except ValueError as error:
            assert str(error)  # noqa: PT017 - either way is fine, but not silence


@pytest.mark.parametrize(
    ("line", "ports"),
    [
        ("'8000-8002:80'", [(8000, 80), (8001, 80), (8002, 80)]),
        ("'0:80'", [(0, 80)]),
        ("{target: 80, published: 0}", [(0, 80)]),
        ("{target: 80, published: 8080, protocol: TCP}", [(8080, 80)]),
    ],
)
def test_ports_are_parsed_as_by_dockers_client(line, ports):
    [spec] = _specs(f"services: {{web: {{image: x, ports: [{line}]}}}}")
    published_ports = spec["EndpointSpec"]["Ports"]
    assert [(p.get("PublishedPort", 0), p["TargetPort"]) for p in published_ports] == ports
    assert {p["Protocol"] for p in published_ports} == {"tcp"}


def test_a_windows_named_pipe_mount_is_accepted():
    """The service stays pending, as in Swarm, and the other services of the stack run."""
    pipe = r"\\.\pipe\docker_engine"
    mount = f"{{type: npipe, source: '{pipe}', target: '{pipe}'}}"
    assert _container(f"volumes: [{mount}]")["Mounts"] == [
        {"Type": "npipe", "Source": pipe, "Target": pipe}
    ]


def test_an_unknown_port_mode_is_ingress_with_a_warning():
    stack = stack_of("services: {web: {image: x, ports: [{target: 80, mode: overlay}]}}")
    assert stack.services[0]["EndpointSpec"]["Ports"][0]["PublishMode"] == "ingress"
    assert [warning.message for warning in stack.warnings] == [
        "overlay is no mode: it is published on every node (ingress), as in Docker"
    ]


def test_an_unknown_mount_option_is_ignored_with_a_warning():
    stack = stack_of("services: {web: {image: x, volumes: ['/a:/b:RO']}}")
    assert [warning.message for warning in stack.warnings] == [
        "RO has no effect: unknown mount option"
    ]


def test_a_bridge_network_becomes_an_overlay():
    stack = stack_of("services: {web: {image: x}}\nnetworks: {default: {driver: bridge}}")
    assert [network.body["Driver"] for network in stack.networks] == ["overlay"]
    assert not stack.warnings


def test_a_port_range_expands_to_one_port_for_each_number():
    ports = values.parse_short_port("8000-8002:80-82/udp")
    assert [(p["PublishedPort"], p["TargetPort"]) for p in ports] == [
        (8000, 80),
        (8001, 81),
        (8002, 82),
    ]
