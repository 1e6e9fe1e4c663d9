"""How a service's labels determine the ports of the relay and of the kernel."""

import pytest
from swarmlet.control.forwarding import published_at
from swarmlet.model.forwarding import (
    ForwardingTables,
    NetworkPolicy,
    PeerRecord,
    PublishedPort,
    ServiceRecord,
)
from swarmlet.model.network_policies.labels import FROM
from swarmlet.model.publish_addresses import ADDRESS, IPV6, OVERRIDE, RELAY_TARGET
from swarmlet.net.plan.frontends import build_frontends
from swarmlet.net.plan.relay import RelayPort, relay_ports, source_address, unlimited_ports
from swarmlet.net.plan.topology import Topology

WEB = PublishedPort("tcp", 80, 8000)


def relayed(service):
    return relay_ports(ForwardingTables(me=1, services={service.id: service}))


@pytest.mark.parametrize(
    ("labels", "ipv4", "ipv6"),
    [
        ({}, [""], ["::"]),
        ({IPV6.name: "false"}, [""], []),
        ({ADDRESS.name: "0.0.0.0"}, [""], []),
        ({ADDRESS.name: "192.0.2.1"}, ["192.0.2.1"], []),
        ({ADDRESS.name: "[::1]"}, [RELAY_TARGET], ["::1"]),
        ({ADDRESS.name: "::"}, [RELAY_TARGET], ["::"]),
        ({ADDRESS.name: "127.0.0.1,::1"}, ["127.0.0.1", RELAY_TARGET], ["::1"]),
        ({OVERRIDE.name: "true"}, [""], []),
        ({OVERRIDE.name: "true", IPV6.name: "true"}, [""], ["::"]),
        ({OVERRIDE.name: "true", ADDRESS.name: "::1"}, [RELAY_TARGET], ["::1"]),
        ({ADDRESS.name: "nonsense"}, [RELAY_TARGET], []),
    ],
)
def test_a_port_is_open_at_the_addresses_that_its_labels_name(labels, ipv4, ipv6):
    service = published_at(ServiceRecord(id="web", name="web", ports=(WEB,)), labels)
    frontends = build_frontends(Topology(1, 4789, (), (), None), service, ())
    keys = frontends.ports | frontends.ports_at
    assert ["".join(address) for *address, _protocol, _port in keys] == ipv4
    assert [port.address for port in relayed(service)] == ipv6


def test_a_port_with_its_own_address_is_open_only_there_and_unknown_to_older_nodes():
    ports = (PublishedPort("tcp", 80, 80), PublishedPort("tcp", 81, 81))
    record = ServiceRecord(id="web", name="web", ports=ports)
    service = published_at(record, {ADDRESS.name: "81=127.0.0.1"})
    frontends = build_frontends(Topology(1, 4789, (), (), None), service, ())
    assert [*frontends.ports, *frontends.ports_at] == [("tcp", 80), ("127.0.0.1", "tcp", 81)]
    assert [port.port for port in relayed(service)] == [80]
    assert service.ports == ports[:1], "all that an older node reads"
    assert [(part.publish_address, part.ports) for part in service.by_addresses()] == [
        ("", ports[:1]),
        ("127.0.0.1", ports[1:]),
    ]


def test_the_ports_of_the_cluster_and_sctp_are_not_relayed():
    ports = [("tcp", 2377), ("udp", 4789), ("udp", 4793), ("sctp", 80), ("udp", 2377)]
    service = ServiceRecord(id="a", name="a", ports=tuple(PublishedPort(*p, 1) for p in ports))
    assert relayed(service) == (RelayPort("udp", 2377),)


def test_a_port_that_allows_only_ipv4_ranges_allows_no_ipv6_client():
    port = PublishedPort("tcp", 80, 80, ("0.0.0.0/0",))
    assert relayed(ServiceRecord(id="a", name="a", ports=(port,)))[0].allowed == ()


def test_clients_get_different_loopback_addresses():
    sources = {source_address(f"2001:db8::{number:x}") for number in range(100)}
    assert len(sources) == 100
    assert all(source.startswith("127.") for source in sources)


@pytest.mark.parametrize(("version", "ports"), [(0, ()), (1, (RelayPort("tcp", 80),))])
def test_no_port_is_relayed_for_ipv6_while_the_managers_run_an_older_version(version, ports):
    own = PeerRecord(id="n", number=1, addr="192.0.2.1", network_version=version)
    service = ServiceRecord(id="a", name="a", ports=(WEB,))
    assert relay_ports(ForwardingTables(me=1, peers={"n": own}, services={"a": service})) == ports


def test_only_relayed_ports_open_to_all_other_machines_are_reported_as_unlimited():
    services = [
        ServiceRecord(id="a", name="open", ports=(WEB,)),
        ServiceRecord(id="b", name="limited", ports=(PublishedPort("tcp", 81, 80, ("::/0",)),)),
        ServiceRecord(
            id="c", name="local", ports=(PublishedPort("tcp", 82, 80),), ipv6_address="::1"
        ),
        ServiceRecord(id="d", name="ipv4", ports=(PublishedPort("tcp", 83, 80),), ipv4_only=True),
    ]
    tables = ForwardingTables(me=1, services={service.id: service for service in services})
    assert unlimited_ports(tables) == {RelayPort("tcp", 80): "open"}


@pytest.mark.parametrize(
    ("rules", "allowed", "expected"),
    [
        ("outside", None, None),
        ("api,outside:80,192.0.2.0/24", None, ()),
        ("[2001:db8::/32]:8000", None, ("2001:db8::/32",)),
        ("2001:db8::/32", ("2001:db8:1::/48", "fd00::/8"), ("2001:db8:1::/48",)),
    ],
)
@pytest.mark.parametrize("counts_only", [False, True])
def test_the_relay_keeps_only_clients_that_the_policy_allows(rules, allowed, expected, counts_only):
    policy = NetworkPolicy(sources=FROM.parse(rules), counts_only=counts_only)
    ports = (PublishedPort("tcp", 80, 8000, allowed),)
    (port,) = relayed(ServiceRecord(id="a", name="a", ports=ports, policy=policy))
    assert port.allowed == (allowed if counts_only else expected)
