"""The label that limits published ports to ranges of addresses."""

import pytest
from msgspec.structs import replace
from swarmlet.control import allowed_clients
from swarmlet.control.forwarding import service_record
from swarmlet.model import service_labels
from swarmlet.model.allowed_clients import ALLOW, allowed_ranges
from swarmlet.model.specs import PortConfig

from tests.fakes.world import World, a_network, a_node, a_service

WEB = PortConfig(target_port=80, published_port=8080)
ON_HOST = PortConfig(target_port=81, published_port=8081, publish_mode="host")


def limited(text: str, *ports: PortConfig):
    service = a_service("web", ports=ports)
    return replace(service, spec=replace(service.spec, labels={ALLOW.name: text}))


@pytest.mark.parametrize(
    ("text", "ranges"),
    [
        ("192.0.2.7, 2001:db8::/32", ("192.0.2.7/32", "2001:db8::/32")),
        ("192.0.2.0/24,192.0.2.9", ("192.0.2.0/24",)),
        ("0.0.0.0/0,8080=192.0.2.7", ("192.0.2.7/32",)),
        ("192.0.2.7,8080/udp=192.0.2.8", ("192.0.2.7/32",)),
        ("9090=192.0.2.7", None),
        ("stored by an older release", ()),
    ],
)
def test_a_port_allows_its_own_ranges_or_else_those_for_all_ports(text, ranges):
    assert allowed_ranges({ALLOW.name: text}, "tcp", 8080) == ranges


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "ranges of addresses are wanted"),
        ("office", "is not an address or a range"),
        ("192.0.2.0/33", "is not an address or a range"),
        ("fe80::1%eth0", "is not an address or a range"),
        ("192.0.2.7/24", "write 192.0.2.0/24 for the range, or 192.0.2.7 for one address"),
        ("::ffff:192.0.2.7", "write their IPv4 range"),
        ("70000=192.0.2.7", "is not a published port"),
        ("80=192.0.2.7", "does not publish port 80;"),
        ("8080/udp=192.0.2.7", "does not publish port 8080/udp;"),
        ("192.0.2.7", "cannot limit port 8081"),
        ("8081=192.0.2.7", "cannot limit port 8081"),
    ],
)
def test_a_malformed_or_unenforceable_client_limit_is_refused(text, reason):
    ((name, problem),) = service_labels.problems(limited(text, WEB, ON_HOST).spec)
    assert name == ALLOW.name
    assert reason in problem


def test_client_limits_reach_the_forwarding_record_and_old_nodes_get_a_warning():
    world = World()
    for name, version in (("old", 0), ("new", 1)):
        node = a_node(name)
        assert node.description is not None
        world.nodes(replace(node, description=replace(node.description, network_version=version)))
    world.networks(a_network("ingress"))
    world.service(limited("8080=192.0.2.7", WEB, ON_HOST))
    service = world.found("web")
    assert not list(service_labels.problems(service.spec))
    record = service_record(service)
    assert record is not None
    assert [port.allowed for port in record.ports] == [("192.0.2.7/32",)]
    (warning,) = allowed_clients.warnings(world.store, service.spec)
    assert "older release (host-old)" in warning
