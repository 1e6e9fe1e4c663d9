"""A swarm of one, as tests of clients make it: `init` with any address, `leave --force`, again."""

import pytest
from swarmlet.playground.playground import PlaygroundOptions

from tests.e2e.cluster import FOREVER, IMAGE, Cluster, diagnosed

pytestmark = [pytest.mark.netns, pytest.mark.docker]

#: Nobody's (RFC 5737); a machine behind address translation has not the address that it advertises.
ELSEWHERE = "203.0.113.7"


def test_a_swarm_of_one_needs_no_address_of_its_own(make_playground):
    playground = make_playground(managers=1, workers=0, wish=PlaygroundOptions(init=False))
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
