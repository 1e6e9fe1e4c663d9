"""Orders, renewals, back-off and limits, against a CA in memory and in virtual time."""

import errno
import itertools
from unittest import mock

import pytest
import trio
from msgspec.structs import replace
from swarmlet.control.https import certificate_orders
from swarmlet.control.https.certificate_orders import AcmeProblem
from swarmlet.control.https.certificate_upkeep import put_command
from swarmlet.features.https.certificates import delivery, orderer
from swarmlet.features.https.certificates.acme_types import RemoteOrder
from swarmlet.model.https.certificates import DAY, HOUR
from swarmlet.runtime.clock import SECOND, format_time

from tests.fakes.acme import DIRECTORY
from tests.fakes.rehearsal import rehearse
from tests.waiting import eventually

HOST = "shop.example.com"
HOURS, DAYS = 3600, 86_400


@pytest.fixture
async def acme(rig):
    await rig.configure(directory=DIRECTORY)
    return rig


@pytest.fixture
def misdirection(monkeypatch):
    """A list whose only item is the result of the leader's check of a name."""
    result = [""]

    async def check(*_):
        await trio.lowlevel.checkpoint()
        return result[0]

    monkeypatch.setattr(orderer, "misdirection", check)
    return result


def rate_limit(message, hours):
    return AcmeProblem(message, is_rate_limit=True, retry_after=hours * HOUR)


async def test_cluster_signs_an_interim_certificate_until_the_acme_order_is_done(
    acme, autojump_clock
):
    acme.ca.problems["read_directory"] = AcmeProblem("the CA does not answer")
    await acme.route(HOST)
    status = await acme.wait_state(HOST, "failed")
    assert "the CA does not answer; next attempt at" in status.message
    assert acme.served(HOST).source == "internal"
    assert acme.is_delivered(HOST)
    acme.ca.problems.clear()
    assert (await acme.wait_state(HOST)).issuer == "Memory CA"
    await eventually(lambda: acme.is_delivered(HOST))


@pytest.mark.parametrize("obstacle", [{"error": "no HAProxy"}, {"has_routes": False}])
async def test_order_waits_for_all_proxies_and_then_goes_on_without_a_failing_one(
    acme, autojump_clock, obstacle
):
    for node in acme.proxies.values():
        vars(node).update(obstacle)
    await acme.route(HOST)
    await trio.sleep(HOURS)
    assert not acme.ca.orders
    vars(acme.proxies["m1"]).update(error="", has_routes=True)
    await acme.wait_state(HOST)
    acme.elect()
    await acme.route("b.example.com", "other")
    await trio.sleep(delivery.PATIENCE - 1)
    assert len(acme.ca.orders) == 1
    await acme.wait_state("b.example.com")


async def test_a_deposed_leader_places_no_order(acme, autojump_clock, monkeypatch):
    spend = certificate_orders.spend_budget

    async def barrier():
        acme.elect()
        await trio.lowlevel.checkpoint()

    def spend_and_lose_quorum(*arguments):
        monkeypatch.setattr(acme.proposer, "barrier", barrier)
        return spend(*arguments)

    monkeypatch.setattr(certificate_orders, "spend_budget", spend_and_lose_quorum)
    await acme.route(HOST)
    await trio.sleep(60)
    assert acme.view.certificates[HOST].order
    assert not acme.ca.orders


async def test_renewal_comes_after_two_thirds_and_the_old_certificate_serves_meanwhile(
    acme, autojump_clock
):
    await acme.route(HOST)
    first = await acme.wait_state(HOST)
    await trio.sleep(59 * DAYS)
    assert len(acme.ca.orders) == 1
    acme.ca.problems["new_order"] = AcmeProblem("the CA says: no (unauthorized)", is_refusal=True)
    await trio.sleep(17 * DAYS)
    status = acme.status(HOST)
    assert (status.state, status.fingerprint) == ("warning", first.fingerprint)
    assert "the certificate expires at" in status.message
    assert "the CA says: no" in status.message
    samples = {sample.metric.name[27:]: sample.value for sample in acme.leader.metrics()}
    assert samples["failures"] == acme.ca.requests["new_order"] - 1
    assert samples["expiry_timestamp_seconds"] == first.expires_at / SECOND
    acme.ca.problems.clear()
    await trio.sleep(DAYS + 60)
    assert (acme.status(HOST).state, acme.ca.issued()) == ("ready", {HOST: 2})


async def retry(rig):
    """Does what ``certificate retry`` does, and lets the leader work."""
    row = certificate_orders.retried(rig.view.certificates[HOST])
    await rig.proposer.propose(put_command(rig.view, HOST, row))
    await trio.sleep(30)


async def test_only_a_renewal_at_the_same_ca_names_the_replaced_certificate(acme, autojump_clock):
    await acme.route(HOST)
    await trio.sleep(61 * DAYS)
    await acme.configure(directory="https://other.invalid/directory")
    await trio.sleep(60)
    assert [order.replaces for order in acme.ca.orders] == ["", acme.ca.orders[0].chain, ""]


async def test_short_certificate_is_renewed_after_half_of_its_life(acme, autojump_clock):
    acme.ca.lifetime = 6 * DAY
    await acme.route(HOST)
    await trio.sleep(3 * DAYS + HOURS)
    assert acme.ca.issued() == {HOST: 2}


@pytest.mark.parametrize("pointing", ["", "it points elsewhere"])
async def test_a_name_whose_orders_keep_failing_is_ordered_once_a_day(
    acme, autojump_clock, misdirection, monkeypatch, pointing
):
    monkeypatch.setattr(orderer, "CHECK_PAUSES", (DAYS, DAYS))
    acme.ca.validates, misdirection[0] = lambda _: False, pointing
    await acme.route(HOST)
    await trio.sleep(10 * DAYS)
    before = len(acme.ca.orders)
    await trio.sleep(5 * DAYS)
    assert len(acme.ca.orders) - before == 5


@pytest.mark.parametrize("is_retried", [True, False])
async def test_a_pending_order_is_polled_soon_although_the_ca_asks_to_wait_a_day(
    acme, autojump_clock, is_retried
):
    acme.ca.reply = RemoteOrder(retry_after=DAY, error="no route to host (connection)")
    await acme.route(HOST)
    assert "and says: no route to host" in (await acme.wait_state(HOST, "failed")).message
    acme.ca.reply = None
    if is_retried:
        await retry(acme)
    else:
        await trio.sleep(660)
    assert (acme.status(HOST).state, len(acme.ca.orders)) == ("ready", 1)


@pytest.mark.parametrize(
    "problem",
    [
        AcmeProblem("maintenance", retry_after=5 * HOUR),
        AcmeProblem("no (unauthorized)", is_refusal=True, retry_after=5 * HOUR),
        AcmeProblem("this account is paused; end that at our page", is_rate_limit=True),
    ],
)
async def test_a_manual_retry_skips_the_cas_wait_unless_it_is_a_rate_limit_with_an_end(
    acme, autojump_clock, problem
):
    acme.ca.problems["new_order"] = problem
    await acme.route(HOST)
    await trio.sleep(HOURS - 60)
    assert (acme.ca.requests["new_order"], acme.issuers.pause_reason) == (1, "")
    acme.ca.problems.clear()
    await retry(acme)
    assert acme.status(HOST).state == "ready"


async def test_a_rate_limit_for_duplicate_certificates_blocks_only_that_host_name(
    acme, autojump_clock
):
    words = "too many certificates (5) already issued for this exact set of identifiers"
    acme.ca.problems["new_order"] = rate_limit(words, 34)
    await acme.route(HOST)
    await acme.wait_state(HOST, "failed")
    acme.ca.problems.clear()
    await acme.route("b.example.com", "other")
    await retry(acme)
    assert acme.ca.issued() == {"b.example.com": 1}


async def test_chain_with_anything_but_certificates_is_rejected(acme, autojump_clock):
    def add_block(step):
        if step == "valid":
            acme.ca.orders[-1].chain += "-----BEGIN X509 CRL-----\nAA==\n-----END X509 CRL-----\n"

    acme.ca.on_step = add_block
    await acme.route(HOST)
    assert "more than certificates" in (await acme.wait_state(HOST, "failed")).message


async def test_expired_certificate_counts_as_failed_until_it_is_renewed(acme, autojump_clock):
    acme.ca.lifetime = 3 * DAY
    await acme.route(HOST)
    await acme.wait_state(HOST)
    acme.ca.problems["read_directory"] = AcmeProblem("the CA does not answer")
    await trio.sleep(4 * DAYS)
    samples = {sample.metric.name[27:]: sample.value for sample in acme.leader.metrics()}
    assert (acme.status(HOST).state, samples["ready"]) == ("failed", 0)
    acme.ca.problems.clear()
    await trio.sleep(HOURS)
    assert acme.status(HOST).state == "ready"


async def test_order_is_replaced_after_the_second_refusal_of_a_later_step(acme, autojump_clock):
    acme.ca.problems["advance"] = AcmeProblem("the CA says: bad key (badCSR)", is_refusal=True)
    await acme.route(HOST)
    await acme.wait_state(HOST, "failed")
    refused = acme.view.certificates[HOST].order
    await trio.sleep(300)
    acme.ca.problems.clear()
    await trio.sleep(HOURS)
    assert (acme.status(HOST).state, len(acme.ca.orders)) == ("ready", 2)
    assert acme.served(HOST).key != refused.key


async def test_early_renewal_replaces_an_order_that_the_ca_never_finishes(acme, autojump_clock):
    acme.ca.problems["advance"] = AcmeProblem("the CA has not finished the order yet")
    await acme.route(HOST)
    await trio.sleep(HOURS)
    row = certificate_orders.renewed_early(acme.view.certificates[HOST])
    await acme.proposer.propose(put_command(acme.view, HOST, row))
    await trio.sleep(60)
    assert len(acme.ca.orders) == 2


async def test_the_reported_next_attempt_waits_for_the_rate_limit_of_the_account(
    acme, autojump_clock
):
    acme.ca.problems["new_order"] = AcmeProblem("the CA says: no (caa)", is_refusal=True)
    await acme.route(HOST)
    await acme.wait_state(HOST, "failed")
    acme.ca.problems["new_order"] = rate_limit("too many orders from this account", 3)
    await acme.route("b.example.com", "other")
    await acme.wait_state("b.example.com", "failed")
    assert f"next attempt at {format_time(acme.issuers.paused_until)}" in acme.status(HOST).message


async def test_renewal_follows_the_window_of_the_ca_and_a_past_window_causes_no_order_loop(
    acme, autojump_clock
):
    await acme.route(HOST)
    acme.ca.window = acme.now() + 70 * DAY
    await trio.sleep(65 * DAYS)
    assert len(acme.ca.orders) == 1
    assert acme.ca.requests["renewal_window"] <= 65 * 4 + 1
    acme.ca.window = acme.now() - DAY
    await trio.sleep(8 * HOURS)
    assert 2 <= len(acme.ca.orders) <= 10


@pytest.mark.parametrize(("skew", "days", "count"), [(80, 1, 1), (400, 1, 1), (-80, 61, 2)])
async def test_renewal_uses_the_acme_server_clock_if_the_leader_clock_is_wrong(
    acme, autojump_clock, skew, days, count
):
    await acme.route(HOST)
    await trio.sleep(60)
    acme.skew = skew * DAY
    acme.elect()
    await trio.sleep(days * DAYS)
    assert acme.ca.issued() == {HOST: count}


async def test_a_renewal_failure_under_a_wrong_clock_is_cleared_once_the_clock_is_corrected(
    acme, autojump_clock
):
    await acme.route(HOST)
    ready = await acme.wait_state(HOST)
    acme.ca.problems["read_directory"] = AcmeProblem("the CA's own certificate has expired")
    acme.skew = 400 * DAY
    acme.elect()
    await eventually(lambda: "CA's own certificate" in acme.status(HOST).message)
    acme.skew, acme.ca.problems = 0, {}
    await trio.sleep(2 * DAYS)
    assert (acme.status(HOST), acme.ca.issued()) == (ready, {HOST: 1})


@pytest.mark.parametrize("message", [f"too many for {HOST}", "too many for this account"])
async def test_a_rate_limit_recorded_under_a_wrong_clock_ends_once_the_clock_is_corrected(
    acme, autojump_clock, message
):
    acme.ca.problems["read_directory"] = rate_limit(message, 48)
    acme.skew = 400 * DAY
    await acme.route(HOST)
    await acme.wait_state(HOST, "failed")
    acme.skew, acme.ca.problems = 0, {}
    await trio.sleep(2 * DAYS)
    assert (acme.status(HOST).state, acme.issuers.paused_until) == ("ready", 0)


@pytest.mark.parametrize("field", ["renew_at", "check_at"])
async def test_certificate_timestamps_that_a_wrong_clock_set_far_ahead_are_corrected(
    acme, autojump_clock, field
):
    await acme.route(HOST)
    await acme.wait_state(HOST)
    await trio.sleep(60)
    row = acme.view.certificates[HOST]
    served = replace(row.served, **{field: acme.now() + 400 * DAY})
    await acme.proposer.propose(put_command(acme.view, HOST, replace(row, served=served)))
    await trio.sleep(60)
    assert getattr(acme.served(HOST), field) < acme.now() + 61 * DAY


async def test_failed_validations_stay_limited_across_leader_changes_and_route_removals(
    acme, autojump_clock, misdirection
):
    acme.ca.validates = lambda _: False
    for _ in range(60):
        await acme.route(HOST)
        await trio.sleep(55)
        acme.elect()
        await acme.remove()
        await trio.sleep(5)
    assert len(acme.ca.orders) == 4
    assert sum(f"{HOST} did not answer" in event for event in acme.events()) == 4


async def test_a_host_that_points_elsewhere_is_rarely_ordered_until_it_points_to_the_cluster(
    acme, autojump_clock, misdirection
):
    acme.ca.validates, misdirection[0] = lambda _: False, f"{HOST} points to 192.0.2.9"
    await acme.route(HOST)
    await trio.sleep(HOURS)
    assert len(acme.ca.orders) == 2
    assert "did not answer (connection); shop.example.com points to" in acme.status(HOST).message
    acme.ca.validates, misdirection[0] = lambda _: True, ""
    await trio.sleep(120)
    assert acme.status(HOST).state == "ready"


async def test_a_host_is_still_ordered_if_the_leader_wrongly_finds_it_unreachable(
    acme, autojump_clock, misdirection
):
    acme.ca.validates, misdirection[0] = lambda _: len(acme.ca.orders) > 2, "no hairpin NAT"
    await acme.route(HOST)
    await trio.sleep(3 * HOURS)
    assert acme.status(HOST).state == "ready"


async def test_a_hosts_rate_limit_survives_leader_change_route_removal_retry_and_new_settings(
    acme, autojump_clock
):
    acme.ca.problems["new_order"] = rate_limit('too many certificates for "example.com"', 34)
    await acme.route(HOST)
    await acme.wait_state(HOST, "failed")
    acme.ca.problems.clear()
    await acme.remove()
    await acme.route("shop.example.org", "other")
    await acme.wait_state("shop.example.org")
    acme.elect()
    await acme.route(HOST)
    await acme.configure(email="ann@example.com")
    await acme.wait_state(HOST, "failed")
    retried = certificate_orders.retried(acme.view.certificates[HOST])
    await acme.proposer.propose(put_command(acme.view, HOST, retried))
    await trio.sleep(33 * HOURS)
    assert HOST not in acme.ca.issued()
    await trio.sleep(HOURS + 60)
    assert acme.status(HOST).state == "ready"


async def test_an_account_rate_limit_pauses_all_hosts_even_under_a_new_leader(acme, autojump_clock):
    acme.ca.problems["new_order"] = rate_limit("too many new orders from this account", 2)
    await acme.route(HOST)
    await acme.wait_state(HOST, "failed")
    acme.ca.problems.clear()
    acme.ca.requests.clear()
    acme.elect()
    await acme.route("shop.example.org", "other")
    await trio.sleep(2 * HOURS - 60)
    assert not acme.ca.requests
    assert "too many new orders" in acme.status("shop.example.org").message
    await trio.sleep(120)
    assert len(acme.ca.issued()) == 2


async def test_orders_for_many_hosts_respect_the_rate_and_concurrency_limits(
    acme, autojump_clock, monkeypatch
):
    monkeypatch.setattr(certificate_orders, "ORDER_BURST", 20)
    open_orders = []
    acme.ca.on_step = lambda _: open_orders.append(sum(not o.chain for o in acme.ca.orders))
    await acme.route(",".join(f"n{number}.example.com" for number in range(40)))
    await trio.sleep(30)
    assert len(acme.ca.orders) == 20
    acme.elect()
    await trio.sleep(HOURS)
    assert list(acme.ca.issued().values()) == [1] * 40
    assert max(open_orders) <= orderer.PARALLEL_ORDERS
    times = [order.placed_at for order in acme.ca.orders[20:]]
    assert min(b - a for a, b in itertools.pairwise(times)) > 39 * SECOND


async def test_a_new_acme_directory_replaces_certificates_and_switching_back_needs_no_order(
    acme, autojump_clock
):
    await acme.route(HOST)
    first = await acme.wait_state(HOST)
    await acme.configure(directory="https://other.invalid/directory")
    await trio.sleep(60)
    assert acme.served(HOST).source == "https://other.invalid/directory"
    for directory in (DIRECTORY, "internal", DIRECTORY):
        await acme.configure(directory=directory)
        await trio.sleep(60)
        assert acme.served(HOST).source == directory
    assert (acme.status(HOST).fingerprint, len(acme.ca.orders)) == (first.fingerprint, 2)


async def test_ordered_certificate_outlives_its_service_for_a_month(acme, autojump_clock):
    await acme.route(HOST)
    await acme.wait_state(HOST)
    await acme.remove()
    await trio.sleep(29 * DAYS)
    await acme.route(HOST)
    await acme.wait_state(HOST)
    await acme.remove()
    await trio.sleep(31 * DAYS)
    assert (len(acme.ca.orders), dict(acme.view.certificates)) == (1, {})


async def test_corrected_settings_end_the_back_off(acme, autojump_clock):
    acme.ca.problems["log_in"] = AcmeProblem("the CA says: bad address", is_refusal=True)
    await acme.route(HOST)
    await trio.sleep(5 * HOURS)
    acme.ca.problems.clear()
    await acme.configure(email="ann@example.com")
    await acme.wait_state(HOST)


@pytest.mark.parametrize("tls", ["auto", "internal"])
async def test_early_renewal_gives_one_new_certificate_and_key(acme, autojump_clock, tls):
    await acme.route(HOST, tls=tls)
    await trio.sleep(60)
    row = acme.view.certificates[HOST]
    await acme.proposer.propose(put_command(acme.view, HOST, certificate_orders.renewed_early(row)))
    await trio.sleep(60)
    assert acme.served(HOST).key != row.served.key
    assert len(acme.ca.orders) == (2 if tls == "auto" else 0)


async def test_a_stalled_former_leader_does_not_finalize_the_order_that_it_placed_late(
    acme, autojump_clock, monkeypatch
):
    new_order = orderer.CertificateOrderer._new_order

    async def stall_once(*arguments):
        monkeypatch.setattr(orderer.CertificateOrderer, "_new_order", new_order)
        acme.elect(stop_previous=False)
        await trio.sleep(30)
        return await new_order(*arguments)

    monkeypatch.setattr(orderer.CertificateOrderer, "_new_order", stall_once)
    await acme.route(HOST)
    await trio.sleep(60)
    assert [order.status for order in acme.ca.orders] == ["valid", "pending"]


async def test_a_leader_without_ipv6_does_not_judge_an_ipv6_address(addresses):
    no_route = OSError(errno.ENETUNREACH, "Network is unreachable")
    trio.socket.set_custom_socket_factory(mock.Mock(socket=mock.Mock(side_effect=no_route)))
    addresses[HOST] = ["::1"]
    assert await orderer.misdirection(HOST, "thumbprint") == ""
    addresses[HOST] = ["127.0.0.1"]
    assert "does not answer the leader" in await orderer.misdirection(HOST, "thumbprint")


async def test_check_of_a_name_sends_nothing_to_a_link_local_address(addresses, monkeypatch):
    monkeypatch.setattr(trio, "open_tcp_stream", lambda *_: pytest.fail("it connects"))
    addresses[HOST] = ["169.254.0.7"]
    assert "no CA can reach" in await orderer.misdirection(HOST, "thumbprint")


async def test_proxies_answer_the_challenges_of_a_name_only_during_its_orders(acme, autojump_clock):
    def is_answered(host):
        return all(host not in proxy.certificates.settled for proxy in acme.proxies.values())

    acme.ca.validates = is_answered
    await acme.route(HOST)
    for count, pause in ((1, DAYS), (2, 60 * DAYS)):
        await trio.sleep(pause)
        assert (len(acme.ca.orders), acme.ca.issued()) == (count, {HOST: count})
        assert not is_answered(HOST)


async def test_a_rehearsal_never_calls_the_ca_and_serves_a_certificate_of_its_own(
    acme, autojump_clock
):
    await acme.proposer.propose(rehearse(acme.view))
    acme.elect()
    await acme.route(HOST)
    await trio.sleep(HOURS)
    assert acme.served(HOST).source == "internal"
    assert acme.is_delivered(HOST)
    assert "a rehearsal orders no certificates" in acme.status(HOST).message
