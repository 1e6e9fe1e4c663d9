"""Names below a wildcard are served by its certificate, in virtual time."""

import pytest
import trio
import trustme
from swarmlet.control.https.certificate_orders import AcmeProblem
from swarmlet.features.https.certificates import lego
from swarmlet.features.https.certificates.acme_types import AcmeFailed
from swarmlet.model.since import FORMATS
from swarmlet.state import formats

from tests.fakes.acme import DIRECTORY, MemorySession

WILDCARD, WIKI, DAYS = "*.example.com", "wiki.example.com", 86_400


@pytest.fixture
async def dns(rig, monkeypatch):
    """A cluster whose lego notes the names ``issued``, and fails for those ``refused``."""
    rig.issued, rig.refused = [], set()

    async def order(_programs, account, host, key, _provider):
        await trio.sleep(10)
        if host in rig.refused:
            raise AcmeFailed(AcmeProblem("lego failed: forbidden", is_refusal=True))
        rig.issued.append(host)
        return MemorySession(rig.ca, account.directory)._sign(host, key)

    monkeypatch.setattr(lego, "order", order)
    await rig.secret("dns", b"TOKEN=x")
    await rig.configure(directory=DIRECTORY, dns="example.com=desec:dns")
    return rig


async def route_both(dns, pause=0, **settings):
    await dns.route(WIKI, "wiki", **settings)
    await trio.sleep(pause)
    await dns.route(WILDCARD)
    await trio.sleep(40)


def is_shared(dns):
    return dns.served(WIKI).key == dns.served(WILDCARD).key


@pytest.mark.parametrize("pause", [0, 3])
async def test_no_certificate_is_ordered_for_a_host_name_that_is_deployed_with_its_wildcard(
    dns, autojump_clock, pause
):
    await route_both(dns, pause)
    assert dns.status(WIKI)[:2] == ("ready", f"uses the certificate of {WILDCARD}")
    dns.elect()
    await trio.sleep(70 * DAYS)
    assert dns.issued == [WILDCARD, WILDCARD]
    assert is_shared(dns)
    assert dns.is_delivered(WIKI)


async def test_the_domain_itself_and_deeper_names_get_their_own_certificates(dns, autojump_clock):
    hosts = {WILDCARD, "example.com", f"a.{WIKI}"}
    await dns.route(",".join(hosts))
    await trio.sleep(100)
    assert set(dns.issued) == hosts


async def test_a_name_keeps_its_own_certificate_until_the_renewal(dns, autojump_clock):
    await route_both(dns, 20 * DAYS)
    assert not is_shared(dns)
    await trio.sleep(45 * DAYS)
    assert (is_shared(dns), dns.issued) == (True, [WIKI, WILDCARD])


async def test_a_name_that_asks_for_the_own_ca_does_not_get_the_wildcard(dns, autojump_clock):
    await route_both(dns, tls="internal")
    assert (dns.status(WIKI).state, is_shared(dns)) == ("ready", False)


async def test_a_wildcard_certificate_from_a_secret_is_not_used_for_other_routes(
    dns, autojump_clock
):
    leaf = trustme.CA().issue_cert(WILDCARD)
    await dns.secret("own", leaf.private_key_and_cert_chain_pem.bytes())
    await dns.route(WILDCARD, tls="secret:own")
    await dns.route(WIKI, "wiki")
    await trio.sleep(40)
    assert (dns.status(WILDCARD).state, dns.issued, is_shared(dns)) == ("ready", [WIKI], False)


@pytest.mark.parametrize("loss", ["route", "setting", "renewal"])
async def test_a_host_name_gets_its_own_certificate_before_an_unrenewed_wildcard_expires(
    dns, autojump_clock, loss
):
    await route_both(dns)
    if loss == "route":
        await dns.remove()
    elif loss == "setting":
        await dns.configure(dns="example.net=desec:dns")
    else:
        dns.refused.add(WILDCARD)
    await trio.sleep(50 * DAYS)
    assert (dns.status(WIKI).state, dns.served(WIKI).is_copy) == ("ready", True)
    await trio.sleep(28 * DAYS)
    assert (dns.status(WIKI).state, dns.served(WIKI).is_copy) == ("ready", False)


async def test_a_host_name_gets_its_own_certificate_after_its_wildcard_is_refused_twice(
    dns, autojump_clock
):
    dns.refused.add(WILDCARD)
    await route_both(dns)
    assert f"waits for the certificate of {WILDCARD}" in dns.status(WIKI).message
    await trio.sleep(100)
    assert dns.issued == [WIKI]


async def test_after_a_corrected_setting_only_the_wildcard_is_ordered(dns, autojump_clock):
    dns.refused = {WILDCARD, WIKI}
    await route_both(dns)
    await trio.sleep(730)
    dns.refused.clear()
    await dns.configure(dns="example.com=ovh:dns")
    await trio.sleep(100)
    assert (dns.status(WIKI).state, dns.issued) == ("ready", [WILDCARD])


async def test_each_host_name_gets_its_own_certificate_while_a_manager_is_older(
    dns, autojump_clock, monkeypatch
):
    monkeypatch.setitem(FORMATS, "0.5", formats.NEWEST + 1)
    await route_both(dns)
    assert set(dns.issued) == {WILDCARD, WIKI}
