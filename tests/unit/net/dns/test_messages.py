"""Parsing and encoding of DNS queries and responses."""

import random

import dns.flags
import dns.message
import dns.rcode
import pytest
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.net.dns import messages
from swarmlet.net.dns.messages import TCP_LARGEST, UDP_LARGE, UDP_SMALL, DnsQuery
from swarmlet.net.plan.dns_names import DnsAnswer, DnsAnswerKind

RNG = random.Random(1)


def question(
    name: str = "web.", rtype: str = "A", *, payload: int | None = None, version: int = 0
) -> tuple[bytes, DnsQuery]:
    """Build and parse a query; with EDNS if it has a ``payload`` size."""
    message = dns.message.make_query(name, rtype)
    if payload is not None:
        message.use_edns(version, payload=payload)
    wire = message.to_wire()
    query = messages.parse_query(wire)
    assert query is not None
    return wire, query


def answered(
    answer: DnsAnswer,
    *,
    name: str = "web.",
    rtype: str = "A",
    limit: int = TCP_LARGEST,
    payload: int | None = None,
) -> tuple[dns.message.Message, bytes]:
    wire, query = question(name, rtype, payload=payload)
    raw = messages.response_template(query, answer, limit).render(wire[:2], RNG)
    message = dns.message.from_wire(raw)
    assert message.id == int.from_bytes(wire[:2], "big")
    return message, raw


def many(count: int) -> DnsAnswer:
    hosts = tuple(f"10.0.{n >> 8}.{n & 255}" for n in range(count))
    return DnsAnswer(DnsAnswerKind.ADDRESSES, hosts, ttl=2)


def addresses(message: dns.message.Message) -> list[str]:
    return [item.to_text() for rrset in message.answer for item in rrset]


@given(st.binary(max_size=600))
def test_parsing_random_bytes_as_a_query_never_raises(wire):
    messages.parse_query(wire)


@given(st.data())
def test_a_damaged_query_is_dropped_or_can_be_answered(data):
    wire = bytearray(dns.message.make_query("tasks.web.", "A", use_edns=0).to_wire())
    for _ in range(data.draw(st.integers(1, 6))):
        wire[data.draw(st.integers(0, len(wire) - 1))] = data.draw(st.integers(0, 255))
    cut = bytes(wire[: data.draw(st.integers(0, len(wire)))] + data.draw(st.binary(max_size=20)))
    query = messages.parse_query(cut)
    if query is None:
        return
    if query.refusal:
        messages.error_response(query, query.refusal)
    else:
        messages.response_template(query, many(3), query.udp_size).render(b"ab", RNG)


def test_a_response_is_not_parsed_as_a_query():
    """Otherwise two servers could answer each other for ever."""
    wire, query = question()
    assert messages.parse_query(messages.error_response(query, dns.rcode.REFUSED)) is None
    assert messages.parse_query(wire[:2] + bytes([wire[2] | 0x80]) + wire[3:]) is None


def test_a_response_keeps_the_case_of_the_queried_name():
    """Some clients check it to detect forged responses."""
    message, _ = answered(many(1), name="wEb.FroNT.")
    assert message.question[0].name.to_text() == "wEb.FroNT."
    assert message.answer[0].name.to_text() == "wEb.FroNT."


def test_own_answers_are_authoritative_and_recursion_is_available():
    message, _ = answered(many(1))
    assert message.flags & (dns.flags.QR | dns.flags.AA | dns.flags.RA | dns.flags.RD) == (
        dns.flags.QR | dns.flags.AA | dns.flags.RA | dns.flags.RD
    )
    assert message.answer[0].ttl == 2


@pytest.mark.parametrize(
    ("kind", "rcode"),
    [
        (DnsAnswerKind.EMPTY, dns.rcode.NOERROR),
        (DnsAnswerKind.ABSENT, dns.rcode.NXDOMAIN),
        (DnsAnswerKind.CLOSED, dns.rcode.SERVFAIL),
    ],
)
def test_each_kind_of_empty_answer_has_its_response_code(kind, rcode):
    message, _ = answered(DnsAnswer(kind))
    assert (message.rcode(), message.answer, message.authority) == (rcode, [], [])


def test_a_ptr_record_has_an_absolute_name():
    answer = DnsAnswer(DnsAnswerKind.POINTER, name="web.1.abc.shop_front", ttl=5)
    message, _ = answered(answer, name="9.1.0.10.in-addr.arpa.", rtype="PTR")
    assert addresses(message) == ["web.1.abc.shop_front."]


def test_a_ptr_answer_with_an_invalid_name_is_empty():
    message, _ = answered(DnsAnswer(DnsAnswerKind.POINTER, name=f"web.{'x' * 64}"), rtype="PTR")
    assert message.answer == []


@given(
    st.integers(0, 400),
    st.one_of(st.none(), st.integers(0, 5_000)),
    st.sampled_from(["web.", f"{'a' * 63}.{'b' * 63}.{'c' * 63}.{'d' * 59}."]),
)
def test_a_response_fits_the_size_limit_and_is_marked_if_truncated(count, payload, name):
    _, query = question(name, payload=payload)
    limit = query.udp_size
    message, raw = answered(many(count), name=name, limit=limit, payload=payload)
    returned = addresses(message)
    assert len(raw) <= limit <= UDP_LARGE
    assert set(returned) <= set(many(count).addresses)
    assert bool(message.flags & dns.flags.TC) == (len(returned) < count)
    assert len(returned) >= min(count, 14)
    assert (message.edns == 0) == (payload is not None)


def test_the_udp_size_of_a_client_is_clamped():
    assert question()[1].udp_size == UDP_SMALL
    assert question(payload=100)[1].udp_size == UDP_SMALL
    assert question(payload=1_000)[1].udp_size == 1_000
    assert question(payload=4_096)[1].udp_size == UDP_LARGE


def test_addresses_are_shuffled_in_each_response():
    wire, query = question()
    template = messages.response_template(query, many(5), TCP_LARGEST)
    rng = random.Random(3)
    orders = {
        tuple(addresses(dns.message.from_wire(template.render(wire[:2], rng)))) for _ in range(50)
    }
    assert len(orders) > 10


def test_every_address_appears_in_some_truncated_response():
    wire, query = question()
    template = messages.response_template(query, many(200), UDP_SMALL)
    rng = random.Random(3)
    seen = {
        a
        for _ in range(200)
        for a in addresses(dns.message.from_wire(template.render(wire[:2], rng)))
    }
    assert len(seen) == 200


@pytest.mark.parametrize("rtype", ["AXFR", "IXFR"])
def test_zone_transfers_are_refused(rtype):
    assert question("web.", rtype)[1].refusal == dns.rcode.REFUSED


def test_other_opcodes_get_notimp():
    message = dns.message.make_query("web.", "A")
    message.set_opcode(dns.opcode.NOTIFY)
    query = messages.parse_query(message.to_wire())
    assert query is not None
    assert query.refusal == dns.rcode.NOTIMP


def test_an_unknown_edns_version_gets_badvers():
    query = question("web.", payload=512, version=1)[1]
    assert query.refusal == dns.rcode.BADVERS
    assert dns.message.from_wire(messages.error_response(query, query.refusal)).rcode() == 16


# --- answers of others --------------------------------------------------------------------------


def reply(wire: bytes, rcode: int = dns.rcode.NOERROR) -> bytes:
    message = dns.message.make_response(dns.message.from_wire(wire))
    message.set_rcode(dns.rcode.Rcode(rcode))
    return message.to_wire()


def test_an_upstream_response_must_match_the_id_and_the_question():
    wire, query = question("example.com.")
    other = dns.message.make_query("example.org.", "A", id=int.from_bytes(wire[:2], "big"))
    assert messages.is_response_to(wire, query.end, reply(wire))
    assert messages.is_response_to(wire, query.end, reply(wire).replace(b"example", b"exAMple"))
    assert not messages.is_response_to(wire, query.end, reply(other.to_wire()))
    assert not messages.is_response_to(wire, query.end, bytes([wire[0] ^ 1]) + reply(wire)[1:])
    assert not messages.is_response_to(wire, query.end, wire)
    assert not messages.is_response_to(wire, query.end, b"")


def test_only_an_error_response_may_omit_the_question():
    wire, query = question("example.com.")
    bare = dns.message.Message(id=int.from_bytes(wire[:2], "big"))
    bare.flags = dns.flags.QR
    assert not messages.is_response_to(wire, query.end, bare.to_wire())
    bare.set_rcode(dns.rcode.REFUSED)
    assert messages.is_response_to(wire, query.end, bare.to_wire())


@given(st.binary(max_size=60))
def test_checking_random_bytes_as_a_response_never_raises(wire):
    request, query = question("example.com.")
    messages.is_response_to(request, query.end, wire)
