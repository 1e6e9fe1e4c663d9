"""The API shows certificates without keys, ends back-offs, and checks the secrets of routes."""

import base64
import datetime as dt

import pytest
import trustme
from msgspec.structs import replace
from swarmlet.control.older_managers import check_cluster
from swarmlet.errors import FailedPrecondition
from swarmlet.model.https.certificates import HOUR, HostCertificate, OrderFailure
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.specs import ClusterSpec
from swarmlet.runtime.clock import SECOND
from swarmlet.security.https import host_certificates
from swarmlet.state import formats
from swarmlet.state.commands import PutCertificate, PutCertificateIssuers, PutCluster
from swarmlet.state.store import Store

from tests.fakes.acme import DIRECTORY
from tests.fakes.certificates import leaf_with_issuer_url
from tests.fakes.routes import route_labels
from tests.unit.api.http_client import ask
from tests.unit.api.routes.test_swarm import create, spec, update
from tests.unit.features.https.certificates.test_acme_client import ISSUERS

HOST = "shop.example.com"
PATH = "/swarmlet/certificates"


async def store_failure(backend, *, limit=0):
    now = backend.now()
    failure = OrderFailure(
        directory=DIRECTORY, message="no", at=now, retry_at=now + HOUR, limited_until=now + limit
    )
    served = host_certificates.sign_host(ISSUERS.root, HOST, now)
    row = HostCertificate(source=DIRECTORY, served=served, failure=failure)
    await backend.propose(
        PutCertificateIssuers(issuers=ISSUERS, expect=0),
        PutCertificate(host=HOST, certificate=row, expect=0),
    )


async def create_secret(api, backend, *, days=(-1, 30), host=HOST):
    now = dt.datetime.fromtimestamp(backend.now() // SECOND, dt.UTC)
    start, end = (now + dt.timedelta(days=count) for count in days)
    leaf = trustme.CA().issue_cert(host, not_before=start, not_after=end)
    data = base64.b64encode(leaf.private_key_and_cert_chain_pem.bytes()).decode()
    await ask(api, "POST", "/secrets/create", {"Name": "site", "Data": data})


def routed(hosts=HOST, **more):
    return spec(Labels=route_labels(hosts, tls="secret:site") | more)


async def test_the_certificate_list_and_the_root_endpoint_expose_no_private_key(api, backend):
    assert (await ask(api, "GET", f"{PATH}/root")).status == 404
    await store_failure(backend)
    listed, root = await ask(api, "GET", PATH), await ask(api, "GET", f"{PATH}/root")
    assert [(entry["Host"], entry["State"]) for entry in listed.json] == [(HOST, "failed")]
    assert root.json == {"Certificate": ISSUERS.root.cert}
    assert b"KEY" not in listed.body


async def test_retry_ends_the_back_off(api, backend):
    assert (await ask(api, "POST", f"{PATH}/{HOST}/retry")).status == 404
    await store_failure(backend)
    assert (await ask(api, "POST", f"{PATH}/Shop.Example.com./retry")).status == 200
    assert backend.store.certificates[HOST].failure.retry_at <= backend.now()


async def test_renew_makes_the_certificate_due(api, backend):
    await store_failure(backend)
    assert (await ask(api, "POST", f"{PATH}/{HOST}/renew")).status == 200
    served = backend.store.certificates[HOST].served
    assert served.renew_at == served.not_before


@pytest.mark.parametrize("verb", ["retry", "renew"])
async def test_a_manual_attempt_is_refused_during_a_rate_limit_of_the_ca(api, backend, verb):
    await store_failure(backend, limit=HOUR)
    assert "accepts no order" in (await ask(api, "POST", f"{PATH}/{HOST}/{verb}")).message


@pytest.mark.parametrize(
    ("secret", "reason"),
    [
        (None, "there is no secret site"),
        ({"host": "other.test"}, f"is for other.test, not for {HOST}"),
        ({"days": (-9, -1)}, "expired at"),
        ({"days": (1, 9)}, "not valid before"),
    ],
)
async def test_route_with_an_unusable_secret_is_refused(api, backend, secret, reason):
    if secret:
        await create_secret(api, backend, **secret)
    await create(api, spec())
    for reply in (
        await ask(api, "POST", "/services/create", routed() | {"Name": "new"}),
        await update(api, "web", routed()),
    ):
        assert reply.status == 400
        assert "swarmlet.http.tls: " in reply.message
        assert reason in reply.message
    assert not backend.store.routes


@pytest.mark.parametrize("has_chain", [False, True])
async def test_secret_needs_the_intermediate_of_a_public_ca(api, has_chain):
    leaf, issuer = leaf_with_issuer_url(HOST)
    data = base64.b64encode(leaf + issuer * has_chain).decode()
    await ask(api, "POST", "/secrets/create", {"Name": "site", "Data": data})
    reply = await ask(api, "POST", "/services/create", routed())
    assert (reply.status, b"fullchain.pem" in reply.body) == (
        (201, False) if has_chain else (400, True)
    )


async def test_error_has_the_full_name_of_a_stacks_secret(api):
    await ask(api, "POST", "/secrets/create", {"Name": "shop_site", "Data": "eA=="})
    reply = await ask(api, "POST", "/services/create", routed(**{STACK_LABEL: "shop"}))
    assert "write its full name, secret:shop_site" in reply.message


async def test_expired_secret_blocks_only_new_names(api, backend, monkeypatch):
    await create_secret(api, backend, host="*.example.com")
    await create(api, routed())
    later = backend.now() + 1000 * HOUR
    monkeypatch.setattr(backend, "now", lambda: later)
    assert (await update(api, "web", routed(team="a"))).status == 200
    assert "expired" in (await update(api, "web", routed(f"{HOST},b.example.com"))).message


async def test_secret_of_the_account_binding_cannot_be_removed(api, backend):
    await create_secret(api, backend)
    cluster = backend.store.cluster
    settings = replace(cluster.spec, labels={"swarmlet.acme.eab-secret": "site"})
    await backend.propose(
        PutCluster(cluster=replace(cluster, spec=settings), expect=cluster.version)
    )
    assert "--acme-eab-secret" in (await ask(api, "DELETE", "/secrets/site")).message


async def test_secret_of_the_account_binding_must_exist(api, backend):
    async def set_binding():
        version = (await ask(api, "GET", "/swarm")).json["Version"]["Index"]
        spec = {"Labels": {"swarmlet.acme.eab-secret": "site"}}
        return await ask(api, "POST", f"/swarm/update?version={version}", spec)

    assert "--acme-eab-secret: there is no secret" in (await set_binding()).message
    await create_secret(api, backend)
    assert (await set_binding()).status == 200


async def test_renewing_a_name_that_uses_a_wildcard_renews_the_wildcard(api, backend):
    wildcard = "*.example.com"
    await ask(api, "POST", "/secrets/create", {"Name": "dns", "Data": "QT1i"})
    await set_dns(api)
    signed = host_certificates.sign_host(ISSUERS.root, wildcard, backend.now())
    served = replace(signed, source=DIRECTORY, renew_at=signed.not_after)
    await backend.propose(PutCertificateIssuers(issuers=ISSUERS, expect=0))
    for host in (wildcard, HOST):
        row = HostCertificate(source=DIRECTORY, served=replace(served, is_copy=host == HOST))
        await backend.propose(PutCertificate(host=host, certificate=row, expect=0))
    assert (await ask(api, "POST", f"{PATH}/{HOST}/renew")).json == {"Host": wildcard}
    assert backend.store.certificates[wildcard].served.renew_at < backend.now()


async def set_dns(api, text="example.com=desec:dns"):
    version = (await ask(api, "GET", "/swarm")).json["Version"]["Index"]
    labels = {"swarmlet.acme.dns": text}
    return await ask(api, "POST", f"/swarm/update?version={version}", {"Labels": labels})


async def test_a_public_wildcard_needs_acme_dns_whose_secret_cannot_be_removed(api):
    wildcard = spec(Labels=route_labels("*.example.com"))
    refusal = await ask(api, "POST", "/services/create", wildcard)
    assert "--acme-dns example.com=PROVIDER:SECRET" in refusal.message
    assert "--acme-dns: there is no secret 'dns'" in (await set_dns(api)).message
    data = base64.b64encode(b"DESEC_TOKEN=x").decode()
    await ask(api, "POST", "/secrets/create", {"Name": "dns", "Data": data})
    assert (await set_dns(api)).status == 200
    assert (await ask(api, "POST", "/services/create", wildcard)).status == 201
    assert "--acme-dns" in (await ask(api, "DELETE", "/secrets/dns")).message
    assert (await set_dns(api, "other.example=desec:dns")).status == 200
    assert (await update(api, "web", wildcard)).status == 200


@pytest.mark.parametrize(
    "labels",
    [
        {"swarmlet.acme.dns": "a.de=desec:dns"},
        {"swarmlet.http.proxy-protocol": "::1"},
        {"swarmlet.acme.lego-image": "lego:5"},
    ],
)
def test_an_older_manager_prevents_adding_a_new_setting_but_not_keeping_it(labels):
    view, spec = Store(), ClusterSpec(labels=labels)
    view.format = formats.V0_3
    with pytest.raises(FailedPrecondition, match="older release"):
        check_cluster(view, ClusterSpec(), spec)
    check_cluster(view, spec, spec)
    check_cluster(view, spec, ClusterSpec())
