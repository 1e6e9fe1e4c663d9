"""What Docker's client gets from the daemon: in a script under ``as-docker``, and outside."""

import json
import os
import tarfile
from urllib.parse import quote

import pytest
import trio
from msgspec.structs import replace
from swarmlet.api import local_user
from swarmlet.api.http.exchange import Exchange, HttpRequest
from swarmlet.cli.errors import CliError
from swarmlet.client.api import Client
from swarmlet.control.volumes.whereabouts import Whereabouts
from swarmlet.engine.client import Engine
from swarmlet.engine.core import convert
from swarmlet.features.problems import anonymous_files
from swarmlet.features.volumes import locator
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.capabilities import KEPT_CONTAINERS
from swarmlet.model.compose_names import CONTAINER_NAME_LABEL
from swarmlet.model.compose_projects import CREATED_LABEL
from swarmlet.model.objects import Node
from swarmlet.rpc.nodes import NodeCalls
from swarmlet.stack.compose.paths import volume_name

from tests.sim.cluster.laptop.blocking import wait

FILE = """
services:
  db:
    image: db:17
    restart: always
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.role==worker]}}
  web:
    image: app:latest
    container_name: front
    volumes: ["site:/site"]
    deploy: {placement: {constraints: [node.role==manager]}}
  queue: {image: "app:latest", restart: always, scale: 2}
volumes: {data: {}, site: {}}
"""
DEPLOYER = Caller(name="ci", role=ClientRole.DEPLOYER, stacks=("shop",))


@pytest.fixture
def cluster(make_cluster):
    return make_cluster(workers=1)


@pytest.fixture
def api(cluster, shop, compose):
    shop.write(FILE)
    compose("up -d")

    def call(line, body=None, *, on="n1", caller=None):
        return wait(cluster.machines[on].call, *line.split(), body, caller)

    return call


@pytest.fixture
def script(api, monkeypatch):
    monkeypatch.setattr(Exchange, "is_from_script", True)
    return api


def create(api, on="n1", labels=None, **host):
    body = {"Image": "app:1", "HostConfig": host, "Labels": labels or {}}
    return api("POST /containers/create?name=backup", body, on=on)


def names(api, caller=None, **filters):
    listed = api(f"GET /containers/json?filters={quote(json.dumps(filters))}", caller=caller)
    return sorted(entry["Names"][0][1:] for entry in listed.body)


def test_a_plain_container_gets_a_volume_only_on_the_node_of_its_data(api, shop, compose):
    [database] = shop.containers("db")
    for host in (
        {"Binds": ["shop_data:/data:ro"]},
        {"Mounts": [{"Type": "volume", "Source": "shop_data", "Target": "/data"}]},
        {"VolumesFrom": [f"{database['Id']}:ro"]},
    ):
        assert "volume shop_data is on node n2" in create(api, **host).body
    assert "is on node n1" in create(api, "n2", Binds=["shop_site:/site"]).body
    assert create(api, "n2", Binds=["shop_data:/data", "unrelated:/more"]).ok

    assert api("POST /volumes/create", {"Name": "shop_data"}).ok
    assert "shop_data" not in shop.engine.volumes
    assert api("GET /volumes/shop_data").body["Status"] == {"Node": "n2"}
    assert "swarmlet volume rm shop_data" in api("DELETE /volumes/shop_data?force=1").body

    compose("down")
    shop.engine.create_volume("shop_data", {})  # a leftover
    assert "is on node n2" in create(api, Binds=["shop_data:/data"]).body


def test_a_plain_container_does_not_start_while_its_volume_is_moved(api, monkeypatch):
    assert create(api, Mounts=[{"Type": "volume", "Source": "shop_site", "Target": "/site"}]).ok
    moving = Whereabouts(here="n1", is_managed=True, is_unsettled=True)
    monkeypatch.setattr(locator, "find_whereabouts", lambda *_: moving)
    assert "is being moved" in api("POST /containers/backup/start").body


def test_a_bind_mount_that_a_remote_client_may_mistake_for_a_local_path_fails_or_warns(
    api, tmp_path, monkeypatch
):
    missing = create(api, Binds=["shop_site:/site", f"{tmp_path}/laptop:/backup"])
    assert "means a folder of the node" in missing.body
    binds = ["shop_site:/site", f"{tmp_path}:/backup"]
    assert "means a folder of the node" in create(api, Binds=binds).body["Warnings"][0]
    monkeypatch.setattr(Exchange, "is_from_script", True)
    assert "means a folder of the node" in create(api, Binds=binds).body
    assert "swarmlet compose fetch" in create(api, Binds=binds[1:]).body


def test_outside_as_docker_replicas_lack_compose_names_and_docker_compose_gets_a_warning(api):
    assert "shop-db-1" not in names(api)
    assert api("GET /containers/shop-db-1/json").status == 404
    [warning] = create(api, labels={CREATED_LABEL: "1"}).body["Warnings"]
    assert "not the cluster's" in warning


def test_a_script_under_as_docker_cannot_use_the_real_docker_compose(script, monkeypatch):
    """Its stop would find no container, and report success before a backup."""
    header = HttpRequest.header

    def as_compose(request, name):
        return "compose/v2.40.0" if name == b"user-agent" else header(request, name)

    monkeypatch.setattr(HttpRequest, "header", as_compose)
    assert "not the cluster's" in script("GET /containers/json").body


def test_a_script_finds_containers_by_composes_names_on_any_node(script, shop):
    assert names(script) == ["front", "shop-db-1", "shop-queue-1", "shop-queue-2"]
    assert names(script, name=["^/shop.*db"]) == ["shop-db-1"]
    assert names(script, label=["com.docker.compose.service=web"]) == ["front"]
    assert names(script, volume=["shop_data"], status=["running"]) == ["shop-db-1"]
    slow = quote(json.dumps({"name": ["(.*)*x"]}))
    assert script(f"GET /containers/json?filters={slow}").status == 400
    for name, service in (("shop_db.1", "db"), ("shop_db_1", "db"), ("front", "web")):
        assert (
            script(f"GET /containers/{name}/json").body["Id"] == shop.containers(service)[0]["Id"]
        )
    assert {v["Name"] for v in script("GET /volumes").body["Volumes"]} == {"shop_data", "shop_site"}
    assert not create(script, labels={CREATED_LABEL: "1"}).ok
    shop.run(f"service update -d --label-add {CONTAINER_NAME_LABEL}=front shop_db")
    assert "shop_db and shop_web have" in script("GET /containers/front/json").body


def test_export_writes_the_archive_of_the_chosen_container_or_no_file(
    api, shop, compose, monkeypatch
):
    for machine in shop.cluster.machines.values():
        for container in machine.engine.running():
            (machine.engine.files.folder(container) / container["Id"]).touch()
    queues = {each["Name"].split(".")[1]: each for each in shop.containers("queue")}
    for words, container in (("db", *shop.containers("db")), ("--index 2 queue", queues["2"])):
        compose(f"export -o files.tar {words}")
        with tarfile.open("files.tar") as archive:
            assert archive.getnames() == [container["Id"]]
    assert "no container number 3" in compose("export -o other.tar --index 3 queue", 3).err
    assert "no plain file" in compose("export -o . db", 2).err

    stream = Client.stream

    def cut(*arguments):
        yield next(stream(*arguments))[:512]
        raise CliError("the connection was lost")

    monkeypatch.setattr(Client, "stream", cut)
    compose("export -o other.tar db", 1)
    assert not (shop.folder / "other.tar").exists()


def test_a_network_that_a_script_creates_can_be_the_external_network_of_its_project(
    script, shop, compose
):
    assert script("POST /networks/create", {"Name": "proxy", "Driver": "bridge"}).ok
    assert script("GET /networks/proxy").body["Attachable"]
    shop.write(FILE + "networks: {default: {name: proxy, external: true}}")
    compose("up -d")

    local = {"Name": "lan", "Driver": "bridge", "Options": {"com.docker.network.bridge.name": "br"}}
    assert script("POST /networks/create", local).body is None  # it is left to the engine


def test_a_scripts_network_with_a_dot_in_its_name_is_not_made_an_overlay(script):
    assert script("POST /networks/create", {"Name": "example.org"}).body is None


def test_a_script_has_only_its_callers_rights(script, shop):
    stranger = replace(DEPLOYER, stacks=("blog",))
    viewer = replace(DEPLOYER, role=ClientRole.VIEWER)
    assert names(script, stranger) == []
    assert script("GET /containers/shop-db-1/json", caller=stranger).status == 404
    assert script("GET /containers/shop-db-1/json", caller=viewer).ok
    assert script("POST /containers/shop-db-1/exec", {}, caller=viewer).status == 403
    with shop.unchanged():
        for caller in (stranger, viewer):
            assert script("POST /containers/shop-db-1/stop", caller=caller).status == 403
            assert script("POST /containers/shop-db-1/start", caller=caller).status == 403
            assert script("GET /volumes/shop_data", caller=caller).status == 404
            assert script("GET /volumes", caller=caller).status == 403
    assert script("POST /containers/shop-db-1/restart", caller=DEPLOYER).ok


def test_a_container_that_a_script_stops_stays_stopped_until_the_script_starts_it(
    script, shop, cluster
):
    [before] = shop.containers("db")
    assert script("POST /containers/shop-db-1/stop").ok
    assert shop.containers("db") == []
    cluster.sleep(15)
    assert shop.containers("db") == []
    assert "new container" not in script("PUT /containers/shop-db-1/archive?path=/etc").body
    shop.run("node update --availability=pause n2")  # its container is not sure to start again
    assert "new container" in script("PUT /containers/shop-db-1/archive?path=/etc").body
    assert "new container" not in script("PUT /containers/shop-db-1/archive?path=/data").body
    shop.run("node activate n2")
    del cluster.machines["n2"].engine.containers[before["Id"]]  # as a restore does
    assert script(f"POST /containers/{before['Id']}/start").ok
    [after] = shop.containers("db")
    assert script(f"GET /containers/{before['Id']}/json").body["Id"] == after["Id"]
    with shop.unchanged():
        assert "compose -p shop stop queue" in script("POST /containers/shop-queue-1/stop").body
        assert "compose -p shop rm" in script("DELETE /containers/front?force=1").body


@pytest.mark.parametrize("status", [0, 1])
def test_a_script_starts_a_container_again_that_has_ended_by_itself(script, shop, compose, status):
    first = shop.containers("web")[0]["Id"]
    for actions in (["start"], ["restart"], ["stop", "start"]):
        shop.engine.end(first, status)
        shop.cluster.sleep(10)
        assert "front" not in names(script)
        for action in actions:
            assert script(f"POST /containers/front/{action}").ok
        [started] = shop.containers("web")
        assert started["Id"] == first
    compose("up -d")
    assert shop.containers("web")[0]["State"]["Pid"] == started["State"]["Pid"]


def test_a_replica_that_has_ended_does_not_stand_for_the_one_that_runs(script, shop, compose):
    shop.write(FILE.replace("restart: always, scale", 'restart: "no", scale'))
    compose("up -d")
    ended = script("GET /containers/shop-queue-1/json").body["Id"]
    for machine in shop.cluster.machines.values():
        if ended in machine.engine.containers:
            machine.engine.end(ended, 0)
    shop.cluster.sleep(10)
    for action in ("start", "stop"):
        assert "one of several replicas" in script(f"POST /containers/shop-queue-1/{action}").body
    assert "shop-queue-2" in names(script)


@pytest.fixture
def give_anonymous_volume(api, compose, monkeypatch):
    """Recreates a service with an anonymous volume at /db, as an image's ``VOLUME`` makes one."""

    def restart(service, engine):
        volume = "a" * 64
        engine.create_volume(volume, {})
        plain_create = engine._create

        def create_with_volume(name, body):
            answer = plain_create(name, body)
            mounts = engine.containers[answer["Id"]]["Mounts"]
            mounts.append({"Name": volume, "Destination": "/db", "RW": True})
            return answer

        with monkeypatch.context() as patch:
            patch.setattr(engine, "_create", create_with_volume)
            compose(f"up -d --force-recreate --no-deps {service}")
        return volume

    return restart


def test_status_asks_only_the_nodes_that_may_have_anonymous_volumes(
    shop, cluster, give_anonymous_volume, monkeypatch
):
    """Only db runs on the worker n2."""
    asked = []
    call = NodeCalls.call

    async def record_call(self, node, method, *args, **kwargs):
        if method is anonymous_files.FIND:
            asked.append(node.id)
        return await call(self, node, method, *args, **kwargs)

    monkeypatch.setattr(NodeCalls, "call", record_call)
    assert "anonymous-data" not in shop.run("status").err
    assert asked == []

    engine = cluster.machines["n2"].engine
    volume = give_anonymous_volume("db", engine)
    (engine.folder(volume) / "rows").write_text("1")
    assert "anonymous-data" in shop.run("status").err
    assert len(asked) == 1


def test_a_node_that_has_not_reported_the_volumes_of_its_containers_is_asked(
    api, shop, compose, monkeypatch
):
    parse = convert.parse_container
    monkeypatch.setattr(convert, "parse_container", lambda c: parse(c | {"Mounts": None}))
    compose("restart web")
    volume = "a" * 64
    shop.engine.create_volume(volume, {})
    (shop.engine.folder(volume) / "rows").write_text("1")
    shop.containers("web")[0]["Mounts"].append({"Name": volume, "Destination": "/db", "RW": True})
    assert "/db of shop_web" in shop.run("doctor --only risks").out


def test_files_in_an_anonymous_volume_are_reported_and_block_replacing_their_container(
    script, shop, compose, give_anonymous_volume
):
    volume = give_anonymous_volume("web", shop.engine)
    assert "/db of shop_web" not in shop.run("doctor --only risks").out
    (shop.engine.folder(volume) / "rows").write_text("1")
    assert "/db of shop_web" in shop.run("doctor --only risks").out
    stranger = replace(DEPLOYER, stacks=("blog",))
    assert script("GET /swarmlet/anonymous-files", caller=stranger).body["Found"] == []

    compose("restart web")
    with shop.unchanged():
        assert "swarmlet cp shop_web:/db" in compose("up -d --force-recreate web", 1).err
        shop.write(FILE.replace('"site:/site"', '"site:/site", /db'))
        assert "swarmlet cp shop_web:/db" in compose("up -d", 1).err
    compose("stop web")
    assert "as-docker docker cp" in compose("up -d", 1).err
    shop.run("service rm shop_web")
    compose("up -d")


def test_a_script_restarts_a_container_with_an_anonymous_volume_only_if_it_is_kept(
    script, shop, give_anonymous_volume, monkeypatch
):
    give_anonymous_volume("web", shop.engine)
    first = shop.containers("web")[0]["Id"]
    assert script("POST /containers/front/restart").status == 204
    assert shop.containers("web")[0]["Id"] == first
    monkeypatch.setattr(Node, "lacks", lambda _, what: what is KEPT_CONTAINERS)
    with shop.unchanged():
        assert "anonymous volume" in script("POST /containers/front/restart").body


def test_a_recreation_waits_for_a_busy_node_to_look_for_anonymous_files_and_never_guesses(
    shop, compose, cluster, give_anonymous_volume, monkeypatch
):
    """Only db runs on the worker n2."""
    engine = cluster.machines["n2"].engine
    volume = give_anonymous_volume("db", engine)
    (engine.folder(volume) / "rows").write_text("1")
    look_up = Engine.volume
    delay = 10

    async def look_up_slowly(self, name):
        if name == volume:
            await trio.sleep(delay)
        return await look_up(self, name)

    monkeypatch.setattr(Engine, "volume", look_up_slowly)
    with shop.unchanged():
        assert "swarmlet cp shop_db:/db" in compose("up -d --force-recreate db", 1).err
        delay = 3600
        assert "node n2 does not tell" in compose("up -d --force-recreate db", 1).err
    compose("restart web")


def test_a_script_on_the_manager_archives_a_data_folder_only_after_a_fetch(
    shop, compose, script, monkeypatch
):
    monkeypatch.setattr(local_user, "local_client", lambda _: os.getpid())
    shop.write(FILE.replace("site:/site", "./site:/site"))
    compose("up -d")
    (shop.engine.folder(volume_name("shop", "./site")) / "page").write_text("1")
    binds = [f"{shop.folder}/site:/site", f"{shop.folder}:/backup"]
    assert "compose fetch" in create(script, Binds=binds).body
    compose("fetch")
    assert create(script, Binds=binds).ok


def test_a_script_sees_a_container_as_healthy_once_up_has_waited_for_it(shop, compose, script):
    shop.write(FILE.replace("container_name: front", "healthcheck: {test: check}"))
    compose("up -d --wait")
    for of_engine, shown in (("starting", "healthy"), ("unhealthy", "unhealthy")):
        shop.containers("web")[0]["State"]["Health"]["Status"] = of_engine
        assert script("GET /containers/shop-web-1/json").body["State"]["Health"]["Status"] == shown
