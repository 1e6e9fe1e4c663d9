"""Both ends learn that a connection with a lost node has ended.

The clients use node 1, and their server is on node 2. A lost node never hears that it was lost.
"""

import socket
from typing import NamedTuple

import pytest
from msgspec.structs import replace
from swarmlet.model.forwarding import Reachability
from swarmlet.net.kernel.abandoned_servers import FILE

from tests.netns.conftest import MIXED
from tests.netns.driven import PATIENCE
from tests.netns.rig import connect, eventually, exchange

ONE_MODE = pytest.mark.parametrize("fresh", MIXED, indirect=True)

#: A socket with this option closes without a packet, as in a power cut (linux/tcp.h).
TCP_REPAIR = 19


class Ends(NamedTuple):
    client: socket.socket
    server: socket.socket


@pytest.fixture
def open_connections(fresh):
    """Connects a task by both addresses of the server, then an outside client, then node 1."""
    fresh.settle()
    fresh.change("web1", serving=False)
    opened = []

    def open_all():
        for space, address in (
            (fresh.containers["web1"].space, ("10.10.9.200", 80)),
            (fresh.containers["web1"].space, ("10.10.9.12", 80)),
            (fresh.client, ("10.88.0.1", 8080)),
            (fresh.hosts[1].space, ("127.0.0.1", 8080)),
        ):
            client = connect(space, address, patience=PATIENCE)
            assert exchange(client).startswith("web2")
            opened.append(Ends(client, fresh.containers["web2"].server.newest))
        return opened[-4:]

    yield open_all
    for ends in opened:
        ends.client.close()


def is_open(sock):
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) == b"\x01"


def wait_servers_reset(connections):
    eventually(lambda: not any(is_open(ends.server) for ends in connections))


def assert_working(connections):
    assert {exchange(ends.client).split()[0] for ends in connections} == {"web2"}


def lost(lan, number, **fields):
    peer = replace(lan.peer(number, Reachability.LOST), **fields)
    return replace(lan.tables, peers=lan.tables.peers | {peer.id: peer})


@pytest.mark.parametrize("client_is", ["idle", "busy"])
def test_a_server_learns_after_its_nodes_return_that_its_clients_were_reset(
    fresh, open_connections, client_is
):
    ended, entry = open_connections(), fresh.hosts[1]
    entry.give(lost(fresh, 2))
    for client, _ in ended:
        with pytest.raises(ConnectionError):
            client.recv(1) if client_is == "idle" else exchange(client)
    entry.space.run("conntrack", "-F")  # the entries of reset connections last only ten seconds
    assert all(is_open(ends.server) for ends in ended)

    entry.give(fresh.tables)
    later = open_connections()
    wait_servers_reset(ended)
    assert_working(later)


@ONE_MODE
@pytest.mark.parametrize("restart", ["before the loss", "after the loss"])
def test_server_connections_are_reset_even_if_the_daemon_on_the_clients_node_restarts(
    fresh, open_connections, restart
):
    ended, entry = open_connections(), fresh.hosts[1]
    if restart == "before the loss":
        entry.kill()
        entry.start()
    entry.give(lost(fresh, 2))
    eventually(lambda: not any(is_open(ends.client) for ends in ended))
    eventually((entry.directory / FILE).exists)
    entry.space.run("conntrack", "-F")
    if restart == "after the loss":
        entry.kill()
        entry.start()
    entry.give(fresh.tables)
    wait_servers_reset(ended)


def test_a_server_is_reset_when_its_clients_node_is_lost_and_the_client_when_it_returns(
    fresh, open_connections
):
    ended, entry = open_connections(), fresh.hosts[1]
    with connect(fresh.client, ("10.88.0.2", 8080)) as unconcerned:
        entry.space.ip("link set eth0 down")
        fresh.hosts[2].give(lost(fresh, 1))
        wait_servers_reset(ended)
        assert exchange(unconcerned).startswith("web2")
    assert all(is_open(ends.client) for ends in ended)

    entry.space.ip("link set eth0 up")
    fresh.hosts[2].give(fresh.tables)
    later = open_connections()
    entry.give(replace(fresh.tables, session=1))
    eventually(lambda: not any(is_open(ends.client) for ends in ended))
    assert_working(later)


@ONE_MODE
def test_during_a_stall_only_the_connections_from_the_nodes_replaced_tasks_are_reset(
    fresh, open_connections
):
    connections = open_connections()
    fresh.hosts[2].give(lost(fresh, 1, awaited=True))  # web2 stands in for web1
    wait_servers_reset(connections[:2])
    assert_working(connections[2:])


@ONE_MODE
def test_a_server_learns_that_its_client_has_lost_power_for_a_moment(fresh, open_connections):
    connections = open_connections()
    suspect = fresh.tables.peers | {"n1": fresh.peer(1, Reachability.SUSPECT)}
    fresh.hosts[2].give(replace(fresh.tables, peers=suspect))
    for client, _ in connections[:2]:
        client.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
        client.close()
    assert all(is_open(ends.server) for ends in connections)
    fresh.hosts[2].give(fresh.tables)
    wait_servers_reset(connections[:2])
    assert_working(connections[2:])
