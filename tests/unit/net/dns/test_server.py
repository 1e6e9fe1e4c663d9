"""The DNS server on real loopback sockets: UDP, TCP, unknown clients, garbage and limits."""

import contextlib
import random
import socket
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import dns.flags
import dns.message
import dns.rcode
import pytest
import trio
from msgspec.structs import replace
from swarmlet.net.dns import server, upstreams
from swarmlet.net.dns.server import DnsServer
from swarmlet.net.dns.upstreams import Upstreams

from tests.ports import free_port
from tests.unit.net import dns_lab
from tests.unit.net.dns_lab import (
    CLIENT,
    GATEWAY,
    STRANGER,
    VIP,
    FakeUpstream,
    addresses,
    ask_tcp,
    ask_udp,
    query,
    records,
    responds_with,
    silent,
    table,
    upstream_address,
)
from tests.waiting import PATIENCE, eventually, eventually_async

#: The upstream server's answer for all other names.
ELSEWHERE = "192.0.2.80"


class Lab:
    """A DNS server, and the upstream server in its resolv.conf."""

    def __init__(
        self, server: DnsServer, port: int, host: FakeUpstream, nursery: trio.Nursery
    ) -> None:
        self.server, self.port, self.host, self.nursery = server, port, host, nursery


@contextlib.asynccontextmanager
async def lab_in(directory: Path) -> AsyncIterator[Lab]:
    port, upstream_port = free_port(), free_port()
    conf = directory / "resolv.conf"
    conf.write_text(f"nameserver {upstream_address(1)}\n")
    rng = random.Random(5)
    server = DnsServer(Upstreams(rng, port=upstream_port, resolv_conf=conf), rng)
    server.set_table(table(port))
    async with trio.open_nursery() as nursery:
        host = FakeUpstream(1, upstream_port, responds_with(ELSEWHERE))
        await nursery.start(host.run)
        await nursery.start(server.run)
        yield Lab(server, port, host, nursery)
        nursery.cancel_scope.cancel()


@pytest.fixture
async def lab(tmp_path):
    async with lab_in(tmp_path) as fixture:
        yield fixture


# --- ours ---------------------------------------------------------------------------------------


async def test_service_is_answered_over_udp_and_tcp(lab):
    assert addresses(await ask_udp(query("web."), lab.port)) == [VIP]
    assert addresses(await ask_tcp(query("WEB."), lab.port)) == [VIP]
    assert lab.host.queries == []


async def test_a_repeated_query_is_answered_from_the_cache(lab):
    for _ in range(3):
        assert addresses(await ask_udp(query("web."), lab.port)) == [VIP]


async def test_an_aaaa_query_for_a_known_name_gets_an_empty_answer(lab):
    answer = await ask_udp(query("web.", "AAAA"), lab.port)
    assert (answer.rcode(), answer.answer) == (dns.rcode.NOERROR, [])
    assert lab.host.queries == []


async def test_reverse_lookup_of_the_virtual_address(lab):
    name = ".".join(reversed(VIP.split("."))) + ".in-addr.arpa."
    assert addresses(await ask_udp(query(name, "PTR"), lab.port)) == ["web.front."]


async def test_a_large_answer_is_truncated_over_udp_and_complete_over_tcp(lab):
    lab.server.set_table(table(lab.port, tables=records(backends=100)))
    cut = await ask_udp(query("tasks.web."), lab.port)
    assert cut.flags & dns.flags.TC
    assert 0 < len(addresses(cut)) < 100
    more = await ask_udp(query("tasks.web.", use_edns=0, payload=4_096), lab.port)
    assert len(addresses(cut)) < len(addresses(more)) < 100
    whole = await ask_tcp(query("tasks.web."), lab.port)
    assert not whole.flags & dns.flags.TC
    assert len(addresses(whole)) == 100


async def test_a_new_dns_table_applies_to_the_next_query(lab):
    assert len(addresses(await ask_udp(query("tasks.web."), lab.port))) == 2
    lab.server.set_table(table(lab.port, tables=records(backends=3)))
    assert len(addresses(await ask_udp(query("tasks.web."), lab.port))) == 3


async def test_a_client_outside_our_networks_is_refused_and_not_forwarded(lab):
    for name in ("web.", "example.com."):
        assert (await ask_udp(query(name), lab.port, by=STRANGER)).rcode() == dns.rcode.REFUSED
    assert lab.host.queries == []


async def test_queries_of_other_classes_from_internal_networks_are_not_forwarded(lab):
    question = query("web.", "TXT", rdclass="CH")
    assert addresses(await ask_udp(question, lab.port)) == [ELSEWHERE]
    tables = records()
    networks = {key: replace(network, internal=True) for key, network in tables.networks.items()}
    lab.server.set_table(table(lab.port, tables=replace(tables, networks=networks)))
    assert len(lab.host.queries) == 1
    for ask in (ask_udp, ask_tcp):
        assert (await ask(question, lab.port)).rcode() == dns.rcode.REFUSED
    assert addresses(await ask_udp(query("web."), lab.port)) == [VIP]
    assert len(lab.host.queries) == 1


async def test_one_tcp_connection_carries_many_queries(lab):
    async with await dns_lab.connect_tcp(lab.port) as stream:
        assert addresses(await dns_lab.ask_stream(stream, query("web."))) == [VIP]
        assert addresses(await dns_lab.ask_stream(stream, query("a.example."))) == [ELSEWHERE]
        assert addresses(await dns_lab.ask_stream(stream, query("web."))) == [VIP]


# --- addresses ----------------------------------------------------------------------------------


async def answers(lab: Lab, address: str, *, tcp: bool = False) -> bool:
    """Whether the server answers at this address."""
    try:
        answer = await (ask_tcp if tcp else ask_udp)(query("web."), lab.port, to=address)
    except OSError:
        return False
    return addresses(answer) == [VIP]


async def refuses(lab: Lab, address: str) -> bool:
    return not await answers(lab, address)


async def test_the_dns_server_listens_on_the_addresses_of_its_latest_table(lab):
    second = GATEWAY.replace(".1.1", ".1.2")
    lab.server.set_table(table(lab.port, listen=(GATEWAY, second)))
    await eventually_async(partial(answers, lab, second))
    lab.server.set_table(table(lab.port, listen=(second,)))
    await eventually_async(partial(refuses, lab, GATEWAY))
    assert await answers(lab, second)


async def test_an_address_in_use_is_bound_once_it_becomes_free(lab, monkeypatch):
    monkeypatch.setattr(server, "BIND_RETRY", 0.01)
    busy = GATEWAY.replace(".1.1", ".1.3")
    with socket.socket(type=socket.SOCK_DGRAM) as other:
        other.bind((busy, lab.port))
        lab.server.set_table(table(lab.port, listen=(GATEWAY, busy)))
        # Its TCP port is free, and other addresses are unaffected.
        await eventually_async(partial(answers, lab, busy, tcp=True))
        assert await answers(lab, GATEWAY)
    await eventually_async(partial(answers, lab, busy))


@pytest.mark.parametrize("kind", [socket.SOCK_DGRAM, socket.SOCK_STREAM])
def test_an_address_can_be_bound_before_the_node_has_it(kind):
    """The bridge comes with the first task of its network, and goes when somebody removes it."""
    with server._open(("203.0.113.1", free_port()), kind) as sock:
        assert sock.getsockname()[0] == "203.0.113.1"


async def test_a_successor_can_listen_on_the_same_address_as_the_running_server(lab, tmp_path):
    rng = random.Random(6)
    successor = DnsServer(Upstreams(rng, resolv_conf=tmp_path / "none"), rng)
    successor.set_table(table(lab.port))
    async with trio.open_nursery() as nursery:
        await nursery.start(successor.run)
        await lab.server.drain()
        for _ in range(20):
            assert addresses(await ask_udp(query("web."), lab.port)) == [VIP]
        nursery.cancel_scope.cancel()


# --- garbage ------------------------------------------------------------------------------------


async def test_garbage_gets_no_answer_and_does_no_harm(lab):
    rng = random.Random(9)
    good = query("tasks.web.", use_edns=0).to_wire()
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind((CLIENT, 0))
        sock.setblocking(False)
        for number in range(500):
            wire = bytearray(rng.randbytes(rng.randrange(80)) if number % 2 else good)
            for _ in range(rng.randrange(4)):
                if wire:
                    wire[rng.randrange(len(wire))] = rng.randrange(256)
            with contextlib.suppress(BlockingIOError):
                sock.sendto(wire[: rng.randrange(len(wire) + 1)], (GATEWAY, lab.port))
            await trio.lowlevel.checkpoint()
    assert addresses(await ask_udp(query("web."), lab.port)) == [VIP]


async def test_datagrams_that_are_not_queries_get_no_response(lab):
    """So the first response is the one to the valid query, which is sent last."""
    request = query("web.")
    answer = dns.message.make_response(request).to_wire()
    with trio.socket.socket(type=socket.SOCK_DGRAM) as sock:
        await sock.bind((CLIENT, 0))
        await sock.connect((GATEWAY, lab.port))
        for wire in (b"", b"x", bytes(12)[:11], answer, bytes(5_000), request.to_wire()):
            await sock.send(wire)
        with trio.fail_after(PATIENCE):
            first = dns.message.from_wire(await sock.recv(4_096))
    assert first.id == request.id
    assert addresses(first) == [VIP]


@pytest.mark.parametrize(
    "sent",
    [b"\xff\xff" + bytes(50), b"\0\x05abc", b"\0\0", b"\0\x03abc"],
    ids=["too long", "cut off", "empty", "no question"],
)
async def test_connection_with_garbage_is_closed(lab, sent):
    async with await dns_lab.connect_tcp(lab.port) as stream:
        with trio.fail_after(PATIENCE), contextlib.suppress(trio.BrokenResourceError):
            await stream.send_all(sent)
            await stream.send_eof()
            assert await stream.receive_some() == b""
    assert addresses(await ask_tcp(query("web."), lab.port)) == [VIP]


async def test_an_internal_error_affects_only_one_query(lab, monkeypatch):
    def broken(_wire: bytes) -> None:
        raise ZeroDivisionError

    with monkeypatch.context() as patch:
        patch.setattr("swarmlet.net.dns.messages.parse_query", broken)
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.bind((CLIENT, 0))
            sock.sendto(query("web.").to_wire(), (GATEWAY, lab.port))
        with contextlib.suppress(EOFError, trio.BrokenResourceError):
            await ask_tcp(query("web."), lab.port)
    assert addresses(await ask_udp(query("web."), lab.port)) == [VIP]


# --- bounds -------------------------------------------------------------------------------------


async def test_forwarded_queries_are_limited_per_client(lab, monkeypatch):
    # On a busy machine, the first queries would be repeated or end before the last is sent.
    monkeypatch.setattr(upstreams, "HEDGE_DELAY", PATIENCE)
    monkeypatch.setattr(upstreams, "ANSWER_WITHIN", PATIENCE)
    lab.host.answer = silent
    limit = server.MAX_FORWARDED_PER_CLIENT
    async with trio.open_nursery() as nursery:
        for _ in range(limit):
            nursery.start_soon(ask_udp, query("slow.example."), lab.port)
        await eventually(lambda: len(lab.host.queries) >= limit)
        refused = await ask_udp(query("more.example."), lab.port)
        assert refused.rcode() == dns.rcode.SERVFAIL
        assert not any(b"more" in wire for wire in lab.host.queries)
        assert addresses(await ask_udp(query("web."), lab.port)) == [VIP]
        lab.host.answer = responds_with(ELSEWHERE)
        other = CLIENT.replace(".1.11", ".1.12")
        answer = await ask_udp(query("more.example."), lab.port, by=other)
        assert addresses(answer) == [ELSEWHERE]
        nursery.cancel_scope.cancel()


async def test_tcp_connections_are_limited_per_client(lab, monkeypatch):
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(server.MAX_CONNECTIONS_PER_CLIENT):
            stream = await stack.enter_async_context(await dns_lab.connect_tcp(lab.port))
            assert addresses(await dns_lab.ask_stream(stream, query("web."))) == [VIP]
        with pytest.raises((EOFError, trio.BrokenResourceError)):
            await ask_tcp(query("web."), lab.port)
        other = CLIENT.replace(".1.11", ".1.12")
        assert addresses(await ask_tcp(query("web."), lab.port, by=other)) == [VIP]


async def test_silent_connection_is_closed(lab, monkeypatch):
    monkeypatch.setattr(server, "IDLE_TIMEOUT", 0.01)
    async with await dns_lab.connect_tcp(lab.port) as stream:
        await stream.send_all(b"\0")
        with trio.fail_after(PATIENCE):
            assert await stream.receive_some() == b""


# --- others' ------------------------------------------------------------------------------------


async def test_other_names_are_forwarded_and_the_response_is_relayed_unchanged(lab):
    request = query("wWw.example.com.", use_edns=0, payload=1_400, want_dnssec=True)
    answer = await ask_udp(request, lab.port)
    assert answer.to_wire()[2:] == responds_with(ELSEWHERE)(request.to_wire())[0][2:]
    assert lab.host.queries[-1][2:] == request.to_wire()[2:]


async def test_a_tcp_query_is_forwarded_over_tcp(lab):
    assert addresses(await ask_tcp(query("example.com."), lab.port)) == [ELSEWHERE]
    assert lab.host.by_tcp == 1


async def test_a_truncated_upstream_response_is_relayed_so_that_the_client_retries_over_tcp(lab):
    complete = responds_with(ELSEWHERE)

    def cut(wire: bytes) -> list[bytes]:
        reply = dns.message.make_response(dns.message.from_wire(wire))
        reply.flags |= dns.flags.TC
        return [reply.to_wire()]

    lab.host.answer = cut
    assert (await ask_udp(query("example.com."), lab.port)).flags & dns.flags.TC
    lab.host.answer = complete
    assert addresses(await ask_tcp(query("example.com."), lab.port)) == [ELSEWHERE]


async def test_silent_upstream_servers_cause_servfail(lab, monkeypatch):
    monkeypatch.setattr("swarmlet.net.dns.upstreams.ANSWER_WITHIN", 0.05)
    lab.host.answer = silent
    assert (await ask_udp(query("example.com."), lab.port)).rcode() == dns.rcode.SERVFAIL
    assert (await ask_tcp(query("example.com."), lab.port)).rcode() == dns.rcode.SERVFAIL


async def test_a_task_with_custom_name_servers_is_forwarded_to_them(lab, monkeypatch):
    own = FakeUpstream(2, lab.host.port, responds_with("192.0.2.99"))
    await lab.nursery.start(own.run)
    # A service's loopback servers are normally skipped (test_upstreams).
    monkeypatch.setattr("swarmlet.net.dns.upstreams._is_loopback", lambda _address: False)
    lab.server.set_table(table(lab.port, nameservers={"t1": (own.address,)}))
    assert addresses(await ask_udp(query("example.com."), lab.port)) == ["192.0.2.99"]
    other = CLIENT.replace(".1.11", ".1.12")
    assert addresses(await ask_udp(query("example.com."), lab.port, by=other)) == [ELSEWHERE]


async def test_draining_waits_for_a_pending_forwarded_query(lab, monkeypatch):
    monkeypatch.setattr(server, "DRAIN_TIMEOUT", PATIENCE)
    lab.host.answer = silent
    responses: list[dns.message.Message] = []

    async def ask() -> None:
        responses.append(await ask_udp(query("late.example."), lab.port))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        await eventually(lambda: lab.host.queries)
        lab.host.answer = responds_with(ELSEWHERE)  # the next try is answered
        await lab.server.drain()
        assert len(lab.host.queries) == 2
    assert addresses(responses[0]) == [ELSEWHERE]
