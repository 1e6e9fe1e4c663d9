"""Services that meet in the network of their host share a node."""

import pytest
from swarmlet.model.specs import ServiceSpec

from tests.unit.stack.compose.rewritten import rewritten

FILE = """
services:
  hub: {image: x, network_mode: host, %s}
  client: {image: x, extra_hosts: {host.docker.internal: host-gateway}}
  other: {image: x}
"""


def _gathered(result):
    containers = {s["Name"]: s["TaskTemplate"]["ContainerSpec"] for s in result.stack.services}
    return [name for name, container in containers.items() if "Mounts" in container]


def test_a_service_in_the_hosts_network_and_its_client_share_a_managed_volume(tmp_path):
    result = rewritten(tmp_path, FILE % "")
    assert _gathered(result) == ["shop_hub", "shop_client"]
    assert result.spec("hub")["Labels"]["swarmlet.volumes.policy"] == "move"
    assert "client, hub stay on one node, whose network they share" in result.decisions


@pytest.mark.parametrize("deploy", ["{mode: global}", "{placement: {constraints: [node.id==a]}}"])
def test_services_with_their_own_placement_are_not_tied_to_one_node(tmp_path, deploy):
    assert _gathered(rewritten(tmp_path, FILE % f"deploy: {deploy}")) == []


def test_services_that_may_have_their_data_on_two_nodes_are_not_joined(tmp_path):
    deployed = {name: ServiceSpec(name=f"shop_{name}") for name in ("hub", "client")}
    result = rewritten(tmp_path, FILE % "", deployed=deployed)
    assert _gathered(result) == []
    assert "client, hub reach each other only if a constraint joins them" in result.decisions
