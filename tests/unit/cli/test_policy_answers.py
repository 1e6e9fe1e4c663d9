"""Policies of sidecars, and ``network why`` from outside: the command line against the real API."""

import pytest
from msgspec.structs import replace
from swarmlet.control.network_policies.records import PolicyDependants
from swarmlet.model.objects import ADDRESS_PLUGIN, Plugin
from swarmlet.state.commands import ChangeNodes, NodeChange

from tests.fakes.deployers import upgrade_nodes
from tests.unit.cli.served import DEPLOY, run, served_cluster, write_file

CREATE = "service create -d --no-resolve-image --name"
SIDECAR = f"{CREATE} app --sidecar-of vpn"
CLOSED = {"host": "closed"}


@pytest.fixture
async def cluster(tmp_path, nursery, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with served_cluster(tmp_path, nursery) as cluster:
        await cluster.propose(*upgrade_nodes(cluster.store))
        yield cluster


@pytest.mark.parametrize("option", ["host=closed", "from=none", "to=none", "mode=count"])
async def test_a_policy_on_a_sidecar_alone_is_refused(cluster, option):
    await run(cluster, f"{CREATE} vpn app:1")
    assert "on vpn" in await run(cluster, f"{SIDECAR} --policy-{option} app:1", fails=True)


async def test_a_main_service_must_close_the_host_if_its_existing_sidecar_does(cluster):
    await run(cluster, f"{SIDECAR} --policy-host closed app:1")
    assert "closed on vpn" in await run(cluster, f"{CREATE} vpn app:1", fails=True)
    await run(cluster, f"{CREATE} vpn --policy-host closed app:1")


async def test_a_stack_file_may_close_a_sidecars_host_policy_only_with_that_of_its_main_service(
    cluster,
):
    app = {"sidecar": {"of": "vpn"}, "policy": CLOSED}
    write_file(cluster, vpn={})
    await run(cluster, f"{DEPLOY} shop")
    write_file(cluster, vpn={}, app=app)
    assert "closed on shop_vpn" in await run(cluster, f"{DEPLOY} shop", fails=True)
    write_file(cluster, vpn={"policy": CLOSED}, app=app)
    assert "policy.host of" not in await run(cluster, f"{DEPLOY} -d shop")
    write_file(cluster, vpn={}, app=app)  # a sidecar that runs so already blocks no deployment
    assert "host of shop_app has no effect" in await run(cluster, f"{DEPLOY} --dry-run shop")


async def test_an_ineffective_host_policy_stored_by_an_older_release_warns_and_blocks_no_command(
    cluster,
):
    await run(cluster, f"{CREATE} vpn app:1")
    await run(cluster, f"{SIDECAR} app:1")
    stored = cluster.store.service_by_name("app")
    labels = stored.spec.labels | {"swarmlet.policy.host": "closed"}
    cluster.store.put_service(replace(stored, spec=replace(stored.spec, labels=labels)))
    for line in ("service update --env-add A=1 app", "service why app", "network why app nodes"):
        said = await run(cluster, line)
        assert "swarmlet.policy.host of app has no effect" in said
        assert "are closed" not in said


async def test_a_rule_that_names_a_sidecar_allows_its_main_service_as_long_as_it_is_a_sidecar(
    cluster,
):
    await run(cluster, f"{CREATE} vpn app:1")
    await run(cluster, f"{SIDECAR} app:1")
    assert "its rule allows vpn" in await run(cluster, f"{CREATE} db --policy-from app app:1")
    ids = {service.spec.name: service.id for service in cluster.store.services()}
    dependants = PolicyDependants()
    dependants.update(cluster.store, ids.values())
    await run(cluster, "service update -d --sidecar-of= app")
    assert dependants.update(cluster.store, [ids["app"]]) == {ids["db"]}


async def test_network_why_says_that_a_node_without_the_proxy_serves_no_routes(cluster):
    await run(cluster, f"{CREATE} web --route a.test,port=81 app:1")
    await run(cluster, "update --http-nodes node.labels.edge==true")
    said = await run(cluster, "network why 198.51.100.9 n1 --port 443", fails=True)
    assert "n1 serves no routes" in said


async def test_a_node_can_be_named_by_a_public_address_that_it_does_not_advertise(cluster):
    await run(cluster, f"{CREATE} web -p 8080:80 app:1")
    line = "network why 198.51.100.9 203.0.113.5 --port 8080"
    assert "does not know 203.0.113.5" in await run(cluster, line, fails=True)
    [node] = cluster.store.nodes()
    description = replace(
        node.description, plugins=(Plugin(type=ADDRESS_PLUGIN, name="203.0.113.5"),)
    )
    await cluster.propose(ChangeNodes(changes=(NodeChange(id=node.id, description=description),)))
    assert "may reach" in await run(cluster, line)


PORT = "-p 8080:80"
ROUTE = "--route a.test,port=81"
HOST_MODE = "-p mode=host,published=8080,target=80"
AT = f"{PORT} --label swarmlet.publish.address"


@pytest.mark.parametrize(
    ("options", "open_to", "closed_to"),
    [
        (PORT, "web:80 web:8080 n1:8080 ADDRESS:8080 nodes:8080 n1:", "web:5432 n1:80 n1:8080/udp"),
        ("-p 5353:53/udp", "web:53/udp n1:5353/udp", "web:53 n1:5353"),
        (f"{PORT} -p 9:9 --publish-allow 8080=::1", "n1:9", "web:80 web:8080 n1:8080"),
        (f"{PORT} --policy-from outside:80", "n1:8080 web:8080", ""),
        (f"{PORT} --policy-from outside:8080", "", "n1:8080 web:8080 web:"),
        (f"{AT}=127.0.0.1", "", "web:80 n1:8080"),
        (f"{AT}=::", "", "web:80"),
        (f"{AT}=203.0.113.5", "web:80 203.0.113.5:8080", "ADDRESS:8080"),
        (HOST_MODE, "n1:8080", "n1:80"),
        (f"{HOST_MODE} --replicas 0", "", "n1:8080"),
        (f"{ROUTE},allow=198.51.100.0/24", "web:81 web:443 n1:443", "n1:81"),
        (f"{ROUTE},allow=::1", "", "web: web:81 n1:443"),
        (f"{ROUTE},tls=off", "n1:80", "n1:443"),
    ],
)
async def test_an_outside_client_reaches_only_what_is_published_for_it(
    cluster, options, open_to, closed_to
):
    await run(cluster, f"service create --no-resolve-image --name web {options} app:1")
    [node] = cluster.store.nodes()
    for end in f"{open_to} {closed_to}".split():
        server, port = end.replace("ADDRESS", node.status.addr).split(":")
        is_closed = end in closed_to.split()
        line = f"network why 198.51.100.9 {server} --port={port}"
        said = await run(cluster, line, fails=is_closed)
        assert said.startswith(f"198.51.100.9 may {'not ' if is_closed else ''}reach {server}")
