"""A service with volume ``data`` on node n1, and shortcuts to put its group into any state."""

from msgspec.structs import replace
from swarmlet.control.volumes import failover, operations
from swarmlet.model.objects import NodeState
from swarmlet.model.specs import Placement
from swarmlet.model.volumes.records import BackupSpec, OperationKind, VolumeOperation

from tests.fakes.volumes import VolumeWorld, with_volumes

BACKUP = BackupSpec(repository="/b")


def deployed(*sources, **settings):
    """A world with a running service with volumes. ``settings``: see :func:`with_volumes`."""
    world = VolumeWorld()
    world.disks["n1"].volumes["data"] = ("first",)
    settings = settings or {"volumes_policy": "stay"}
    world.service(with_volumes("web", *(sources or ["data"]), **settings))
    world.rest()
    return world


def operation(kind, target, names=("data",), **fields):
    backup = BACKUP if kind in {OperationKind.BACKUP, OperationKind.RESTORE} else None
    return VolumeOperation(kind=kind, target=target, names=names, backup=backup, **fields)


def change_group(world, name="data", **fields):
    world.ok(operations.write(replace(world.group(name), **fields)))


def wait(world, seconds):
    world.rest()
    world.pass_time(seconds)
    world.rest()


def lose(world, node_id="n1"):
    world.node_state(node_id, NodeState.DOWN)
    wait(world, 300)


def exclude_node(world, node_id):
    """Give the service a constraint against a node."""
    service = world.store.service("web")
    placement = Placement(constraints=(f"node.id!={node_id}",))
    template = replace(service.spec.task_template, placement=placement)
    world.service(replace(service, spec=replace(service.spec, task_template=template)))


def needs_decision(view, group, copy, now):
    """What a copy's data has against an automatic failover; "" for nothing."""
    candidate = failover.judge(view, group, copy, now)
    return "; ".join(str(each) for each in candidate.obstacles if each not in candidate.lasting)
