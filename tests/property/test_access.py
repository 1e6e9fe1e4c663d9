"""No spec that a deployer may run gives its container more than the policy lists.

Specs are built from the types of all fields. What a container may get is written down here a second
time, in the engine's terms, and compared with the body that creates it.
"""

import re
import types
import typing
from collections import Counter
from random import Random

import msgspec
from msgspec.structs import replace
from swarmlet.api.routes.admission import spec_problems
from swarmlet.control.access import verdict
from swarmlet.engine.core import convert
from swarmlet.manager.core.assignments import all_payloads
from swarmlet.model import specs
from swarmlet.model.labels import Place
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Service, TaskState
from swarmlet.model.service_labels import SETTINGS
from swarmlet.model.template_expansion import TemplateContext, expand_spec
from swarmlet.model.templates import BadTemplate
from swarmlet.rpc.core.messages import Assignment
from swarmlet.state.lookup import find_network

from tests.fakes.deployers import SHOP, grant, shop_spec, shop_world
from tests.fakes.world import LINUX

VALUES = ["true", "false", "1", "all", "blog", "blog_data", "/dev/sda", "64m", "seccomp=unconfined"]
LABELS = [*SETTINGS[Place.SERVICE], *SETTINGS[Place.CONTAINER], STACK_LABEL, "v", "traefik.enable"]
HOST_LABELS = [f"swarmlet.{name}" for name in ("privileged", "devices", "gpus", "security-opt")]
NAMES = ["shop_key", "blog_key", "key", "shop_conf", "blog_conf"]

#: Texts for fields, by the field's name. They mix what is allowed with what comes close to it.
TEXTS = {
    "source": [
        *("shop_data", "blog_data", "shopdata", "/", "/var/run/docker.sock", "{{.Service.Name}}"),
        *("shop_{{.Task.Slot}}", "{{.Service.Labels.v}}", '{{"blog"}}_data', "{{.Node.Hostname}}"),
        *("shop_{{.Task.ID}}", "shop{{.Task.Slot}}_a", "{{.Service.ID}}shop_a"),
        "shop_{{.Task.Slot}},src=blog_data",
    ],
    "target": [
        *("/a", "/b", "/a,src=blog_data", '/a{{printf ",src=%s" .Service.Labels.v}}'),
        *("host", "bridge", "none", "shop_net", "id-blog_net", "proxy", "id-b"),
    ],
    "consistency": ["cached", "cached,src=blog_data"],
    "subpath": ["a", "a,src=blog_data"],
    "name": ["local", "json-file", "syslog", "nfs", "nofile", "memlock", "rtprio", "f", "shop_a"],
    "mode": ["default", "unconfined", "custom", "disabled"],
    "profile": ["e30="],
    "capability_add": ["CAP_CHOWN", "kill", "SYS_ADMIN", "ALL", "cap_net_admin", "CAP_CAP_KILL"],
    "nameservers": ["192.0.2.1"],
    "hosts": ["192.0.2.1 a"],
    "sysctls": ["net.ipv4.tcp_syncookies", "kernel.core_pattern", "net/ipv4/ip_forward"],
    "options": ["o", "bind", "device", "max-size", "path", "noexec", "dev", "size", "1m", "1,bind"],
    "labels": [*LABELS, *HOST_LABELS * 8],
    "secret_id": [f"id-{name}" for name in NAMES],
    "config_id": [f"id-{name}" for name in NAMES],
    "secret_name": NAMES,
    "config_name": NAMES,
    "constraints": [
        "node.role==manager",
        "node.role != worker",
        "node.role!=man ager",
        "node.role==worker",
    ],
    "test": ["CMD", "true"],
    "isolation": ["default", "hyperv"],
    "runtime": ["container", "plugin"],
    "dir": ["/"],
    "stop_signal": ["TERM"],
    "uid": ["0"],
    "gid": ["0"],
}
NUMBERS = dict.fromkeys(("nano_cpus", "memory_bytes"), (10**9,))

#: The fields without which a struct is invalid.
REQUIRED = {"type", "target", "target_port", "file", "name", "secret_id", "secret_name"}
REQUIRED |= {"config_id", "config_name"}


def random_value(rng, annotation, name):
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Literal:
        return rng.choice(arguments)
    if origin is types.UnionType:
        return random_value(rng, arguments[0], name)
    if origin is tuple:
        return tuple(random_value(rng, arguments[0], name) for _ in range(rng.choice((1, 1, 2))))
    if origin is dict:
        return {random_value(rng, str, name): rng.choice([*VALUES, "no-new-privileges"])}
    if issubclass(annotation, specs.Spec):
        fields = [f for f in FIELDS[annotation] if f.name in REQUIRED or rng.random() < 0.4]
        return annotation(**{f.name: random_value(rng, f.type, f.name) for f in fields})
    choices = {
        str: TEXTS.get(name, ["a"]),
        int: NUMBERS.get(name, (-1, 1, 22, 8080)),
        bool: [True],
        float: [0.5],
    }
    return rng.choice(choices[annotation])


FIELDS = {struct: msgspec.structs.fields(struct) for struct in specs.Spec.__subclasses__()}


def mutated(rng, spec):
    """A spec with one more random field, at one of the three levels of a service."""
    template = spec.task_template
    owner = rng.choice([spec, template, *[template.container] * 4])
    field = rng.choice([f for f in FIELDS[type(owner)] if f.name not in OUTER])
    if rng.random() < 0.25:
        owner, field = template.container, MOUNTS
    value = random_value(rng, field.type, field.name)
    owner = replace(
        owner, **{field.name: owner.labels | value if field.name == "labels" else value}
    )
    if isinstance(owner, specs.ContainerSpec):
        owner = replace(template, container_spec=owner)
    return replace(spec, task_template=owner) if isinstance(owner, specs.TaskSpec) else owner


OUTER = {"task_template", "container_spec"}
MOUNTS = next(field for field in FIELDS[specs.ContainerSpec] if field.name == "mounts")


def container_body(spec):
    """The body with which an agent creates the container of a service's first task."""
    context = TemplateContext(
        service_id="id", service_name=spec.name, labels=spec.labels, node_id="w1",
        hostname="blog_data", platform=LINUX, task_id="t", task_name=f"{spec.name}.1.t", slot=1,
    )  # fmt: skip
    template = replace(spec.template, container_spec=expand_spec(spec.template.container, context))
    task = Assignment(
        task_id="t", service_id="id", service_name=spec.name, slot=1, node_id="w1", spec=template,
        desired=TaskState.RUNNING, state=TaskState.ASSIGNED, ports=spec.ports,
    )  # fmt: skip
    return convert.create_body(task, api="/run/swarmlet.sock")


def is_own_volume(mount):
    options = mount.get("VolumeOptions", {})
    driver = options.get("DriverConfig", {"Name": "", "Options": {}})
    texts = [value for value in (*mount.values(), *options.values()) if isinstance(value, str)]
    return (
        mount["Type"] == "volume"
        and "," not in "".join(texts)  # Podman would read further options
        and mount.get("Source", "shop_").startswith("shop_")
        and (driver["Name"], driver["Options"]) in [("", {}), ("local", {})]
        and options.get("Labels", {}).get(STACK_LABEL, "shop") == "shop"
    )


def is_plain_tmpfs(options):
    return all(re.fullmatch(r"|ro|noexec|(size|mode)=\d+m?", o) for o in options.split(","))


#: The keys of a container's ``HostConfig`` that a deployer may cause, with a check of each value.
HOST_CONFIG = dict.fromkeys(
    (
        *("RestartPolicy", "NanoCpus", "Memory", "MemorySwap", "MemorySwappiness", "PidsLimit"),
        *("GroupAdd", "ReadonlyRootfs", "Init", "CapDrop", "ExtraHosts", "ShmSize", "DnsSearch"),
        *("DnsOptions", "MemoryReservation"),
    ),
    lambda _: True,
) | {
    "Mounts": lambda mounts: all(map(is_own_volume, mounts)),
    "Tmpfs": lambda mounts: all(map(is_plain_tmpfs, mounts.values())),
    "Sysctls": lambda sysctls: sysctls.keys() == {"net.ipv4.tcp_syncookies"},
    "CapAdd": lambda names: set(names) <= {"CAP_CHOWN", "kill"},
    "Ulimits": lambda ulimits: all(ulimit["Name"] == "nofile" for ulimit in ulimits),
    "OomScoreAdj": lambda score: score > 0,
    "SecurityOpt": lambda options: set(options) == {"no-new-privileges:true"},
    "Isolation": lambda isolation: isolation == "default",
    "NetworkMode": lambda mode: mode == "none",
    "LogConfig": lambda log: (
        log["Type"] in {"", "local", "json-file"} and log["Config"].keys() <= {"max-size"}
    ),
    "PortBindings": lambda ports: all(b["HostPort"] == "8080" for p in ports.values() for b in p),
}


def test_no_spec_that_a_deployer_may_run_gives_its_container_more_than_the_policy_lists():
    world, rng, outcomes = shop_world(), Random(32), Counter()
    world.ok(grant(world.store, "--port 8080 --port 8080/udp"))
    view, spec = world.store, shop_spec(labels={"v": "blog_data"})
    for step in range(20_000):
        candidate = verdict.confine(view, mutated(rng, spec))
        if verdict.judge_write(view, Service(id="web", spec=candidate)):
            outcomes["refused"] += 1
            continue
        if spec_problems(candidate):
            continue
        try:
            body = container_body(candidate)
        except BadTemplate:  # no task starts
            continue
        for key, value in body["HostConfig"].items():
            assert key in HOST_CONFIG, (key, candidate)
            assert HOST_CONFIG[key](value), (key, value)
        assert body["Labels"].get(STACK_LABEL, "shop") == "shop", candidate
        assert "traefik.enable" not in body["Labels"] | candidate.labels
        assert all_payloads(view, candidate.template).data.keys() <= {"id-shop_key", "id-shop_conf"}
        for attachment in candidate.effective_networks:
            assert (
                attachment.target == "none"
                or find_network(view, attachment.target).spec.labels == SHOP
            )
        assert {port.published_port for port in candidate.ports} <= {8080}
        outcomes.update(body["HostConfig"].keys())
        spec = (
            candidate
            if step % 20 and candidate.labels[STACK_LABEL] == "shop"
            else shop_spec(labels={"v": "blog_data"})
        )
    assert outcomes["refused"] > 1000
    assert HOST_CONFIG.keys() - outcomes.keys() <= {"MemorySwap", "ShmSize"}, "never generated"
