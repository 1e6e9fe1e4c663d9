"""The relay's real process, on loopback. Servers at its target address stand in for tasks."""

import contextlib
import os
import resource
import selectors
import signal
import socket
from ipaddress import IPv6Address
from pathlib import Path

import pytest
import trio
import trio.testing
from swarmlet.model.forwarding import ForwardingTables, PublishedPort, ServiceRecord
from swarmlet.model.publish_addresses import RELAY_TARGET
from swarmlet.net.detached import files
from swarmlet.net.plan.relay import RelayPort, source_address
from swarmlet.net.relay import listeners, supervisor, udp
from swarmlet.net.relay.listeners import RelayListener
from swarmlet.net.relay.server import RelayServer
from swarmlet.net.relay.supervisor import RelaySupervisor

from tests.needs import needs
from tests.small_disk import small_disk
from tests.waiting import PATIENCE, eventually, eventually_async


def has_loopback() -> bool:
    with contextlib.suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return True
    return False


pytestmark = [pytest.mark.real, pytest.mark.skipif(not has_loopback(), reason="needs IPv6")]


def tables(*ports: int, address: str = "::1") -> ForwardingTables:
    published = tuple(PublishedPort(kind, port, 80) for port in ports for kind in ("tcp", "udp"))
    service = ServiceRecord(id="web", name="web", ports=published, ipv6_address=address)
    return ForwardingTables(me=1, services={"web": service})


@pytest.fixture
def task():
    """The TCP listener and the UDP socket of a task, at one port."""
    with socket.create_server((RELAY_TARGET, 0)) as tcp, socket.socket(type=socket.SOCK_DGRAM) as u:
        u.bind(tcp.getsockname())
        for sock in (tcp, u):
            sock.settimeout(PATIENCE)
        yield tcp, u


@pytest.fixture
def port(task):
    return task[0].getsockname()[1]


@pytest.fixture
def directory(tmp_path):
    """A relay directory whose path is too long for a socket address. Kills the relay afterwards."""
    path = tmp_path / ("long" * 30)
    yield path
    if record := files.read_record(path / "relay.json"):
        os.kill(record.pid, signal.SIGKILL)
    (path / "relay.table").unlink(missing_ok=True)


@contextlib.asynccontextmanager
async def daemon(directory: Path, records: ForwardingTables, version: str = "1"):
    relay = RelaySupervisor(directory, version=version)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(relay.run)
        await trio.testing.wait_all_tasks_blocked()
        await apply(relay, records)
        yield relay
        nursery.cancel_scope.cancel()


async def apply(relay: RelaySupervisor, records: ForwardingTables) -> None:
    relay.set_tables(records)
    await relay.wait_applied()
    await eventually_async(lambda: is_healthy(relay))


async def is_healthy(relay: RelaySupervisor) -> bool:
    return not await relay.problem()


@contextlib.contextmanager
def connection(task):
    """Both ends of a connection through the relay."""
    address = ("::1", task[0].getsockname()[1])
    with socket.create_connection(address, PATIENCE) as client, task[0].accept()[0] as server:
        server.settimeout(PATIENCE)
        yield client, server


def udp_client(port: int) -> socket.socket:
    client = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    client.settimeout(PATIENCE)
    client.connect(("::1", port))
    return client


def exchange(client: socket.socket, server: socket.socket, data: bytes = b"ping"):
    """Send a datagram there and back; returns the address that the server saw."""
    client.send(data)
    received, source = server.recvfrom(65_535)
    server.sendto(received, source)
    assert client.recv(65_535) == data
    return source


@needs("root")
async def test_tcp_half_closes_and_resets_are_relayed_in_both_directions(directory, task, port):
    async with daemon(directory, tables(port)):
        for first in (0, 1):
            with connection(task) as ends:
                ends[first].sendall(b"question")
                ends[first].shutdown(socket.SHUT_WR)
                assert (ends[1 - first].recv(99), ends[1 - first].recv(99)) == (b"question", b"")
                ends[1 - first].sendall(b"answer")
                ends[1 - first].close()
                assert (ends[first].recv(99), ends[first].recv(99)) == (b"answer", b"")
        with connection(task) as (client, server):
            client.sendall(b"unread")
            server.recv(1)
            server.close()
            with pytest.raises(ConnectionResetError):
                client.recv(1)
        task[0].close()
        with pytest.raises(ConnectionResetError), socket.create_connection(("::1", port)) as client:
            client.recv(1)


@needs("root")
async def test_a_slow_reader_stops_its_writer_and_loses_nothing(directory, task, port):
    data = os.urandom(48 << 20)
    async with daemon(directory, tables(port)):
        with connection(task) as (client, server):
            server.settimeout(0.3)
            sent, received = 0, bytearray()
            with contextlib.suppress(TimeoutError):
                while sent < len(data):
                    sent += server.send(data[sent : sent + (1 << 20)])
            assert sent < len(data)
            while len(received) < sent:
                received += client.recv(1 << 20)
            assert received == data[:sent]


@needs("root")
async def test_relayed_clients_survive_a_daemon_restart_and_an_upgrade(directory, task, port):
    async with daemon(directory, tables(port)) as relay:
        first = files.read_record(relay.record)
    with connection(task) as (client, server), udp_client(port) as udp_socket:
        source = exchange(udp_socket, task[1], b"")
        async with daemon(directory, tables(port)):
            assert files.read_record(relay.record) == first
        async with daemon(directory, tables(port), version="2") as relay:
            assert files.read_record(relay.record).pid != first.pid
            assert await relay.problems() == ()
            assert exchange(udp_socket, task[1], bytes(60_000)) == source
            client.sendall(b"old")
            assert server.recv(9) == b"old"
            with connection(task) as (_, newer):
                assert newer.getpeername()[0] == source_address("::1")
    await eventually(lambda: not Path(f"/proc/{first.pid}/fd/0").exists())


@needs("root")
async def test_the_relay_follows_changes_and_upgrades_on_a_read_only_disk(directory, task, port):
    with small_disk(directory) as disk:
        async with daemon(directory, tables(port)) as relay:
            assert await relay.problems() == ()
        disk.fail("read-only")
        async with daemon(directory, tables(port), version="2") as relay:
            try:
                with connection(task):
                    assert await relay.problems() == ()
                with socket.create_server(("::1", 0), family=socket.AF_INET6) as taken:
                    await apply(relay, tables(other := taken.getsockname()[1]))
                    assert any(f"[::1]:{other}/tcp" in text for text in await relay.problems())
            finally:
                record = files.read_record(relay.record)
                await apply(relay, tables())
        assert not await trio.Path(f"/proc/{record.pid}/fd/0").exists()


@needs("root")
async def test_a_killed_relay_resets_its_clients_and_is_replaced(directory, task, port):
    async with daemon(directory, tables(port)) as relay:
        with connection(task) as (client, _):
            os.kill(files.read_record(relay.record).pid, signal.SIGKILL)
            with pytest.raises(ConnectionResetError):
                client.recv(1)
        await eventually_async(lambda: is_healthy(relay))
        with connection(task):
            pass


@needs("root")
async def test_the_relay_reports_a_port_used_by_another_program_and_does_not_take_it_later(
    directory, task, port
):
    other = socket.create_server(("::1", port), family=socket.AF_INET6, reuse_port=True)
    async with daemon(directory, tables(port)) as relay:
        with other:
            assert await relay.problems() == (
                f"IPv6 clients are not served at [::1]:{port}/tcp: another program listens there",
            )
        (problem,) = await relay.problems()
        assert "left to another program" in problem
        socket.create_server(("::1", port), family=socket.AF_INET6).close()


@needs("root")
async def test_the_relay_runs_only_with_a_published_port_and_an_ipv6_address(directory, port):
    async with daemon(directory, tables()) as relay:
        await apply(relay, tables(port, address="2001:db8::1"))
        assert not directory.exists()
        await apply(relay, tables(port))
        assert files.read_record(relay.record)
        await apply(relay, tables())
        assert list(directory.iterdir()) == []


@pytest.mark.parametrize(
    ("own", "at", "expected"),
    [
        ("fe80::1", "::", False),
        ("fd00::1", "::", True),
        ("fe80::1", "::1", True),
        ("fd00::1", "fd00::2", False),
    ],
)
def test_the_relay_runs_for_ipv6_loopback_only_if_a_port_is_published_there(
    monkeypatch, own, at, expected
):
    monkeypatch.setattr(supervisor, "own_ipv6_addresses", lambda: map(IPv6Address, ("::1", own)))
    assert supervisor.has_clients_address([RelayPort("tcp", 80, at)]) is expected


@pytest.mark.parametrize(
    ("allowed", "admitted"),
    [
        (None, ["::1", "2001:db8::7", "fd00::7"]),
        (("2001:db8::/32",), ["::1", "2001:db8::7"]),
        ((), ["::1"]),
    ],
)
def test_only_allowed_clients_and_the_node_itself_are_admitted(allowed, admitted):
    listener = RelayListener(None, RelayPort("tcp", 80, allowed=allowed))
    assert list(filter(listener.admits, ["::1", "2001:db8::7", "fd00::7"])) == admitted


@pytest.fixture
def small(port, monkeypatch):
    """A relay in this process with files for two clients of each kind, and a step of its loop."""
    monkeypatch.setattr(resource, "getrlimit", lambda _: (40, 40))
    with selectors.DefaultSelector() as selector:
        server = RelayServer(selector)
        server.set_ports([RelayPort(kind, port, "::1") for kind in ("tcp", "udp")])

        def step():
            for key, events in selector.select(PATIENCE):
                key.data(key.fileobj, events)

        yield server, step
        server.set_ports([])


def test_connections_beyond_the_file_limit_are_reset_and_existing_ones_stay(small, port):
    server, step = small
    with contextlib.ExitStack() as stack:
        clients = [
            stack.enter_context(socket.create_connection(("::1", port), PATIENCE)) for _ in range(3)
        ]
        step()
        with pytest.raises(ConnectionResetError):
            clients[2].recv(1)
        assert "beyond the 2 connections" in server.problems()[0]
        server.set_ports([])
        with pytest.raises(ConnectionResetError):
            clients[0].recv(1)


def test_the_least_recently_used_udp_flow_is_evicted_and_idle_flows_expire(
    small, task, port, monkeypatch
):
    server, step = small

    def source_of(client):
        client.send(b"x")
        step()
        return task[1].recvfrom(9)[1]

    with udp_client(port) as busy, udp_client(port) as idle, udp_client(port) as new:
        first = source_of(busy)
        for client in (idle, busy, new):
            source_of(client)
        assert source_of(busy) == first
        assert len(server._udp.flows) == 2
    monkeypatch.setattr(udp, "IDLE_AFTER", 0)
    server.tidy()
    assert not server._udp.flows


def test_a_port_is_opened_after_another_program_releases_it(small, task, port, monkeypatch):
    server, step = small
    server.set_ports([])
    with socket.create_server(("::1", port), family=socket.AF_INET6):
        server.set_ports([RelayPort("tcp", port, "::1")])
    monkeypatch.setattr("swarmlet.net.relay.server.FREE_FOR", 0)
    server.tidy()
    assert server.problems() == []
    with socket.create_connection(("::1", port), PATIENCE):
        step()
        task[0].accept()[0].close()


@pytest.mark.parametrize("gone", [0, 1])
def test_a_half_closed_connection_is_closed_when_the_closing_side_is_gone(small, task, port, gone):
    server, step = small
    client = socket.create_connection(("::1", port), PATIENCE)
    step()
    ends = client, task[0].accept()[0]
    with ends[gone] as finished, ends[1 - gone] as idle:
        step()
        finished.sendall(b"bye")
        step()
        finished.shutdown(socket.SHUT_WR)
        step()
        server.tidy()
        assert len(server._tcp.connections) == 1
        finished.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, listeners.RESET)
        finished.close()
        server.tidy()
        assert not server._tcp.connections
        assert (idle.recv(9), idle.recv(9)) == (b"bye", b"")


def test_one_busy_port_cannot_use_up_all_connections_of_the_relay(small, port):
    server, step = small
    with contextlib.ExitStack() as stack:
        other = stack.enter_context(socket.create_server((RELAY_TARGET, 0)))
        other.settimeout(PATIENCE)
        quiet = other.getsockname()[1]
        server.set_ports([RelayPort("tcp", number, "::1") for number in (port, quiet)])
        server._tcp.limit = 10
        for number in [port] * 10 + [quiet]:
            stack.enter_context(socket.create_connection(("::1", number), PATIENCE))
            step()
        other.accept()[0].close()
        assert len(server._tcp.connections) == 10
