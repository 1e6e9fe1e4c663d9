"""Counters of tasks, and clients of a service that sleeps."""

import select
import socket
from contextlib import ExitStack, closing

import pytest
from msgspec.structs import replace
from swarmlet.model.forwarding import Attachment

from tests.netns.rig import PATIENCE, connect, eventually, exchange, tcp

VIP, TASK = "10.10.9.200", "10.10.9.12"


def prepare(lan, **flags):
    """Let only web2 serve; return the client, address and port of each path to it."""
    lan.settle()  # a task reaches itself only when its port is set up
    lan.tables.services["web"] = replace(lan.tables.services["web"], **flags)
    lan.change("web1", serving=False)
    return [
        (lan.client, "10.88.0.1", 8080),
        (lan.client, "10.88.0.2", 8080),
        (lan.hosts[1].space, "127.0.0.1", 8080),
        (lan.hosts[2].space, "127.0.0.1", 8080),
        (lan.containers["web1"].space, VIP, 80),
        (lan.containers["web2"].space, VIP, 80),
    ]


def counters(lan):
    return lan.hosts[2].order("counters")[TASK]


def test_each_connection_is_counted_once_on_every_path(fresh):
    assert not fresh.hosts[2].order("counters")
    paths = prepare(fresh, metered=True)
    for path in paths:
        tcp(*path)
    with pytest.raises(ConnectionRefusedError):
        tcp(fresh.containers["web1"].space, VIP, 81)
    with fresh.client.socket(socket.SOCK_DGRAM) as flow:
        flow.connect(("10.88.0.1", 5353))
        for _ in range(3):
            exchange(flow)
    tcp(fresh.containers["web2"].space, "10.10.9.11", 80)
    fresh.task("web3", 2, Attachment("red", "10.10.9.13"))
    fresh.give()
    tcp(fresh.containers["web1"].space, "10.10.9.13", 80)
    assert fresh.hosts[2].order("counters") == {TASK: [8, 1, 3], "10.10.9.13": [1, 0, 0]}
    assert fresh.hosts[1].order("counters") == {"10.10.9.11": [1, 0, 0]}


def test_clients_of_a_sleeping_service_wait_until_its_task_listens(fresh):
    fresh.network("blue", 10)
    fresh.service("other", Attachment("blue", "10.10.10.200"))
    fresh.task("other1", 1, Attachment("blue", "10.10.10.11"))
    paths = prepare(fresh, on_demand=True)
    fresh.change("web2", serving=False)
    fresh.containers["web2"].server.close()
    fresh.settle()
    assert fresh.hosts[2].order("differences") == []
    with pytest.raises(ConnectionRefusedError):
        connect(fresh.containers["other1"].space, (VIP, 80))
    with ExitStack() as stack:
        clients = [stack.enter_context(space.socket()) for space, _, _ in paths]
        for sock, (_, address, port) in zip(clients, paths, strict=True):
            sock.settimeout(0)
            sock.connect_ex((address, port))
        service, client = fresh.hosts[1].order("held")
        assert service == "web"
        assert client in {"10.88.0.100", "127.0.0.1", "10.10.9.11"}
        fresh.change("web2", serving=True)
        flow = stack.enter_context(fresh.client.socket(socket.SOCK_DGRAM))
        flow.connect(("10.88.0.1", 5353))
        flow.send(b"x")
        eventually(lambda: counters(fresh)[1] > len(paths))
        assert select.select([flow], clients, [], 0) == ([], [], [])
        stack.enter_context(closing(fresh.serve(fresh.containers["web2"].space, "late", 80)))
        for sock in (*clients, flow):
            sock.settimeout(PATIENCE)
            assert exchange(sock).startswith("late ")


def test_clients_wait_while_a_task_is_replaced_and_reach_the_next_with_their_own_address(fresh):
    fresh.network("blue", 10)
    fresh.service("other", Attachment("blue", "10.10.10.200"))
    fresh.task("other1", 1, Attachment("blue", "10.10.10.11"))
    paths = prepare(fresh, in_gap=True)
    fresh.change("web2", serving=False)
    fresh.settle()
    assert fresh.hosts[2].order("differences") == []
    with pytest.raises(ConnectionRefusedError):
        connect(fresh.containers["other1"].space, (VIP, 80))
    with ExitStack() as stack:
        clients = [stack.enter_context(space.socket()) for space, _, _ in paths]
        for sock, (_, address, port) in zip(clients, paths, strict=True):
            sock.settimeout(0)
            sock.connect_ex((address, port))
        assert select.select([], clients, [], 0.2) == ([], [], [])
        fresh.change("web2", serving=True)
        for sock in clients:
            sock.settimeout(PATIENCE)
        answers = [exchange(sock) for sock in clients]
    assert answers[:2] == ["web2 10.88.0.100"] * 2
    assert {answer.split()[0] for answer in answers} == {"web2"}
