"""Which existing UDP flows a plan would route differently."""

from typing import Any

import pytest
from msgspec.structs import replace
from swarmlet.model.forwarding import (
    Attachment,
    ForwardingTables,
    PeerRecord,
    PublishedPort,
    ServiceRecord,
    TaskRecord,
)
from swarmlet.net.kernel.conntrack import Flow
from swarmlet.net.kernel.stale_flows import UdpRoutes
from swarmlet.net.plan.constants import PUBLISHED
from swarmlet.net.plan.facts import BridgePort, HostNetworkFacts, PortMapping, PortOwner
from swarmlet.net.plan.netlink import RouteType
from swarmlet.net.plan.planner import build_plan, opens_udp_ports

from tests.unit.net.clusters import network

HOST, OUTSIDE, GATEWAY, VIP, TASK, DEAD = (
    "192.0.2.1",
    "198.51.100.7",
    "10.1.0.1",
    "10.1.9.9",
    "10.1.0.9",
    "10.1.0.77",
)

TABLES = ForwardingTables(
    me=1,
    peers={"p1": PeerRecord(id="p1", number=1, addr=HOST)},
    networks={"net1": network(1)},
    services={
        "s": ServiceRecord(
            id="s",
            name="s",
            attachments=(Attachment("net1", VIP),),
            ports=(PublishedPort("udp", 514, 5140), PublishedPort("udp", 53, 53)),
        )
    },
    tasks={
        "t": TaskRecord(
            id="t",
            service_id="s",
            name="s.1",
            node=1,
            attachments=(Attachment("net1", TASK),),
            serving=True,
        )
    },
)


def destination(address: str) -> RouteType:
    if address.endswith(".255"):
        return RouteType.OTHER
    return RouteType.LOCAL if address in {HOST, GATEWAY} else RouteType.ELSEWHERE


def flow(server: str, port: int, reply_address: str = "", reply_port: int = 0, **more: Any) -> Flow:
    """A UDP flow, which is redirected if ``reply_address`` is given."""
    client = str(more.pop("client", OUTSIDE))
    udp_flow = Flow(
        17, client, server, port, reply_address or server, reply_port or port, client, 0, b""
    )
    return udp_flow._replace(**more)


@pytest.mark.parametrize(
    ("udp_flow", "is_stale"),
    [
        # A published port: to the host, to the backend, to another port of it, to one that left.
        (flow(HOST, 514), True),
        (flow(HOST, 514, TASK, 5140, mark=PUBLISHED), False),
        (flow(HOST, 514, TASK, 514, mark=PUBLISHED), True),
        (flow(HOST, 514, DEAD, 5140, mark=PUBLISHED), True),
        # The same port of somebody else's address, and of the network around.
        (flow(OUTSIDE, 514, client=HOST), False),
        (flow("192.0.2.255", 514), False),
        # Other ports of the host, the cluster's own port, and DNS at the gateway.
        (flow(HOST, 515), False),
        (flow(HOST, 4789), False),
        (flow(GATEWAY, 53, client=TASK), False),
        # A port that is published no more.
        (flow(HOST, 515, TASK, 515, mark=PUBLISHED), True),
        # One that the engine publishes for a container.
        (flow(HOST, 515, TASK, 515), False),
        (flow(GATEWAY, 515, TASK, 515), False),
        (flow(HOST, 515, DEAD, 515), True),
        (flow(HOST, 515, "172.17.0.2", 515), False),
        # Virtual addresses, those of tasks, and one that nobody has.
        (flow(VIP, 99), True),
        (flow(VIP, 99, TASK), False),
        (flow("10.1.9.8", 99, TASK), True),
        (flow(TASK, 99), False),
        (flow(DEAD, 99), True),
        # A container's outgoing flow: masqueraded, and not masqueraded.
        (flow(OUTSIDE, 99, client=TASK, seen_client=HOST), False),
        (flow(OUTSIDE, 99, client=TASK), True),
        (flow("10.1.255.255", 99, client=TASK), False),
    ],
)
def test_a_udp_flow_is_stale_if_a_new_flow_would_be_routed_differently(udp_flow, is_stale):
    assert (
        UdpRoutes(build_plan(TABLES, HostNetworkFacts()), destination).is_stale(udp_flow)
        is is_stale
    )


@pytest.mark.parametrize("address", ["", HOST])
def test_a_udp_flow_to_a_host_port_becomes_stale_when_a_container_publishes_it(address):
    owner = PortOwner(TASK, "02:42:0a:01:00:09", (PortMapping("udp", address, 515, 5150),))
    before = build_plan(TABLES, HostNetworkFacts())
    after = build_plan(
        TABLES, HostNetworkFacts(ports={"veth1": BridgePort("sl-net1", owner=owner)}), before
    )
    assert after.rules["ip"].chains["published"].rules[-1].endswith(f"515 dnat to {TASK}:5150")
    assert opens_udp_ports(before, after)
    routes = UdpRoutes(after, destination)
    assert routes.is_stale(flow(HOST, 515))
    assert routes.is_stale(flow(GATEWAY, 515)) is (address == "")
    assert not routes.is_stale(flow(HOST, 515, TASK, 5150))
    assert not routes.is_stale(flow(OUTSIDE, 515, client=HOST))


def test_only_a_new_or_changed_udp_port_requires_a_dump_of_the_flows():
    service, task = TABLES.services["s"], TABLES.tasks["t"]
    plan = build_plan(TABLES, HostNetworkFacts())

    def changed(**fields: object) -> bool:
        tables = replace(TABLES, services={"s": replace(service, **fields)})
        return opens_udp_ports(plan, build_plan(tables, HostNetworkFacts(), plan))

    assert opens_udp_ports(build_plan(replace(TABLES, services={}), HostNetworkFacts()), plan)
    assert opens_udp_ports(build_plan(replace(TABLES, tasks={}), HostNetworkFacts()), plan)
    assert changed(ports=(PublishedPort("udp", 514, 5141),))
    assert changed(publish_address=HOST)
    assert not changed(ports=(*service.ports, PublishedPort("tcp", 514, 80)))
    assert not changed(ports=())
    another = replace(TABLES, tasks={"t": task, "u": replace(task, id="u", attachments=())})
    assert not opens_udp_ports(plan, build_plan(another, HostNetworkFacts(), plan))
