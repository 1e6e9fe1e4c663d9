"""A single-node swarm as client test suites create it: `init`, `leave --force`, repeat."""

from swarmlet.playground.playground import PlaygroundOptions

from tests.e2e.cluster import FOREVER, IMAGE, Cluster, diagnosed

#: An address that no host has (RFC 5737), like the public address of a machine behind NAT.
ELSEWHERE = "203.0.113.7"


def test_a_single_node_swarm_may_advertise_an_address_it_does_not_have(make_playground):
    playground = make_playground(managers=1, workers=0, options=PlaygroundOptions(init=False))
    with diagnosed(playground):
        cluster = Cluster(playground)
        for address in (ELSEWHERE, "eth0"):
            cluster.docker("m1", "swarm", "init", "--advertise-addr", address)
            cluster.wait_all_ready()
            # Without a name, which it is given, and until it has converged.
            created = cluster.docker("m1", "service", "create", IMAGE, *FOREVER)
            assert "converged" in created.stdout
            [service] = cluster.get("m1", "/services")
            cluster.wait_running(service["Spec"]["Name"], 1)
            [node] = cluster.get("m1", "/nodes")
            assert node["Status"]["Addr"] == node["ManagerStatus"]["Addr"].partition(":")[0]
            assert (node["Status"]["Addr"] == ELSEWHERE) == (address == ELSEWHERE)
            cluster.docker("m1", "swarm", "leave", "--force")
        assert cluster.containers(running=False) == []
