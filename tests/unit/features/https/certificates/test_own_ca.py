"""The own CA and secrets give names their certificates, which reach exactly the proxy nodes."""

import datetime as dt

import pytest
import trio
import trustme
from cryptography import x509
from cryptography.x509 import verification
from swarmlet.control.service_notes import service_notes
from swarmlet.errors import InvalidInput
from swarmlet.model.https.certificates import DAY
from swarmlet.runtime.clock import SECOND
from swarmlet.state import snapshot
from swarmlet.state.commands import DeleteSecret

from tests.waiting import eventually

HOST = "shop.example.com"
DAYS = 86_400


def moment(instant):
    return dt.datetime.fromtimestamp(instant // SECOND, dt.UTC)


def verify(root, chain, host, now):
    store = verification.Store([x509.load_pem_x509_certificate(root.encode())])
    policy = verification.PolicyBuilder().store(store).time(moment(now))
    leaf = x509.load_pem_x509_certificate(chain.encode())
    policy.build_server_verifier(x509.DNSName(host)).verify(leaf, [])


def own_pem(rig, *names, days=90):
    start, end = moment(rig.now() - DAY), moment(rig.now() + days * DAY)
    leaf = trustme.CA().issue_cert(*names, not_before=start, not_after=end)
    return leaf.private_key_and_cert_chain_pem.bytes()


async def test_cluster_without_tls_routes_stores_and_sends_nothing(rig, autojump_clock):
    await rig.route(HOST, tls="off")
    await trio.sleep(DAYS)
    assert not rig.view.certificates
    assert not rig.view.certificate_issuers
    assert [node.requests for node in rig.proxies.values()] == [[], []]


@pytest.mark.parametrize(
    ("name", "client_name"),
    [(HOST, HOST), ("*.apps.test", "a.apps.test"), (f"{'a' * 63}.shop.lan",) * 2],
)
async def test_own_ca_signs_for_a_name_and_is_not_the_nodes_ca(
    rig, autojump_clock, name, client_name
):
    await rig.route(name)
    await rig.wait_state(name)
    await eventually(lambda: rig.is_delivered(name))
    verify(rig.issuers.root.cert, rig.served(name).chain, client_name, rig.now())
    with pytest.raises(verification.VerificationError):
        verify(rig.view.cluster.root_ca.cert, rig.served(name).chain, client_name, rig.now())
    assert not rig.ca.requests


async def test_own_certificate_is_renewed_after_two_thirds(rig, autojump_clock):
    await rig.route(HOST)
    first = await rig.wait_state(HOST)
    await trio.sleep(240 * DAYS)
    assert rig.status(HOST) == first
    await trio.sleep(5 * DAYS)
    assert rig.status(HOST).expires_at > first.expires_at + 240 * DAY
    assert rig.is_delivered(HOST)


@pytest.mark.parametrize("years", [-30, 3])
async def test_a_certificate_signed_by_a_leader_with_a_wrong_clock_is_still_valid(
    rig, autojump_clock, years
):
    await rig.route(HOST)
    first = await rig.wait_state(HOST)
    rig.skew = years * 365 * DAY
    rig.elect()
    await trio.sleep(10)
    assert rig.status(HOST).fingerprint != first.fingerprint
    verify(rig.issuers.root.cert, rig.served(HOST).chain, HOST, rig.now())


async def test_a_removed_routes_certificate_is_deleted_from_nodes_but_stored_for_a_day(
    rig, autojump_clock
):
    await rig.route(HOST)
    first = await rig.wait_state(HOST)
    await rig.remove()
    await trio.sleep(3600)
    assert [node.certificates.pems for node in rig.proxies.values()] == [{}, {}]
    await rig.route(HOST)
    assert await rig.wait_state(HOST) == first
    await rig.remove()
    await trio.sleep(DAYS + 1)
    assert not rig.view.certificates


async def test_joining_restarted_and_failing_nodes_get_the_certificates(rig, autojump_clock):
    await rig.route(HOST)
    await rig.wait_state(HOST)
    await rig.join("w2")
    await eventually(lambda: rig.is_delivered(HOST))
    rig.proxies["w1"].restart()
    rig.proxies["w2"].error = "the disk is full"
    await rig.route("b.test", "other")
    await eventually(lambda: rig.proxies["w1"].certificates.pems.keys() == {HOST, "b.test"})
    assert rig.leader.courier.errors() == {"w2": "the disk is full"}
    await trio.sleep(60)
    [reason] = rig.leader.faults().values()
    assert reason.endswith("w2: the disk is full")
    rig.proxies["w2"].error = ""
    await eventually(lambda: rig.is_delivered("b.test") and not rig.leader.courier.errors())
    assert not any(rig.leader.faults().values())


async def test_only_new_certificates_are_sent_to_nodes_even_after_a_leader_change(
    rig, autojump_clock
):
    await rig.route(HOST)
    await trio.sleep(5)
    rig.elect()
    await trio.sleep(5)
    await rig.route("b.test", "other")
    await trio.sleep(5)
    assert [host for request in rig.proxies["w1"].requests for host in request.pems] == [
        HOST,
        "b.test",
    ]


async def test_node_without_a_proxy_loses_its_keys_and_gets_no_new_ones(rig, autojump_clock):
    await rig.route(HOST)
    await trio.sleep(5)
    await rig.configure("swarmlet.http.", nodes="node.role==manager")
    await rig.join("w2")
    await rig.route("b.test", "other")
    await trio.sleep(5)
    assert [len(node.certificates.pems) for node in rig.proxies.values()] == [2, 0, 0]
    assert rig.proxies["w2"].controller is None
    assert not any(request.pems for request in rig.proxies["w2"].requests)


async def test_a_certificate_secret_cannot_be_deleted_until_another_replaces_it(
    rig, autojump_clock
):
    await rig.secret("one", own_pem(rig, "*.example.com"))
    await rig.secret("two", own_pem(rig, HOST))
    await rig.route(HOST, tls="secret:one")
    first = await rig.wait_state(HOST)
    with pytest.raises(InvalidInput, match="in use by the following service"):
        await rig.proposer.propose(DeleteSecret(id="id-one"))
    await rig.route(HOST, tls="secret:two")
    await eventually(lambda: rig.status(HOST).fingerprint != first.fingerprint)
    await eventually(lambda: rig.is_delivered(HOST))
    await rig.proposer.propose(DeleteSecret(id="id-one"))
    await rig.remove()
    await eventually(lambda: rig.served(HOST) is None)


async def test_unusable_secret_is_reported_and_does_not_replace_the_certificate(
    rig, autojump_clock
):
    await rig.secret("good", own_pem(rig, HOST))
    await rig.secret("other", own_pem(rig, "other.example.com"))
    await rig.route(HOST, tls="secret:good")
    first = await rig.wait_state(HOST)
    for name, reason in (("other", f"not for {HOST}"), ("gone", "it does not exist")):
        await rig.route(HOST, tls=f"secret:{name}")
        await trio.sleep(5)
        status = rig.status(HOST)
        assert (status.state, status.fingerprint) == ("failed", first.fingerprint)
        assert reason in status.message


async def test_expiry_of_a_secret_is_announced_in_events_and_notes(rig, autojump_clock):
    await rig.secret("site", own_pem(rig, HOST))
    await rig.route(HOST, tls="secret:site")
    await trio.sleep(68 * DAYS)
    assert rig.status(HOST).state == "ready"
    for days, words in ((2, "secret site expires at"), (21, "secret site expired at")):
        await trio.sleep(days * DAYS)
        assert words in dict(service_notes(rig.view, rig.view.service("web")))["tls"]
        assert sum(words in event for event in rig.events()) == 1
    assert rig.status(HOST).state == "failed"


async def test_a_certificate_that_seemed_expired_is_ready_again_once_the_clock_is_corrected(
    rig, autojump_clock
):
    await rig.secret("site", own_pem(rig, HOST))
    await rig.route(HOST, tls="secret:site")
    ready = await rig.wait_state(HOST)
    rig.skew = 365 * DAY
    await trio.sleep(2 * DAYS)
    assert "expired at" in rig.status(HOST).message
    rig.skew = 0
    await trio.sleep(2 * DAYS)
    assert rig.status(HOST) == ready


async def test_rollback_to_an_expired_secret_keeps_the_valid_certificate(rig, autojump_clock):
    await rig.secret("old", own_pem(rig, HOST))
    await trio.sleep(100 * DAYS)
    await rig.secret("new", own_pem(rig, HOST))
    await rig.route(HOST, tls="secret:new")
    valid = await rig.wait_state(HOST)
    await rig.route(HOST, tls="secret:old")
    status = await rig.wait_state(HOST, "failed")
    assert status.fingerprint == valid.fingerprint
    assert "secret old cannot be used: its certificate expired at" in status.message


async def test_keys_are_in_snapshots_but_in_no_event_or_repr(rig, autojump_clock):
    await rig.route(HOST)
    await rig.wait_state(HOST)
    restored = snapshot.restore_store(rig.replica.snapshot()())
    assert restored.certificates[HOST] == rig.view.certificates[HOST]
    assert dict(restored.certificate_issuers) == dict(rig.view.certificate_issuers)
    await eventually(lambda: rig.is_delivered(HOST))
    shown = rig.events(), rig.view.certificates[HOST], rig.issuers, rig.proxies["w1"].requests
    assert "PRIVATE KEY" not in repr(shown)
