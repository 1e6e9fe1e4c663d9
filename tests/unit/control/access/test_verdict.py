"""What a deployer's spec may ask for, and which grant allows more."""

import typing

import msgspec
import pytest
from msgspec.structs import replace
from swarmlet.control.access import fields, labels, verdict
from swarmlet.control.access.denials import ADMIN_ONLY, Denial, StackScope, describe
from swarmlet.control.access.pushes import push_denials
from swarmlet.control.volumes.settings import backup_spec
from swarmlet.model.labels import Place
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.networks import Ipam, IpamConfig, NetworkSpec
from swarmlet.model.objects import Service
from swarmlet.model.service_labels import SETTINGS
from swarmlet.model.specs import ConfigSpec, Role, SecretSpec, ServiceSpec, Spec
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.state import formats
from swarmlet.state.commands import DeleteNetwork, DeleteNode, PutNetwork, ReplaceVolumeGroups

from tests.fakes.deployers import (
    BLOG,
    DIGEST,
    SHOP,
    current_node,
    grant,
    limits,
    shop_spec,
    shop_world,
    volume,
)
from tests.fakes.world import a_network, a_node, a_secret

CONTAINER = "TaskTemplate.ContainerSpec"
BIND = {"Mounts": [{"Type": "bind", "Source": "/etc", "Target": "/h", "ReadOnly": True}]}


@pytest.fixture
def world():
    return shop_world()


def judge(world, spec):
    return verdict.judge_write(
        world.store, Service(id="web", spec=verdict.confine(world.store, spec))
    )


def container(**values):
    return {"container": values}


def label(name, text):
    return {"labels": {name: text}}


def networks(*targets, **attachment):
    return {"template": {"Networks": [{"Target": target} | attachment for target in targets]}}


def port(**values):
    return {"EndpointSpec": {"Ports": [{"TargetPort": 80} | values]}}


def secret(ident, name, file="f"):
    return container(Secrets=[{"SecretID": ident, "SecretName": name, "File": {"Name": file}}])


def config(ident, name, file="f"):
    return container(Configs=[{"ConfigID": ident, "ConfigName": name, "File": {"Name": file}}])


def mount(**values):
    return container(Mounts=[{"Type": "volume", "Target": "/h"} | values])


def tmpfs(*options):
    return container(
        Mounts=[{"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"Options": options}}]
    )


# --- nothing is forgotten -------------------------------------------------------------------------


def nested_specs(annotation):
    if isinstance(annotation, type) and issubclass(annotation, Spec):
        yield annotation
    for argument in typing.get_args(annotation):
        yield from nested_specs(argument)


#: Structs that one rule judges as a whole, with the fields that it was written for.
JUDGED_AS_A_WHOLE = {
    "Driver": ("name", "options"),
    "IpamConfig": ("subnet", "ip_range", "gateway", "auxiliary_addresses"),
}


def test_each_field_of_each_spec_has_a_verdict():
    """A new field needs a rule in control/access/fields.py."""
    pending, seen = [ServiceSpec, NetworkSpec, SecretSpec, ConfigSpec], set()
    while pending:
        seen.add(struct := pending.pop())
        if struct.__name__ in JUDGED_AS_A_WHOLE:
            assert struct.__struct_fields__ == JUDGED_AS_A_WHOLE[struct.__name__]
            continue
        rules = fields.RULES.get(struct, {})
        assert set(struct.__struct_fields__) == set(rules), struct
        for field in msgspec.structs.fields(struct):
            inner = list(nested_specs(field.type))
            assert not (inner and rules[field.name] is fields.allowed), (struct, field.name)
            pending += inner if rules[field.name] is not fields.admin_only else []
    assert seen >= set(fields.RULES)


def test_each_label_of_services_and_containers_has_a_verdict():
    """A new label needs a rule in control/access/labels.py."""
    assert {*SETTINGS[Place.SERVICE], *SETTINGS[Place.CONTAINER]} - labels.RULES.keys() == set()


def test_a_field_without_a_rule_is_denied(world, monkeypatch):
    monkeypatch.delitem(fields.RULES[type(shop_spec().task_template.container)], "user")
    assert [d.path for d in judge(world, shop_spec(**container(User="a")))] == [f"{CONTAINER}.User"]


# --- the table ------------------------------------------------------------------------------------

MOUNT, PRIVILEGES = f"{CONTAINER}.Mounts[0]", f"{CONTAINER}.Privileges"
SUBPATH = f"{MOUNT}.VolumeOptions.Subpath"
DOCKER_SOCKET = {"Type": "bind", "Source": "/var/run/docker.sock", "Target": "/s"}

#: A request, the field that its refusal names, and the grant that allows it, if any.
REFUSED = [
    ({"name": "web"}, "Name", None),
    ({"name": "shopping_web"}, "Name", None),
    ({"container": BIND}, f"{MOUNT}.Type", ""),
    (container(Mounts=[{"Source": "shop_data", "Target": "/h"}]), f"{MOUNT}.Type", ""),
    (container(Mounts=[DOCKER_SOCKET]), f"{MOUNT}.Type", ""),
    (container(Mounts=[{"Type": "npipe", "Source": "shop_a"}]), f"{MOUNT}.Type", ""),
    (
        {"container": volume("shop_data", DriverConfig={"Options": {"o": "bind", "device": "/"}})},
        f"{MOUNT}.VolumeOptions.DriverConfig",
        "",
    ),
    (
        {"container": volume("", DriverConfig={"Name": "nfs"})},
        f"{MOUNT}.VolumeOptions.DriverConfig",
        "",
    ),
    ({"container": volume("blog_data")}, f"{MOUNT}.Source", "--volume blog_data"),
    ({"container": volume("shop{{.Task.Slot}}_data")}, f"{MOUNT}.Source", ""),
    ({"container": volume("shop_{{.Service.Labels.v}}")}, f"{MOUNT}.Source", ""),
    (
        {"container": volume("{{.Service.Labels.v}}"), **label("v", "blog_data")},
        f"{MOUNT}.Source",
        "",
    ),
    (
        {"container": volume("shop_a", Labels=BLOG)},
        f"{MOUNT}.VolumeOptions.Labels.{STACK_LABEL}",
        None,
    ),
    (
        {"container": volume("shop_a", Labels={"swarmlet.set-aside-from": "blog_data"})},
        f"{MOUNT}.VolumeOptions.Labels.swarmlet.set-aside-from",
        "",
    ),
    ({"container": volume("shop_{{.Task.Slot}},src=blog_data")}, f"{MOUNT}.Source", None),
    ({"container": volume("shop_a", Subpath="a,src=blog_data")}, SUBPATH, None),
    (mount(Target="/h,src=blog_data"), f"{MOUNT}.Target", None),
    (mount(Target="/h\n"), f"{MOUNT}.Target", None),
    (mount(Target="/{{.Service.Labels.v}}"), f"{MOUNT}.Target", ""),
    (mount(Type="tmpfs", Target="/t:dev"), f"{MOUNT}.Target", None),
    (mount(Consistency="cached,src=blog_data"), f"{MOUNT}.Consistency", ""),
    (secret("id-shop_key", "shop_key", "f,src=/a"), f"{CONTAINER}.Secrets[0].File.Name", None),
    (config("id-shop_conf", "shop_conf", "f,src=/a"), f"{CONTAINER}.Configs[0].File.Name", None),
    (container(Env=["A=*", "B*"]), f"{CONTAINER}.Env[1]", None),
    (tmpfs(["rbind"]), f"{MOUNT}.TmpfsOptions.Options[0]", ""),
    (tmpfs(["size", "1m,dev"]), f"{MOUNT}.TmpfsOptions.Options[0]", ""),
    (container(CapabilityAdd=["CAP_SYS_ADMIN"]), f"{CONTAINER}.CapabilityAdd[0]", ""),
    (container(CapabilityAdd=["ALL"]), f"{CONTAINER}.CapabilityAdd[0]", ""),
    (
        container(CapabilityAdd=["cap_ipc_lock"]),
        f"{CONTAINER}.CapabilityAdd[0]",
        "--capability IPC_LOCK",
    ),
    (container(Privileges={"Seccomp": {"Mode": "unconfined"}}), f"{PRIVILEGES}.Seccomp.Mode", ""),
    (container(Privileges={"Seccomp": {"Profile": "e30="}}), f"{PRIVILEGES}.Seccomp.Profile", ""),
    (container(Privileges={"AppArmor": {"Mode": "disabled"}}), f"{PRIVILEGES}.AppArmor.Mode", ""),
    (
        container(Privileges={"SELinuxContext": {"Type": "spc_t"}}),
        f"{PRIVILEGES}.SELinuxContext.Type",
        "",
    ),
    (
        container(Sysctls={"kernel.shmmax": "1"}),
        f"{CONTAINER}.Sysctls.kernel.shmmax",
        "--sysctl kernel.shmmax",
    ),
    (
        container(Ulimits=[{"Name": "memlock", "Hard": -1}]),
        f"{CONTAINER}.Ulimits[0].Name",
        "--ulimit memlock",
    ),
    (container(Ulimits=[{"Name": "RLIMIT_RTPRIO"}]), f"{CONTAINER}.Ulimits[0].Name", ""),
    (container(OomScoreAdj=-1), f"{CONTAINER}.OomScoreAdj", ""),
    (
        container(DNSConfig={"Nameservers": ["192.0.2.1"]}),
        f"{CONTAINER}.DNSConfig.Nameservers[0]",
        "--dns 192.0.2.1",
    ),
    (container(Image="blog_app:1"), f"{CONTAINER}.Image", "--image blog_app"),
    (container(Image="docker.io/library/blog_app:1"), f"{CONTAINER}.Image", "--image blog_app"),
    (
        {"template": {"LogDriver": {"Name": "syslog"}}},
        "TaskTemplate.LogDriver.Name",
        "--log-driver syslog",
    ),
    (
        {"template": {"LogDriver": {"Name": "json-file", "Options": {"path": "/etc/passwd"}}}},
        "TaskTemplate.LogDriver.Options.path",
        "",
    ),
    ({"template": {"Runtime": "plugin"}}, "TaskTemplate.Runtime", ""),
    (
        {"template": {"Resources": {"Reservations": {"GenericResources": [{}]}}}},
        "TaskTemplate.Resources.Reservations.GenericResources",
        "",
    ),
    (networks("host"), "TaskTemplate.Networks[0].Target", ""),
    (networks("bridge"), "TaskTemplate.Networks[0].Target", ""),
    (networks("id-ingress"), "TaskTemplate.Networks[0].Target", ""),
    (networks("id-blog_net"), "TaskTemplate.Networks[0].Target", "--network blog_net"),
    ({"Networks": [{"Target": "proxy"}]}, "Networks[0].Target", "--network proxy"),
    (secret("id-blog_key", "blog_key"), f"{CONTAINER}.Secrets[0]", "--secret blog_key"),
    (secret("id-blog_key", "shop_key"), f"{CONTAINER}.Secrets[0]", None),
    (config("id-blog_conf", "blog_conf"), f"{CONTAINER}.Configs[0]", "--config blog_conf"),
    (config("id-shop_key", "shop_key"), f"{CONTAINER}.Configs[0]", None),
    (port(PublishedPort=22), "EndpointSpec.Ports[0].PublishedPort", "--port 22"),
    (
        port(PublishedPort=53, Protocol="udp", PublishMode="host"),
        "EndpointSpec.Ports[0].PublishedPort",
        "--port 53/udp",
    ),
    (port(), "EndpointSpec.Ports[0].PublishedPort", "--port auto"),
    (
        {"template": {"Placement": {"Constraints": ["node.role==manager"]}}},
        "TaskTemplate.Placement.Constraints",
        "--managers",
    ),
    (
        {"template": {"Placement": {"Constraints": ["node.id!=w1"]}}},
        "TaskTemplate.Placement.Constraints",
        "--managers",
    ),
    (container(Labels=BLOG), f"{CONTAINER}.Labels.{STACK_LABEL}", None),
]

#: A label of a service, its text, and the grant that allows it, if any.
REFUSED_LABELS = [
    ("swarmlet.privileged", "true", ""),
    ("swarmlet.privileged", "malformed", ""),
    ("swarmlet.devices", "/dev/sda", ""),
    ("swarmlet.gpus", "all", ""),
    ("swarmlet.host-namespaces", "pid", ""),
    ("swarmlet.runtime", "runc", "--runtime runc"),
    ("swarmlet.runtime", "", ""),
    ("swarmlet.security-opt", "no-new-privileges,seccomp=unconfined", ""),
    ("swarmlet.publish.override", "true", "--label swarmlet.publish.override"),
    ("swarmlet.publish.address", "127.0.0.1", "--label swarmlet.publish.address"),
    ("swarmlet.prometheus", "http://127.0.0.1:9090/", "--prometheus http://127.0.0.1:9090"),
    ("swarmlet.backup.to", "/etc//cron.d/", "--backup /etc/cron.d"),
    ("swarmlet.backup.to", "/srv/shop/../blog", ""),
    ("swarmlet.http.password", "secret:blog_key", None),
    ("swarmlet.http.2.login", "blog_db:80/verify", ""),
    ("swarmlet.http.login", "sso/verify", ""),
    ("swarmlet.backup.secret", "blog_key", None),
    ("swarmlet.backup.secret", "id-blog_key", None),
    ("swarmlet.placement.priority", "+5", "--priority 5"),
    ("swarmlet.placement.anti-affinity", "blog_db", ""),
    ("swarmlet.placement.soft-affinity", "db,blog_db", ""),
    ("swarmlet.http.hosts", "Blog.Example.com.", "--host blog.example.com"),
    ("swarmlet.http.2.hosts", "*.example.com", "--host '*.example.com'"),
    ("swarmlet.http.3.redirect-from", "example.com", "--host example.com"),
    ("swarmlet.http.2.tls", "SECRET: blog_key", None),
    ("swarmlet.viewer-socket", "true", ""),
    ("swarmlet.task", "other", ""),
    ("swarmlet.of.a.later.release", "true", ""),
    ("Swarmlet.Privileged", "true", ""),
    ("com.docker.swarm.service.name", "blog_db", ""),
    ("Traefik.http.routers.a.rule", "Host(`blog`)", "--label 'traefik.*'"),
    ("caddy_0", "blog.example.com", "--label 'caddy*'"),
    ("com.df.serviceDomain", "blog.example.com", "--label com.df.servicedomain"),
]
REFUSED += [(label(name, text), f"Labels.{name}", option) for name, text, option in REFUSED_LABELS]
REFUSED += [
    (container(Labels={name: text}), f"{CONTAINER}.Labels.{name}", option)
    for name, text, option in REFUSED_LABELS
    if "affinity" not in name
]


@pytest.mark.parametrize(("request_fields", "path", "option"), REFUSED, ids=[r[1] for r in REFUSED])
def test_a_refusal_names_the_field_and_the_grant_that_allows_it(
    world, request_fields, path, option
):
    spec = shop_spec(**request_fields)
    (denial,) = judge(world, spec)
    assert denial.path == path
    if option:
        assert denial.remedy.endswith(f": swarmlet grant add shop {option}")
        world.ok(grant(world.store, option, stack="blog"))
        assert judge(world, spec) == [denial]
        world.ok(grant(world.store, option))
        assert judge(world, spec) == []
    else:
        assert "grant" not in denial.remedy
        assert (denial.remedy == ADMIN_ONLY) == (option == "")


@pytest.mark.parametrize(
    "request_fields",
    [
        {"container": volume("shop_data", Labels=SHOP, DriverConfig={"Name": "local"})},
        {"container": volume("{{.Service.Name}}-{{ .Task.Slot }}", Subpath="a", NoCopy=True)},
        {"container": volume("")},
        tmpfs(["noexec"], ["size", "64m"]),
        container(CapabilityAdd=["CAP_CHOWN", "net_bind_service"], CapabilityDrop=["ALL"]),
        container(Privileges={"NoNewPrivileges": True, "Seccomp": {"Mode": "default"}}),
        container(Sysctls={"net.ipv4.tcp_syncookies": "1"}, Ulimits=[{"Name": "nofile"}]),
        container(OomScoreAdj=500, DNSConfig={"Search": ["lan"]}, Hostname="db", User="0"),
        container(Image="shop_app:1", Labels={"swarmlet.security-opt": "no-new-privileges"}),
        container(Image="other_unpushed:1"),
        secret("id-shop_key", "shop_key"),
        config("id-shop_conf", "shop_conf"),
        networks("shop_net", "id-shop_net", Aliases=["db"]),
        networks("none"),
        {"template": {"LogDriver": {"Name": "local", "Options": {"max-size": "1m"}}}},
        label("swarmlet.privileged", "false"),
        label("swarmlet.placement.priority", "-1"),
        label("swarmlet.backup.command", "pg_dump"),
        label("swarmlet.http.tls", "secret:shop_key"),
        label("swarmlet.http.password", "secret:shop_users"),
        label("swarmlet.http.login", "shop_sso/verify"),
        {"labels": {"team": "a", "org.opencontainers.image.version": "1"}},
    ],
)
def test_ordinary_settings_need_no_grant(world, request_fields):
    assert judge(world, shop_spec(**request_fields)) == []


def test_all_problems_are_listed_at_once_and_long_lists_are_cut(world):
    spec = shop_spec(container=BIND, **label("swarmlet.gpus", "1"), **port(PublishedPort=22))
    assert len(judge(world, spec)) == 3
    assert describe([Denial("a", "b")] * 32).endswith(f"a: b ({ADMIN_ONLY}); and 2 more")


def test_a_container_label_does_not_hide_the_same_label_of_the_service(world):
    hidden = shop_spec(
        **label("swarmlet.privileged", "true"), **container(Labels={"swarmlet.privileged": "false"})
    )
    assert [denial.path for denial in judge(world, hidden)] == ["Labels.swarmlet.privileged"]


# --- names ----------------------------------------------------------------------------------------


def test_an_object_with_the_stacks_prefix_but_without_its_label_is_denied(world):
    world.ok(PutNetwork(network=a_network("shop_other")))
    world.secrets(a_secret("shop_other"))
    for request_fields in (
        networks("shop_other"),
        secret("id-shop_other", "shop_other"),
        label("swarmlet.backup.secret", "shop_other"),
    ):
        assert judge(world, shop_spec(**request_fields))


def test_an_ingress_network_is_refused_despite_its_label_or_a_grant(world):
    world.ok(DeleteNetwork(id="id-ingress"))
    network = a_network("shop_in")
    spec = replace(network.spec, ingress=True, labels=SHOP)
    world.ok(
        PutNetwork(network=replace(network, spec=spec)), grant(world.store, "--network shop_in")
    )
    assert judge(world, shop_spec(**networks("shop_in")))


@pytest.mark.parametrize(
    "source", ["shop_admin_data", "shop_{{.Service.ID}}", "shop_a{{.Task.Slot}}"]
)
def test_a_name_belongs_to_the_stack_with_its_longest_prefix(world, source):
    assert not judge(world, shop_spec(container=volume(source)))
    world.service(
        Service(id="a", spec=shop_spec("shop_admin_a", labels={STACK_LABEL: "shop_admin"}))
    )
    assert judge(world, shop_spec(container=volume(source)))
    assert judge(world, shop_spec("shop_admin_b"))
    assert not judge(world, shop_spec("shop_admin_b", labels={STACK_LABEL: "shop_admin"}))


@pytest.mark.parametrize(
    ("repository", "granted", "is_allowed"),
    [
        ("shop_web", (), True),
        ("shop_web/api", (), True),
        ("postgres", (), False),
        ("shop", (), False),
        ("shop/web", (), False),
        ("shop_admin_web", (), False),
        ("shop_cdn.example.com/web", (), False),
        ("shop__5000/web", (), False),
        ("ghcr.io/acme/web", ("ghcr.io/acme/*",), True),
        ("ghcr.io/acme2/web", ("ghcr.io/acme/*",), False),
        ("hub__5000/web", ("hub:5000/web",), True),
    ],
)
def test_a_stack_pushes_only_to_its_own_and_granted_repositories(
    world, repository, granted, is_allowed
):
    world.ok(grant(world.store, " ".join(f"--image {name}" for name in granted)))
    world.ok(grant(world.store, "--port 1", stack="shop_admin"))
    assert any(push_denials(StackScope(world.store, "shop"), repository)) != is_allowed


def test_a_push_does_not_replace_the_image_of_a_service_that_the_deployer_may_not_change(world):
    def remedies(name, image, **fields):
        spec = shop_spec(name, container={"Image": image} | fields.pop("container", {}), **fields)
        world.service(Service(id=name, spec=spec))
        return [d.remedy for d in push_denials(StackScope(world.store, "shop"), "shop_app")]

    assert remedies("shop_a", "shop_app:1") == []
    assert remedies("shop_a", "shop_app:1", container=BIND)[0].endswith("with a digest")
    assert remedies("shop_a", f"shop_app:1@{DIGEST}", container=BIND) == []
    assert remedies("blog_a", "shop_app", labels=BLOG)[0].endswith("--image shop_app")


def test_a_backup_command_runs_in_the_service_that_declares_it(world):
    for ident, name in (("1", "zoo_db"), ("2", "shop_db")):
        world.service(
            Service(id=ident, spec=shop_spec(name, **label("swarmlet.backup.command", name)))
        )
    group = VolumeGroup(names=("shop_data",), owners=(("1", 1), ("2", 1)))
    backup = backup_spec(world.store, group, {"swarmlet.backup.to": "/a.tar"})
    assert (backup.service_id, backup.command) == ("2", "shop_db")


def test_stacks_that_differ_only_in_case_share_no_repository(world):
    assert any(push_denials(StackScope(world.store, "Shop"), "shop_web"))


def test_a_wildcard_does_not_grant_a_name_that_another_stack_has(world):
    world.ok(grant(world.store, "--host *.example.com"))
    world.ok(grant(world.store, "--host wiki.example.com", stack="blog"))
    route = {"swarmlet.http.hosts": "blog.example.com", "swarmlet.http.port": "80"}
    world.service(Service(id="b", spec=shop_spec("blog_web", labels=BLOG | route)))

    def is_allowed(host):
        return not judge(world, shop_spec(labels=route | {"swarmlet.http.hosts": host}))

    hosts = ("a.example.com", "a.b.example.com", "blog.example.com", "wiki.example.com")
    assert list(map(is_allowed, hosts)) == [True, True, False, False]
    assert not any(map(is_allowed, ("example.com", "aexample.com", "a.example.com,evil.org")))


# --- shared networks and volumes ------------------------------------------------------------------


def test_an_alias_or_hostname_without_the_stack_prefix_needs_a_grant_in_a_shared_network(world):
    world.ok(grant(world.store, "--network proxy"))
    spec = shop_spec(**networks("proxy", "shop_net", Aliases=["web", "shop_www"]))
    assert verdict.confine(world.store, spec) == spec
    assert not judge(world, spec)
    world.store.format = formats.V0_3  # an older manager reads the names from the spec
    attachments = verdict.confine(world.store, spec).task_template.networks
    assert [a.aliases for a in attachments] == [("shop_www",), ("web", "shop_www")]
    assert not judge(world, spec)
    assert not judge(world, shop_spec(**networks("proxy"), **container(Hostname="{{.Task.Name}}")))
    for spec in (
        shop_spec(**networks("proxy", Aliases=["db"])),
        shop_spec(**networks("proxy"), **container(Hostname="db")),
    ):
        assert judge(world, spec)[0].remedy.endswith("--alias db")
    assert judge(
        world, shop_spec(**networks("proxy"), **container(Hostname="{{.Service.Labels.a}}"))
    )


@pytest.mark.parametrize(
    "labels", [{}, {"swarmlet.policy.to": "outside", "swarmlet.policy.mode": "count"}]
)
def test_a_deployers_spec_gets_the_closed_host_label_while_a_manager_is_older(world, labels):
    spec, world.store.format = shop_spec(labels=labels), formats.V0_3
    assert verdict.confine(world.store, spec).labels["swarmlet.policy.host"] == "closed"
    assert not judge(world, spec)


@pytest.mark.parametrize(
    ("key", "text"), [("host", "open"), ("to", "nodes:22"), ("to", "metadata")]
)
def test_only_a_grant_opens_the_host_to_a_deployers_service(world, key, text):
    spec = shop_spec(**label(f"swarmlet.policy.{key}", text))
    assert judge(world, spec)[0].remedy.endswith("swarmlet grant add shop --open-host")
    world.ok(grant(world.store, "--open-host true"))
    assert not judge(world, spec)
    assert "swarmlet.policy.host" not in verdict.confine(world.store, shop_spec()).labels


def test_an_alias_is_refused_if_it_differs_from_another_stacks_service_only_in_case(world):
    world.ok(grant(world.store, "--network proxy"))
    world.service(Service(id="tool", spec=shop_spec("shop_tool", labels=BLOG)))
    assert judge(world, shop_spec(**networks("id-proxy", Aliases=["shop_Tool"])))
    assert not judge(world, shop_spec(**networks("id-proxy", Aliases=["shop_Other"])))


def test_a_granted_short_name_stays_an_alias(world):
    world.ok(grant(world.store, "--network proxy --alias web --managers --open-host true"))
    spec = shop_spec(**networks("proxy", Aliases=["web"]))
    assert (verdict.confine(world.store, spec), judge(world, spec)) == (spec, [])


@pytest.mark.parametrize(
    "setting",
    [
        {"swarmlet.backup.command": "id"},
        {"swarmlet.volumes.policy": "move"},
        {"swarmlet.backup.to": "/b"},
        {"swarmlet.backup.secret": "shop_key"},
    ],
)
@pytest.mark.parametrize(
    ("source", "group"),
    [
        ("shared", VolumeGroup(names=("shared",))),
        ("shop_data", VolumeGroup(names=("blog_data", "shop_data"))),
        ("shop_d{{.Task.Slot}}", VolumeGroup(names=("shop_d2",), owners=(("blog_db", 1),))),
    ],
)
def test_volume_labels_are_refused_where_they_would_reach_another_stack(
    world, source, group, setting
):
    world.ok(grant(world.store, "--volume shared --backup /b"))
    world.ok(ReplaceVolumeGroups(expect={}, groups=(group,)))
    assert not judge(
        world, shop_spec(container=volume(source), labels={"swarmlet.volumes.policy": "stay"})
    )
    assert not judge(world, shop_spec(container=volume("shop_other"), labels=setting))
    assert judge(world, shop_spec(container=volume(source), labels=setting))


def test_a_volume_is_refused_where_an_older_node_could_mount_it_unchecked(world):
    world.nodes(a_node("old"))
    (denial,) = judge(world, shop_spec(container=volume("shop_data")))
    assert "host-old" in denial.reason
    elsewhere = {"Placement": {"Constraints": ["node.id!=old"]}}
    assert not judge(world, shop_spec(container=volume("shop_data"), template=elsewhere))
    assert not judge(world, shop_spec())


# --- placement ------------------------------------------------------------------------------------


def constraints(world, spec):
    world.store.format = formats.V0_3
    return verdict.confine(world.store, spec).task_template.effective_placement.constraints


def test_a_deployers_spec_gets_a_worker_constraint_while_a_manager_is_older(world):
    assert verdict.confine(world.store, shop_spec()) == shop_spec()
    assert constraints(world, shop_spec()) == ("node.role==worker",)
    world.ok(grant(world.store, "--managers", stack="blog"))
    assert constraints(world, shop_spec("blog_a", labels=BLOG)) == ()
    world.ok(DeleteNode(id="w1", expect=world.store.node("w1").version))
    assert constraints(world, shop_spec()) == ()


@pytest.mark.parametrize(
    ("text", "suffices"),
    [("Node.Role != manager", True), ("node.role!=man ager", False), ("node.id==w1", False)],
)
def test_the_worker_constraint_is_added_unless_the_spec_has_a_valid_role_constraint(
    world, text, suffices
):
    spec = shop_spec(template={"Placement": {"Constraints": [text]}})
    assert (constraints(world, spec) == (text,)) == suffices


def test_an_update_is_denied_if_it_would_move_a_service_away_from_its_data_on_a_manager(world):
    world.ok(DeleteNode(id="w1", expect=world.store.node("w1").version))
    spec = shop_spec(container=volume("shop_data"))
    world.service(Service(id="web", spec=spec))
    world.run()
    assert not judge(world, spec)
    world.nodes(current_node("w2"), current_node("m2", Role.MANAGER))
    assert judge(world, spec)[0].remedy.endswith("--managers")
    assert not judge(world, shop_spec())


def test_a_new_service_is_refused_if_its_managed_volume_is_on_a_manager(world):
    group = VolumeGroup(names=("shop_data",), primary="m1")
    world.ok(ReplaceVolumeGroups(expect={}, groups=(group,)))
    assert judge(world, shop_spec(container=volume("shop_data")))[0].remedy.endswith("--managers")


def test_an_affinity_is_stored_with_full_names_while_a_manager_is_older(world):
    world.store.format = formats.V0_3
    spec = shop_spec(**label("swarmlet.placement.anti-affinity", "db, shop_cache"))
    confined = verdict.confine(world.store, spec)
    assert confined.labels["swarmlet.placement.anti-affinity"] == "shop_db,shop_cache"
    assert not judge(world, spec)


# --- stored services ------------------------------------------------------------------------------


def test_a_service_exceeds_the_grants_while_an_earlier_spec_can_still_run(world):
    world.service(Service(id="web", spec=shop_spec(container=BIND)))
    world.run()
    (old,) = world.store.active_tasks("web")
    world.update(Service(id="web", spec=shop_spec()))
    updating = world.found()
    assert verdict.judge_stored(world.store, updating)
    assert verdict.judge_write(world.store, updating)
    assert verdict.judge_stored(world.store, replace(updating, update_status=None))
    world.finish()
    assert verdict.judge_stored(world.store, world.found())  # a crash would bring it back
    world.pass_time(60)
    world.run()
    assert not verdict.judge_stored(world.store, world.found())
    assert verdict.judge_stored(world.store, world.found(), old)


def test_an_admins_ordinary_service_is_within_the_grants(world):
    world.ok(grant(world.store, "--network proxy --cpus 0.1"))
    spec = shop_spec(template=networks("id-proxy", Aliases=["web"])["template"] | limits(4))
    assert not verdict.judge_stored(world.store, Service(id="web", spec=spec))


# --- networks, secrets and configs ----------------------------------------------------------------


@pytest.mark.parametrize(
    ("spec", "path"),
    [
        (NetworkSpec(name="other"), "Name"),
        (NetworkSpec(ingress=True), "Ingress"),
        (NetworkSpec(driver="macvlan"), "Driver"),
        (
            NetworkSpec(options={"com.docker.network.bridge.name": "eth0"}),
            "Options.com.docker.network.bridge.name",
        ),
        (NetworkSpec(ipam=Ipam(config=(IpamConfig(subnet="192.0.2.0/24"),))), "IPAM.Config[0]"),
        (NetworkSpec(labels={"swarmlet.network.id": "a"}), "Labels.swarmlet.network.id"),
        (SecretSpec(name="blog_key2"), "Name"),
        (msgspec.convert({"Driver": {"Name": "vault"}}, SecretSpec), "Driver"),
        (ConfigSpec(name="conf"), "Name"),
        (msgspec.convert({"Templating": {"Name": "other"}}, ConfigSpec), "Templating"),
    ],
)
def test_networks_secrets_and_configs_have_rules_too(world, spec, path):
    denials = fields.spec_denials(StackScope(world.store, "shop"), "", spec)
    assert [denial.path for denial in denials] == [path]
