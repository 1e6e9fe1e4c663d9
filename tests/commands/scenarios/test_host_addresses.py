"""A cluster takes no address that one of its machines relies on."""

from collections import defaultdict

import pytest
from swarmlet.agent import description
from swarmlet.host import listeners, probe
from swarmlet.model.api.host_facts import HostFacts
from swarmlet.model.listeners import Listener
from swarmlet.node import join_checks, lifecycle

from tests.commands.scenarios.nodes import info, join, join_token, listed_nodes, refusal
from tests.sim.cluster.edges import here
from tests.sim.cluster.users import service_spec


@pytest.fixture
def cluster(make_cluster):
    return make_cluster(spare=2)


@pytest.fixture
def subnets(cluster):
    """What each machine relies on, by its name."""
    by_machine = defaultdict(tuple)

    async def gather_facts(*_, **__):
        return HostFacts(subnets=by_machine[here().name])

    with pytest.MonkeyPatch.context() as patch:
        for module in (description, lifecycle):
            patch.setattr(module, "own_subnets", lambda: by_machine[here().name])
        patch.setattr(probe, "gather_facts", gather_facts)
        yield by_machine


def refused_join(cluster) -> str:
    words = ("join", "--token", join_token(cluster), cluster.machines["n1"].address)
    error = refusal(cluster, *words, on="n2")
    assert info(cluster, "n2")["LocalNodeState"] == "inactive"
    assert listed_nodes(cluster, "n1").keys() == {"n1"}
    return " ".join(error.split())


def test_new_nodes_get_no_address_that_a_joined_machine_uses_as_its_gateway(cluster, subnets):
    subnets["n2"] = ("100.64.0.1/32", "100.64.0.17/32", "100.64.0.19/32")
    join(cluster, "n2")
    join(cluster, "n3")
    cluster.ok("doctor", "--only", "addresses", on="n2")
    subnets["n2"] = ("100.64.0.20/32",)
    doctor = cluster.run("doctor", "--only", "addresses", on="n2")
    assert doctor.status != 0
    assert "node n3 has the address 100.64.0.20" in " ".join(doctor.out.split())


def test_a_machine_is_refused_if_the_cluster_already_has_an_address_that_it_needs(cluster, subnets):
    subnets["n2"] = ("100.64.0.16/32",)
    assert "node n1 has the address 100.64.0.16" in refused_join(cluster)
    subnets["n2"] = ("10.76.0.0/16",)
    assert "network ingress has the subnet 10.76.0.0/24" in refused_join(cluster)


def test_a_machine_with_a_gateway_in_the_node_address_range_cannot_join_older_managers(
    cluster, subnets, monkeypatch
):
    monkeypatch.setattr(join_checks, "knows", lambda *_: False)
    subnets["n2"] = ("100.64.0.1/32",)
    assert "upgrade swarmlet on all managers" in refused_join(cluster)


def test_init_avoids_the_addresses_of_its_machine_or_refuses_the_pool(cluster, subnets):
    subnets["n2"] = ("100.64.0.0/24", "192.168.1.0/24")
    error = refusal(cluster, "init", "--default-addr-pool", "192.168.1.0/24", on="n2")
    assert "relies on 192.168.1.0/24" in error
    cluster.ok("init", on="n2")
    cluster.ok("doctor", "--only", "addresses", on="n2")


def test_status_lists_a_conflict_that_arises_after_the_join_until_it_is_gone(cluster, subnets):
    def is_listed():
        cluster.sleep(10)
        return "an address that the machine of n2 needs" in cluster.run("status").out

    join(cluster, "n2")
    subnets["n2"] = ("10.76.0.0/24",)
    assert any(is_listed() for _ in range(9))
    subnets["n2"] = ("10.76.0.0/16",)  # the machine may use none of the network's addresses
    assert not all(is_listed() for _ in range(9))


@pytest.mark.usefixtures("subnets")
def test_a_joining_machine_is_warned_if_a_service_publishes_its_ssh_port(cluster):
    ports = {"Ports": [{"TargetPort": 22, "PublishedPort": 2222}]}
    cluster.create(service_spec("git", "serves:1", EndpointSpec=ports))
    words = ("join", "--token", join_token(cluster), cluster.machines["n1"].address)
    assert "ssh port" not in cluster.run(*words, on="n3").err
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(listeners, "list_listeners", lambda: [Listener("tcp", 2222, "sshd")])
        joined = cluster.run(*words, on="n2")
    assert joined.status == 0
    assert "service git publishes the ssh port of this machine" in " ".join(joined.err.split())
