"""The route that says what a node's reboot would do."""

from swarmlet.state import formats

from tests.unit.api.http_client import ask
from tests.unit.api.routes.test_swarm import get


async def test_a_reboot_is_refused_while_an_older_manager_could_lead(api, backend):
    path = f"/swarmlet/nodes/{backend.add_node('w1').id}/reboot"
    assert (await get(api, path))["Interrupted"] == []
    backend.store.format = formats.V0_3
    assert b"older release" in (await ask(api, "GET", path)).body
