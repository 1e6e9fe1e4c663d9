"""Creating and revoking the certificates of API clients."""

import pytest
from msgspec.structs import replace
from swarmlet.runtime.clock import SECOND
from swarmlet.security import ca
from swarmlet.state.commands import PutCluster

from tests.unit.api.http_client import ask

REQUEST = ca.signing_request(ca.new_key()).decode()
YEAR = 365 * 24 * 3600 * SECOND


async def create(api, name, life=0):
    body = {"Name": name, "SigningRequest": REQUEST, "Life": life}
    return await ask(api, "POST", "/swarmlet/clients/create", body)


@pytest.mark.parametrize(("name", "life"), [("a/b", 0), ("", 0), ("ci", -1), ("ci", 11 * YEAR)])
async def test_a_client_with_a_bad_name_or_lifetime_is_refused(api, backend, name, life):
    assert (await create(api, name, life)).status == 400
    assert backend.store.cluster.api_clients == ()


async def test_a_new_client_does_not_replace_a_valid_one_of_its_name(api, backend):
    await create(api, "ci")
    before = backend.store.cluster.api_clients
    assert (await create(api, "ci")).status == 409
    assert backend.store.cluster.api_clients == before


async def test_client_create_replaces_a_void_certificate_and_evicts_expired_ones_at_the_limit(
    api, backend, monkeypatch
):
    monkeypatch.setattr("swarmlet.api.access.clients._MAX_CLIENTS", 2)
    await create(api, "ci")
    cluster = backend.store.cluster
    (client,) = cluster.api_clients
    invalid = (replace(client, roots=("earlier",)), replace(client, name="old", expires_at=0))
    backend.apply(PutCluster(cluster=replace(cluster, api_clients=invalid), expect=cluster.version))
    serial = (await create(api, "ci")).json["Serial"]
    assert [c.serial for c in backend.store.cluster.api_clients] == [client.serial, serial]
    await create(api, "new")
    assert [client.name for client in backend.store.cluster.api_clients] == ["ci", "new"]


async def test_revoking_a_mistyped_name_is_an_error(api):
    await create(api, "ci")
    assert (await ask(api, "DELETE", "/swarmlet/clients/cj")).status == 404


async def test_a_new_client_leaves_the_other_clients_valid(api, backend):
    for name in ("ci", "laptop"):
        await create(api, name)
    assert [client.name for client in backend.store.cluster.api_clients] == ["ci", "laptop"]


async def test_a_client_beyond_the_limit_is_refused_until_another_is_revoked(api, monkeypatch):
    monkeypatch.setattr("swarmlet.api.access.clients._MAX_CLIENTS", 1)
    await create(api, "ci")
    assert "clients already" in (await create(api, "laptop")).message
    await ask(api, "DELETE", "/swarmlet/clients/ci")
    assert (await create(api, "laptop")).status == 201
