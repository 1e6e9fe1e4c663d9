"""A stack's file says who may write a volume, whatever the images are called."""

import http.client
import json
from urllib.parse import urlencode

import pytest
from swarmlet.control.volumes import other_writers

from tests.commands.stacks.test_volume_handover import (
    UNDOES,
    database,
    file,
    mounted,
    one_writer,  # noqa: F401 - fails a test in which two containers write one volume
)
from tests.sim.cluster.laptop.connection import Connection

DATA = ["shop_data"]
UP = "compose -p shop up -d"


@pytest.fixture
def sharing(one_writer):  # noqa: F811
    """Let the test's services share their volumes."""
    yield
    one_writer.clear()


def up(shop, content, words="", status=0):
    shop.write(content)
    return shop.run(f"{UP} {words}", status)


def ids(shop, name=""):
    return {container["Id"] for container in shop.containers(name)}


def other_program(**keys):
    return database(**{"image": "serves:1", "volumes": ["data:/elsewhere"]} | keys)


def test_a_renamed_service_with_another_image_starts_only_after_the_old_one_has_ended(shop):
    up(shop, file(redis=database()))
    renamed = file(cache=other_program())
    said = up(shop, renamed, status=8).err
    assert "shop_cache would write to volume shop_data beside shop_redis" in said
    assert "--remove-orphans" in said
    assert mounted(shop) == {"redis": DATA}
    up(shop, renamed, "--remove-orphans")
    assert mounted(shop) == {"cache": DATA}
    shop.run("stack rollback shop")
    assert mounted(shop) == {"redis": DATA}


def test_the_rename_of_two_sharers_is_refused_in_one_sentence_that_names_both(shop, sharing):
    up(shop, file(a=database(), b=database()))
    said = up(shop, file(c=database(), d=database()), status=8).err
    assert said.count("would write") == 1
    assert "put shop_a and shop_b back" in said


def test_a_stopped_service_gives_way_and_then_waits_until_a_file_lets_it_share(shop, sharing):
    shop.deploy(file(redis=database()))
    shop.run("service stop shop_redis")
    shop.deploy(file(cache=other_program()))
    shop.run("service start --detach shop_redis")
    shop.cluster.sleep(60)
    assert mounted(shop) == {"cache": DATA}
    assert "waiting for shop_cache to give up volume" in shop.run("service why shop_redis").out
    running = ids(shop)
    shop.deploy(file(redis=database(), cache=other_program()))
    assert mounted(shop) == {"cache": DATA, "redis": DATA}
    assert running < ids(shop)


def test_a_waiting_orphan_does_not_get_the_volume_between_two_tasks_of_its_holder(shop):
    shop.deploy(file(db=database()))
    shop.run("service stop shop_db")
    shop.deploy(file(valkey=other_program()))
    shop.run("service start --detach shop_db")
    shop.cluster.sleep(20)
    shop.engine.end(*ids(shop), 137)
    shop.cluster.sleep(60)
    assert mounted(shop) == {"valkey": DATA}
    shop.run("service stop shop_valkey")
    shop.cluster.until(lambda: mounted(shop) == {"db": DATA})


@pytest.mark.parametrize("verb", ["start", "restart"])
def test_the_start_of_a_stack_gives_the_volume_to_the_service_that_had_it_last(shop, verb):
    versions = {"db": database(), "valkey": other_program()}
    for name in ("db", "valkey", "db"):
        shop.deploy(file(**{name: versions[name]}))
        if name == "valkey":
            shop.run("service start --detach shop_db")
        shop.run("stop shop")
        said = shop.run(f"{verb} shop --timeout 60s").err
        assert mounted(shop) == {name: DATA}
        shop.run("stop shop")
    assert "shop_valkey  stays stopped: shop_db has taken over shop_data" in said


def test_a_sharer_is_added_without_a_word_and_without_a_change_to_the_other(shop, sharing):
    up(shop, file(app=database()))
    app = shop.service("app")["Spec"], ids(shop, "app")
    said = up(shop, file(app=database(), worker=database(environment={"ROLE": "work"}))).err
    assert "shop_data" not in said
    assert (shop.service("app")["Spec"], ids(shop, "app")) == app
    shop.run("compose -p shop restart app")
    assert mounted(shop) == {"app": DATA, "worker": DATA}


def test_a_part_of_a_file_shares_with_the_rest_and_with_other_profiles(shop, sharing):
    tools = other_program(profiles=["tools"])
    up(shop, file(app=database(), tools=tools), "tools")
    up(shop, file(app=database(), tools=tools, worker=database()), "worker")
    shop.run(UP)
    assert mounted(shop) == {"app": DATA, "tools": DATA, "worker": DATA}


def test_volumes_from_shares_the_volumes_of_another_service(shop, sharing):
    up(shop, file(db=database()))
    up(shop, file(db=database(), backup={"image": "serves:1", "volumes_from": ["db"]}))
    assert mounted(shop) == {"backup": DATA, "db": DATA}


def test_a_reader_and_a_job_start_beside_a_writer_that_has_left_the_file(shop, sharing):
    shop.deploy(file(db=database()))
    job = database(image="completes:2", deploy={"mode": "replicated-job"})
    shop.deploy(file(job=job, reader=other_program(volumes=["data:/data:ro"])))
    assert mounted(shop) == {"db": DATA, "reader": []}


def test_a_sidecar_shares_the_volume_of_its_main_service(shop, sharing):
    up(shop, file(db=database(), dump=other_program(network_mode="service:db")))
    assert mounted(shop) == {"db": DATA, "dump": DATA}


def test_a_rollback_of_a_service_onto_a_taken_volume_leaves_its_task_running(shop):
    shop.deploy(file(db=database()))
    shop.deploy(file(db=database("other"), cache=other_program()))
    running = ids(shop)
    assert "swarmlet service stop shop_cache" in shop.run("service rollback shop_db", status=1).err
    shop.cluster.sleep(30)
    assert ids(shop) == running
    shop.run("service stop shop_cache")
    shop.run("service rollback shop_db")
    assert mounted(shop) == {"db": DATA}


def test_an_update_by_hand_onto_a_taken_volume_leaves_the_working_task_running(shop):
    shop.deploy(file(db=database(), web=database("other")))
    running = ids(shop)
    shop.run("service update --detach --mount-add source=shop_data,target=/db shop_web")
    shop.cluster.sleep(60)
    assert ids(shop) == running
    assert "waiting for shop_db to give up volume" in shop.run("service why shop_web").out


def test_a_second_replica_is_warned_of_once(shop, sharing):
    shop.deploy(file(redis=database()))
    assert "all write to volume shop_data" in shop.run("service scale shop_redis=2").err
    assert "all write" not in shop.deploy(file(redis=database(replicas=2, command="-v"))).err
    assert shop.running() == ["redis", "redis"]


def test_another_stack_writes_to_a_volume_only_if_it_declares_it_as_external(shop, sharing):
    shop.deploy(file(db=database()))
    second = {"services": {"db": other_program()}, "volumes": {"data": {"name": "shop_data"}}}
    shop.write(second)
    assert "external: true" in shop.run("stack deploy -c compose.yml trial", status=1).err
    assert shop.running() == ["db"]
    second["volumes"]["data"]["external"] = True
    shop.write(second)
    assert "shop_db also writes" in shop.run("stack deploy -c compose.yml trial").err
    assert "also writes" not in shop.deploy(file(db=database(command="-v"))).err
    shop.run("stack rollback shop")
    assert mounted(shop) == {"db": DATA, "trial_db": DATA}


def test_a_stack_does_not_start_beside_another_that_has_taken_its_volume(shop, sharing):
    named = {"services": {"db": database()}, "volumes": {"data": {"name": "shop_data"}}}
    up(shop, named)
    assert "given to shop_db" in shop.run("compose -p trial up -d --dry-run", status=1).err
    shop.run("compose -p shop stop")
    shop.run("compose -p trial up -d")
    for line in (UP, "compose -p shop start", "service start shop_db"):
        assert "given to trial_db" in shop.run(line, status=1).err
    assert mounted(shop) == {"trial_db": DATA}
    named["volumes"]["data"]["external"] = True
    up(shop, named)
    assert mounted(shop) == {"db": DATA, "trial_db": DATA}


def test_an_orphan_that_has_exited_is_no_writer(shop):
    up(shop, file(init=database(image="completes:2")))
    shop.cluster.until(lambda: not shop.running())
    shop.cluster.sleep(5)
    assert "shop_init  is not in the file" in up(shop, file(app=database())).err
    assert mounted(shop) == {"app": DATA}


# --- stacks of earlier releases -----------------------------------------------------------------


def deploy_without_records(shop, content):
    parts = [{"Name": "swarmlet", "Version": "0.6.0"}]
    shop.cluster.script("GET /version", (200, {"Components": parts}))
    shop.refuse_specs()
    shop.deploy(content)
    shop.cluster.script("GET /version", None)
    shop.cluster.script("GET /swarmlet/stacks/shop/plans", None)
    assert not any("swarmlet.shares" in shop.spec(name)["Labels"] for name in shop.services())


def test_a_stack_without_records_is_left_as_it_is_and_its_orphan_goes_on_sharing(shop, sharing):
    both = file(app=database(), worker=database())
    deploy_without_records(shop, both)
    with shop.unchanged(but_history=True):
        shop.deploy(both)
    for version in "12":
        assert "shares" not in shop.deploy(file(app=database(environment={"V": version}))).err
    shop.run("service update --force shop_worker")
    assert "share" not in shop.run("stack history shop").out
    assert mounted(shop) == {"app": DATA, "worker": DATA}


def test_an_update_by_hand_in_a_stack_without_records_is_warned_of(shop, sharing):
    deploy_without_records(shop, file(db=database(), web=database("other")))
    said = shop.run("service update --mount-add source=shop_data,target=/db shop_web").err
    assert "shop_db also writes to volume shop_data" in said


def test_stacks_that_have_long_shared_a_volume_start_again(shop, sharing, monkeypatch):
    named = {"services": {"db": database()}, "volumes": {"data": {"name": "shop_data"}}}
    up(shop, named)
    with monkeypatch.context() as as_in_0_6:
        as_in_0_6.setattr(other_writers, "require_one_owner", lambda *_: None)
        shop.run("compose -p trial up -d")
    shop.run("compose -p shop stop")
    shop.run("compose -p shop start")
    assert mounted(shop) == {"db": DATA, "trial_db": DATA}


def test_a_stopped_orphan_without_a_record_does_not_become_a_sharer(shop):
    deploy_without_records(shop, file(db=database()))
    shop.run("service stop shop_db")
    deploy_without_records(shop, file(cache=other_program()))
    shop.deploy(file(cache=other_program(environment={"V": "2"})))
    shop.run("service start --detach shop_db")
    shop.cluster.sleep(60)
    assert mounted(shop) == {"cache": DATA}


def test_a_service_without_a_record_is_not_joined_by_its_renamed_self(shop):
    deploy_without_records(shop, file(redis=database()))
    shop.deploy(file(cache=other_program()), status=8)
    shop.deploy(file(cache=other_program()), "--prune")
    shop.run("stack rollback shop")
    assert mounted(shop) == {"redis": DATA}


def test_a_rollback_reunites_sharers_without_records(shop, sharing):
    deploy_without_records(shop, file(app=database(), worker=database()))
    shop.deploy(file(app=database(command="-v")), "--prune")
    shop.run("stack rollback shop")
    assert mounted(shop) == {"app": DATA, "worker": DATA}


def test_a_failed_update_returns_to_a_volume_that_was_shared_without_records(shop, sharing):
    deploy_without_records(shop, file(app=database(), worker=database(deploy=UNDOES)))
    broken = database("other", image="unstartable:1", deploy=UNDOES)
    shop.deploy(file(app=database(), worker=broken), status=9)
    shop.cluster.until(lambda: mounted(shop) == {"app": DATA, "worker": DATA})


def test_a_service_without_a_record_is_not_rolled_back_beside_its_successor(shop):
    deploy_without_records(shop, file(db=database()))
    deploy_without_records(shop, file(db=database("other"), cache=other_program()))
    assert "shop_cache has taken over" in shop.run("service rollback shop_db", status=1).err


# --- Docker's client ----------------------------------------------------------------------------

STACK = {"com.docker.stack.namespace": "shop"}
MOUNT = {"Type": "volume", "Source": "shop_data", "Target": "/data"}


def docker_stack_deploy(shop, *names):
    """Send what Docker's client sends for a file in which these services have the volume."""
    with shop.cluster.app():
        connection = Connection(shop.cluster.machines["n1"].socket, 60)
        connection.connect()
        query = urlencode({"filters": json.dumps({"label": ["com.docker.stack.namespace=shop"]})})
        connection.request("GET", f"/services?{query}")
        existing = {each["Spec"]["Name"]: each for each in json.load(connection.getresponse())}
        for name in names:
            spec = {"Name": f"shop_{name}", "Labels": STACK}
            spec["TaskTemplate"] = {"ContainerSpec": {"Image": "writes:1", "Mounts": [MOUNT]}}
            path = "/services/create"
            if old := existing.get(spec["Name"]):
                path = f"/services/{old['ID']}/update?version={old['Version']['Index']}"
            # On the same connection, which the simulation's own method would open anew.
            http.client.HTTPConnection.request(connection, "POST", path, json.dumps(spec))
            response = connection.getresponse()
            answer = json.load(response)
            assert "message" not in answer
            assert "also writes" not in str(answer)
            shop.cluster.sleep(2)
        connection.close()
    shop.cluster.sleep(15)


def test_a_service_that_dockers_client_has_renamed_waits_for_the_old_one(shop):
    docker_stack_deploy(shop, "redis")
    for _ in range(2):
        docker_stack_deploy(shop, "cache")
        assert mounted(shop) == {"redis": DATA}
    assert "waiting for shop_redis to give up volume" in shop.run("service why shop_cache").out
    assert "shop_cache" in shop.cluster.run("status").out
    shop.run("service rm shop_redis")
    shop.cluster.until(lambda: mounted(shop) == {"cache": DATA})


@pytest.mark.parametrize("order", [("app", "worker"), ("worker", "app")])
def test_dockers_client_adds_a_sharer_whichever_service_it_writes_first(shop, sharing, order):
    docker_stack_deploy(shop, "app")
    running = ids(shop)
    for _ in range(2):
        docker_stack_deploy(shop, *order)
        assert mounted(shop) == {"app": DATA, "worker": DATA}
    assert running < ids(shop)
