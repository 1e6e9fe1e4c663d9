"""Backup and restore of the whole state through the API."""

import base64

from swarmlet.api.server import Api
from swarmlet.state import snapshot

from tests.fakes.backend import FakeBackend
from tests.unit.api.http_client import ask


async def test_a_backup_can_be_restored_on_a_fresh_node(api, backend):
    backup = await ask(api, "GET", "/swarmlet/backup")
    assert isinstance(backup.json, dict)
    assert base64.b64decode(backup.json["State"]) == snapshot.snapshot_store(backend.store)()
    refused = await ask(api, "POST", "/swarmlet/restore", backup.json)
    assert refused.status == 503
    fresh = FakeBackend(active=False)
    new = Api(fresh, api._engine)
    restored = await ask(
        new, "POST", "/swarmlet/restore", backup.json | {"AdvertiseAddr": "10.0.0.7"}
    )
    assert restored.status == 200, restored.body
    assert isinstance(restored.json, dict)
    assert restored.json["NodeID"] == fresh.local_state().node_id
    assert restored.json["Former"] == [
        {"Hostname": "n9", "Role": "worker", "Labels": {"disk": "ssd"}}
    ]
    assert fresh.restored is not None
    assert fresh.restored.state == snapshot.snapshot_store(backend.store)()
    assert fresh.restored.advertise_addr == "10.0.0.7"


async def test_a_backup_without_a_quorum_is_marked_stale(api, backend):
    """A possibly outdated backup is better than none."""
    backend.behind = "no leader"
    backup = await ask(api, "GET", "/swarmlet/backup")
    assert backup.status == 200
    assert backup.headers["swarmlet-stale"] == "no leader"


async def test_a_node_that_is_no_manager_refuses_a_backup(api, backend):
    backend.become(FakeBackend(active=False).local_state())
    assert (await ask(api, "GET", "/swarmlet/backup")).status == 503
