"""A stack's ports are published only at the addresses that they name, or get a warning."""

import pytest
from swarmlet.stack.port_addresses import address_labels, unique_ports
from swarmlet.stack.spec_parts import PortBinding

ADDRESS, IPV4_ONLY = "swarmlet.publish.address", {"swarmlet.publish.ipv6": "false"}


def bindings(*ports, mode="ingress"):
    return [PortBinding({"PublishedPort": n, "PublishMode": mode}, at) for at, n in ports]


@pytest.mark.parametrize(
    ("ports", "labels"),
    [
        ([("", 80)], {}),
        ([("0.0.0.0", 80)], IPV4_ONLY),
        ([("0.0.0.0", 80), ("", 80)], {}),
        ([("::1", 80), ("::1", 81)], {ADDRESS: "::1"}),
        ([("::1", 80), ("127.0.0.1", 80)], {ADDRESS: "127.0.0.1,::1"}),
    ],
)
def test_port_addresses_become_publish_labels(ports, labels):
    assert address_labels(bindings(*ports)) == (labels, "")


@pytest.mark.parametrize(
    ("ports", "labels"),
    [
        ([("::1", 80), ("127.0.0.1", 81)], {}),
        ([("0.0.0.0", 80), ("", 81)], {}),
        ([("0.0.0.0", 80), ("127.0.0.1", 81)], IPV4_ONLY),
        ([("::1", 80), ("2001:db8::1", 80)], {}),
    ],
)
def test_addresses_that_no_label_can_express_are_warned_of(ports, labels):
    actual, warning = address_labels(bindings(*ports))
    assert actual == labels
    assert warning.startswith("all are published at every address")


def test_host_mode_ports_get_no_publish_label_that_validation_rejects():
    assert address_labels(bindings(("0.0.0.0", 80), mode="host")) == ({}, "")
    assert address_labels(bindings(("::1", 80), mode="host"))[0] == {}


def test_a_port_at_two_addresses_is_one_port():
    assert len(unique_ports(bindings(("::1", 80), ("127.0.0.1", 80)))) == 1
