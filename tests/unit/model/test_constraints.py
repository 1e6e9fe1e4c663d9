"""Placement constraints have swarmkit's syntax and error messages."""

import pytest
from swarmlet.model.constraints import (
    constraint_problems,
    node_attribute,
    node_matches,
    parse_constraint,
)
from swarmlet.model.objects import Node, NodeDescription
from swarmlet.model.specs import Availability, NodeSpec, Platform, Resources, Role

from tests.fakes.world import a_node

NODE = Node(
    id="abc",
    spec=NodeSpec(
        role=Role.MANAGER, availability=Availability.ACTIVE, labels={"Zone": "East", "empty": ""}
    ),
    role=Role.MANAGER,
    description=NodeDescription(
        hostname="Host1",
        platform=Platform(architecture="x86_64", os="linux"),
        resources=Resources(),
        engine_labels={"com.example.disk": "ssd"},
    ),
    status=a_node("x", addr="192.168.7.9").status,
)


@pytest.mark.parametrize(
    ("expression", "met"),
    [
        ("node.id == abc", True),
        ("node.id==abc", True),
        ("  node.id  ==  ABC ", True),
        ("node.id != abc", False),
        ("node.hostname == host1", True),
        ("node.role == manager", True),
        ("node.role != Manager", False),
        ("NODE.ROLE == manager", True),
        ("node.ip == 192.168.7.9", True),
        ("node.ip == 192.168.0.0/16", True),
        ("node.ip != 192.168.0.0/16", False),
        ("node.ip == 10.0.0.0/8", False),
        ("node.ip == fe80::/10", False),
        ("node.platform.os == Linux", True),
        ("node.platform.arch == amd64", True),
        ("node.platform.arch == x86_64", True),
        ("node.platform.arch != aarch64", True),
        ("node.labels.Zone == east", True),
        ("node.labels.zone == east", False),
        ("node.labels.none != east", True),
        ("engine.labels.com.example.disk == SSD", True),
        ("engine.labels.com.example.disk != ssd", False),
    ],
)
def test_a_constraint_matches_a_node_by_its_attributes(expression, met):
    assert not constraint_problems([expression])
    assert node_matches((expression,), NODE) == met


@pytest.mark.parametrize(
    ("expression", "problem"),
    [
        ("node.id", "constraint expected one operator from ==, !="),
        ("node.id > 3", "constraint expected one operator from ==, !="),
        ("== x", "key '' is invalid"),
        ("node.colour == red", "key 'node.colour' is invalid"),
        ("node.labels. == red", "key 'node.labels.' is invalid"),
        ("no de.id == red", "key 'no de.id' is invalid"),
        ("node.id == ", "value '' is invalid"),
        ("node.id == a,b", "value 'a,b' is invalid"),
        ("node.ip == here", "value 'here' is invalid: not an IP address or CIDR"),
    ],
)
def test_an_invalid_constraint_gets_its_error_and_matches_no_node(expression, problem):
    assert parse_constraint(expression) == problem
    assert constraint_problems(["node.id == a", expression, expression]) == [problem, problem]
    assert not node_matches((expression,), NODE)


def test_a_node_that_never_connected_has_no_hostname():
    node = Node(id="n", spec=NODE.spec, role=Role.WORKER)
    assert not node_matches(("node.hostname == host1",), node)
    assert node_matches(("node.hostname != host1",), node)
    assert not node_matches(("node.ip == 0.0.0.0/0",), node)
    assert node_attribute("engine.labels.a", node) == ""


def test_a_node_must_satisfy_all_constraints():
    assert node_matches(("node.id == abc", "node.role == manager"), NODE)
    assert not node_matches(("node.id == abc", "node.role == worker"), NODE)
    assert node_matches((), NODE)


def test_a_node_matches_constraints_on_its_former_hostnames_and_ids():
    labels = {"swarmlet.former.hostname": "db1,DB2", "swarmlet.former.id": "old"}
    node = a_node("new", labels=labels)
    assert node_matches(("node.hostname==db2", "node.id==old", "node.hostname!=db"), node)
    assert not node_matches(("node.hostname!=db1",), node)
