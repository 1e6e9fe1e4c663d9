"""Containers that join and leave the cluster's networks through the API, on any node."""

from urllib.parse import parse_qs, quote, urlsplit

import msgspec
import pytest
import trio
from swarmlet.api.backend import LocalState
from swarmlet.api.core import messages
from swarmlet.api.server import Api
from swarmlet.engine.core.convert import ATTACHED_LABEL, SERVICE_LABEL, TASK_LABEL
from swarmlet.model.json_types import Json
from swarmlet.model.objects import AttachedContainer, Service
from swarmlet.model.specs import (
    ContainerSpec,
    EndpointSpec,
    PortConfig,
    Role,
    ServiceSpec,
    TaskSpec,
)
from swarmlet.state.commands import DetachContainers, PutService

from tests.fakes.backend import FakeBackend
from tests.fakes.engine import FakeEngine, Visit
from tests.fakes.world import address_owners
from tests.unit.api.http_client import Reply, ask
from tests.unit.api.routes.test_networks import WORKER, copy_of, engine_network, has
from tests.unit.api.routes.test_swarm import create as create_service
from tests.unit.api.routes.test_swarm import get

BOX = "0123456789ab" + "0" * 52


def answers(engine: FakeEngine, path: str, status: int, body: Json = None) -> None:
    """Script the engine's response for one path."""

    async def answer(visit: Visit) -> None:
        await visit.read_body()
        await visit.answer(status, b"" if body is None else msgspec.json.encode(body))

    engine.scripts[path] = answer


def has_box(engine: FakeEngine, *networks: str, **labels: str) -> None:
    """Give the engine a container ``box`` in these networks."""
    details = {
        "Id": BOX,
        "Name": "/box",
        "Config": {"Labels": labels, "Hostname": BOX[:12]},
        "NetworkSettings": {"Networks": {name: {} for name in networks}},
    }
    answers(engine, "/v1.41/containers/box/json", 200, details)


@pytest.fixture
def front(backend, engine):
    """An attachable network ``front``; the engine has a local network and can create containers."""
    has(engine, engine_network("mine"))
    answers(engine, "/v1.41/containers/create", 201, {"Id": BOX, "Warnings": []})
    return backend.add_network("front", attachable=True).id


def attached(backend: FakeBackend) -> list[AttachedContainer]:
    return backend.store.attached_containers()


def sent(engine: FakeEngine, path: str) -> Json:
    """The body of the engine's last request at a path."""
    items = [v.body for v in engine.visits if v.target.partition("?")[0] == f"/v1.41{path}"]
    return msgspec.json.decode(items[-1])


async def create(api: Api, mode: str = "front", **endpoints: Json) -> Reply:
    body = {
        "Image": "i",
        "Hostname": "h",
        "HostConfig": {"NetworkMode": mode, "Dns": ["9.9.9.9"]},
        "NetworkingConfig": {"EndpointsConfig": endpoints or None},
    }
    return await ask(api, "POST", "/containers/create?name=box&platform=", body)


@pytest.mark.parametrize(
    ("filters", "more", "shown"),
    [
        ('{"is-task":["true"]}', "", ["a"]),
        ('{"is-task":{"0":true}}', "", ["b", "c"]),
        ('{"is-task":["false"]}', "&limit=1", ["b"]),
        ("{}", "", ["a", "b", "c"]),
    ],
)
async def test_the_is_task_filter_separates_task_containers_from_others(
    api, engine, filters, more, shown
):
    """``docker ps --filter is-task=true``: the engine itself recognises no swarmlet task."""
    has(engine)
    items = [{"Id": "a", "Labels": {TASK_LABEL: "t"}}, {"Id": "b", "Labels": None}, {"Id": "c"}]
    answers(engine, "/v1.41/containers/json", 200, items)
    reply = await ask(api, "GET", f"/containers/json?filters={quote(filters)}{more}")
    assert isinstance(reply.json, list)
    assert [container["Id"] for container in reply.json] == shown
    requested = parse_qs(urlsplit(engine.visits[-1].target).query)
    assert requested == {"filters": ["{}"], **({"all": ["1"]} if more else {})}


async def test_containers_show_the_clusters_network_ids(api, backend, engine):
    """Compose recreates a container whose network IDs are not the listed ones.

    The engine has a local copy of each network, with a different ID.
    """
    front = backend.add_network("front", attachable=True)
    copy, own = copy_of(front), engine_network("mine")
    has(engine, copy, own)

    def box(front_id: str) -> Json:
        ids = {"front": front_id, "mine": own["Id"]}
        networks = {name: {"NetworkID": ident, "IPPrefixLen": 24} for name, ident in ids.items()}
        return {"Id": BOX, "NetworkSettings": {"Networks": networks}}

    answers(engine, "/v1.41/containers/box/json", 200, box(copy["Id"]))
    assert (await ask(api, "GET", "/containers/box/json")).json == box(front.id)
    answers(engine, "/v1.41/containers/json", 200, [box(copy["Id"]), {"Id": "b"}])
    query = f"all=1&limit=3&filters={quote(msgspec.json.encode({'network': [front.id, 'x']}))}"
    reply = await ask(api, "GET", f"/containers/json?{query}")
    assert reply.json == [box(front.id), {"Id": "b"}]
    requested = parse_qs(urlsplit(engine.visits[-1].target).query)
    assert requested == {
        "all": ["1"],
        "limit": ["3"],
        "filters": [msgspec.json.encode({"network": [copy["Id"], "x"]}).decode()],
    }


async def test_a_network_policy_of_a_plain_container_is_refused(api):
    body = {"Image": "a", "Labels": {"swarmlet.policy.to": "none"}}
    reply = await ask(api, "POST", "/containers/create", body)
    assert reply.status == 400
    assert "only for a service" in reply.json["message"]


async def test_a_label_for_services_on_a_plain_container_is_warned_of(api, engine):
    answers(engine, "/v1.41/containers/create", 201, {"Id": BOX, "Warnings": []})
    body = {"Image": "a", "Labels": {"swarmlet.shm-size": "1g", "swarmlet.dns": ""}}
    [warning] = (await ask(api, "POST", "/containers/create", body)).json["Warnings"]
    assert "swarmlet.shm-size: has no effect on containers outside services" in warning


async def test_a_container_gets_its_overlay_address_before_the_engine_creates_it(
    api, backend, engine, front
):
    reply = await create(api, front={"Aliases": ["db"]})
    assert (reply.status, reply.json) == (201, {"Id": BOX, "Warnings": []})
    (container,) = attached(backend)
    assert (container.name, container.hostname, container.node_id) == (
        "box",
        "h",
        backend.local_state().node_id,
    )
    assert [(a.network_id, a.address, a.aliases) for a in container.attachments] == [
        (front, "10.0.1.2", ("db",))
    ]
    assert backend.nameservers == {container.id: ("9.9.9.9",)}
    body = sent(engine, "/containers/create")
    assert body["Labels"][ATTACHED_LABEL] == container.id
    assert body["HostConfig"] == {"NetworkMode": "front", "Dns": ["10.0.1.1"]}
    endpoint = {"Aliases": ["db"], "IPAMConfig": {"IPv4Address": "10.0.1.2"}}
    assert body["NetworkingConfig"]["EndpointsConfig"] == {"front": endpoint}
    requested = urlsplit(engine.visits[-1].target)
    assert parse_qs(requested.query, keep_blank_values=True) == {"name": ["box"], "platform": [""]}


async def test_a_container_can_name_its_network_by_id_or_prefix(api, backend, engine, front):
    for reference in (front, front[:9]):
        assert (await create(api, reference)).status == 201
        assert sent(engine, "/containers/create")["HostConfig"]["NetworkMode"] == "front"
    assert len(attached(backend)) == 2


async def test_further_networks_are_connected_one_by_one(api, backend, engine, front):
    """Engines before API 1.44 accept only one network in a create."""
    backend.add_network("back", attachable=True)
    for name in ("back", "mine"):
        answers(engine, f"/v1.41/networks/{name}/connect", 200)
    reply = await create(api, front={}, back={}, mine={"Aliases": ["m"]})
    assert reply.status == 201
    (container,) = attached(backend)
    assert [a.address for a in container.attachments] == ["10.0.1.2", "10.0.2.2"]
    assert sent(engine, "/networks/back/connect") == {
        "Container": BOX,
        "EndpointConfig": {"IPAMConfig": {"IPv4Address": "10.0.2.2"}},
    }
    assert sent(engine, "/networks/mine/connect")["EndpointConfig"] == {"Aliases": ["m"]}
    assert sent(engine, "/containers/create")["HostConfig"]["Dns"] == ["10.0.1.1", "10.0.2.1"]


async def test_further_local_networks_are_connected_one_by_one_on_an_old_engine(
    api, backend, engine, front
):
    """From API 1.44 on, Compose and ``docker run`` send all networks in the create."""
    has(engine, engine_network("mine"), engine_network("other"))
    answers(engine, "/v1.41/networks/other/connect", 200)
    reply = await create(api, "mine", other={"Aliases": ["o"]}, mine={"Aliases": ["m"]})
    assert (reply.status, reply.json) == (201, {"Id": BOX, "Warnings": []})
    body = sent(engine, "/containers/create")
    assert body["NetworkingConfig"] == {"EndpointsConfig": {"mine": {"Aliases": ["m"]}}}
    assert (body["HostConfig"]["NetworkMode"], "Labels" in body) == ("mine", False)
    assert sent(engine, "/networks/other/connect") == {
        "Container": BOX,
        "EndpointConfig": {"Aliases": ["o"]},
    }
    assert attached(backend) == []


async def test_an_old_engine_gets_the_mac_address_in_its_top_level_field(api, engine, front):
    """``docker run --mac-address``; since API 1.44 it is a setting of the endpoint."""
    has(engine, engine_network("bridge"))
    reply = await create(api, "default", default={"MacAddress": "02:42:ac:11:00:08"})
    assert reply.status == 201
    assert sent(engine, "/containers/create")["MacAddress"] == "02:42:ac:11:00:08"


async def test_a_mac_address_in_an_overlay_is_used_or_warned_of(api, backend, engine, front):
    backend.add_network("back", attachable=True)
    answers(engine, "/v1.41/networks/back/connect", 200)
    first, second = ({"MacAddress": f"02:11:22:33:44:0{number}"} for number in (1, 2))
    reply = await create(api, front=first, back=second)
    assert sent(engine, "/containers/create")["MacAddress"] == first["MacAddress"]
    assert isinstance(reply.json, dict)
    (warning,) = reply.json["Warnings"]
    assert warning.startswith("a MAC address in network back, which is not the first one, needs")


@pytest.mark.parametrize(
    ("options", "refused"),
    [
        ({"VolumeOptions": {"Subpath": "sub"}}, "volume-subpath needs Docker Engine 26.0 or newer"),
        (
            {"BindOptions": {"ReadOnlyForceRecursive": True}},
            "bind-recursive=readonly needs Docker Engine 25.0 or newer",
        ),
        ({"VolumeOptions": {"Subpath": ""}, "BindOptions": None}, ""),
    ],
)
async def test_mount_options_that_an_old_engine_would_ignore_are_refused(
    api, engine, front, options, refused
):
    """An old engine would ignore the option and expose more of the mount than requested."""
    mount = {"Type": "volume", "Source": "v", "Target": "/v", **options}
    reply = await ask(api, "POST", "/containers/create", {"HostConfig": {"Mounts": [mount]}})
    assert (reply.status, reply.message if refused else "") == (400 if refused else 201, refused)


async def test_a_failed_connect_removes_the_new_container_and_its_addresses(
    api, backend, engine, front
):
    answers(engine, "/v1.41/networks/mine/connect", 403, {"message": "no, thank you"})
    answers(engine, f"/v1.41/containers/{BOX}", 204)
    refused = await create(api, front={}, mine={})
    assert (refused.status, refused.message) == (403, "no, thank you")
    assert engine.visits[-1].method == "DELETE"
    assert attached(backend) == []


async def test_a_create_that_the_engine_refuses_releases_its_address(api, backend, engine, front):
    answers(engine, "/v1.41/containers/create", 409, {"message": "Conflict."})
    refused = await create(api)
    assert (refused.status, refused.message) == (409, "Conflict.")
    assert attached(backend) == []
    assert address_owners(backend.store, front) == {}


async def test_an_address_that_is_taken_is_refused_with_its_owner(api, backend, engine, front):
    requested = {"IPAMConfig": {"IPv4Address": "10.0.1.9"}}
    assert (await create(api, front=requested)).status == 201
    seen = len(engine.visits)
    refused = await create(api, front=requested)
    assert refused.status == 400
    assert "address 10.0.1.9 of network front is in use by container box" in refused.message
    assert not any("create" in visit.target for visit in engine.visits[seen:])


@pytest.mark.parametrize("name", ["closed", "ingress"])
async def test_a_network_that_is_not_attachable_is_refused_in_dockers_words(
    api, backend, engine, front, name
):
    backend.add_network("closed")
    has_box(engine)
    text = messages.NOT_ATTACHABLE.format(name=name)
    refused = await create(api, name)
    assert (refused.status, refused.message) == (403, text)
    refused = await ask(api, "POST", f"/networks/{name}/connect", {"Container": "box"})
    assert (refused.status, refused.message) == (403, text)


async def test_host_none_and_container_modes_cannot_join_an_overlay(api, backend, front):
    for mode in ("host", "none", "container:x"):
        refused = await create(api, mode, front={})
        assert refused.status == 400
        assert f"network mode {mode} cannot be in network front" in refused.message
    assert attached(backend) == []


@pytest.mark.parametrize("mode", ["", "default", "host", "container:x", "mine"])
async def test_a_create_without_an_overlay_is_passed_to_the_engine_unchanged(
    api, engine, front, mode
):
    body = {"Image": "i", "HostConfig": {"NetworkMode": mode}}
    await ask(api, "POST", "/containers/create?name=x", body)
    assert engine.visits[-1].target == "/v1.41/containers/create?name=x"
    assert engine.visits[-1].body == msgspec.json.encode(body)


@pytest.mark.parametrize("body", [b"{", b"[]", b'"x"', b'{"HostConfig":7}'])
async def test_a_malformed_create_body_is_passed_to_the_engine_unchanged(api, engine, body):
    await ask(api, "POST", "/containers/create?name=x", body)
    assert engine.visits[-1].body == body


async def test_a_container_on_a_worker_can_join_an_overlay(api, backend, engine, front):
    node = backend.add_node("w1")
    backend.become(LocalState(state="active", node_id=node.id, role=Role.WORKER))
    for reference in ("front", front, front[:9]):
        assert (await create(api, reference)).status == 201
    assert {container.node_id for container in attached(backend)} == {node.id}
    refused = await create(api, "ingress")
    assert refused.message == messages.NOT_ATTACHABLE.format(name="ingress")
    await create(api, "mine")
    assert sent(engine, "/containers/create")["HostConfig"]["NetworkMode"] == "mine"


async def test_a_container_is_connected_and_disconnected(api, backend, engine, front):
    has_box(engine)
    answers(engine, "/v1.41/networks/copy-of-front/connect", 200)
    answers(engine, "/v1.41/networks/front/disconnect", 200)
    config = {"Aliases": ["db"]}
    body = {"Container": "box", "EndpointConfig": config}
    assert (await ask(api, "POST", "/networks/front/connect", body)).status == 200
    (container,) = attached(backend)
    assert (container.id, container.name, container.container_id, container.hostname) == (
        BOX[:25],
        "box",
        BOX,
        "",
    )
    assert container.attachments[0].aliases == ("db",)
    assert sent(engine, "/networks/copy-of-front/connect") == {
        "Container": BOX,
        "EndpointConfig": {**config, "IPAMConfig": {"IPv4Address": "10.0.1.2"}},
    }
    leave = {"Container": "box", "Force": True}
    assert (await ask(api, "POST", "/networks/front/disconnect", leave)).status == 200
    assert sent(engine, "/networks/front/disconnect") == {"Container": BOX, "Force": True}
    assert attached(backend) == []


async def test_the_nodes_own_endpoint_can_be_disconnected_by_force(api, engine, front):
    """Ansible force-disconnects every listed endpoint before it removes a network."""
    leave = {"Container": "front-endpoint", "Force": True}
    assert (await ask(api, "POST", "/networks/front/disconnect", leave)).status == 200
    leave["Force"] = False
    assert (await ask(api, "POST", "/networks/front/disconnect", leave)).status == 404


async def test_a_connect_that_the_engine_refuses_releases_its_address(api, backend, engine, front):
    has_box(engine)
    answers(engine, "/v1.41/networks/copy-of-front/connect", 403, {"message": "host mode"})
    refused = await ask(api, "POST", "/networks/front/connect", {"Container": "box"})
    assert (refused.status, refused.message) == (403, "host mode")
    assert attached(backend) == []


async def test_connecting_a_container_twice_is_refused(api, engine, front):
    has_box(engine, "front")
    refused = await ask(api, "POST", "/networks/front/connect", {"Container": "box"})
    assert refused.status == 403
    assert refused.message == "box is already attached to network front"


async def test_a_forced_disconnect_succeeds_for_a_task_of_a_removed_service(
    api, backend, engine, front
):
    """The client removes the network next, which waits for the task."""
    service = await create_service(api)
    leave = {"Container": "box", "Force": True}
    has_box(engine, **{TASK_LABEL: "t1", SERVICE_LABEL: service})
    assert (await ask(api, "POST", "/networks/front/disconnect", leave)).status == 403
    has_box(engine, **{TASK_LABEL: "t1", SERVICE_LABEL: "gone"})
    assert (await ask(api, "POST", "/networks/front/disconnect", leave)).status == 200
    backend.become(WORKER)
    assert (await ask(api, "POST", "/networks/front/disconnect", leave)).status == 403


async def test_a_task_container_cannot_be_connected_or_disconnected(api, backend, engine, front):
    has_box(engine, **{TASK_LABEL: "t1"})
    for verb, flag in (("connect", "--network-add"), ("disconnect", "--network-rm")):
        refused = await ask(api, "POST", f"/networks/front/{verb}", {"Container": "box"})
        assert refused.status == 403
        assert isinstance(refused.json, dict)
        assert flag in refused.json["advice"]
    assert attached(backend) == []


async def test_connect_and_disconnect_need_an_existing_container(api, engine, front):
    answers(engine, "/v1.41/containers/none/json", 404, {"message": "No such container: none"})
    for verb in ("connect", "disconnect"):
        refused = await ask(api, "POST", f"/networks/front/{verb}", {})
        assert (refused.status, refused.message[:10]) == (400, "Container:")
        refused = await ask(api, "POST", f"/networks/front/{verb}", {"Container": "none"})
        assert (refused.status, refused.message) == (404, "No such container: none")


async def test_connect_and_disconnect_of_a_local_network_go_to_the_engine(api, engine, front):
    body = {"Container": "c"}
    for verb in ("connect", "disconnect"):
        await ask(api, "POST", f"/networks/mine/{verb}", body)
        assert engine.visits[-1].target == f"/v1.41/networks/mine/{verb}"
        assert engine.visits[-1].body == msgspec.json.encode(body)


async def test_a_network_lists_its_containers_and_cannot_be_removed_while_it_has_any(
    api, backend, front, autojump_clock
):
    await create(api)
    shown = await get(api, "/networks/front?verbose=true")
    assert shown["Services"][""]["VIP"] == ""  # "<nil>" is no address to Go clients of today
    assert shown["Services"][""]["Tasks"] == [
        {
            "Name": "box",
            "EndpointID": "",
            "EndpointIP": "10.0.1.2",
            "Info": {"Host IP": "10.66.0.2"},
        }
    ]
    assert [peer["IP"] for peer in shown["Peers"]] == ["10.66.0.2"]
    refused = await ask(api, "DELETE", "/networks/front")
    assert refused.status == 400
    assert "network front is in use by container box on node n1" in refused.message
    unused_filter = quote('{"dangling":["true"]}')
    assert "front" not in [n["Name"] for n in await get(api, f"/networks?filters={unused_filter}")]


async def test_network_removal_waits_for_a_late_report_that_its_container_is_gone(
    api, backend, front, nursery, autojump_clock
):
    await create(api)
    [box] = attached(backend)

    async def report_late():
        await trio.sleep(2)
        backend.apply(DetachContainers(node_id=box.node_id, ids=(box.id,)))

    nursery.start_soon(report_late)
    assert (await ask(api, "DELETE", "/networks/front")).status == 204


def publishes(backend: FakeBackend, port: int) -> None:
    """Create a service ``web`` that publishes a port on every node."""
    ports = (PortConfig(target_port=80, published_port=port),)
    spec = ServiceSpec(
        name="web",
        task_template=TaskSpec(container_spec=ContainerSpec(image="i")),
        endpoint_spec=EndpointSpec(ports=ports),
    )
    backend.apply(PutService(service=Service(id=backend.new_id(), spec=spec), expect=0))


def has_publishing_box(engine: FakeEngine, port: str, **config: Json) -> None:
    bindings = {"80/tcp": [{"HostIp": "", "HostPort": port}]}
    details = {"Id": BOX, "Name": "/box", "HostConfig": {"PortBindings": bindings, **config}}
    answers(engine, "/v1.41/containers/box/json", 200, details)


@pytest.mark.parametrize("verb", ["start", "restart"])
async def test_a_container_does_not_start_on_a_services_port(api, backend, engine, verb):
    publishes(backend, 8080)
    has_publishing_box(engine, "8080")
    refused = await ask(api, "POST", f"/containers/box/{verb}")
    assert refused.status == 500
    for word in ("0.0.0.0:8080 failed: port is already allocated", "service web"):
        assert word in refused.message
    assert {v.method for v in engine.visits if "/containers/" in v.target} == {"GET"}


async def test_an_auto_remove_container_is_removed_when_its_port_is_refused(api, backend, engine):
    publishes(backend, 8080)
    has_publishing_box(engine, "8080", AutoRemove=True)
    answers(engine, f"/v1.41/containers/{BOX}", 204)
    assert (await ask(api, "POST", "/containers/box/start")).status == 500
    assert (engine.visits[-1].method, BOX in engine.visits[-1].target) == ("DELETE", True)


async def test_containers_on_other_ports_start(api, backend, engine):
    publishes(backend, 8080)
    has_publishing_box(engine, "8081")
    answers(engine, "/v1.41/containers/box/start", 204)
    assert (await ask(api, "POST", "/containers/box/start")).status == 204
