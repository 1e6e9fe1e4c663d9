"""Plain containers in attachable networks, by the stock client, on managers and on a worker."""

import json
import re
from functools import partial

import pytest

from tests.e2e.cluster import FOREVER, IMAGE, Cluster, eventually

#: Managers and workers of its playground.
HOSTS = (2, 2)

OWNERS = ("m1", "m2", "w1")


@pytest.fixture
def cluster(hosts):
    """The module's cluster with an attachable network ``ov``; removes containers afterwards."""
    hosts.docker("m1", "network", "create", "-d", "overlay", "--attachable", "ov")
    yield hosts
    hosts.remove_all()
    for host in hosts.hosts:
        client = hosts.client(host)
        for container in client.get("/containers/json", {"all": "1"}):
            if container["Names"][0].startswith("/box"):
                client.delete(f"/containers/{container['Id']}", {"force": "1"})
    hosts.remove_networks()


def run(cluster: Cluster, host: str, name: str, *options: str, network: str = "ov") -> str:
    """Start a long-running plain container; returns its id."""
    words = ("run", "-d", "--name", name, "--network", network, *options, IMAGE, *FOREVER)
    return cluster.docker(host, *words).stdout.strip()


def attached(cluster: Cluster, host: str = "m1", network: str = "ov") -> dict[str, str]:
    """Return the cluster's record of plain containers in a network: addresses by name."""
    shown = json.loads(cluster.docker(host, "network", "inspect", "-v", network).stdout)[0]
    plain = shown["Services"].get("", {"Tasks": []})["Tasks"]
    return {task["Name"]: task["EndpointIP"] for task in plain}


def address(cluster: Cluster, host: str, name: str, network: str = "ov") -> str:
    """Return a container's address in a network, as its engine reports it."""
    template = f"{{{{(index .NetworkSettings.Networks {json.dumps(network)}).IPAddress}}}}"
    return cluster.docker(host, "inspect", "-f", template, name).stdout.strip()


def finds(cluster: Cluster, host: str, asker: str, *names: str) -> str:
    """Resolve names inside a container; returns the addresses, separated by spaces."""
    words = ("exec", asker, "sh", "-c", "; ".join(f"nslookup {name}" for name in names))
    output = cluster.engine(host, *words, check=False).stdout
    return " ".join(re.findall(r"Name:.*\nAddress: (\S+)", output))


def wait_known(cluster: Cluster, host: str, asker: str, name: str, place: str) -> None:
    """Wait until a name resolves to ``place`` in a container; "" means no address."""
    eventually(
        lambda: finds(cluster, host, asker, name) == place, f"on {host} {name} is {place or None}"
    )


def is_out(cluster: Cluster, host: str, name: str) -> bool:
    """Whether a container is in no network."""
    return not cluster.inspect(host, name)["NetworkSettings"]["Networks"]


def wait_reaches(cluster: Cluster, host: str, asker: str, *targets: str) -> None:
    """Wait until pings are answered. A container may run before other nodes have its route."""
    script = " && ".join(f"ping -c 1 -W 2 {target}" for target in targets)
    eventually(
        lambda: cluster.engine(host, "exec", asker, "sh", "-c", script),
        f"{asker} reaches {targets}",
    )


def test_containers_on_any_node_reach_each_other_by_all_their_names(cluster):
    for host in OWNERS:
        run(cluster, host, f"box-{host}", "--network-alias", f"alias-{host}", "-h", f"host-{host}")
    addresses = {host: address(cluster, host, f"box-{host}") for host in OWNERS}
    assert len(set(addresses.values())) == len(OWNERS)
    assert attached(cluster) == {f"box-{host}": addresses[host] for host in OWNERS}
    ids = {
        host: cluster.docker(host, "inspect", "-f", "{{.Id}}", f"box-{host}").stdout[:12]
        for host in OWNERS
    }
    names = {
        name: addresses[host]
        for host in OWNERS
        for name in (f"box-{host}", f"alias-{host}", f"host-{host}", ids[host])
    }

    def knows_all(host):
        assert finds(cluster, host, f"box-{host}", *names).split() == list(names.values())
        return True

    for host in OWNERS:
        eventually(partial(knows_all, host), f"on {host} all names are known")
        wait_reaches(cluster, host, f"box-{host}", *addresses.values())
    words = ("exec", "box-m2", "nslookup", addresses["w1"])
    assert "name = box-w1.ov" in cluster.engine("m2", *words).stdout


def test_tasks_and_containers_reach_each_other(cluster):
    cluster.create("web", "--network", "ov", "--replicas", "4", "--constraint=node.hostname!=w2")
    run(cluster, "w1", "box")
    eventually(lambda: len(cluster.running("web")) == 4, "web runs")
    eventually(lambda: finds(cluster, "w1", "box", "web"), "the service is known")
    for task in cluster.containers("web"):
        wait_reaches(cluster, task["Host"], task["Id"], "box")
        [place] = task["NetworkSettings"]["Networks"].values()
        wait_reaches(cluster, "w1", "box", place["IPAddress"])


def test_a_container_resolves_while_it_runs_and_keeps_its_address_until_removed(cluster):
    run(cluster, "m1", "box-asker")
    run(cluster, "w1", "box")
    own = address(cluster, "w1", "box")

    known = partial(wait_known, cluster, "m1", "box-asker")
    known("box", own)
    cluster.docker("w1", "stop", "box")
    known("box", "")
    assert attached(cluster)["box"] == own
    cluster.docker("w1", "start", "box")
    known("box", own)
    cluster.docker("w1", "rename", "box", "box-new")
    known("box-new", own)
    known("box", "")
    refused = cluster.docker("m1", "network", "rm", "ov", check=False)
    assert "network ov is in use by container box-asker on node m1 and 1 more" in refused.stderr
    cluster.docker("w1", "rm", "-f", "box-new")
    eventually(lambda: list(attached(cluster)) == ["box-asker"], "the address is given back")
    cluster.docker("m1", "rm", "-f", "box-asker")
    cluster.docker("m1", "network", "rm", "ov")


def test_a_requested_address_must_be_free_and_in_the_subnet(cluster):
    def refused(host: str, *words: str) -> str:
        words = ("run", "--rm", "--network", "ov", *words, IMAGE, "true")
        return cluster.docker(host, *words, check=False).stderr

    subnet = cluster.docker(
        "m1", "network", "inspect", "-f", "{{(index .IPAM.Config 0).Subnet}}", "ov"
    ).stdout.rpartition(".")[0]
    run(cluster, "m1", "box", "--ip", f"{subnet}.77")
    assert attached(cluster) == {"box": f"{subnet}.77"}
    for host in OWNERS:
        taken = refused(host, "--ip", f"{subnet}.77")
        assert f"address {subnet}.77 of network ov is in use by container box on node m1" in taken
    assert f"its gateway {subnet}.1" in refused("w1", "--ip", f"{subnet}.1")
    assert "10.255.0.7 is no address for a container in network ov" in refused(
        "w1", "--ip", "10.255.0.7"
    )
    cluster.docker("m1", "rm", "-f", "box")
    run(cluster, "m1", "box", "--ip", f"{subnet}.77")


def test_a_network_that_is_not_attachable_is_refused_with_dockers_message(cluster):
    for host in OWNERS:
        words = ("run", "--rm", "--network", "ingress", IMAGE, "true")
        refused = cluster.docker(host, *words, check=False)
        assert "network ingress not manually attachable" in refused.stderr


def test_containers_are_connected_and_disconnected_while_they_run(cluster):
    run(cluster, "m1", "box-asker")
    cluster.docker("w1", "run", "-d", "--name", "box", IMAGE, *FOREVER)
    cluster.docker("w1", "network", "connect", "--alias", "other", "ov", "box")
    own = address(cluster, "w1", "box")
    eventually(lambda: finds(cluster, "m1", "box-asker", "other") == own, "its alias is known")
    wait_reaches(cluster, "m1", "box-asker", "box")
    again = cluster.docker("w1", "network", "connect", "ov", "box", check=False)
    assert "box is already attached to network ov" in again.stderr
    for force in ((), ("-f",)):
        cluster.docker("w1", "network", "disconnect", *force, "ov", "box")
        assert list(attached(cluster)) == ["box-asker"]
        cluster.docker("w1", "network", "connect", "ov", "box")
        eventually(lambda: finds(cluster, "m1", "box-asker", "box"), "it is known again")


def test_a_container_in_two_networks_is_reachable_in_both(cluster):
    cluster.docker("m1", "network", "create", "-d", "overlay", "--attachable", "ov2")
    run(cluster, "w1", "box", "--network", "ov2")
    for network in ("ov", "ov2"):
        run(cluster, "m1", f"box-{network}", network=network)
        own = address(cluster, "w1", "box", network)
        assert attached(cluster, network=network)["box"] == own
        wait_known(cluster, "m1", f"box-{network}", "box", own)
        wait_reaches(cluster, "m1", f"box-{network}", "box")


def test_failed_removed_and_pruned_containers_release_their_addresses(cluster):
    run(cluster, "w1", "box")
    own = attached(cluster)
    words = ("create", "--name", "box", "--network", "ov", IMAGE, "true")
    assert "already in use" in cluster.docker("w1", *words, check=False).stderr
    assert attached(cluster) == own
    cluster.docker("w1", "run", "--rm", "--name", "box-two", "--network", "ov", IMAGE, "true")
    eventually(lambda: attached(cluster) == own, "--rm gives the address back")
    cluster.docker("w1", "run", "--name", "box-two", "--network", "ov", IMAGE, "true")
    assert "box-two" in attached(cluster)
    cluster.docker("w1", "container", "prune", "-f")
    eventually(lambda: attached(cluster) == own, "a prune gives the address back")


def test_a_plain_containers_published_port_is_reachable_from_another_host(cluster):
    words = ("--name", "box", "--network", "ov", "-p", "18090:80", IMAGE)
    cluster.docker("w1", "run", "-d", *words, "httpd", "-f", "-p", "80", "-h", "/bin")
    at = f"http://{cluster.address('w1')}:18090/busybox"
    fetch = ("timeout", "5", "wget", "-q", "-O", "/dev/null", at)
    eventually(
        lambda: cluster.engine("m1", "run", "--rm", IMAGE, *fetch, check=False).returncode == 0,
        "the port answers a client on another host",
    )


def test_attachments_changed_while_the_daemon_was_down_are_reconciled(cluster):
    """One container is removed, and another is attached directly at the engine."""
    run(cluster, "w1", "box")
    run(cluster, "w1", "box-gone")
    own = address(cluster, "w1", "box")
    cluster.playground.stop_daemon("w1", kill=True)
    cluster.engine("w1", "rm", "-f", "box-gone")
    cluster.engine("w1", "run", "-d", "--name", "box-own", "--network", "ov", IMAGE, *FOREVER)
    cluster.playground.start_daemon("w1")
    cluster.wait_connected()
    eventually(lambda: attached(cluster) == {"box": own}, "the cluster knows what there is")
    eventually(
        partial(is_out, cluster, "w1", "box-own"),
        "a container without a place of the cluster's is disconnected",
    )
    run(cluster, "m1", "box-asker")
    wait_reaches(cluster, "m1", "box-asker", own)


def test_a_container_keeps_its_address_after_its_host_reboots(cluster):
    run(cluster, "m1", "box-asker")
    run(cluster, "w1", "box", "--restart", "always")
    own = address(cluster, "w1", "box")
    cluster.playground.kill("w1")
    cluster.playground.start("w1")
    cluster.wait_connected()
    eventually(lambda: finds(cluster, "m1", "box-asker", "box") == own, "it is known again")
    assert address(cluster, "w1", "box") == own
    wait_reaches(cluster, "m1", "box-asker", "box")
    wait_reaches(cluster, "w1", "box", "box-asker")


@pytest.mark.spoils_cluster
def test_containers_of_a_removed_node_are_disconnected_and_release_their_addresses(cluster):
    """One node is removed by force and one leaves, while their containers run."""
    for host in ("w1", "w2"):
        run(cluster, host, f"box-{host}")
    cluster.swarmlet("m1", "node", "rm", "--force", "w1")
    cluster.swarmlet("w2", "leave")
    eventually(lambda: attached(cluster) == {}, "their addresses are given back")
    for host in ("w1", "w2"):
        eventually(
            partial(is_out, cluster, host, f"box-{host}"),
            f"the container on {host} is disconnected",
        )
    cluster.docker("m1", "network", "rm", "ov")
