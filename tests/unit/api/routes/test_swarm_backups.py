"""The whole state through the API, out of one daemon and into another."""

import base64

from swarmlet.api.server import Api
from swarmlet.state import snapshot

from tests.fakes.backend import FakeBackend
from tests.unit.api.http_client import ask


async def test_what_comes_out_goes_in(api, backend):
    taken = await ask(api, "GET", "/swarmlet/backup")
    assert isinstance(taken.json, dict)
    assert base64.b64decode(taken.json["State"]) == snapshot.snapshot_store(backend.store)()
    refused = await ask(api, "POST", "/swarmlet/restore", taken.json)
    assert refused.status == 503
    fresh = FakeBackend(active=False)
    new = Api(fresh, api._engine)
    done = await ask(new, "POST", "/swarmlet/restore", taken.json | {"AdvertiseAddr": "10.0.0.7"})
    assert done.status == 200, done.body
    assert isinstance(done.json, dict)
    assert done.json["NodeID"] == fresh.local_state().node_id
    assert done.json["Former"] == [{"Hostname": "n9", "Role": "worker", "Labels": {"disk": "ssd"}}]
    assert fresh.restored is not None
    assert fresh.restored.state == snapshot.snapshot_store(backend.store)()
    assert fresh.restored.advertise_addr == "10.0.0.7"


async def test_without_a_quorum_it_is_marked(api, backend):
    """A backup that may lack something is better than none."""
    backend.behind = "no leader"
    taken = await ask(api, "GET", "/swarmlet/backup")
    assert taken.status == 200
    assert taken.headers["swarmlet-stale"] == "no leader"


async def test_only_managers_have_it(api, backend):
    backend.become(FakeBackend(active=False).local_state())
    assert (await ask(api, "GET", "/swarmlet/backup")).status == 503
