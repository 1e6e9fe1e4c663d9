"""``network``, the network options of services, and ``service endpoints``."""

import json
import re

from swarmlet.net.kernel.conntrack import ConnectionCounts

from tests.commands.service.helpers import (
    create,
    health,
    skip_time,
    spec,
    start,
    tasks,
    template,
    update,
)
from tests.sim.cluster.engine import Kernel
from tests.sim.cluster.users import service_spec


def network(cluster, name):
    return cluster.ok("network", "create", name).out.strip()


def names(cluster):
    return sorted(each["Name"] for each in cluster.get("/networks"))


def test_network_create_defaults_to_an_overlay(cluster, cli):
    result = cli("network", "create", "ov")
    stored = cluster.get("/networks/ov")
    assert result == (0, f"{stored['Id']}\n", "")
    assert (stored["Driver"], stored["Scope"]) == ("overlay", "swarm")
    [sent] = cluster.sent("POST /networks/create")
    assert sent.body == {
        "Name": "ov",
        "Driver": "overlay",
        "IPAM": {"Driver": "default", "Config": []},
        "Attachable": False,
        "Internal": False,
        "Ingress": False,
        "Options": {},
        "Labels": {},
        "CheckDuplicate": True,
    }


def test_network_create_sends_all_its_options(cluster, cli):
    result = cli(
        *("network", "create", "--subnet", "10.9.0.0/24", "--ip-range", "10.9.0.0/25"),
        *("--gateway", "10.9.0.9", "--aux-address", "tv=10.9.0.7", "--attachable", "--internal"),
        *("--opt", "a=b", "--label", "c", "ov"),
    )
    assert re.search("warning: .*Options.a.* no effect", result.err)
    stored = cluster.get("/networks/ov")
    assert stored["IPAM"]["Config"] == [
        {
            "Subnet": "10.9.0.0/24",
            "IPRange": "10.9.0.0/25",
            "Gateway": "10.9.0.9",
            "AuxiliaryAddresses": {"tv": "10.9.0.7"},
        }
    ]
    assert (stored["Attachable"], stored["Internal"]) == (True, True)
    assert (stored["Options"]["a"], stored["Labels"]) == ("b", {"c": ""})
    assert cli("network", "create", "--label", "=x", "other").status == 2


def test_network_ls_prints_dockers_columns(cluster, cli):
    ident = network(cluster, "ov")
    bridge = {"Id": "b" * 64, "Name": "bridge", "Driver": "bridge", "Scope": "local"}
    cluster.machines["n1"].engine.networks[bridge["Id"]] = bridge
    assert cli("network", "ls").out.splitlines() == [
        "NETWORK ID     NAME      DRIVER    SCOPE",
        "bbbbbbbbbbbb   bridge    bridge    local",
        f"{cluster.get('/networks/ingress')['Id'][:12]}   ingress   overlay   swarm",
        f"{ident[:12]}   ov        overlay   swarm",
    ]
    del cluster.machines["n1"].engine.networks[bridge["Id"]]  # this engine filters by no name
    assert cli("network", "ls", "-q", "--no-trunc", "-f", "name=ov").out == f"{ident}\n"


def test_network_inspect_shows_the_services_that_keep_rm_from_removing_it(cluster, cli):
    network(cluster, "used")
    network(cluster, "unused")
    start(cluster, "--network used")
    [shown] = json.loads(cli("network", "inspect", "-v", "used").out)
    assert shown["Name"] == "used"
    assert "web" in shown["Services"]
    assert cli("network", "rm", "unused").out == "unused\n"
    refused = cli("network", "rm", "used")
    assert refused.status != 0
    assert "in use by service" in refused.err
    assert names(cluster) == ["ingress", "used"]


def test_network_prune_needs_confirmation_and_prints_removed_networks(cluster, cli):
    network(cluster, "old")
    skip_time(cluster, 7200)
    network(cluster, "new")
    assert cli("network", "prune").status == 7
    assert cluster.ok("network", "prune", "--force", "--filter", "until=1h").out == "old\n"
    assert names(cluster) == ["ingress", "new"]


def test_network_add_keeps_networks_in_the_deprecated_spec_networks_field(cluster):
    """docker-py puts them there, and networks in the task template would override them."""
    kept, added = (network(cluster, name) for name in ("kept", "added"))
    cluster.create(service_spec("web", "serves:1", 0, Networks=[{"Target": kept}]))
    update(cluster, f"--network-add {added}")
    assert template(cluster)["Networks"] == [{"Target": kept}, {"Target": added}]
    assert "Networks" not in spec(cluster)


def test_service_update_resolves_network_names_to_ids(cluster, cli):
    """The stored spec has IDs, so ``--network-rm`` would not find a name."""
    _, kept, other = (network(cluster, name) for name in ("ov", "kept", "other"))
    create(cluster, "--network ov --network kept")
    update(cluster, "--network-rm ov --network-add name=other,alias=x")
    assert template(cluster)["Networks"] == [{"Target": kept}, {"Target": other, "Aliases": ["x"]}]
    assert cli("service", "update", "--network-add", "alias=x", "web").status == 2


def test_init_sends_address_pools_and_data_path_options(make_cluster):
    cluster = make_cluster(managers=0, spare=1)
    cluster.ok(
        *("init", "--default-addr-pool", "172.30.0.0/16", "--default-addr-pool", "10.9.0.0/16"),
        *("--default-addr-pool-mask-length", "26", "--data-path-port", "7789"),
        *("--data-path-addr", "192.0.2.11"),
    )
    stored = cluster.get("/swarm")
    assert stored["DefaultAddrPool"] == ["172.30.0.0/16", "10.9.0.0/16"]
    assert (stored["SubnetSize"], stored["DataPathPort"]) == (26, 7789)
    assert cluster.sent("POST /swarm/init")[0].body["DataPathAddr"] == "192.0.2.11"


def endpoints(cluster):
    return [line.split() for line in cluster.ok("service", "endpoints", "web").out.splitlines()]


def address(task):
    [own] = (a for a in task["NetworksAttachments"] if a["Network"]["Spec"]["Name"] == "ov")
    return own["Addresses"][0].partition("/")[0]


def test_endpoints_marks_tasks_on_a_node_that_is_down(make_cluster):
    """Such tasks may still run, but get no connections."""
    cluster = make_cluster(workers=1)
    network(cluster, "ov")
    start(cluster, "--network ov --constraint node.role==worker")
    [task] = tasks(cluster)
    cluster.machines["n2"].power_off()
    cluster.until(lambda: health(cluster)["UnheardNodes"])
    assert ["ov", address(task), "web.1", "n2", "node", "down", "1", "?"] in endpoints(cluster)


def test_endpoints_lists_virtual_addresses_and_ports(cluster):
    cluster.ok("network", "create", "--subnet", "10.9.0.0/24", "ov")
    create(cluster, "--replicas 0 --network ov -p 80 -l swarmlet.publish.address=192.0.2.11")
    assert [row for row in endpoints(cluster) if row[0] != "ingress"] == [
        ["NETWORK", "ADDRESS", "ENDPOINT", "NODE", "STATE", "WEIGHT", "CONNECTIONS"],
        ["ov", "10.9.0.2", "web", "virtual"],
        ["(nodes)", "192.0.2.11:30000->80/tcp", "web", "all"],
    ]
    older = cluster.get("/services/web")  # today's managers refuse a host port beside the label
    older["Endpoint"]["Ports"][0]["PublishMode"] = "host"
    cluster.script("GET /services/web", (200, older))
    assert ["(nodes)", "*:30000->80/tcp", "web", "host"] in endpoints(cluster)


def test_endpoints_follows_a_task_from_its_start_to_its_end(cluster, monkeypatch):
    def open_connections(count):
        async def connections(_kernel, addresses):
            return dict.fromkeys(addresses, ConnectionCounts(open=count, busy=count))

        monkeypatch.setattr(Kernel, "connections", connections)

    def rows():
        return [row for row in endpoints(cluster) if address(task) in row]

    network(cluster, "ov")
    create(cluster, "--network ov --container-label swarmlet.lb.weight=3 --health-cmd true")
    [task] = cluster.until(lambda: tasks(cluster, state="starting"))
    open_connections(0)
    place = ["ov", address(task), "web.1", "n1"]
    assert rows() == [[*place, "starting", "3", "0"]]
    cluster.until(lambda: tasks(cluster, state="running"))
    open_connections(12)
    assert rows() == [[*place, "serving", "3", "12"]]
    update(cluster, "--force --update-order stop-first")
    cluster.until(lambda: tasks(cluster)[0]["DesiredState"] == "shutdown")
    assert rows() == [[*place, "stopping", "3", "12"]]
    cluster.until(lambda: tasks(cluster, state="shutdown"))
    assert rows() == []
