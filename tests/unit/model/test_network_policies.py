"""The labels of a network policy, and the decision on one connection."""

import pytest
from swarmlet.model import service_labels
from swarmlet.model.forwarding import NetworkPolicy
from swarmlet.model.network_policies.decision import Party, PartyKind, decide
from swarmlet.model.network_policies.labels import FROM, MAX_RULES, TO
from swarmlet.model.specs import PortConfig
from swarmlet.stack.problems import StackError

from tests.fakes.world import a_service
from tests.unit.stack.stacks import stack_of


@pytest.mark.parametrize(
    "text",
    [
        "api",
        "shop_api:5432",
        "dns:53/udp",
        "web:8000-8099",
        "192.0.2.0/24:443",
        "2001:db8::/32",
        "[2001:db8::/32]:443",
        "outside:80",
    ],
)
def test_a_rule_is_printed_as_it_was_written(text):
    assert [str(rule) for rule in FROM.parse(text)] == [text]


@pytest.mark.parametrize(
    ("label", "text", "reason"),
    [
        (FROM, "", "or none for nothing"),
        (FROM, "none,api", "cannot stand beside"),
        (FROM, "api:", "is not a port"),
        (FROM, "api:0", "is not a port"),
        (FROM, "api:90-80", "is not a port"),
        (FROM, "api:80/icmp", "is not a port"),
        (FROM, "5432", "nor a service"),
        (FROM, "a;b", "nor a service"),
        (FROM, "192.0.2.7/24", "not the start of its range"),
        (FROM, "nodes", "only a destination"),
        (TO, "api.example.com:443", "cannot name the host"),
        (TO, "2001:db8::/32", "tasks have no IPv6"),
        (TO, "169.254.169.254", "write metadata"),
        (TO, ",".join(f"s{n}" for n in range(MAX_RULES + 1)), "at most 200 rules"),
    ],
)
def test_a_malformed_rule_is_refused_with_its_reason(label, text, reason):
    assert reason in label.problem({label.name: text})


@pytest.mark.parametrize(
    ("labels", "fields", "reason"),
    [
        ({"to": "none"}, {"networks": ("host",)}, "cannot hold in the network host"),
        ({"host": "closed"}, {"networks": ("bridge",)}, "cannot hold in the network bridge"),
        ({"to": "nodes", "host": "closed"}, {}, "contradicts"),
        (
            {"from": "api"},
            {"ports": (PortConfig(target_port=80, publish_mode="host"),)},
            "at a random number",
        ),
    ],
)
def test_a_policy_that_cannot_be_enforced_is_refused(labels, fields, reason):
    labels = {f"swarmlet.policy.{key}": text for key, text in labels.items()}
    ((_, problem),) = service_labels.problems(a_service(labels=labels, **fields).spec)
    assert reason in problem


@pytest.mark.parametrize(("rules", "warns"), [("api", True), ("api,192.0.2.0/24", False)])
def test_a_published_port_without_outside_clients_gets_a_warning(rules, warns):
    ports = (PortConfig(target_port=80, published_port=8080),)
    spec = a_service(labels={FROM.name: rules}, ports=ports).spec
    assert bool(list(service_labels.warnings(spec))) == warns


@pytest.mark.parametrize(
    ("rule", "allowed"),
    [
        ("internet", {"203.0.113.9"}),
        ("outside", {"203.0.113.9", "10.1.2.3", "100.64.9.9"}),
        ("0.0.0.0/0", {"203.0.113.9", "10.1.2.3", "100.64.9.9"}),
        ("metadata", {"169.254.169.254", "168.63.129.16", "100.100.100.200"}),
    ],
)
def test_only_the_word_metadata_allows_a_metadata_address(rule, allowed):
    source = Party(PartyKind.CONTAINER, "api", NetworkPolicy(destinations=TO.parse(rule)))
    addresses = ("203.0.113.9", "10.1.2.3", "100.64.9.9")
    addresses += ("169.254.169.254", "168.63.129.16", "100.100.100.200")
    verdicts = {address: decide(source, Party(PartyKind.ADDRESS, address)) for address in addresses}
    assert {address for address, v in verdicts.items() if v.allows("tcp", 80)} == allowed


def test_a_closed_host_is_enforced_even_in_count_mode():
    policy = NetworkPolicy(destinations=(), counts_only=True, closes_host=True)
    source = Party(PartyKind.CONTAINER, "api", policy)
    assert not decide(source, Party(PartyKind.NODE)).allows("tcp", 22)
    assert decide(source, Party(PartyKind.ADDRESS, "203.0.113.9")).allows("tcp", 22)


def test_an_empty_list_in_a_stack_file_is_refused_instead_of_allowing_everything():
    with pytest.raises(StackError) as caught:
        stack_of("services: {db: {image: x, deploy: {x-swarmlet: {policy: {to: []}}}}}")
    assert "write none" in caught.value.problems[0].message


def test_a_warning_in_count_mode_says_that_it_applies_once_the_policy_is_enforced():
    labels = {FROM.name: "api", "swarmlet.policy.mode": "count"}
    spec = a_service(labels=labels, ports=(PortConfig(target_port=80, published_port=80),)).spec
    assert "once the policy is enforced" in str(list(service_labels.warnings(spec)))
