"""A cluster with the stacks ``shop`` and ``blog``, and specs for a deployer of ``shop``."""

import shlex

import msgspec
from msgspec.structs import replace
from swarmlet.control.access.grant_changes import changed_values
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import Service, StoredImage
from swarmlet.model.paths import NETWORK_VERSION
from swarmlet.model.since import NEWEST_FORMAT
from swarmlet.model.specs import Role, ServiceSpec
from swarmlet.state.access import own_grants
from swarmlet.state.commands import (
    PutConfig,
    PutGrants,
    PutImage,
    PutNetwork,
    PutNode,
    PutSecret,
    PutService,
)

from tests.fakes.world import World, a_config, a_network, a_node, a_secret

DEPLOYER = Caller(role=ClientRole.DEPLOYER, name="ci", stacks=("shop",))
SHOP = {STACK_LABEL: "shop"}
BLOG = {STACK_LABEL: "blog"}
DIGEST = "sha256:" + "0" * 64


def shop_json(name="shop_web", *, labels=None, container=None, template=None, **fields):
    """The JSON of a service of the stack ``shop``."""
    container_spec = {"Image": "app:1"} | (container or {})
    return {
        "Name": name,
        "Labels": SHOP | (labels or {}),
        "TaskTemplate": {"ContainerSpec": container_spec} | (template or {}),
    } | fields


def shop_spec(*arguments, **fields):
    return msgspec.convert(shop_json(*arguments, **fields), ServiceSpec)


def volume(source, **options):
    """The container fields for one volume mount."""
    mount = {"Type": "volume", "Source": source, "Target": "/data"}
    return {"Mounts": [mount | ({"VolumeOptions": options} if options else {})]}


def limits(cpus=1.0, memory=64 << 20):
    """The template fields for these limits."""
    return {"Resources": {"Limits": {"NanoCPUs": int(cpus * 1e9), "MemoryBytes": memory}}}


def replicas(count):
    return {"Replicated": {"Replicas": count}}


def current_node(ident, role=Role.WORKER, **fields):
    """A node that runs this release."""
    node = a_node(ident, role=role, **fields)
    description = replace(
        node.description, network_version=NETWORK_VERSION, newest_format=NEWEST_FORMAT
    )
    return replace(node, description=description)


def _labelled(stored, labels):
    return replace(stored, spec=replace(stored.spec, labels=labels))


def two_stacks():
    """The commands that give each stack a network, a secret, a config and an image."""
    commands = [PutNetwork(network=a_network("proxy")), PutSecret(secret=a_secret("key"), expect=0)]
    for stack, labels in (("shop", SHOP), ("blog", BLOG)):
        commands += [
            PutNetwork(network=_labelled(a_network(f"{stack}_net"), labels)),
            PutSecret(secret=_labelled(a_secret(f"{stack}_key"), labels), expect=0),
            PutConfig(config=_labelled(a_config(f"{stack}_conf"), labels), expect=0),
            PutImage(image=StoredImage(id=f"{stack}_app@{DIGEST}", blobs={DIGEST: 1}, tags=("1",))),
        ]
    blog = Service(id="blog_db", spec=shop_spec("blog_db", labels=BLOG))
    return [*commands, PutService(service=blog, expect=0)]


def shop_world():
    """A manager ``m1``, a worker ``w1`` and the two stacks."""
    world = World()
    world.nodes(current_node("m1", Role.MANAGER), current_node("w1"))
    world.ok(PutNetwork(network=a_network("ingress")), *two_stacks())
    return world


def grant(view, options, stack="shop"):
    """The command for ``swarmlet grant add STACK OPTIONS``."""
    words = shlex.split(options.replace("--managers", "--managers true"))
    added = {}
    for option, value in zip(words[::2], words[1::2], strict=True):
        added.setdefault(option.removeprefix("--"), []).append(value)
    values = changed_values(view, stack, added, {})
    return PutGrants(stack=stack, values=values, expect=own_grants(view, stack).version)


def withdraw_all(view, stack="shop"):
    return PutGrants(stack=stack, values={}, expect=own_grants(view, stack).version)


def upgrade_nodes(view):
    """The commands that mark all nodes as running this release."""
    return [
        PutNode(
            node=replace(n, description=replace(n.description, network_version=NETWORK_VERSION)),
            expect=n.version,
        )
        for n in view.nodes()
    ]
