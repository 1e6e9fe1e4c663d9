"""Orders at Pebble on loopback, with leaders that are lost at each step."""

import re
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio
from swarmlet.features.https.certificates import orderer
from swarmlet.features.https.certificates.acme_client import AcmeSession
from swarmlet.runtime.clock import wall_clock

from tests.fakes.pebble import run_knot, run_pebble
from tests.needs import needs
from tests.unit.features.https.certificates.rig import CertificateRig
from tests.waiting import eventually

pytestmark = needs("pebble")

HOST = "shop.example.com"
HMAC_KEY = "c3dhcm1sZXQgdGVzdHMgYmluZCB3aXRoIHRoaXMga2V5"


async def answer_challenge(rig, stream):
    async with stream:
        with suppress(trio.BrokenResourceError):
            request = (await stream.receive_some()).decode()
            token = re.search(r"acme-challenge/(\S+)", request)[1]
            host = re.search(r"(?i)host: ([^:\s]+)", request)[1]
            held = rig.proxies["w1"].certificates
            thumbprint = (
                held.thumbprint if rig.points_here and host not in held.settled else "other"
            )
            await stream.send_all(f"HTTP/1.0 200 OK\r\n\r\n{token}.{thumbprint}".encode())


@pytest.fixture
def cluster(nursery, tmp_path, monkeypatch):
    """Starts a cluster whose CA is a new Pebble with these settings."""

    @asynccontextmanager
    async def start(**config):
        rig = CertificateRig(nursery, tmp_path, wall_clock)
        rig.points_here = True
        serve = partial(trio.serve_tcp, partial(answer_challenge, rig), 0, host="127.0.0.1")
        port = (await nursery.start(serve))[0].socket.getsockname()[1]
        monkeypatch.setattr(orderer, "HTTP_PORT", port)
        monkeypatch.setattr(orderer, "PREDECESSOR_GRACE", 0.1)
        monkeypatch.setattr(orderer, "FAILURE_PAUSE", 0)
        with run_pebble(tmp_path, http_port=port, **config) as pebble:
            await eventually(lambda: pebble.is_listening)
            await rig.start(directory=pebble.directory, ca_bundle=pebble.ca_bundle)
            try:
                yield rig, pebble
            finally:
                rig.scope.cancel()

    return start


async def test_losing_the_leader_after_each_step_of_an_order_still_places_only_one_order(
    cluster, monkeypatch
):
    async with cluster() as (rig, pebble):
        token, losses = trio.lowlevel.current_trio_token(), []

        def lose_leader(step):
            if step not in losses:
                losses.append(step)
                rig.elect()

        def losing_its_reply(name):
            method = getattr(AcmeSession, name)

            def call(*arguments):
                result = method(*arguments)
                step = "download" if getattr(result, "chain", "") else name
                trio.from_thread.run_sync(lose_leader, step, trio_token=token)
                return result

            return call

        async def propose_and_lose(*commands, propose=rig.proposer.propose):
            await propose(*commands)
            if order := getattr(rig.view.certificates.get(HOST), "order", None):
                lose_leader("commit of the URL" if order.url else "commit of the key")

        steps = ("log_in", "find_order", "new_order", "_answer_challenges", "_finalize")
        for name in (*steps, "advance"):
            monkeypatch.setattr(AcmeSession, name, losing_its_reply(name))
        monkeypatch.setattr(rig.proposer, "propose", propose_and_lose)
        await rig.route(HOST)
        assert "Pebble" in (await rig.wait_state(HOST)).issuer
        assert {*steps, "download", "commit of the key", "commit of the URL"} <= set(losses)
        assert (pebble.orders, pebble.certificates) == (1, 1)
        await eventually(lambda: rig.is_delivered(HOST))
        assert rig.served(HOST).chain.count("BEGIN CERTIFICATE") == 2


async def test_lost_order_is_found_among_many_pages_of_others(cluster, monkeypatch):
    async with cluster() as (rig, pebble):
        hosts = [f"n{number}.example.com" for number in range(8)]
        await rig.route(",".join(hosts), "others")
        for host in hosts:
            await rig.wait_state(host)
        token, place = trio.lowlevel.current_trio_token(), AcmeSession.new_order

        def place_and_lose(*arguments):
            url = place(*arguments)
            trio.from_thread.run_sync(rig.elect, trio_token=token)
            return url

        monkeypatch.setattr(AcmeSession, "new_order", place_and_lose)
        await rig.route(HOST)
        await rig.wait_state(HOST)
        assert (pebble.orders, pebble.certificates) == (9, 9)


async def test_two_leaders_at_once_get_one_certificate_for_each_name(cluster, monkeypatch):
    grace = orderer.PREDECESSOR_GRACE
    async with cluster() as (rig, pebble):
        # The other leader's order must reach the CA within this time, also on a busy machine.
        monkeypatch.setattr(orderer, "PREDECESSOR_GRACE", grace)
        first, hosts = rig.scope, [f"n{number}.example.com" for number in range(3)]
        rig.elect(stop_previous=False)
        await rig.route(",".join(hosts))
        for host in hosts:
            await rig.wait_state(host)
        first.cancel()
        assert pebble.certificates == 3


async def test_failed_validation_reports_the_cas_words_and_where_the_name_points(
    cluster, addresses, monkeypatch
):
    monkeypatch.setattr(orderer, "CHECK_PAUSES", (0.05, 0.05))
    async with cluster() as (rig, _):
        rig.points_here, addresses[HOST] = False, ["127.0.0.1"]
        await rig.route(HOST)
        message = (await rig.wait_state(HOST, "failed")).message
        assert "the CA says: The key authorization file from the server did not match" in message
        assert f"(unauthorized); {HOST} points to 127.0.0.1, where another server" in message
        rig.points_here = True
        await eventually(lambda: not rig.view.certificates[HOST].failure.misdirected)


async def test_untrusted_server_and_missing_binding_are_reported_and_corrected(cluster):
    binding = {"externalAccountBindingRequired": True, "externalAccountMACKeys": {"k1": HMAC_KEY}}
    async with cluster(**binding) as (rig, pebble):
        await rig.configure(ca_bundle="")
        await rig.route(HOST)
        await eventually(lambda: "--acme-ca-bundle FILE" in rig.status(HOST).message)
        await rig.configure(ca_bundle=pebble.ca_bundle)
        await eventually(lambda: "(externalAccountRequired)" in rig.status(HOST).message)
        await rig.configure(eab_secret="eab")
        await eventually(lambda: "eab-secret does not exist" in rig.status(HOST).message)
        await rig.secret("eab", f"k1:{HMAC_KEY}\n".encode())
        await rig.configure(email="ann@example.com")
        await rig.wait_state(HOST)


@needs("lego", "knotd")
async def test_wildcard_gets_its_certificate_by_dns_once_the_key_is_right(cluster, tmp_path):
    wildcard, wrong_key = "*.example.com", HMAC_KEY.swapcase()
    binding = {"externalAccountBindingRequired": True, "externalAccountMACKeys": {"k1": HMAC_KEY}}
    with run_knot(tmp_path, "example.com", HMAC_KEY) as names:
        async with cluster(names=names, **binding) as (rig, pebble):
            variables = (
                f"RFC2136_NAMESERVER={names}\nRFC2136_TSIG_KEY=acme\nRFC2136_POLLING_INTERVAL=0\n"
                f"LEGO_DNS_RESOLVERS={names}\nLEGO_DNS_PROPAGATION_DISABLE_ANS=true\n"
                "RFC2136_TSIG_ALGORITHM=hmac-sha256.\nRFC2136_TSIG_SECRET="
            )
            await rig.secret("right", (variables + HMAC_KEY).encode())
            await rig.secret("wrong", (variables + wrong_key).encode())
            await rig.secret("eab", f"k1:{HMAC_KEY}".encode())
            await rig.configure(dns="example.com=rfc2136:wrong", eab_secret="eab")
            await rig.route(wildcard)
            assert "failed to insert" in (await rig.wait_state(wildcard, "failed")).message
            await rig.configure(dns="example.com=rfc2136:right")
            assert "Pebble" in (await rig.wait_state(wildcard)).issuer
            await eventually(lambda: rig.is_delivered(wildcard))
            assert rig.served(wildcard).chain.count("BEGIN CERTIFICATE") == 2
            assert (pebble.certificates, pebble.count("accounts in memory")) == (1, 1)
