"""A stack remembers --as-compose, and a file that needs the option is told so before it deploys."""

from types import SimpleNamespace

import pytest
from swarmlet.features.stacks import host_paths
from swarmlet.model.naming import AS_COMPOSE_LABEL

from tests.commands.stacks.shop import Shop
from tests.sim.cluster.edges import here

WEB = "services: {web: {image: 'app:1', %s}}"
ADVICE = "this looks like a file for Docker Compose"


def is_compose(shop):
    return AS_COMPOSE_LABEL in shop.spec("web")["Labels"]


def test_as_compose_is_remembered_until_it_is_turned_off(shop):
    shop.deploy(WEB % "cpu_shares: 2", "--as-compose")
    again = shop.deploy(WEB % "cpu_shares: 2")
    assert "read with --as-compose, as last time" in again.err
    assert "service shop_web  unchanged" in again.err
    shop.deploy(WEB % "", "--no-as-compose")
    assert not is_compose(shop)
    shop.deploy(WEB % "cpu_shares: 2", status=8)


@pytest.mark.parametrize(("option", "env"), [("--as-compose", "V=own"), ("--no-as-compose", "V")])
def test_an_included_file_passes_its_own_variables_on_only_with_as_compose(shop, option, env):
    included = shop.file.with_name("web")
    included.mkdir()
    (included / ".env").write_text("V=own\n")
    (included / "compose.yml").write_text(WEB % "environment: [V]")
    shop.deploy("include: [web/compose.yml]", option)
    assert shop.container("web")["Env"] == [env]


def test_deploying_the_output_of_stack_config_changes_nothing(shop):
    shop.deploy(WEB % "cpu_shares: 2, volumes: [/data]", "--as-compose")
    printed = shop.run("stack config --as-compose -c compose.yml shop")
    assert "service shop_web  unchanged" in shop.deploy(printed.out).err


def test_a_rollback_to_a_version_without_as_compose_says_so_and_turns_it_off(shop):
    shop.deploy(WEB % "")
    shop.deploy(WEB % "", "--as-compose")
    undone = shop.run("stack rollback shop")
    assert "version 1 of shop was deployed without --as-compose" in undone.err
    shop.deploy(WEB % "")
    assert not is_compose(shop)


@pytest.mark.parametrize(
    ("first", "second"), [("--no-as-compose", "--as-compose"), ("--as-compose", "--no-as-compose")]
)
def test_switching_as_compose_is_refused_if_a_running_service_would_lose_its_data(
    shop, first, second
):
    text = WEB % "volumes: [/data]"
    shop.deploy(text, first)
    with shop.unchanged():
        refused = shop.deploy(text, second, status=1)
    assert f"with {second}, service shop_web would not find the data that it has at /data" in (
        refused.err
    )
    shop.run("stack stop shop")
    shop.deploy(text, second)
    assert is_compose(shop) == (second == "--as-compose")


def test_a_named_volume_stays_when_as_compose_is_turned_on(shop):
    text = WEB % "volumes: ['data:/data']" + "\nvolumes: {data: }"
    shop.deploy(text)
    shop.deploy(text, "--as-compose")
    assert is_compose(shop)
    assert [mount["Source"] for mount in shop.container("web")["Mounts"]] == ["shop_data"]


@pytest.mark.parametrize("key", ["privileged: true", "pid: host", "devices: [/dev/fuse]"])
def test_with_as_compose_a_forbidden_privilege_is_refused_and_not_dropped(shop, key):
    refused = shop.deploy(WEB % key, "--as-compose", status=1)
    assert "swarmlet update --allow-privileged" in refused.err
    assert shop.services() == []


def test_as_compose_is_recommended_only_for_a_new_stack_from_a_compose_file(shop):
    text = WEB % "restart: always"
    assert ADVICE not in shop.deploy(text, "--dry-run", "--no-as-compose").err
    of_cluster = WEB % "restart: always, deploy: {mode: global}"
    assert ADVICE not in shop.deploy(of_cluster, "--dry-run").err
    assert ADVICE in shop.deploy(text).err
    assert ADVICE in shop.run("stack validate compose.yml").err
    assert ADVICE not in shop.deploy(text).err


def test_a_relative_mount_that_no_node_has_is_refused_at_once(shop):
    refused = shop.deploy(WEB % "volumes: ['./a.conf:/a:ro', './data:/data']", status=8)
    assert f"no node has {shop.file.parent}/a.conf and 1 more" in refused.err
    assert "deploy with --as-compose, which sends files" in refused.err
    assert shop.services() == []


@pytest.mark.parametrize(
    "keys",
    [
        "volumes: ['./a:/a'], scale: 0",
        "volumes: [{type: bind, source: ./a, target: /a, bind: {create_host_path: true}}]",
    ],
)
def test_a_relative_mount_that_need_not_exist_is_deployed(shop, keys):
    shop.deploy(WEB % keys, "--detach")
    shop.cluster.until(shop.services)


def test_a_relative_mount_that_only_one_node_has_is_deployed(make_cluster, monkeypatch):
    shop = Shop(make_cluster(workers=1))
    only_on_n2 = SimpleNamespace(exists=lambda _: here().name == "n2")
    monkeypatch.setattr(host_paths, "os", SimpleNamespace(path=only_on_n2))
    shop.deploy(WEB % "volumes: ['./a:/a']", "--detach")
    shop.cluster.until(shop.services)


def test_a_relative_mount_that_a_silent_node_may_have_is_deployed(make_cluster):
    shop = Shop(make_cluster(workers=1))
    shop.cluster.machines["n2"].stand_still()
    shop.deploy(WEB % "volumes: ['./a:/a']", "--detach")
    shop.cluster.until(shop.services)


def test_check_paths_returns_the_paths_that_no_node_has(cluster, tmp_path):
    paths = [str(tmp_path), "/\0", str(tmp_path / "gone")]
    answer = cluster.post("/swarmlet/services/check-paths", {"Paths": paths})
    assert answer == {"Missing": paths[1:]}


@pytest.mark.parametrize(
    "test", ["wget -qO- http://web:80/ || exit 1", "pg_isready -h web", "curl http://shop_web"]
)
def test_a_health_check_that_connects_to_its_own_services_name_is_refused_at_once(shop, test):
    refused = shop.deploy(WEB % f"healthcheck: {{test: '{test}'}}", status=8)
    assert "service shop_web can never become healthy" in refused.err
    assert shop.services() == []


@pytest.mark.parametrize(
    "keys",
    [
        "healthcheck: {test: 'curl http://web/'}, hostname: web",
        "healthcheck: {test: 'curl http://web/'}, extra_hosts: ['web:127.0.0.1']",
        "healthcheck: {test: 'curl http://web/ || true'}",
        "healthcheck: {test: 'curl http://web.example.com/ http://web:secret@other/'}",
        "healthcheck: {test: 'curl -H \"Origin: http://web\" http://localhost/'}",
        "healthcheck: {test: 'pg_isready -U web'}",
    ],
)
def test_a_health_check_that_can_pass_is_deployed(shop, keys):
    shop.deploy(WEB % keys, "--detach")
    shop.cluster.until(shop.services)


def test_a_port_that_an_older_release_left_open_is_closed_with_a_warning(shop):
    shop.deploy(WEB % "ports: ['80:80', '81:8080']")
    closed = shop.deploy(WEB % "ports: ['80:80', '127.0.0.1:81:8080']")
    assert "port 81 was open at every address, and is now only at 127.0.0.1" in closed.err
    assert "shop_web is published on port 80 of every node" in closed.err
    assert "shop_web is published on port 81 of 127.0.0.1" in closed.err


def test_a_deployment_fails_if_a_service_exits_with_0_and_would_be_restarted_for_ever(shop):
    ended = shop.deploy("services: {web: {image: 'completes:1'}}", status=9)
    assert "shop_web: it ends with status 0, and is started again for ever" in ended.err
    assert "deploy with --as-compose" in ended.err


def test_a_service_that_ends_and_has_restart_always_is_waited_for_until_the_timeout(shop):
    text = "services: {web: {image: 'completes:1', restart: always}}"
    assert "for ever" not in shop.deploy(text, "--timeout=40s", status=9).err
