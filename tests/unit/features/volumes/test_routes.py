"""The removal of a volume, while the leader works on it."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.removal import remove_managed
from swarmlet.model.volumes.requests import ListVolumes, VolumeReply
from swarmlet.runtime.clock import SECOND

from tests.fakes.nodes import NodeNetwork
from tests.fakes.volumes import with_volumes
from tests.unit.control.volumes.test_volumes import deployed


@pytest.fixture
def world():
    """A volume with a copy, and no task."""
    settings = {"volumes_policy": "move", "volumes_copies": "2"}
    world = deployed(**settings)
    world.service(with_volumes("web", "data", replicas=0, **settings))
    world.rest()
    return world


async def remove(world, call_node):
    directory = NodeNetwork(None, *(node.id for node in world.store.nodes()))

    async def call(node, method, request):
        if isinstance(request, ListVolumes):
            return VolumeReply()
        return await call_node(node, method, request)

    nodes = SimpleNamespace(directory=directory, call=call)
    backend = SimpleNamespace(
        view=lambda: world.store,
        nodes=lambda: nodes,
        barrier=AsyncMock(),
        propose=AsyncMock(side_effect=world.ok),
        new_id=world.new_id,
    )
    await remove_managed(backend, world.group(), "data", force=True)


async def test_a_volume_is_removed_even_if_a_scheduled_copy_starts_meanwhile(world):
    holders = {"n1", world.group().copies[0].node_id}

    async def call_node(node, _method, request):
        if not world.calls:  # the next copy becomes due
            world.now += 3600 * SECOND
            world.plan()
            world.plan()
        if request.attempt < world.group().operation.attempt:
            raise FailedPrecondition("a later attempt has taken over")
        holders.discard(node.id)
        return VolumeReply()

    await remove(world, call_node)
    assert (holders, world.group().primary) == (set(), "")


async def test_a_removal_is_not_retried_if_the_volume_group_has_not_changed(world):
    call_node = AsyncMock(side_effect=FailedPrecondition("in use"))
    with pytest.raises(FailedPrecondition, match=r"stays on node .*: in use"):
        await remove(world, call_node)
    assert (call_node.call_count, world.group().primary) == (1, "n1")
