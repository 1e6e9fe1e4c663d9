"""The API routes for the images that only one node has, and for an image's volumes."""

from unittest.mock import AsyncMock, Mock

import pytest
from swarmlet.agent.tasks.puller import ImagePuller
from swarmlet.errors import EngineError, NotFound
from swarmlet.features.images import feature, lookups
from swarmlet.model.api.image_lookups import DeclaredVolumesQuery
from swarmlet.model.api_routes import Nothing
from swarmlet.rpc.channel import ConnectionLost

from tests.fakes.world import World, a_node
from tests.unit.control.test_images import A, put


async def test_an_image_is_lost_only_with_the_last_node_that_has_it(monkeypatch):
    world = World()
    world.nodes(a_node("n1"), a_node("n2"))
    world.ok(put(A, "1", holders=("n1",)))
    monkeypatch.setattr(feature, "fresh_view", AsyncMock(return_value=world.store))
    [loss] = await feature.list_losses(Mock(params={"id": "n1"}), Nothing())
    assert loss.message.endswith("has the image app:1")
    assert await feature.list_losses(Mock(params={"id": "n2"}), Nothing()) == []


class EmptyEngine:
    """An engine that can pull ``db:1``, which has a volume."""

    def __init__(self):
        self.logins = []

    async def image(self, _name):
        if not self.logins:
            raise NotFound("no such image")
        return {"Id": "sha256:1", "Config": {"Volumes": {"/data": {}}}}

    async def pull(self, name, *, auth, **_):
        if name != "db:1":
            raise EngineError("manifest unknown", status=500)
        self.logins.append(auth)


@pytest.mark.parametrize(
    ("query", "volumes", "reason"),
    [
        ({"image": "db:1"}, None, "HTTP 429"),
        ({"image": "db:1", "pull": True}, ["/data"], ""),
        ({"image": "db:2", "pull": True}, None, "manifest unknown"),
        ({"image": "sha256:" + "a" * 64, "pull": True}, None, "no node has the image"),
    ],
)
async def test_the_engine_pulls_an_image_whose_registry_refuses_the_manager(
    monkeypatch, query, volumes, reason
):
    view = World().store
    engine = EmptyEngine()
    puller = ImagePuller(engine)
    service = Mock(volumes_in_registry=AsyncMock(side_effect=ConnectionLost("HTTP 429")))
    call = Mock()
    call.registry_auth = "login"
    call.backend.part.return_value = Mock(service=AsyncMock(return_value=service), puller=puller)
    monkeypatch.setattr(lookups, "fresh_view", AsyncMock(return_value=view))
    monkeypatch.setattr(lookups, "_volumes_in_engines", AsyncMock(return_value=None))
    answer = await lookups.list_declared_volumes(call, DeclaredVolumesQuery(**query))
    assert answer.volumes == volumes
    assert reason in answer.reason
    if volumes:
        assert engine.logins == ["login"]
        assert "sha256:1" in puller.pulled.images  # so it is removed once it is unused
