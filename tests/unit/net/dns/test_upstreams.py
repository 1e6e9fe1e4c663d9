"""Which upstream DNS servers are queried, and in which order."""

import contextlib
import random
from collections.abc import AsyncIterator
from pathlib import Path

import dns.message
import dns.rcode
import pytest
import trio
from swarmlet.net.dns import messages
from swarmlet.net.dns.upstreams import Upstreams, parse_nameservers

from tests.ports import free_port
from tests.unit.net.dns_lab import (
    FakeUpstream,
    Responder,
    addresses,
    fails,
    query,
    responds_with,
    silent,
)

HERE = "192.0.2.80"


@contextlib.asynccontextmanager
async def resolvers(
    *answers: Responder | None,
) -> AsyncIterator[tuple[Upstreams, list[FakeUpstream]]]:
    """Start an upstream server for each responder; None stands for a closed port."""
    port = free_port()
    async with trio.open_nursery() as nursery:
        servers = []
        for number, answer in enumerate(answers, start=1):
            servers.append(FakeUpstream(number, port, answer or silent))
            if answer is not None:
                await nursery.start(servers[-1].run)
        yield Upstreams(random.Random(2), port=port, resolv_conf=Path("/nonexistent")), servers
        nursery.cancel_scope.cancel()


async def ask(
    upstreams: Upstreams, servers: list[FakeUpstream], *, tcp: bool = False
) -> dns.message.Message | None:
    request = query("example.com.")
    wire = request.to_wire()
    parsed = messages.parse_query(wire)
    assert parsed is not None
    names = [server.address for server in servers]
    raw = await upstreams.query(wire, parsed.end, names, tcp=tcp)
    if not raw:
        return None
    answer = dns.message.from_wire(raw)
    assert answer.id == request.id
    return answer


@pytest.mark.parametrize("tcp", [False, True])
async def test_only_the_first_upstream_is_queried_if_it_answers(tcp):
    async with resolvers(responds_with(HERE), responds_with("192.0.2.1")) as (upstreams, servers):
        answer = await ask(upstreams, servers, tcp=tcp)
        assert answer is not None
        assert addresses(answer) == [HERE]
        assert servers[1].queries == []


@pytest.mark.parametrize("tcp", [False, True])
@pytest.mark.parametrize("first", [None, fails(), fails(dns.rcode.REFUSED), silent])
async def test_the_next_upstream_is_queried_if_the_first_fails_or_is_silent(
    first, tcp, monkeypatch
):
    if first is silent:
        monkeypatch.setattr("swarmlet.net.dns.upstreams.HEDGE_DELAY", 0.05)
    async with resolvers(first, responds_with(HERE)) as (upstreams, servers):
        answer = await ask(upstreams, servers, tcp=tcp)
        assert answer is not None
        assert addresses(answer) == [HERE]


async def test_nxdomain_is_final_and_not_retried_with_the_next_upstream():
    async with resolvers(fails(dns.rcode.NXDOMAIN), responds_with(HERE)) as (upstreams, servers):
        answer = await ask(upstreams, servers)
        assert answer is not None
        assert answer.rcode() == dns.rcode.NXDOMAIN
        assert servers[1].queries == []


async def test_if_all_upstreams_fail_each_is_queried_once_and_the_last_error_is_returned():
    async with resolvers(fails(), fails(dns.rcode.REFUSED)) as (upstreams, servers):
        answer = await ask(upstreams, servers)
        assert answer is not None
        assert answer.rcode() == dns.rcode.REFUSED
        assert [len(server.queries) for server in servers] == [1, 1]


async def test_a_lost_packet_is_sent_again(monkeypatch):
    monkeypatch.setattr("swarmlet.net.dns.upstreams.HEDGE_DELAY", 0.05)
    async with resolvers(silent) as (upstreams, servers):

        def second_time(wire: bytes) -> list[bytes]:
            return responds_with(HERE)(wire) if len(servers[0].queries) > 1 else []

        servers[0].answer = second_time
        answer = await ask(upstreams, servers)
        assert answer is not None
        assert addresses(answer) == [HERE]


async def test_forged_responses_are_ignored():
    def forged(wire: bytes) -> list[bytes]:
        wrong_id = bytes([wire[0] ^ 1]) + responds_with("192.0.2.66")(wire)[0][1:]
        other = dns.message.make_query("example.org.", "A", id=int.from_bytes(wire[:2], "big"))
        return [
            b"",
            b"x",
            wire,
            wrong_id,
            *responds_with("192.0.2.67")(other.to_wire()),
            *responds_with(HERE)(wire),
        ]

    async with resolvers(forged) as (upstreams, servers):
        answer = await ask(upstreams, servers)
        assert answer is not None
        assert addresses(answer) == [HERE]


async def test_forwarded_queries_get_a_random_id():
    async with resolvers(responds_with(HERE)) as (upstreams, servers):
        for _ in range(8):
            await ask(upstreams, servers)
        assert len({wire[:2] for wire in servers[0].queries}) > 1


async def test_there_is_no_response_without_upstream_servers():
    async with resolvers() as (upstreams, servers):
        assert await ask(upstreams, servers) is None


async def test_a_slow_upstream_is_tried_last_for_a_while(autojump_clock, monkeypatch):
    upstreams = Upstreams(random.Random(1), resolv_conf=Path("/nonexistent"))
    both = ["192.0.2.1", "192.0.2.2"]

    async def by_udp(self: object, server: str) -> bytes:
        if server == both[0]:
            await trio.sleep_forever()
        return b"xx\x80\x00"

    monkeypatch.setattr("swarmlet.net.dns.upstreams._HedgedQuery._query_udp", by_udp)
    assert upstreams.choose(both, ()) == both
    assert await upstreams.query(b"abcd", 4, both, tcp=False) == b"ab\x80\x00"
    assert upstreams.choose(both, ()) == both[::-1]
    await trio.sleep(20)
    assert upstreams.choose(both, ()) == both


# --- which --------------------------------------------------------------------------------------


def test_resolv_conf_is_read_as_the_c_library_does():
    text = """
# nameserver 192.0.2.9
search example.com
nameserver 192.0.2.1
nameserver\t2001:db8::53  # tail
nameserver nonsense
nameserver
options ndots:2
nameserver 127.0.0.53
nameserver 192.0.2.4
"""
    assert parse_nameservers(text) == ("192.0.2.1", "2001:db8::53", "127.0.0.53")
    assert parse_nameservers("") == ("127.0.0.1",)


async def test_changed_resolv_conf_is_read_again(tmp_path, autojump_clock):
    conf = tmp_path / "resolv.conf"
    upstreams = Upstreams(random.Random(1), resolv_conf=conf)
    assert upstreams.choose((), ()) == ["127.0.0.1"]
    for address in ("192.0.2.1", "192.0.2.222"):
        conf.write_text(f"nameserver {address}\n")
        await trio.sleep(2)
        assert upstreams.choose((), ()) == [address]
    conf.unlink()  # the last known servers stay while the file is being replaced
    await trio.sleep(2)
    assert upstreams.choose((), ()) == ["192.0.2.222"]


async def test_a_tasks_name_servers_replace_those_of_the_host(tmp_path):
    conf = tmp_path / "resolv.conf"
    conf.write_text("nameserver 192.0.2.1\n")
    upstreams = Upstreams(random.Random(1), resolv_conf=conf)
    assert upstreams.choose(("192.0.2.7", "192.0.2.8"), ()) == ["192.0.2.7", "192.0.2.8"]


@pytest.mark.parametrize(
    "named", ["127.0.0.1", "127.9.9.9", "::1", "::ffff:127.0.0.1", "0.0.0.0", "10.0.1.1", "junk"]
)
async def test_a_tasks_loopback_name_servers_and_our_own_addresses_are_skipped(named, tmp_path):
    conf = tmp_path / "resolv.conf"
    conf.write_text("nameserver 192.0.2.1\nnameserver 10.0.1.1\n")
    upstreams = Upstreams(random.Random(1), resolv_conf=conf)
    assert upstreams.choose((named,), ("10.0.1.1",)) == ["192.0.2.1"]


async def test_a_loopback_name_server_of_the_host_is_used(tmp_path):
    """Such as systemd-resolved or dnsmasq."""
    conf = tmp_path / "resolv.conf"
    conf.write_text("nameserver 127.0.0.53\n")
    upstreams = Upstreams(random.Random(1), resolv_conf=conf)
    assert upstreams.choose((), ("10.0.1.1",)) == ["127.0.0.53"]
