"""A single-node swarm as client test suites create it: `init`, `leave --force`, repeat."""

from swarmlet.playground.playground import PlaygroundOptions

from tests.e2e.cluster import FOREVER, IMAGE

HOSTS = (1, 0)
OPTIONS = PlaygroundOptions(init=False)

#: An address that no host has (RFC 5737), like the public address of a machine behind NAT.
ELSEWHERE = "203.0.113.7"


def test_cluster_commands_outside_of_a_cluster_fail_with_a_clear_error(hosts):
    """The stock client gets Docker's error, and swarmlet's client also gets advice."""
    done = hosts.docker("m1", "node", "ls", check=False)
    assert done.returncode == 1
    assert "This node is not a swarm manager" in done.stderr
    done = hosts.swarmlet("m1", "node", "ls", check=False)
    assert done.returncode == 6
    assert "swarmlet init" in done.stderr
    done = hosts.docker("m1", "swarm", "leave", check=False)
    assert "not part of a swarm" in done.stderr


def test_init_makes_a_cluster_of_one_that_runs_services(hosts):
    """One manager is a whole cluster; a second init is refused; it leaves by force only."""
    hosts.docker("m1", "swarm", "init", "--advertise-addr", hosts.address("m1"))
    assert hosts.voters("m1") == {"m1"}
    hosts.create("one")
    hosts.wait_running("one", 1)
    for command in (
        hosts.docker("m1", "swarm", "init", check=False),
        hosts.swarmlet("m1", "init", check=False),
    ):
        assert command.returncode != 0
        assert "already part of a swarm" in command.stderr

    hosts.bounce_daemon("m1", kill=True)
    hosts.wait_running("one", 1)
    hosts.wait_connected()
    hosts.docker("m1", "swarm", "init", "--force-new-cluster")
    hosts.wait_running("one", 1)

    assert "last manager" in hosts.docker("m1", "swarm", "leave", check=False).stderr
    hosts.docker("m1", "swarm", "leave", "--force")
    assert hosts.get("m1", "/info")["Swarm"]["LocalNodeState"] == "inactive"
    assert hosts.containers_on("m1", "one", running=False) == []


def test_a_single_node_swarm_may_advertise_an_address_it_does_not_have(hosts):
    for address in (ELSEWHERE, "eth0"):
        hosts.docker("m1", "swarm", "init", "--advertise-addr", address)
        hosts.wait_all_ready()
        # Without a name, which it is given, and until it has converged.
        created = hosts.docker("m1", "service", "create", IMAGE, *FOREVER)
        assert "converged" in created.stdout
        [service] = hosts.get("m1", "/services")
        hosts.wait_running(service["Spec"]["Name"], 1)
        [node] = hosts.get("m1", "/nodes")
        assert node["Status"]["Addr"] == node["ManagerStatus"]["Addr"].partition(":")[0]
        assert (node["Status"]["Addr"] == ELSEWHERE) == (address == ELSEWHERE)
        hosts.docker("m1", "swarm", "leave", "--force")
    assert hosts.containers(running=False) == []
