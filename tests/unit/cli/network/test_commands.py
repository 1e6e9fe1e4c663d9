"""Requests and output of ``network``, of services' network options, and of ``endpoints``."""

import pytest

from tests.fakes import swarm

OV = {"Id": "n".ljust(25, "1"), "Name": "ov", "Driver": "overlay", "Scope": "swarm"}
BRIDGE = {"Id": "b" * 64, "Name": "bridge", "Driver": "bridge", "Scope": "local"}


@pytest.fixture(autouse=True)
def networks(api):
    api.on("GET /networks", [OV, BRIDGE])
    api.on("GET /networks/ov", OV)
    api.on("POST /networks/create", (201, {"Id": OV["Id"], "Warning": ""}))


def test_network_create_defaults_to_an_overlay(api, cli):
    result = cli("network", "create", "ov")
    assert (result.status, result.out, result.err) == (0, f"{OV['Id']}\n", "")
    [sent] = api.sent("POST /networks/create")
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


def test_network_create_sends_all_its_options(api, cli):
    api.on("POST /networks/create", (201, {"Id": "x", "Warning": "Options.a has no effect"}))
    result = cli(
        *("network", "create", "--subnet", "10.9.0.0/24", "--ip-range", "10.9.0.0/25"),
        *("--gateway", "10.9.0.9", "--aux-address", "tv=10.9.0.7", "--attachable", "--internal"),
        *("--opt", "a=b", "--label", "c", "ov"),
    )
    assert "warning: Options.a has no effect" in result.err
    [sent] = api.sent("POST /networks/create")
    assert sent.body["IPAM"]["Config"] == [
        {
            "Subnet": "10.9.0.0/24",
            "IPRange": "10.9.0.0/25",
            "Gateway": "10.9.0.9",
            "AuxiliaryAddresses": {"tv": "10.9.0.7"},
        }
    ]
    assert (sent.body["Attachable"], sent.body["Internal"]) == (True, True)
    assert (sent.body["Options"], sent.body["Labels"]) == ({"a": "b"}, {"c": ""})
    assert cli("network", "create", "--label", "=x", "ov").status == 2


def test_network_ls_prints_dockers_columns(api, cli):
    assert cli("network", "ls").out.splitlines() == [
        "NETWORK ID     NAME     DRIVER    SCOPE",
        "bbbbbbbbbbbb   bridge   bridge    local",
        "n11111111111   ov       overlay   swarm",
    ]
    assert cli("network", "ls", "-q", "--no-trunc", "-f", "name=ov").out == (
        f"{BRIDGE['Id']}\n{OV['Id']}\n"
    )
    assert api.requests[-1].filters == {"name": ["ov"]}


def test_network_inspect_and_rm_print_the_daemons_answers(api, cli):
    assert '"Name": "ov"' in cli("network", "inspect", "-v", "ov").out
    assert api.requests[-1].query == {"verbose": "true"}
    api.on("DELETE /networks/ov", (204, None))
    assert cli("network", "rm", "ov").out == "ov\n"
    api.refuse("DELETE /networks/ov", 400, "network ov is in use by service web")
    refused = cli("network", "rm", "ov")
    assert refused.status != 0
    assert "in use by service web" in refused.err


def test_network_prune_needs_confirmation_and_prints_removed_networks(api, cli):
    api.on("POST /networks/prune", {"NetworksDeleted": ["ov"]})
    assert cli("network", "prune").status == 7
    assert cli("network", "prune", "--force", "--filter", "until=24h").out == "ov\n"
    assert api.requests[-1].filters == {"until": ["24h"]}


def test_network_add_keeps_networks_in_the_deprecated_spec_networks_field(api, cli):
    """docker-py puts them there, and networks in the task template would override them."""
    web = swarm.service("web")
    web["Spec"]["Networks"] = [{"Target": "kept"}]
    api.on(f"GET /networks/{OV['Id']}", OV)
    api.on("GET /services/web", web)
    api.on(f"POST /services/{web['ID']}/update", {"Warnings": None})
    assert cli("service", "update", "-d", "--network-add", OV["Id"], "web").status == 0
    [sent] = api.sent(f"POST /services/{web['ID']}/update")
    assert sent.body["TaskTemplate"]["Networks"] == [{"Target": "kept"}, {"Target": OV["Id"]}]
    assert "Networks" not in sent.body


def test_service_update_resolves_network_names_to_ids(api, cli):
    """The stored spec has IDs, so ``--network-rm`` would not find a name."""
    other = {**OV, "Id": "o" * 25, "Name": "other"}
    api.on("GET /networks/other", other)
    template = {
        "ContainerSpec": {"Image": "nginx:1.29"},
        "Networks": [{"Target": OV["Id"]}, {"Target": "kept"}],
    }
    web = swarm.service("web", TaskTemplate=template)
    api.on("GET /services/web", web)
    api.on(f"POST /services/{web['ID']}/update", {"Warnings": None})
    result = cli(
        *("service", "update", "-d", "--network-rm", "ov"),
        *("--network-add", "name=other,alias=x", "web"),
    )
    assert result.status == 0, result.err
    [sent] = api.sent(f"POST /services/{web['ID']}/update")
    assert sent.body["TaskTemplate"]["Networks"] == [
        {"Target": "kept"},
        {"Target": other["Id"], "Aliases": ["x"]},
    ]
    assert cli("service", "update", "--network-add", "alias=x", "web").status == 2


def test_init_sends_address_pools_and_data_path_options(api, cli):
    api.on("POST /swarm/init", swarm.node("mgr-1")["ID"])
    cli(
        *("init", "--default-addr-pool", "172.30.0.0/16", "--default-addr-pool", "10.9.0.0/16"),
        *("--default-addr-pool-mask-length", "26", "--data-path-port", "7789"),
        *("--data-path-addr", "eth1"),
    )
    [sent] = api.sent("POST /swarm/init")
    assert sent.body["DefaultAddrPool"] == ["172.30.0.0/16", "10.9.0.0/16"]
    assert (sent.body["SubnetSize"], sent.body["DataPathPort"]) == (26, 7789)
    assert sent.body["DataPathAddr"] == "eth1"


def test_endpoints_marks_tasks_on_a_node_that_is_down(api, cli):
    """Such tasks may still run, but get no connections."""
    web, lost = swarm.service("web"), swarm.node("wrk-1", state="down")
    task = swarm.task(web, 1, desired="shutdown")
    network = {"ID": OV["Id"], "Spec": {"Name": "ov"}}
    task["NetworksAttachments"] = [{"Network": network, "Addresses": ["10.0.1.3/24"]}]
    task["NodeID"] = lost["ID"]
    api.on("GET /nodes", [lost])
    api.on("GET /services/web", web)
    api.on("GET /tasks", [task])
    api.on(f"GET /swarmlet/services/{web['ID']}/connections", {"Connections": {}})
    *_, row = cli("service", "endpoints", "web").out.splitlines()
    assert row.split() == ["ov", "10.0.1.3", "web.1", "wrk-1", "node", "down", "1", "?"]


def test_endpoints_lists_virtual_addresses_ports_and_tasks(api, cli):
    web = swarm.service("web", replicas=2)
    web["Endpoint"] = {
        "VirtualIPs": [{"NetworkID": OV["Id"], "Addr": "10.0.1.2/24"}],
        "Ports": [
            {"TargetPort": 80, "PublishedPort": 30000, "PublishMode": "ingress"},
            {"TargetPort": 80, "PublishedPort": 8080, "PublishMode": "host"},
        ],
    }
    web["Spec"]["Labels"] = {"swarmlet.publish.address": "192.0.2.1"}
    tasks = [
        swarm.task(web, 1),
        swarm.task(web, 2, "starting"),
        swarm.task(web, 3, desired="shutdown"),
        swarm.task(web, 1, "shutdown", desired="shutdown"),
    ]
    for number, task in enumerate(tasks):
        labels = {"swarmlet.lb.weight": "3"} if number else {}
        task["Spec"] = {"ContainerSpec": {"Image": "x", "Labels": labels}}
        network = {"ID": OV["Id"], "Spec": {"Name": "ov"}}
        task["NetworksAttachments"] = [
            {"Network": network, "Addresses": [f"10.0.1.{number + 3}/24"]}
        ]
    api.on("GET /services/web", web)
    api.on("GET /tasks", tasks)
    counted = {tasks[0]["ID"]: 12, tasks[1]["ID"]: 0}
    api.on(f"GET /swarmlet/services/{web['ID']}/connections", {"Connections": counted})
    assert cli("service", "endpoints", "web").out.splitlines() == [
        "NETWORK   ADDRESS                   ENDPOINT   NODE    STATE      WEIGHT   CONNECTIONS",
        "ov        10.0.1.2                  web                virtual",
        "(nodes)   192.0.2.1:30000->80/tcp   web                all",
        "(nodes)   *:8080->80/tcp            web                host",
        "ov        10.0.1.3                  web.1      wrk-1   serving    1        12",
        "ov        10.0.1.4                  web.2      wrk-1   starting   3        0",
        "ov        10.0.1.5                  web.3      wrk-1   stopping   3        ?",
    ]
