"""A cluster is formed through the API alone."""

import threading
from contextlib import ExitStack

import pytest
from swarmlet.client.api import Client
from swarmlet.playground import api_calls
from swarmlet.playground.layout import PlaygroundLayout, PlaygroundRoots
from swarmlet.playground.state import HostRecord

from tests.fakes.swarmletd import Handler, Server

HOSTS = (
    HostRecord("m1", "manager", "10.99.0.1"),
    HostRecord("m2", "manager", "10.99.0.2"),
    HostRecord("w1", "worker", "10.99.0.3"),
)


@pytest.fixture
def layout(tmp_path):
    """Make a playground of which only the daemons' sockets exist."""
    layout = PlaygroundLayout("lab", PlaygroundRoots(run=tmp_path))
    with ExitStack() as stack:
        for host in HOSTS:
            socket = layout.host(host.name).socket
            socket.parent.mkdir(parents=True)
            server = stack.enter_context(Server(str(socket), Handler))
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
            stack.callback(server.shutdown)
        yield layout


def test_every_host_becomes_a_node_of_its_role(layout):
    api_calls.form_cluster(layout, HOSTS)
    nodes = Client(layout.host("m1").socket).get("/nodes")
    roles = {(n["Description"]["Hostname"], n["Spec"]["Role"]) for n in nodes}
    assert roles == {("m1", "manager"), ("m2", "manager"), ("w1", "worker")}
    assert {n["Status"]["Addr"] for n in nodes} == {host.address for host in HOSTS}
