"""A stack's ports are published only at the addresses that they name, or are refused."""

import pytest
from swarmlet.model.publish_addresses import publish_addresses
from swarmlet.stack.port_addresses import address_labels, unique_ports
from swarmlet.stack.problems import StackError
from swarmlet.stack.spec_parts import PortBinding

from tests.unit.stack.stacks import stack_of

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


def test_mixing_ipv4_only_ports_with_unrestricted_ones_gets_a_warning():
    labels, warning = address_labels(bindings(("0.0.0.0", 80), ("", 81)))
    assert labels == {}
    assert "serve IPv6 clients too" in warning


def _stack(ports, more=""):
    return f"services: {{web: {{image: x, ports: {ports}, {more}}}}}"


def _addresses(ports, more=""):
    """Where each published port of a service ends up; 0 is a number that the cluster chooses."""
    stack = stack_of(_stack(ports, more))
    assert not stack.warnings
    [spec] = stack.services
    keys = [(p["Protocol"], p.get("PublishedPort", 0)) for p in spec["EndpointSpec"]["Ports"]]
    return [(number, *publish_addresses(spec["Labels"], (kind, number))) for kind, number in keys]


ALL, LOCAL = ("0.0.0.0", "::"), ("127.0.0.1", "")


@pytest.mark.parametrize(
    ("ports", "expected"),
    [
        (["80:80", "127.0.0.1:81:81"], [(80, *ALL), (81, *LOCAL)]),
        (["[::1]:80:80", "127.0.0.1:81:81"], [(80, "", "::1"), (81, *LOCAL)]),
        (["0.0.0.0:81:81", "127.0.0.1:80:80"], [(80, *LOCAL), (81, "0.0.0.0", "")]),
        (["53:53", "127.0.0.1:53:53/udp"], [(53, *ALL), (53, *LOCAL)]),
        (["127.0.0.1::80", "81:81"], [(0, *LOCAL), (81, *ALL)]),
        (["80", "127.0.0.1:81-82:81-82"], [(0, *ALL), (81, *LOCAL), (82, *LOCAL)]),
        (
            [{"target": 80, "published": 80, "mode": "host"}, "127.0.0.1:81:81"],
            [(80, *ALL), (81, *LOCAL)],
        ),
    ],
)
def test_each_port_is_published_at_its_own_addresses(ports, expected):
    assert _addresses(ports) == expected


def test_an_address_label_in_the_file_applies_to_the_ports_without_an_address():
    labels = f"deploy: {{labels: {{{ADDRESS}: 10.0.0.1}}}}"
    [spec] = stack_of(_stack(["80:80", "127.0.0.1:81:81"], labels)).services
    assert spec["Labels"][ADDRESS] == "10.0.0.1,81/tcp=127.0.0.1"


@pytest.mark.parametrize(
    ("ports", "reason"),
    [
        (["127.0.0.1:80:80", "10.0.0.1:80:80"], "cannot be published at 10.0.0.1,127.0.0.1"),
        (["[fe80::1]:80:80"], "must be global, unique local or ::1"),
        (["127.0.0.1::80", "81"], "needs a published number"),
        ([{"target": 80, "published": 80, "mode": "host", "host_ip": "::1"}], "mode host"),
        (
            [{"target": 80, "published": 80, "mode": "host", "host_ip": "127.0.0.1"}, "81:81"],
            "mode host",
        ),
    ],
)
def test_a_port_is_refused_if_it_cannot_be_limited_to_the_addresses_that_the_file_gives(
    ports, reason
):
    with pytest.raises(StackError) as caught:
        stack_of(_stack(ports))
    [problem] = caught.value.problems
    assert reason in problem.message


def test_a_bridge_that_keeps_its_ports_private_is_refused():
    network = "{driver_opts: {com.docker.network.bridge.host_binding_ipv4: 127.0.0.1}}"
    with pytest.raises(StackError) as caught:
        stack_of(f"{_stack(['80:80'])}\nnetworks: {{default: {network}}}")
    assert "as in 127.0.0.1:8080:80" in caught.value.problems[0].message


@pytest.mark.parametrize("ports", [["[::1]:80:80"], ["80:80", "[::1]:81:81"]])
def test_a_cluster_without_ipv6_gets_no_public_port_in_place_of_a_private_one(ports):
    assert stack_of(_stack(ports)).labels_before_ipv6 == {}


def test_a_host_mode_port_at_all_addresses_gets_no_label_that_validation_rejects():
    assert address_labels(bindings(("0.0.0.0", 80), mode="host")) == ({}, "")


def test_a_port_at_two_addresses_is_one_port():
    assert len(unique_ports(bindings(("::1", 80), ("127.0.0.1", 80)))) == 1
