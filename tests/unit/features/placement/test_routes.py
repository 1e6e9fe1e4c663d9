"""``/swarmlet/rebalance``, and the placement labels of the cluster."""

import pytest
from swarmlet.state.commands import PutNode

from tests.fakes.world import a_node
from tests.unit.api.http_client import ask
from tests.unit.api.routes.test_swarm import create, get, spec

PATH = "/swarmlet/rebalance"


@pytest.fixture
async def lopsided(api, backend):
    await create(api, spec(Mode={"Replicated": {"Replicas": 2}}))
    await backend.propose(PutNode(node=a_node("new"), expect=0))


async def test_a_rebalance_is_queued_once_and_can_be_cancelled(api, lopsided):
    dry = await ask(api, "POST", PATH, {"DryRun": True})
    assert (await get(api, PATH))["Open"] == []
    assert (await ask(api, "POST", PATH, {"Services": ["web"]})).json == dry.json
    (task_id,) = (await get(api, PATH))["Open"]
    assert "still moving tasks of web" in str((await ask(api, "POST", PATH, {})).json)
    assert (await ask(api, "DELETE", PATH)).json == {"Cancelled": 1}
    cancelled = {task_id: "the move of web.2 was cancelled"}
    assert await get(api, PATH) == {"Open": [], "Cancelled": cancelled}


async def test_a_rebalance_is_refused_for_an_unknown_service_or_an_older_manager(
    api, backend, lopsided
):
    assert (await ask(api, "POST", PATH, {"Services": ["web", "nope"]})).status == 404
    backend.store.format = 5
    assert "all managers are upgraded" in str((await ask(api, "POST", PATH, {})).json)
    assert not backend.store.open_evictions()


async def test_a_malformed_placement_setting_is_refused(api):
    body = {"Labels": {"swarmlet.placement.strategy": "random"}}
    reply = await ask(api, "POST", "/swarm/update?version=1", body)
    assert reply.status == 400
    assert "one of spread, pack" in str(reply.json)
