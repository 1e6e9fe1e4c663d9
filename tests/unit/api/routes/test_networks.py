"""The cluster's networks in the API, together with an engine's local networks."""

import re
from typing import Any
from urllib.parse import parse_qs, urlsplit

import msgspec
import pytest
import trio
from msgspec.structs import replace
from swarmlet.api.backend import LocalState
from swarmlet.api.core import messages
from swarmlet.api.server import Api
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.core.networks import NETWORK_LABEL
from swarmlet.engine.http import EngineHttpClient
from swarmlet.model.json_types import Json
from swarmlet.model.objects import Network, NodeState, TaskState
from swarmlet.model.specs import Role
from swarmlet.state.commands import (
    ChangeNodes,
    ChangeTasks,
    DeleteTasks,
    NodeChange,
    TaskChange,
)

from tests.fakes.engine import FakeEngine, Visit
from tests.unit.api.http_client import ask
from tests.unit.api.routes.test_swarm import create as create_service
from tests.unit.api.routes.test_swarm import get, service, spec, template, update

WORKER = LocalState(state="active", node_id="w", node_addr="10.66.0.3", role=Role.WORKER)


def engine_network(name: str, **fields: Json) -> Json:
    return {
        "Name": name,
        "Id": name.encode().hex().ljust(64, "0"),
        "Created": "2025-11-22T12:00:00.123456789Z",  # some minutes before START
        "Scope": "local",
        "Driver": "bridge",
        "Containers": {},
        "Options": {},
        "Labels": {},
        **fields,
    }


def copy_of(network: Network) -> Json:
    name = network.spec.name
    return engine_network(
        name,
        Labels={NETWORK_LABEL: network.id},
        IPAM={"Config": [{"Subnet": network.subnet, "Gateway": network.gateway}]},
        Containers={"c1": {"Name": "web"}},
    )


def balancer(address: str) -> Json:
    """The node's load balancer endpoint in a network, as a real Swarm shows it."""
    return {
        "Name": "ov-endpoint",
        "EndpointID": "",
        "MacAddress": "",
        "IPv4Address": address,
        "IPv6Address": "",
    }


def has(engine: FakeEngine, *networks: Json) -> None:
    """Script the engine to list, inspect, remove and prune these networks."""

    async def listing(visit: Visit) -> None:
        await visit.read_body()
        query = parse_qs(urlsplit(visit.target).query)
        wanted = msgspec.json.decode(query["filters"][0]) if query else {}
        result = [n for n in networks if set(wanted.get("label", [])) <= n["Labels"].keys()]
        await visit.answer(200, msgspec.json.encode(result))

    async def pruned(visit: Visit) -> None:
        await visit.read_body()
        await visit.answer(200, b'{"NetworksDeleted":["old"]}')

    def one(network: Json) -> Any:
        async def answer(visit: Visit) -> None:
            await visit.read_body()
            await visit.answer(200, msgspec.json.encode(network))

        return answer

    engine.scripts["/v1.41/networks"] = listing
    engine.scripts["/v1.41/networks/prune"] = pruned
    for network in networks:
        for key in ("Name", "Id"):
            engine.scripts[f"/v1.41/networks/{network[key]}"] = one(network)


async def create(api: Api, name: str = "ov", **fields: Json) -> str:
    body = {"Name": name, "Driver": "overlay", **fields}
    reply = await ask(api, "POST", "/networks/create", body)
    assert reply.status == 201, reply.body
    assert isinstance(reply.json, dict)
    return str(reply.json["Id"])


async def names(api: Api, **filters: Json) -> list[str]:
    return [n["Name"] for n in await get(api, "/networks", **filters)]


def with_subnet(subnet: str, **more: Json) -> Json:
    return {"IPAM": {"Driver": "default", "Config": [{"Subnet": subnet, **more}]}}


# --- create ---


async def test_a_network_is_created_as_the_stock_client_asks(api):
    body = {
        "Name": "app_front",
        "Driver": "overlay",
        "Scope": "",
        "IPAM": None,
        "Internal": False,
        "Attachable": False,
        "Ingress": False,
        "ConfigOnly": False,
        "ConfigFrom": None,
        "Options": None,
        "Labels": {"com.docker.stack.namespace": "app"},
        "CheckDuplicate": True,
    }
    reply = await ask(api, "POST", "/v1.41/networks/create", body)
    assert reply.status == 201
    assert isinstance(reply.json, dict)
    assert reply.json["Warning"] == ""
    shown = await get(api, f"/v1.41/networks/{reply.json['Id']}")
    assert shown["Scope"] == "swarm"
    assert shown["Labels"] == {"com.docker.stack.namespace": "app"}
    assert shown["IPAM"]["Config"] == [{"Subnet": "10.76.0.0/24", "Gateway": "10.76.0.1"}]
    assert "EnableIPv4" not in shown


@pytest.mark.parametrize("value", ["", "true", "false"])
async def test_the_encrypted_option_of_a_network_is_kept_with_any_value(api, value):
    """As in Docker, the option's value is ignored."""
    await create(api, Options={"encrypted": value})
    assert (await get(api, "/networks/ov"))["Options"]["encrypted"] == value


async def test_a_networks_ipam_settings_are_kept_as_given(api):
    config = {
        "IPRange": "10.80.0.128/25",
        "Gateway": "10.80.0.2",
        "AuxiliaryAddresses": {"printer": "10.80.0.200"},
    }
    await create(api, **with_subnet("10.80.0.0/24", **config))
    assert (await get(api, "/networks/ov"))["IPAM"]["Config"] == [
        {"Subnet": "10.80.0.0/24", **config}
    ]


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"Name": ""}, "Name: name must be provided"),
        ({"Name": "a.b"}, "name must be valid as a DNS name component"),
        ({"Driver": "macvlan", "Scope": "swarm"}, "the driver must be overlay"),
        ({"Scope": "moon"}, "cannot downgrade network scope"),
        ({"Ingress": True, "Attachable": True}, "ingress network cannot be attachable"),
        ({"EnableIPv6": True}, "IPv6 in overlay networks is not supported yet"),
        ({"EnableIPv4": False}, "overlay networks always have IPv4 addresses"),
        ({"ConfigOnly": True}, "config-only networks are not supported yet"),
        ({"ConfigFrom": {"Network": "x"}}, "ConfigFrom: config-only networks are not"),
        *(
            (
                {"Options": {"com.docker.network.driver.mtu": size}},
                f'invalid MTU "{size}": it must be from',
            )
            for size in ("x", "", "-1", "1,400", "575", "65536", "9" * 99)
        ),
        ({"Labels": {"": "x"}}, "Labels: a label needs a name"),
        ({"IPAM": {"Driver": "dhcp"}}, '"dhcp": IPAM drivers are not supported yet'),
        ({"IPAM": {"Config": [{}, {}]}}, "several subnets in one network are not supported yet"),
        ({"IPAM": {"Config": [{"Gateway": "10.9.0.1"}]}}, "Invalid subnet"),
        (with_subnet("x"), "Invalid subnet x : invalid CIDR address: x"),
        (with_subnet("10.9.0.0"), "Invalid subnet 10.9.0.0: it needs a length"),
        (with_subnet("10.9.0.1/24"), "Invalid subnet 10.9.0.1/24: it should be 10.9.0.0/24"),
        (with_subnet("fd00::/64"), "Invalid subnet fd00::/64: IPv6 is not supported yet"),
        (with_subnet("10.9.0.0/30"), "must be between a /8 and a /29"),
        (with_subnet("127.1.0.0/16"), "overlaps 127.0.0.0/8, which is not for addresses of hosts"),
        (with_subnet("239.0.0.0/24"), "overlaps 224.0.0.0/4"),
        (with_subnet("169.254.1.0/24"), "overlaps 169.254.0.0/16"),
        (with_subnet("8.0.0.0/6"), "must be between a /8 and a /29"),
        (
            with_subnet("10.9.0.1/32", AuxiliaryAddresses={"a": "10.9.0.2"}),
            "must be between a /8 and a /29",
        ),
        (with_subnet("10.9.0.0/24", Gateway="10.8.0.1"), "does not contain gateway 10.8.0.1"),
        (with_subnet("10.9.0.0/24", Gateway="10.9.0.255"), "does not contain gateway"),
        (with_subnet("10.9.0.0/24", Gateway="x"), "invalid gateway x"),
        (with_subnet("10.9.0.0/24", IPRange="10.8.0.0/25"), "does not contain range 10.8.0.0/25"),
        (with_subnet("10.9.0.0/24", IPRange="x"), "invalid range x"),
        (
            with_subnet("10.9.0.0/24", AuxiliaryAddresses={"a": "10.9.0.1"}),
            "10.9.0.1 is the gateway",
        ),
        (with_subnet("10.0.0.0/23"), "overlaps 10.0.0.0/24 of network ingress"),
        (with_subnet("100.64.3.0/24"), "overlaps 100.64.0.0/16 of the nodes' own overlay"),
    ],
)
async def test_wrong_networks_are_refused(api, engine, fields, text):
    has(engine)
    body = {"Name": "ov", "Driver": "overlay", **fields}
    reply = await ask(api, "POST", "/networks/create", body)
    assert reply.status == 400
    assert text in reply.message
    assert await names(api, driver=["overlay"]) == ["ingress"]


async def test_all_problems_of_a_network_come_in_one_message(api):
    body = {"Name": "-", "Driver": "overlay", "EnableIPv6": True, **with_subnet("x")}
    reply = await ask(api, "POST", "/networks/create", body)
    for text in ("DNS name", "IPv6", "Invalid subnet x"):
        assert text in reply.message


async def test_a_network_name_cannot_be_used_twice(api, engine):
    """Neither by a cluster network nor by a local network of this node."""
    await create(api)
    has(engine, engine_network("mine"))
    for name in ("ov", "mine"):
        body = {"Name": name, "Driver": "overlay"}
        reply = await ask(api, "POST", "/networks/create", body)
        assert (reply.status, reply.message) == (409, f"network with name {name} already exists")
    local = await ask(api, "POST", "/networks/create", {"Name": "ov", "Driver": "bridge"})
    assert (local.status, local.message) == (409, "network with name ov already exists")
    reply = await ask(api, "POST", "/networks/create", {"Name": "bridge", "Driver": "overlay"})
    assert (reply.status, reply.message) == (
        403,
        "operation is not permitted on predefined bridge network",
    )


async def test_an_overlay_may_have_the_name_of_a_local_network_of_compose_or_of_an_import(
    api, engine
):
    of_compose = engine_network("shop_default") | {"Labels": {"com.docker.compose.project": "shop"}}
    has(engine, of_compose, engine_network("proxy"))
    for name, query in (("shop_default", ""), ("proxy", "?besideLocal=1")):
        body = {"Name": name, "Driver": "overlay"}
        assert (await ask(api, "POST", f"/networks/create{query}", body)).status == 201


async def test_there_is_one_ingress_network(api):
    body = {"Name": "second", "Driver": "overlay", "Ingress": True}
    reply = await ask(api, "POST", "/networks/create", body)
    assert reply.status == 409
    assert re.fullmatch(r"ingress network \(\w+\) is already present", reply.message)
    assert (await ask(api, "DELETE", "/networks/ingress")).status == 204
    assert (await ask(api, "POST", "/networks/create", body)).status == 201


async def test_network_options_without_effect_are_warned_of(api):
    body = {
        "Name": "ov",
        "Driver": "overlay",
        "Options": {"com.docker.network.driver.mtu": "1400", "x": "y"},
        "IPAM": {"Options": {"a": "b"}},
    }
    reply = await ask(api, "POST", "/networks/create", body)
    assert isinstance(reply.json, dict)
    assert reply.json["Warning"] == (
        "Options.x has no effect in swarmlet; IPAM.Options.a has no effect in swarmlet"
    )
    assert (await get(api, "/networks/ov"))["Options"] == body["Options"]


async def test_overlay_subnets_avoid_the_subnets_of_the_nodes(api, backend):
    """This holds for automatic subnets and for those that a user chooses."""
    node = backend.add_node("h2")
    assert node.description is not None
    subnets = ("10.76.0.0/22", "192.168.7.0/24", "nonsense")
    changed = NodeChange(id=node.id, description=replace(node.description, subnets=subnets))
    backend.apply(ChangeNodes(changes=(changed,)))
    await create(api)
    assert (await get(api, "/networks/ov"))["IPAM"]["Config"][0]["Subnet"] == "10.77.0.0/24"
    body = {"Name": "two", "Driver": "overlay", **with_subnet("192.168.0.0/16")}
    reply = await ask(api, "POST", "/networks/create", body)
    assert reply.status == 400
    assert "192.168.0.0/16 overlaps 192.168.7.0/24, which node h2 has" in reply.message


async def test_a_wide_route_on_one_node_does_not_block_new_networks(api, backend):
    """A subnet that the user chose inside that route gets a warning."""
    node = backend.add_node("h2")
    assert node.description is not None
    changed = replace(node.description, subnets=("10.0.0.0/8", "10.76.1.7/32"))
    backend.apply(ChangeNodes(changes=(NodeChange(id=node.id, description=changed),)))
    await create(api)
    assert (await get(api, "/networks/ov"))["IPAM"]["Config"][0]["Subnet"] == "10.77.0.0/24"
    body = {"Name": "two", "Driver": "overlay", **with_subnet("10.9.0.0/24")}
    reply = await ask(api, "POST", "/networks/create", body)
    assert isinstance(reply.json, dict)
    assert reply.json["Warning"].startswith("node h2 has a route to 10.0.0.0/8")


async def test_a_worker_can_create_only_local_networks(api, backend, engine):
    async def created(visit: Visit) -> None:
        await visit.read_body()
        await visit.answer(201, b'{"Id":"x","Warning":""}')

    engine.scripts["/v1.41/networks/create"] = created
    for state, answer in (
        (WORKER, (403, messages.OVERLAY_ON_WORKER)),
        (LocalState(state="inactive"), (503, messages.NOT_A_MANAGER)),
    ):
        backend.become(state)
        reply = await ask(api, "POST", "/networks/create", {"Name": "n", "Driver": "overlay"})
        assert (reply.status, reply.message) == answer
        reply = await ask(api, "POST", "/networks/create", {"Name": "n", "Driver": "bridge"})
        assert reply.status == 201


# --- list and inspect ---


async def test_cluster_and_local_networks_are_listed_once_each(api, backend, engine):
    network = backend.add_network("ov")
    has(engine, engine_network("bridge"), copy_of(network))
    assert await names(api) == ["ingress", "ov", "bridge"]


async def test_a_worker_shows_a_local_copy_as_its_overlay_network(api, backend, engine):
    network = backend.add_network("ov")
    has(engine, engine_network("bridge"), copy_of(network))
    backend.become(WORKER)
    overlay, bridge = await get(api, "/networks")
    assert bridge["Name"] == "bridge"
    assert (overlay["Id"], overlay["Driver"], overlay["Scope"]) == (network.id, "overlay", "swarm")
    assert overlay["Labels"] == {}
    for name in ("ov", network.id, network.id[:5]):
        assert (await get(api, f"/networks/{name}"))["Id"] == network.id
    assert "lb-ov" in (await get(api, "/networks/ov"))["Containers"]
    assert (await get(api, "/networks/bridge"))["Driver"] == "bridge"
    refused = await ask(api, "DELETE", "/networks/ov")
    assert (refused.status, refused.message) == (503, messages.WORKER_ONLY)


async def test_networks_are_filtered(api, backend, engine):
    has(engine)
    network = backend.add_network("app_front", labels={"ns": "app"})
    await create_service(
        api, spec(TaskTemplate={**template(), "Networks": [{"Target": "app_front"}]})
    )
    cases: list[tuple[Json, list[str]]] = [
        ({"name": ["front"]}, ["app_front"]),
        ({"name": ["^app"]}, ["app_front"]),
        ({"name": ["^front"]}, []),
        ({"name": ["ing", "^app_front$"]}, ["app_front", "ingress"]),
        ({"name": ["^app_fron$"]}, []),
        ({"id": [network.id[:4]]}, ["app_front"]),
        ({"label": ["ns=app"]}, ["app_front"]),
        ({"label": ["ns=other"]}, []),
        ({"driver": ["overlay"]}, ["app_front", "ingress"]),
        ({"driver": ["bridge"]}, []),
        ({"scope": ["local"]}, []),
        ({"scope": ["swarm"]}, ["app_front", "ingress"]),
        ({"type": ["custom"]}, ["app_front", "ingress"]),
        ({"type": ["builtin"]}, []),
        ({"dangling": ["true"]}, ["ingress"]),
        ({"dangling": ["0"]}, ["app_front"]),
    ]
    for wanted, expected in cases:
        assert await names(api, **wanted) == expected, wanted
    for wrong in ('{"type":["x"]}', '{"dangling":["x"]}', '{"color":["x"]}'):
        assert (await ask(api, "GET", f"/networks?filters={wrong}")).status == 400


async def test_the_scope_is_filtered_without_the_engine_since_podman_cannot(api, engine):
    has(engine, engine_network("bridge"))
    assert await names(api, scope=["swarm"]) == ["ingress"]
    assert await names(api, scope=["local"]) == ["bridge"]
    assert not any("scope" in visit.target for visit in engine.visits)


async def test_the_type_is_filtered_without_the_engine_since_podman_cannot(api, engine):
    has(engine, engine_network("bridge"), engine_network("mine"))
    assert await names(api, type=["builtin"]) == ["bridge"]
    assert await names(api, type=["custom"]) == ["ingress", "mine"]
    assert not any("type" in visit.target for visit in engine.visits)


async def test_cluster_networks_are_listed_while_the_engine_is_down(backend, tmp_path):
    api = Api(backend, EngineHttpClient(unix_connector(tmp_path / "nobody.sock")))
    reply = await ask(api, "GET", "/networks")
    assert isinstance(reply.json, list)
    assert [n["Name"] for n in reply.json] == ["ingress"]
    assert "the local networks of this node's Docker Engine are missing" in reply.headers["warning"]
    assert (await get(api, "/networks/ingress"))["Containers"] is None
    backend.become(WORKER)
    assert (await ask(api, "GET", "/networks")).status == 503


async def test_a_network_is_found_by_name_identifier_and_unique_prefix(api, backend, engine):
    network = backend.add_network("ov")
    has(engine, engine_network("mine"), copy_of(network))
    copy_id = copy_of(network)["Id"]
    for wanted in ("ov", network.id, network.id[:6], copy_id, "ov?scope=swarm"):
        assert (await get(api, f"/networks/{wanted}"))["Id"] == network.id
    assert (await get(api, "/networks/mine"))["Driver"] == "bridge"
    assert (await ask(api, "GET", "/networks/gone")).status == 404
    refused = await ask(api, "GET", "/networks/mine?scope=swarm")
    assert (refused.status, refused.message) == (404, "network mine not found")


async def test_a_network_without_containers_shows_no_load_balancer_endpoint(api, backend, engine):
    """Clients check that a network is empty before they remove it."""
    has(engine, {**copy_of(backend.add_network("ov")), "Containers": {}})
    assert (await get(api, "/networks/ov"))["Containers"] == {}


async def test_inspect_shows_local_containers_peers_and_with_verbose_services(api, backend, engine):
    network = backend.add_network("ov")
    has(engine, copy_of(network))
    ports = {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}
    joined = {**template(), "Networks": [{"Target": "ov"}]}
    await create_service(api, spec(TaskTemplate=joined, EndpointSpec=ports))
    shown = await get(api, "/networks/ov")
    assert shown["Containers"] == {"c1": {"Name": "web"}, "lb-ov": balancer("10.0.1.1/24")}
    assert shown["EnableIPv4"] is True
    assert "Services" not in shown
    node_id = backend.local_state().node_id
    assert shown["Peers"] == [{"Name": f"n1-{node_id[:12]}", "IP": "10.66.0.2"}]
    web = (await get(api, "/networks/ov?verbose=true"))["Services"]["web"]
    assert web["VIP"] == "10.0.1.2"
    assert web["Ports"] == ["Target: 80, Publish: 8080"]
    assert [t["EndpointIP"] for t in web["Tasks"]] == ["10.0.1.3", "10.0.1.4"]
    assert web["Tasks"][0]["Info"] == {"Host IP": "10.66.0.2"}
    assert web["Tasks"][0]["Name"].startswith("web.1.")


async def test_the_peers_of_the_ingress_network_are_the_ready_nodes(api, backend, engine):
    has(engine)
    backend.add_node("up")
    down = backend.add_node("down")
    status = replace(down.status, state=NodeState.DOWN)
    backend.apply(ChangeNodes(changes=(NodeChange(id=down.id, status=status),)))
    shown = await get(api, "/networks/ingress")
    assert sorted(peer["Name"][:2] for peer in shown["Peers"]) == ["n1", "up"]


# --- remove, prune, connect ---


async def test_a_network_in_use_is_not_removed_and_its_user_is_named(api, backend):
    backend.add_network("ov")
    await create_service(api, spec(TaskTemplate={**template(), "Networks": [{"Target": "ov"}]}))
    refused = await ask(api, "DELETE", "/networks/ov")
    assert refused.status == 400
    assert "network ov is in use by service web" in refused.message
    assert (await ask(api, "DELETE", "/services/web")).status == 200
    gone = await ask(api, "DELETE", "/networks/ov")
    assert (gone.status, gone.body) == (204, b"")
    assert "content-length" not in gone.headers
    assert (await ask(api, "DELETE", "/networks/ov")).status == 404


@pytest.mark.parametrize(
    ("call", "status"), [(("DELETE", "/networks/ov"), 204), (("POST", "/networks/prune"), 200)]
)
async def test_removal_waits_for_tasks_that_are_stopping(
    api, backend, engine, autojump_clock, call, status
):
    """Stock clients remove a stack's services and networks in one go."""
    has(engine)
    backend.works = False
    backend.add_network("ov")
    await create_service(api, spec(TaskTemplate={**template(), "Networks": [{"Target": "ov"}]}))
    task = backend.start(service(backend))
    assert (await ask(api, "DELETE", "/services/web")).status == 200
    refused = await ask(api, "DELETE", "/networks/ov")
    assert (refused.status, f"in use by task {task.name}" in refused.message) == (400, True)
    statuses = []

    async def remove() -> None:
        statuses.append((await ask(api, *call)).status)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(remove)
        await trio.sleep(1)
        assert not statuses
        backend.end(task, TaskState.SHUTDOWN)
    assert statuses == [status]
    assert await names(api) == ["ingress"]
    backend.apply(DeleteTasks(ids=(task.id,)))


async def test_a_network_with_a_running_task_is_not_removed(api, backend):
    """The service has left the network but its old task still runs, so removal does not wait."""
    backend.works = False
    backend.add_network("ov")
    body = spec(TaskTemplate={**template(), "Networks": [{"Target": "ov"}]})
    await create_service(api, body)
    task = backend.start(service(backend))
    assert (await update(api, "web", spec())).status == 200
    refused = await ask(api, "DELETE", "/networks/ov")
    assert refused.status == 400
    assert f"in use by task {task.name}" in refused.message
    backend.apply(ChangeTasks(changes=(TaskChange(id=task.id, desired=TaskState.SHUTDOWN),)))
    backend.end(task, TaskState.SHUTDOWN)
    assert (await ask(api, "DELETE", "/networks/ov")).status == 204


async def test_prune_removes_unused_networks_but_no_local_copy_of_an_overlay(api, backend, engine):
    backend.add_network("used")
    backend.add_network("free")
    backend.add_network("kept", labels={"keep": "yes"})
    old, kept = engine_network("old"), engine_network("other", Labels={"keep": "yes"})
    has(engine, old, kept, copy_of(backend.add_network("copied")))
    await create_service(api, spec(TaskTemplate={**template(), "Networks": [{"Target": "used"}]}))
    late = '{"until":["24h"]}'
    assert (await ask(api, "POST", f"/networks/prune?filters={late}")).json == {
        "NetworksDeleted": None
    }
    reply = await ask(api, "POST", '/networks/prune?filters={"label!":["keep"]}')
    assert reply.json == {"NetworksDeleted": ["copied", "free", "old"]}
    assert [v.target for v in engine.visits if v.method == "DELETE"] == [
        f"/v1.41/networks/{old['Id']}"
    ]
    assert await names(api) == ["ingress", "kept", "used", "old", "other"]
    assert (await ask(api, "POST", '/networks/prune?filters={"until":["x"]}')).status == 400


async def test_outside_a_cluster_network_requests_go_to_the_engine(api, backend, engine):
    has(engine, engine_network("bridge"))
    backend.become(LocalState(state="inactive"))
    assert await names(api) == ["bridge"]
    assert (await get(api, "/networks/bridge"))["Name"] == "bridge"
    reply = await ask(api, "POST", "/networks/prune")
    assert reply.json == {"NetworksDeleted": ["old"]}


# --- services ---


async def test_a_service_stores_its_networks_by_id(api, backend):
    """Resending the spec with a name, ID or prefix replaces no task."""
    network = backend.add_network("ov")
    attachment = {"Target": "ov", "Aliases": ["w"]}
    await create_service(api, spec(TaskTemplate={**template(), "Networks": [attachment]}))
    shown = await get(api, "/services/web")
    assert shown["Spec"]["TaskTemplate"]["Networks"] == [{**attachment, "Target": network.id}]
    before = service(backend).spec_version
    for name in ("ov", network.id, network.id[:8]):
        body = {**template(), "Networks": [{**attachment, "Target": name}]}
        assert (await update(api, "web", spec(TaskTemplate=body))).status == 200
    assert service(backend).spec_version == before


async def test_top_level_networks_are_also_shown_in_the_task_template(api, backend):
    """docker-py moves the list into the task template, which must replace no task."""
    network = backend.add_network("ov")
    await create_service(api, spec(Networks=[{"Target": "ov"}]))
    shown = (await get(api, "/services/web"))["Spec"]
    assert shown["Networks"] == [{"Target": network.id}]
    assert shown["TaskTemplate"]["Networks"] == shown["Networks"]
    before = service(backend).spec_version
    joined = {**template(), "Networks": [{"Target": "ov"}]}
    assert (await update(api, "web", spec(TaskTemplate=joined))).status == 200
    shown = await get(api, "/services/web")
    assert shown["Spec"]["TaskTemplate"]["Networks"] == [{"Target": network.id}]
    assert "Networks" not in shown["Spec"]
    assert "UpdateStatus" not in shown
    assert service(backend).spec_version == before


async def test_a_client_that_drops_the_top_level_networks_changes_nothing(api, backend):
    """The newest clients drop the top-level list from the specs that they send back."""
    network = backend.add_network("ov")
    await create_service(api, spec(Networks=[{"Target": "ov"}]))
    before = service(backend)
    shown = (await get(api, "/services/web"))["Spec"]
    del shown["Networks"]
    scaled = {**shown, "Mode": {"Replicated": {"Replicas": 3}}}
    assert (await update(api, "web", scaled)).status == 200
    after = service(backend)
    assert (after.spec.replicas, after.attachments) == (3, before.attachments)
    assert after.attachments[0].network_id == network.id
    assert (after.spec_version, after.update_status) == (before.spec_version, None)


@pytest.mark.parametrize(
    ("first", "wanted"),
    [
        ("beside", ["two"]),
        ("within", ["two"]),
        ("both", ["one", "two"]),
        ("beside", []),  # a list that is not shown cannot be emptied
    ],
)
@pytest.mark.parametrize("changed", ["beside", "within"])
async def test_of_two_network_lists_the_one_that_the_client_changed_wins(
    api, backend, first, changed, wanted
):
    ids = {backend.add_network(name).id: name for name in ("one", "two")}

    def joined() -> list[str]:
        return [ids[one.target] for one in service(backend).spec.effective_networks]

    start: Json = [{"Target": "one"}]
    beside = {} if first == "within" else {"Networks": start}
    within = {} if first == "beside" else {"Networks": start}
    await create_service(api, spec(TaskTemplate={**template(), **within}, **beside))
    for targets in (wanted, ["one"], wanted):  # there, back, and there again
        shown = (await get(api, "/services/web"))["Spec"]
        place = shown if changed == "beside" else shown["TaskTemplate"]
        place["Networks"] = [{"Target": name} for name in targets]
        assert (await update(api, "web", shown)).json == {"Warnings": None}
        assert joined() == targets


async def test_task_template_networks_override_top_level_networks_with_a_warning(api, backend):
    one, two = (backend.add_network(name).id for name in ("one", "two"))
    body = spec(
        TaskTemplate={**template(), "Networks": [{"Target": "two"}]}, Networks=[{"Target": "one"}]
    )
    created = await ask(api, "POST", "/services/create", body)
    warning = "Networks have no effect: those of TaskTemplate count"
    assert isinstance(created.json, dict)
    assert created.json["Warnings"] == [warning]
    for _ in range(2):  # the same again changes nothing
        assert (await update(api, "web", body)).json["Warnings"] == [warning]
        assert [a.network_id for a in service(backend).attachments] == [two]
    assert one != two


async def test_a_service_shows_its_addresses_and_published_ports(api, backend):
    network = backend.add_network("ov")
    ports = {"Ports": [{"TargetPort": 80}, {"TargetPort": 81, "PublishedPort": 8081}]}
    joined = {**template(), "Networks": [{"Target": "ov"}]}
    await create_service(api, spec(TaskTemplate=joined, EndpointSpec=ports))
    endpoint = (await get(api, "/services/web"))["Endpoint"]
    assert endpoint["VirtualIPs"] == [{"NetworkID": network.id, "Addr": "10.0.1.2/24"}]
    assert [p.get("PublishedPort") for p in endpoint["Spec"]["Ports"]] == [None, 8081]
    assert [p["PublishedPort"] for p in endpoint["Ports"]] == [30_000, 8081]
    first = (await get(api, "/tasks"))[0]["NetworksAttachments"]
    assert [(a["Network"]["ID"], a["Network"]["Spec"]["Name"]) for a in first] == [
        (network.id, "ov")
    ]
    assert first[0]["Addresses"][0] in {"10.0.1.3/24", "10.0.1.4/24"}


async def test_task_addresses_in_a_removed_network_keep_their_prefix_length(api, backend):
    """The newest clients show no task at all if one address lacks a prefix length."""
    backend.add_network("ov")
    await create_service(api, spec(TaskTemplate={**template(), "Networks": [{"Target": "ov"}]}))
    assert (await update(api, "web", spec())).status == 200
    assert (await ask(api, "DELETE", "/networks/ov")).status == 204
    tasks = await get(api, "/tasks")
    past = [a for task in tasks for a in task.get("NetworksAttachments", [])]
    assert {a["Addresses"][0] for a in past} == {"10.0.1.3/24", "10.0.1.4/24"}


async def test_a_task_shows_its_networks_ip_range_in_the_field_range(api):
    ranges = {"Subnet": "10.80.0.0/24", "IPRange": "10.80.0.128/25"}
    wanted = {"Name": "ov", "Driver": "overlay", "IPAM": {"Config": [ranges]}}
    assert (await ask(api, "POST", "/networks/create", wanted)).status == 201
    await create_service(api, spec(TaskTemplate={**template(), "Networks": [{"Target": "ov"}]}))
    shown = (await get(api, "/tasks"))[0]["NetworksAttachments"][0]["Network"]
    assert shown["IPAMOptions"]["Configs"] == [
        {"Subnet": "10.80.0.0/24", "Range": "10.80.0.128/25", "Gateway": "10.80.0.1"}
    ]


async def test_a_network_list_has_the_fields_of_the_clients_api_version(api, engine):
    has(engine)
    for version, has_it in (("1.46", False), ("1.47", True)):
        listed = await get(api, f"/v{version}/networks")
        assert ["EnableIPv4" in one for one in listed] == [has_it]


async def test_connection_counts_of_a_service_are_collected_from_its_nodes(api, backend):
    """A silent node is reported, and does not block the answers of others."""
    backend.add_network("ov")
    joined = {**template(), "Networks": [{"Target": "ov"}]}
    await create_service(api, spec(TaskTemplate=joined))
    tasks = await get(api, "/tasks")
    nodes = {task["NodeID"] for task in tasks}
    path = "/swarmlet/services/web/connections"
    assert await get(api, path) == {"Connections": {t["ID"]: 3 for t in tasks}, "Silent": []}
    backend.silent |= nodes
    assert await get(api, path) == {"Connections": {}, "Silent": sorted(nodes)}
    assert (await ask(api, "GET", "/swarmlet/services/nope/connections")).status == 404


async def test_a_service_with_a_published_port_and_no_network_gets_an_ingress_virtual_ip(api):
    await create_service(api, spec(EndpointSpec={"Ports": [{"TargetPort": 80}]}))
    shown = await get(api, "/services/web")
    ingress = await get(api, "/networks/ingress")
    assert [v["NetworkID"] for v in shown["Endpoint"]["VirtualIPs"]] == [ingress["Id"]]


async def test_publishing_without_an_ingress_network_says_how_to_create_one(api):
    assert (await ask(api, "DELETE", "/networks/ingress")).status == 204
    body = spec(EndpointSpec={"Ports": [{"TargetPort": 80}]})
    refused = await ask(api, "POST", "/services/create", body)
    assert refused.status == 400
    assert "swarmlet network create --ingress ingress" in refused.message


async def test_a_taken_port_names_its_owner(api):
    ports = {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}
    owner = await create_service(api, spec(EndpointSpec=ports))
    refused = await ask(api, "POST", "/services/create", spec(Name="two", EndpointSpec=ports))
    assert refused.status == 400
    assert f"port '8080' is already in use by service 'web' ({owner})" in refused.message


@pytest.mark.parametrize(
    ("target", "status", "text"),
    [
        ("nowhere", 404, "network nowhere not found"),
        ("mine", 403, "The network mine cannot be used with services."),
        ("ingress", 400, "Service cannot be explicitly attached to the ingress network"),
    ],
)
async def test_a_service_cannot_join_an_unknown_local_or_ingress_network(
    api, engine, target, status, text
):
    has(engine, engine_network("mine"))
    body = spec(TaskTemplate={**template(), "Networks": [{"Target": target}]})
    refused = await ask(api, "POST", "/services/create", body)
    assert refused.status == status
    assert text in refused.message


async def test_a_service_can_join_the_host_network(api, backend, engine):
    """Clients look it up in the swarm scope, or send the engine's ID for it."""
    local = engine_network("host")
    has(engine, local)
    result = (await ask(api, "GET", "/networks/host?scope=swarm")).json
    assert isinstance(result, dict)
    assert (result["Name"], result["Scope"], result["Driver"]) == ("host", "swarm", "host")
    for number, target in enumerate((result["Id"], "host", local["Id"])):
        networks = [{"Target": target}]
        body = spec(Name=f"s{number}", TaskTemplate={**template(), "Networks": networks})
        await create_service(api, body)
        service = backend.store.service_by_name(f"s{number}")
        assert service is not None
        assert [n.target for n in service.spec.task_template.networks] == ["host"]
        assert service.attachments == ()


@pytest.mark.parametrize(
    ("networks", "ports", "text"),
    [
        (
            ["host", "ingress"],
            [],
            "network host, which is local to each node, cannot be in other networks",
        ),
        (["bridge"], [{"TargetPort": 80}], "can publish ports only with mode=host"),
    ],
)
async def test_a_service_in_a_node_local_network_cannot_join_others_or_publish_by_ingress(
    api, networks, ports, text
):
    targets = [{"Target": name} for name in networks]
    body = spec(TaskTemplate={**template(), "Networks": targets}, EndpointSpec={"Ports": ports})
    refused = await ask(api, "POST", "/services/create", body)
    assert refused.status == 400
    assert text in refused.message
