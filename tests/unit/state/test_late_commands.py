"""Commands that were decided on an older state change nothing."""

import pytest
from msgspec.structs import replace
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.images.store import MAX_IMAGES
from swarmlet.model.objects import ScalingStatus, StoredImage
from swarmlet.model.specs import Role
from swarmlet.model.stacks import Deployment
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.state import formats
from swarmlet.state.commands import (
    BeginDeployment,
    ChangeImages,
    DeleteDeployments,
    DeleteService,
    ImageChange,
    PutImage,
    ReplaceVolumeGroups,
    ScaleService,
    SetDeploymentState,
    decode,
    encode,
)

from tests.fakes.world import START, World, a_node, a_service


def image(number, **fields):
    digest = f"sha256:{number:064}"
    return StoredImage(id=f"app@{digest}", blobs={digest: 1}, **fields)


def begin(ident, expect=None, **fields):
    return BeginDeployment(stack="shop", deployment=Deployment(id=ident, **fields), expect=expect)


@pytest.mark.parametrize(
    "command",
    [
        begin("third", expect=1),
        SetDeploymentState(stack="shop", id="first", state=DeploymentState.FAILED),
        SetDeploymentState(stack="shop", id="second", state=DeploymentState.FAILED, expect=1),
        DeleteDeployments(stack="shop", expect=1),
    ],
)
def test_a_command_for_an_earlier_deployment_leaves_the_history_unchanged(command):
    world = World()
    world.ok(begin("first"))
    world.ok(begin("second"))
    history = world.store.deployments["shop"]
    assert world.do(command) != [None]
    assert world.store.deployments["shop"] == history


def test_a_superseded_atomic_deployment_cannot_remove_a_service():
    world = World()
    world.service(a_service())
    world.ok(begin("first", atomic=True), begin("second"))
    assert world.do(DeleteService(id="web", deployment="first")) != [None]
    assert world.store.service("web") is not None


@pytest.mark.parametrize(("replicas", "version_offset"), [(3, -1), (None, 0)])
def test_the_autoscaler_scales_neither_a_changed_nor_a_global_service(replicas, version_offset):
    world = World()
    world.service(a_service(replicas=replicas))
    service = world.store.service("web")
    expect = service.version + version_offset
    scale = ScaleService(id="web", expect=expect, replicas=0, status=ScalingStatus())
    assert world.do(scale) != [None]
    assert world.store.service("web") == service


def test_an_image_that_was_pushed_again_does_not_get_the_age_of_the_earlier_push():
    world = World()
    world.ok(PutImage(image=image(1)))
    aging = ImageChange(id=image(1).id, expect=world.store.index, unused_for=10**6)
    world.ok(PutImage(image=image(1)))
    world.ok(ChangeImages(changes=(aging,)))
    assert world.store.images.get(image(1).id).unused_for == 0


def test_a_node_that_has_lost_an_image_is_no_longer_its_holder():
    world = World()
    world.ok(PutImage(image=image(1, holders=("n1", "n2"))))
    world.ok(ChangeImages(changes=(ImageChange(id=image(1).id, remove_holders=("n1",)),)))
    assert world.store.images.get(image(1).id).holders == ("n2",)


def test_a_full_image_store_accepts_new_tags_but_no_new_images():
    world = World()
    for number in range(MAX_IMAGES):
        world.store.images.put(image(number))
    world.ok(PutImage(image=image(1, tags=("new",))))
    assert world.do(PutImage(image=image(MAX_IMAGES))) != [None]


def test_a_log_format_upgrade_waits_for_managers_and_promoted_nodes_but_not_workers():
    manager, worker = a_node("m", role=Role.MANAGER), a_node("w")
    promoted = replace(worker, spec=manager.spec)
    assert formats.common_format([manager, worker], {"m": 7, "w": 6}) == 7
    assert formats.common_format([manager, promoted], {"m": 7, "w": 6}) == 6


def test_a_command_in_an_older_format_loses_the_newer_fields_of_its_objects():
    command = ReplaceVolumeGroups(expect={}, groups=(VolumeGroup(names=("data",), stamp=9),))
    (decoded,) = decode(encode((command,), START, 6)).commands
    assert decoded == replace(command, groups=(VolumeGroup(names=("data",)),))
