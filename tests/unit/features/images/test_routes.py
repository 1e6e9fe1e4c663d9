"""The API route that lists the images which would be lost if a node were removed."""

from unittest.mock import AsyncMock, Mock

from swarmlet.features.images import feature

from tests.fakes.world import World, a_node
from tests.unit.control.test_images import A, put


async def test_an_image_is_lost_only_with_the_last_node_that_has_it(monkeypatch):
    world = World()
    world.nodes(a_node("n1"), a_node("n2"))
    world.ok(put(A, "1", holders=("n1",)))
    monkeypatch.setattr(feature, "fresh_view", AsyncMock(return_value=world.store))
    [loss] = (await feature.list_losses(Mock(params={"id": "n1"}))).body
    assert loss.message.endswith("has the image app:1")
    assert (await feature.list_losses(Mock(params={"id": "n2"}))).body == []
