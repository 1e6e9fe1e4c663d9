"""Validation refuses a spec for each invalid field, and accepts valid specs."""

import msgspec
import pytest
from swarmlet.model.json_types import Json
from swarmlet.model.notices import texts_of
from swarmlet.model.specs import Availability, ClusterSpec, NodeSpec, Role, ServiceSpec
from swarmlet.model.validate.specs import (
    cluster_problems,
    node_problems,
    service_change_problems,
    service_problems,
    service_warnings,
)
from swarmlet.runtime.clock import SECOND


def service(**changes: Json) -> ServiceSpec:
    base: Json = {"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "busybox"}}}
    return msgspec.convert(base | changes, ServiceSpec)


def container(**changes: Json) -> ServiceSpec:
    return service(TaskTemplate={"ContainerSpec": {"Image": "busybox", **changes}})


def template(**changes: Json) -> ServiceSpec:
    return service(TaskTemplate={"ContainerSpec": {"Image": "busybox"}, **changes})


def mount(**fields: Json) -> ServiceSpec:
    return container(Mounts=[fields])


def ports(*configs: Json, mode: str = "vip") -> ServiceSpec:
    return service(EndpointSpec={"Mode": mode, "Ports": list(configs)})


def resources(kind: str = "Limits", **amounts: Json) -> ServiceSpec:
    return template(Resources={kind: amounts})


def gpus(count: int, kind: str = "gpu") -> Json:
    return {"DiscreteResourceSpec": {"Kind": kind, "Value": count}}


def secrets(*references: Json, **others: Json) -> ServiceSpec:
    return container(Secrets=named("Secret", references), **others)


def configs(*references: Json) -> ServiceSpec:
    return container(Configs=named("Config", references))


def named(kind: str, references: tuple[Json, ...]) -> list[Json]:
    return [
        {f"{kind}ID": f"id-{i}", f"{kind}Name": f"name-{i}", **reference}
        for i, reference in enumerate(references)
    ]


def target(name: str, **fields: Json) -> Json:
    return {"File": {"Name": name, "UID": "0", "GID": "0", "Mode": 292, **fields}}


M = {"Type": "bind", "Source": "/x", "Target": "/run/m"}

HOST = {"TargetPort": 80, "PublishedPort": 8080, "PublishMode": "host"}


@pytest.mark.parametrize(
    "spec",
    [
        service(),
        service(Mode={"Global": {}}, EndpointSpec={"Mode": "vip"}),
        service(Mode={"Replicated": {"Replicas": 0}}),
        container(Hostname="{{ .Node.Hostname }}-{{ .Task.Slot }}", Env=["A={{.Service.Name}}"]),
        mount(Type="volume", Source="data-{{.Task.Slot}}", Target="/v"),
        secrets(target("a"), target("/b", UID="", GID="1000", Mode=0), target("c/d.pem")),
        configs(target("a"), target("/etc/b.conf", Mode=0o1777)),
        container(
            Image="registry.example:5000/a/b_c:v1.2@sha256:" + "a" * 64,
            Env=["A=b", "EMPTY=", "BARE"],
            Isolation="default",
            Hosts=["10.0.0.1 a b", "name:10.0.0.1", "::1 six"],
            StopSignal="SIGRTMIN+3",
            Hostname="one-of-many",
            Healthcheck={"Test": ["CMD-SHELL", "true"], "Interval": 2_000_000_000},
            Privileges={"Seccomp": {"Mode": "custom", "Profile": "e30="}},
        ),
        mount(Type="bind", Source="/a", Target="/b", BindOptions={"Propagation": "rslave"}),
        mount(Type="volume", Target="/b"),
        mount(Type="tmpfs", Target="/b", TmpfsOptions={"SizeBytes": 1}),
        ports(HOST, {**HOST, "Protocol": "udp"}, {**HOST, "PublishedPort": 8081}),
        ports({"TargetPort": 80}, {"TargetPort": 80, "Protocol": "udp", "PublishedPort": 80}),
        ports({**HOST, "PublishedPort": 0}, {**HOST, "PublishedPort": 0, "TargetPort": 81}),
        resources(NanoCPUs=500_000_000, MemoryBytes=64 << 20, Pids=100),
        template(RestartPolicy={"Condition": "on-failure", "MaxAttempts": 3}),
        service(Mode={"ReplicatedJob": {}}),
        service(Mode={"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 9}}),
        service(Mode={"GlobalJob": {}}),
        template(Placement={"Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.z"}}]}),
        resources("Reservations", GenericResources=[gpus(2), gpus(0, "ssd")]),
        resources("Reservations", GenericResources=[{"NamedResourceSpec": {"Kind": "gpu"}}]),
        template(
            Resources={"Limits": {"MemoryBytes": 8 << 20}, "Reservations": {"MemoryBytes": 9 << 20}}
        ),
        mount(Source="/a", Target="/b"),
    ],
)
def test_a_valid_service_has_no_problems_or_warnings(spec):
    assert service_problems(spec) == []
    assert texts_of(service_warnings(spec)) == []


@pytest.mark.parametrize(
    ("spec", "text"),
    [
        (service(Name="a.b"), "name must be valid as a DNS name component"),
        (service(Name="x" * 64), "name must be 63 characters or fewer"),
        (service(Labels={"": "x"}), "Labels: a label needs a name"),
        (service(Mode={"Global": {}, "Replicated": {}}), "must specify only one service mode"),
        (service(Mode={"GlobalJob": {}, "ReplicatedJob": {}}), "must specify only one service"),
        (
            service(Mode={"ReplicatedJob": {"MaxConcurrent": -1}}),
            "Mode.ReplicatedJob.MaxConcurrent: must be between 0",
        ),
        (
            service(Mode={"ReplicatedJob": {"TotalCompletions": 10**9}}),
            "Mode.ReplicatedJob.TotalCompletions: must be between 0",
        ),
        (service(Mode={"GlobalJob": {}}, UpdateConfig={}), "Jobs may not have an update config"),
        (service(Mode={"GlobalJob": {}}, RollbackConfig={}), "Jobs may not have a rollback config"),
        (service(Mode={"Replicated": {"Replicas": -1}}), "Mode.Replicated.Replicas: must be"),
        (service(Mode={"Replicated": {"Replicas": 10**9}}), "Mode.Replicated.Replicas: must be"),
        (service(Networks=[{}]), "Networks[0].Target: a network must be named"),
        (template(Networks=[{"Target": ""}]), "TaskTemplate.Networks[0].Target: a network must"),
        (template(Networks=[{"Target": "n", "Aliases": ["a", ""]}]), 'Aliases: "" is not a valid'),
        (service(Labels={"swarmlet.lb.sticky": "cookie"}), '"cookie": client-ip is needed'),
        (service(Labels={"swarmlet.publish.address": "lan"}), '"lan": an IPv4 address of a'),
        (
            service(
                Labels={"swarmlet.publish.address": "127.0.0.1"},
                EndpointSpec={"Ports": [{"TargetPort": 80, "PublishMode": "host"}]},
            ),
            "EndpointSpec.Ports: a port in mode host is open at every address of its node",
        ),
        (container(Labels={"swarmlet.lb.weight": "1001"}), "between 0 and 1000 is needed"),
        (container(Labels={"swarmlet.lb.weight": "-1"}), "between 0 and 1000 is needed"),
        (container(Labels={"swarmlet.lb.drain": "4m"}), '"4m": a whole number between 0 and 3600'),
        (service(Labels={"swarmlet.lb.weight": "3"}), "belongs on the container"),
        (service(Labels={"swarmlet.lb.drain": "3"}), "belongs on the container"),
        (container(Labels={"swarmlet.lb.sticky": "client-ip"}), "belongs on the service (--label"),
        (container(Labels={"swarmlet.publish.address": "10.0.0.1"}), "belongs on the service"),
        (template(Runtime="plugin"), "plugins are not supported yet"),
        (template(Runtime="moon"), 'unknown runtime "moon"'),
        (service(TaskTemplate={}), "TaskTemplate.ContainerSpec: is required"),
        (container(Image=""), "image reference must be provided"),
        (container(Image="a/UPPER"), "is not a valid repository/tag"),
        (container(Hostname="{{.Node.Name}}"), "expanding hostname failed: template, line 1"),
        (container(Env=["A=1", "N={{ .Task }}"]), "Env[1]: expanding env failed: template, line 1"),
        (mount(Type="volume", Source="{{", Target="/v"), "expanding mounts failed: template"),
        (container(Secrets=[{"SecretID": "x"}]), "malformed secret reference"),
        (container(Configs=[{"ConfigName": "x"}]), "malformed config reference"),
        (secrets({"File": None}), "malformed secret reference, no target provided"),
        (configs({"File": None}), "malformed config reference, no target provided"),
        (configs({"File": None, "Runtime": {}}), "configs as credential specs are not supported"),
        (secrets({"File": {}}), "malformed file secret reference, invalid target file name"),
        (configs({"File": {}}), "malformed file config reference, invalid target file name"),
        (secrets({"File": {"Name": "a/"}}), 'Secrets[0].File.Name: "a/" is not the name of a file'),
        (secrets({"File": {"Name": ".."}}), '".." is not the name of a file'),
        (configs({"File": {"Name": "/"}}), 'Configs[0].File.Name: "/" is not the name of a file'),
        (secrets(target("a", UID="me")), 'Secrets[0].File.UID: "me": a number is needed'),
        (secrets(target("a", GID="-1")), 'Secrets[0].File.GID: "-1": a number is needed'),
        (secrets(target("a", UID="4294967295")), '"4294967295": a number is needed'),
        (secrets(target("a", Mode=-1)), "Secrets[0].File.Mode: cannot be -1"),
        (
            secrets(target("a"), target("a")),
            "secret references 'name-0' and 'name-1' have a conflicting target: 'a'",
        ),
        (
            configs(target("/a"), target("b"), target("/a")),
            "config references 'name-0' and 'name-2' have a conflicting target: '/a'",
        ),
        (secrets(target("a"), target("/run/secrets/a")), "duplicate mount point: /run/secrets/a"),
        (secrets(target("b/../../m"), Mounts=[M]), "Secrets: duplicate mount point: /run/m"),
        (container(Isolation="hyperv"), 'Isolation: "hyperv" exists only on Windows'),
        (container(Privileges={"CredentialSpec": {}}), "CredentialSpec: credential specs are"),
        (container(Privileges={"Seccomp": {"Mode": "custom", "Profile": "!"}}), "JSON in base64"),
        (container(Privileges={"AppArmor": {"Mode": "x"}}), "default or disabled"),
        (container(Env=["=x"]), "Env[0]: a variable needs a name"),
        (container(Hosts=[" "]), "Hosts[0]"),
        (container(StopSignal="SIG KILL"), "invalid signal"),
        (container(Hostname="a b"), "is not a host name"),
        (container(Dir="rel"), "Dir: must be absolute"),
        (container(OomScoreAdj=2000), "between -1000 and 1000"),
        (container(Ulimits=[{"Name": "nofile", "Soft": 2, "Hard": 1}]), "Ulimits[0]"),
        (container(StopGracePeriod=-1), "StopGracePeriod: cannot be negative"),
        (container(Healthcheck={"Test": ["RUN"]}), "unknown health check type"),
        (container(Healthcheck={"Test": ["CMD"]}), "a command is needed"),
        (container(Healthcheck={"Interval": 5}), "Interval in HealthConfig cannot be less than"),
        (mount(Type="bind", Source="/a", Target="b"), "invalid mount target, must be an"),
        (mount(Type="cluster", Source="a", Target="/b"), "Type: cluster is not supported yet"),
        (mount(Type="tmpfs", Source="a", Target="/b"), "a tmpfs has no source"),
        (mount(Type="volume", Source="a/b", Target="/b"), "invalid volume name"),
        (mount(Type="volume", Target="/b", BindOptions={}), "bind options need a mount"),
        (
            container(Mounts=[{"Type": "tmpfs", "Target": t} for t in ("/a", "/a/")]),
            "duplicate mount point: /a",
        ),
        (resources(NanoCPUs=1), "invalid cpu value"),
        (resources(MemoryBytes=1 << 20), "invalid memory value 1048576: Must be at least 4MiB"),
        (resources("Reservations", GenericResources=[{}]), "DiscreteResourceSpec or a Named"),
        (
            resources("Reservations", GenericResources=[{"DiscreteResourceSpec": {"Value": 1}}]),
            "Kind: needs a name",
        ),
        (resources("Reservations", GenericResources=[gpus(-1)]), "Value: cannot be negative"),
        (resources(GenericResources=[gpus(1)]), "can be reserved, not limited"),
        (template(Resources={"SwapBytes": 1}), "SwapBytes: memory swap provided, but no memory-"),
        (
            template(Resources={"SwapBytes": -2, "Limits": {"MemoryBytes": 1 << 30}}),
            "SwapBytes: needs a size, or -1",
        ),
        (template(Resources={"MemorySwappiness": 101}), "MemorySwappiness: invalid value 101"),
        (template(RestartPolicy={"Delay": -5}), "Delay: restart-delay cannot be negative"),
        (template(RestartPolicy={"MaxAttempts": 2**64 - 1}), "RestartPolicy.MaxAttempts"),
        (ports({"TargetPort": 80}, mode="dnsrr"), "can't be used with dnsrr mode"),
        (ports({**HOST, "TargetPort": 0}), "TargetPort: invalid port 0"),
        (ports({**HOST, "PublishedPort": 70_000}), "PublishedPort: invalid port 70000"),
        (ports(HOST, {**HOST, "TargetPort": 81}), "duplicate published ports provided: 8080/tcp"),
        (service(UpdateConfig={"MaxFailureRatio": 2}), "less than 0 or bigger than 1"),
        (service(RollbackConfig={"Monitor": -1}), "rollback-monitor cannot be negative"),
    ],
)  # fmt: skip
def test_an_invalid_field_of_a_service_is_named_in_the_error(spec, text):
    """Each case has one problem, except the port whose endpoint mode is wrong as well."""
    messages = [str(problem) for problem in service_problems(spec)]
    assert any(text in message for message in messages), messages
    assert len(messages) <= 2


def test_an_update_cannot_change_the_name_or_the_mode():
    changed = service(Name="other", Mode={"Global": {}})
    assert [p.message for p in service_change_problems(service(), changed)] == [
        "renaming services is not supported",
        "service mode change is not allowed",
    ]
    assert service_change_problems(service(), service(Labels={"a": "b"})) == []


def test_settings_without_effect_are_warned_of():
    spec = service(Networks=[{"Target": "n", "DriverOpts": {"a": "b"}}])
    assert [w.partition(":")[0] for w in texts_of(service_warnings(spec))] == [
        "Networks[0].DriverOpts have no effect in swarmlet",
    ]
    for swappiness, warned in ((0, 1), (60, 1), (-1, 0), (None, 0)):
        spec = template(Resources={"MemorySwappiness": swappiness})
        assert len(texts_of(service_warnings(spec))) == warned


@pytest.mark.parametrize(
    ("spec", "text"),
    [
        (mount(Type="volume", Source="v", Target="/v"), "volume name is too short"),
        (mount(Type="bind", Source="rel", Target="/v"), "invalid bind mount source, must be an"),
        (mount(Source="rel", Target="/v"), "invalid bind mount source, must be an absolute path"),
    ],
)
def test_a_mount_that_engines_refuse_is_accepted_with_a_warning(spec, text):
    """Swarm stores such a service too; its tasks then show the engine's error."""
    assert service_problems(spec) == []
    (warning,) = texts_of(service_warnings(spec))
    assert text in warning


@pytest.mark.parametrize(
    ("mode", "words"),
    [
        ({"Global": {}}, "updates this global service stop-first"),
        ({"Replicated": {}}, "the update waits until there is one"),
    ],
)
def test_start_first_with_host_ports_is_warned_of(mode, words):
    port = {"TargetPort": 80, "PublishedPort": 8080, "PublishMode": "host"}
    spec = service(
        Mode=mode,
        UpdateConfig={"Order": "start-first"},
        RollbackConfig={"Order": "stop-first"},
        EndpointSpec={"Ports": [port]},
    )
    (warning,) = texts_of(service_warnings(spec))
    assert warning.startswith("UpdateConfig.Order: start-first")
    assert warning.endswith(words)
    assert (
        texts_of(service_warnings(service(Mode=mode, UpdateConfig={"Order": "start-first"}))) == []
    )


@pytest.mark.parametrize(
    ("policy", "warned"),
    [
        ({"MaxAttempts": 3, "Window": 10}, True),  # the default delay is 5 s
        ({"MaxAttempts": 3, "Window": 15, "Condition": "on-failure"}, True),
        ({"MaxAttempts": 3, "Window": 16}, False),
        ({"MaxAttempts": 3, "Window": 20, "Delay": 1}, False),
        ({"MaxAttempts": 8, "Window": 2, "Delay": 0}, True),
        ({"MaxAttempts": 8, "Window": 4, "Delay": 0}, False),
        ({"MaxAttempts": 5, "Window": 2, "Delay": 0}, False),
        ({"MaxAttempts": 3}, False),
        ({"Window": 1}, False),
        ({"MaxAttempts": 3, "Window": 10, "Condition": "none"}, False),
    ],
)
def test_a_restart_limit_that_is_never_reached_is_warned_of(policy, *, warned):
    seconds = {key: policy[key] * SECOND for key in ("Window", "Delay") if key in policy}
    warnings = texts_of(service_warnings(template(RestartPolicy=policy | seconds)))
    assert len(warnings) == warned
    if warned:
        assert warnings[0].startswith(
            f"TaskTemplate.RestartPolicy.Window: the limit of {policy['MaxAttempts']} restarts is "
            "never reached: only restarts within the window of "
        )


@pytest.mark.parametrize(
    ("spec", "path"),
    [
        ({"Dispatcher": {"HeartbeatPeriod": 5}}, "Dispatcher.HeartbeatPeriod"),
        ({"CAConfig": {"NodeCertExpiry": 5}}, "CAConfig.NodeCertExpiry"),
        ({"CAConfig": {"SigningCAKey": "k"}}, "CAConfig.SigningCACert"),
        ({"CAConfig": {"SigningCACert": "c"}}, "CAConfig.SigningCAKey"),
        ({"CAConfig": {"ExternalCAs": [{}]}}, "CAConfig.ExternalCAs"),
        (
            {"Labels": {"swarmlet.failure.down-after": "soon"}},
            "Labels.swarmlet.failure.down-after",
        ),
    ],
)
def test_invalid_cluster_settings_are_reported_with_their_paths(spec, path):
    assert [p.path for p in cluster_problems(msgspec.convert(spec, ClusterSpec))] == [path]


def test_a_negative_task_history_limit_is_valid():
    spec = msgspec.convert({"Orchestration": {"TaskHistoryRetentionLimit": -1}}, ClusterSpec)
    assert cluster_problems(spec) == []


def test_a_node_label_needs_a_name():
    spec = NodeSpec(labels={" ": "x"}, role=Role.WORKER, availability=Availability.ACTIVE)
    assert [p.path for p in node_problems(spec)] == ["Labels"]
