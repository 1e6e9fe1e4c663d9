"""A stack remembers --as-compose, and a file that needs the option is told so before it deploys."""

import pytest
from swarmlet.features.stacks.host_paths import MISSING_PATHS, PathFinder
from swarmlet.model.naming import AS_COMPOSE_LABEL

from tests.fakes.nodes import NodeNetwork, feature_context
from tests.unit.cli.stacks.test_versions import served_cluster

WEB = "services: {web: {image: 'app:1', %s}}"
#: No task with a managed volume starts in this cluster, which has no nodes to hold one.
UNMANAGED = "deploy: {labels: {swarmlet.volumes.policy: none}}"
ADVICE = "this looks like a file for Docker Compose"


@pytest.fixture
async def shop(tmp_path, nursery):
    with served_cluster(tmp_path, nursery) as cluster:
        yield Shop(cluster)


class Shop:
    """The stack ``shop``."""

    def __init__(self, manager):
        self.manager = manager
        self.run = manager.run
        self.file = manager.folder / "shop.yml"

    async def deploy(self, text, *options):
        self.file.write_text(text)
        return await self.run(
            "deploy", "--resolve-image=never", "-c", str(self.file), *options, "shop"
        )

    def spec(self):
        service = self.manager.store.service_by_name("shop_web")
        return service and service.spec

    def is_compose(self):
        return AS_COMPOSE_LABEL in self.spec().labels


async def test_the_option_is_remembered_until_it_is_turned_off(shop):
    await shop.deploy(WEB % "cpu_shares: 2", "--as-compose")
    again = await shop.deploy(WEB % "cpu_shares: 2")
    assert "read with --as-compose, as last time" in again.err
    assert "service shop_web  unchanged" in again.err
    await shop.deploy(WEB % "", "--no-as-compose")
    assert not shop.is_compose()
    assert (await shop.deploy(WEB % "cpu_shares: 2")).status == 8


@pytest.mark.parametrize(("option", "env"), [("--as-compose", "V=own"), ("--no-as-compose", "V")])
async def test_an_included_file_passes_its_own_variables_on_with_the_option(shop, option, env):
    included = shop.file.with_name("web")
    included.mkdir()
    (included / ".env").write_text("V=own\n")
    (included / "compose.yml").write_text(WEB % "environment: [V]")
    await shop.deploy("include: [web/compose.yml]", option)
    assert list(shop.spec().task_template.container.env) == [env]


async def test_the_printed_file_changes_nothing_in_its_stack(shop):
    await shop.deploy(WEB % f"cpu_shares: 2, volumes: [/data], {UNMANAGED}", "--as-compose")
    printed = await shop.run("config", "--as-compose", "-c", str(shop.file), "shop")
    assert "service shop_web  unchanged" in (await shop.deploy(printed.out)).err


async def test_a_rollback_across_the_option_says_so(shop):
    await shop.deploy(WEB % "")
    await shop.deploy(WEB % "", "--as-compose")
    undone = await shop.run("rollback", "shop")
    assert "version 1 of shop was deployed without --as-compose" in undone.err
    assert undone.status == 0, undone.err
    await shop.deploy(WEB % "")
    assert not shop.is_compose()


@pytest.mark.parametrize(
    ("first", "second"), [("--no-as-compose", "--as-compose"), ("--as-compose", "--no-as-compose")]
)
async def test_the_other_meaning_does_not_take_a_running_service_from_its_data(shop, first, second):
    text = WEB % f"volumes: [/data], {UNMANAGED}"
    await shop.deploy(text, first)
    before = shop.spec()
    refused = await shop.deploy(text, second)
    assert f"with {second}, service shop_web would not find the data that it has at /data" in (
        refused.err
    )
    assert shop.spec() == before
    await shop.run("stop", "shop")
    await shop.deploy(text, second)
    assert shop.is_compose() == (second == "--as-compose")


async def test_a_named_volume_stays_when_the_option_is_turned_on(shop):
    text = WEB % "volumes: ['data:/data']" + "\nvolumes: {data: }"
    await shop.deploy(text, "--detach")
    shop.manager.world.tick()
    await shop.deploy(text, "--as-compose", "--detach")
    assert shop.is_compose()
    assert [mount.source for mount in shop.spec().task_template.container.mounts] == ["shop_data"]


@pytest.mark.parametrize("key", ["privileged: true", "pid: host", "devices: [/dev/fuse]"])
async def test_a_forbidden_privilege_is_refused_and_not_dropped(shop, key):
    refused = await shop.deploy(WEB % key, "--as-compose")
    assert "swarmlet update --allow-privileged" in refused.err
    assert shop.spec() is None


async def test_the_option_is_recommended_only_for_a_new_stack_from_a_compose_file(shop):
    text = WEB % "restart: always"
    assert ADVICE not in (await shop.deploy(text, "--dry-run", "--no-as-compose")).err
    of_cluster = WEB % "restart: always, deploy: {mode: global}"
    assert ADVICE not in (await shop.deploy(of_cluster, "--dry-run")).err
    assert ADVICE in (await shop.deploy(text)).err
    assert ADVICE in (await shop.run("validate", str(shop.file))).err
    assert ADVICE not in (await shop.deploy(text)).err


async def test_a_relative_mount_that_no_node_has_is_refused_at_once(shop):
    shop.manager.node_calls.replies[MISSING_PATHS] = list
    refused = await shop.deploy(WEB % "volumes: ['./a.conf:/a:ro', './data:/data']")
    assert refused.status == 8
    assert f"no node has {shop.file.parent}/a.conf and 1 more" in refused.err
    assert "deploy with --as-compose, which sends files" in refused.err
    assert shop.spec() is None


@pytest.mark.parametrize(
    ("keys", "doubt"),
    [
        ("volumes: ['./a:/a']", "a node has it"),
        ("volumes: ['./a:/a']", "a node is silent"),
        ("volumes: ['./a:/a'], scale: 0", ""),
        ("volumes: [{type: bind, source: ./a, target: /a, bind: {create_host_path: true}}]", ""),
    ],
)
async def test_a_relative_mount_that_may_work_is_deployed(shop, keys, doubt):
    manager = shop.manager
    manager.node_calls.replies[MISSING_PATHS] = list
    if doubt == "a node has it":
        answers = iter([[]])
        manager.node_calls.replies[MISSING_PATHS] = lambda paths: next(answers, paths)
    if doubt == "a node is silent":
        manager.silent.add(next(iter(manager.store.nodes())).id)
    assert (await shop.deploy(WEB % keys, "--detach")).status == 0


async def test_a_node_names_the_paths_that_it_lacks(tmp_path, nursery):
    network = NodeNetwork(nursery, "m1", "w1")
    PathFinder(feature_context(nodes=network.add("w1")))
    paths = [str(tmp_path), str(tmp_path / "gone"), "/\0"]
    assert await network.add("m1").call("w1", MISSING_PATHS, paths) == paths[1:]


@pytest.mark.parametrize(
    "test", ["wget -qO- http://web:80/ || exit 1", "pg_isready -h web", "curl http://shop_web"]
)
async def test_a_health_check_that_asks_its_own_service_is_refused_at_once(shop, test):
    refused = await shop.deploy(WEB % f"healthcheck: {{test: '{test}'}}")
    assert refused.status == 8
    assert "service shop_web can never become healthy" in refused.err
    assert shop.spec() is None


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
async def test_a_health_check_that_can_pass_is_deployed(shop, keys):
    assert (await shop.deploy(WEB % keys, "--detach")).status == 0


async def test_a_port_that_an_older_release_left_open_is_closed_with_a_warning(shop):
    await shop.deploy(WEB % "ports: ['80:80', '81:81']", "--detach")
    closed = await shop.deploy(WEB % "ports: ['80:80', '127.0.0.1:81:81']")
    assert "port 81 was open at every address, and is now only at 127.0.0.1" in closed.err
    assert "shop_web is published on port 80 of every node" in closed.err
    assert "shop_web is published on port 81 of 127.0.0.1" in closed.err


async def test_a_one_shot_that_would_repeat_for_ever_ends_the_wait(shop):
    ended = await shop.deploy("services: {web: {image: 'done:1'}}")
    assert ended.status == 9
    assert "shop_web ends with status 0, and is started again for ever" in ended.err
    assert "deploy with --as-compose" in ended.err


async def test_a_service_that_asks_for_restarts_gets_its_whole_time(shop):
    text = "services: {web: {image: 'done:1', restart: always}}"
    assert "for ever" not in (await shop.deploy(text, "--timeout=40s")).err
