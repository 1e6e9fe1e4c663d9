"""Which image ``compose`` runs: when it pulls, when it builds, and when it keeps what it has."""

import pytest
from swarmlet.cli.stand_in import PULLS, SCRIPT_FOLDER

from tests.commands.stacks.shop import Shop
from tests.sim.cluster.image_store import push_to_store
from tests.sim.cluster.laptop.blocking import wait


@pytest.mark.usefixtures("running")
@pytest.mark.parametrize(
    ("lines", "version"),
    [
        (["up -d", "down", "up -d"], "1"),
        (["pull db", "up -d"], "1"),
        (["pull", "restart"], "1"),
        (["pull", "up -d"], "2"),
        (["pull", "down", "up -d"], "2"),
        (["down", "pull", "up -d"], "2"),
        (["up -d --pull always"], "2"),
        (["down --rmi all", "up -d"], "2"),
    ],
)
def test_a_tag_that_has_moved_upgrades_nothing_before_a_pull(compose, shop, lines, version):
    shop.move_tag("app:latest", "2")
    for line in lines:
        compose(line)
    assert shop.version("web") == version


@pytest.mark.usefixtures("running")
def test_a_scripts_docker_pull_upgrades_that_tag_at_its_next_up(compose, shop, tmp_path):
    shop.move_tag("app:latest", "2")
    shop.move_tag("db:17", "2")
    (tmp_path / PULLS).write_text("-q docker.io/library/app\n")
    compose("up -d", env={SCRIPT_FOLDER: str(tmp_path)})
    assert (shop.version("web"), shop.version("db")) == ("2", "1")


@pytest.mark.usefixtures("running")
def test_a_new_service_gets_the_digest_that_other_services_with_its_tag_already_run(compose, shop):
    shop.move_tag("app:latest", "2")
    compose("up -d tools")
    assert shop.version("tools") == "1"


@pytest.mark.usefixtures("running")
def test_an_earlier_pull_does_not_undo_the_image_of_a_later_deployment(compose, shop):
    shop.move_tag("app:latest", "2")
    compose("pull")
    shop.move_tag("app:latest", "3")
    shop.run("stack deploy -c compose.yml shop")
    compose("up -d tools web")
    assert (shop.version("web"), shop.version("tools")) == ("3", "3")


def test_a_pull_that_fails_for_one_image_changes_no_tag(compose, shop):
    shop.write("services: {web: {image: 'app:latest'}, db: {image: 'reg.test/db:17'}}")
    shop.move_tag("reg.test/db:17", "1")
    compose("up -d")
    shop.move_tag("app:latest", "2")
    shop.cluster.world.registry.failures["reg.test"] = (500, "no route")
    compose("pull", 1)
    compose("up -d")
    assert shop.version("web") == "1"
    compose("pull --ignore-pull-failures")
    compose("up -d")
    assert shop.version("web") == "2"


@pytest.mark.usefixtures("running")
def test_an_image_that_was_pushed_to_the_cluster_needs_no_pull(compose, shop):
    pushed = wait(push_to_store, shop.cluster.machines["n1"], "app:latest")
    compose("up -d")
    assert shop.images()["web"] == pushed


@pytest.mark.parametrize(
    ("service", "line", "is_built"),
    [
        ("{build: .}", "up -d", True),
        ("{build: ., image: 'own:1'}", "up -d", True),
        ("{build: ., image: 'own:1'}", "up -d --no-build", False),
        ("{build: ., image: 'db:17'}", "up -d", False),
        ("{build: ., image: 'db:17'}", "up -d --build", True),
        ("{build: ., image: 'db:17', pull_policy: never}", "up -d", True),
    ],
)
def test_up_builds_an_image_that_it_cannot_pull(compose, shop, builder, service, line, is_built):
    shop.cluster.add_images("own:1")
    shop.write(f"services: {{web: {service}}}")
    assert "has no effect" not in compose(line).err
    assert bool(builder.built()) == is_built
    assert (shop.images()["web"] in builder.pushed.values()) == is_built


@pytest.mark.parametrize(
    ("policy", "line", "is_looked_up"),
    [
        ("never", "up -d", False),
        ("missing", "up -d --pull never", False),
        ("never", "up -d --pull missing", True),
    ],
)
def test_an_image_that_is_never_pulled_gets_no_digest(compose, shop, policy, line, is_looked_up):
    service = f"{{image: 'db:17', pull_policy: {policy}}}"
    shop.write(f"services: {{web: {service}}}")
    shop.engine.images.add("db:17")
    compose(line)
    assert ("swarmlet.image.pull" in shop.spec("web")["Labels"]) != is_looked_up
    assert ("@" in shop.container("web")["Image"]) == is_looked_up


NEVER_PULLED = "services: {web: {image: 'db:17', pull_policy: never, restart: always}}"


@pytest.mark.parametrize(
    "line",
    [
        "compose up -d",
        "stack deploy --as-compose --timeout 2m -c compose.yml shop",
        "stack deploy --timeout 2m -c compose.yml shop",
    ],
)
def test_a_node_that_lacks_an_image_with_pull_policy_never_does_not_get_the_registrys(shop, line):
    shop.write(NEVER_PULLED)
    result = shop.cluster.run(*line.split())
    assert result.status != 0
    assert "its pull_policy is never" in result.err
    assert shop.running() == []
    assert not any(name.startswith("db:17") for name in shop.engine.images)


def test_pull_skips_an_image_that_is_never_pulled_and_config_does_not_read_the_registrys(
    compose, shop
):
    shop.move_tag("db:17", "strange", volumes=["/strange"])
    shop.write(NEVER_PULLED)
    assert "shop_web  skipped" in compose("pull").err
    assert "/strange" not in shop.run("stack config --as-compose -c compose.yml shop").out


def test_pull_policy_never_holds_on_the_node_that_takes_over(make_cluster):
    cluster = make_cluster(workers=1)
    cluster.world.registry.push("db:17")
    shop = Shop(cluster)
    shop.engine.images.add("db:17")
    shop.run("node update --availability=pause n2")
    shop.write(NEVER_PULLED)
    shop.run("compose -p shop up -d")
    shop.run("node update --availability=active n2")
    cluster.run("node", "update", "--availability=drain", "n1")
    cluster.sleep(30)
    assert not cluster.machines["n2"].engine.running()
    assert "pull_policy is never" in shop.run("service ps --no-trunc shop_web").out


def test_an_image_that_is_never_pulled_has_the_volumes_of_the_nodes_copy(compose, shop):
    shop.move_tag("db:17", "strange", volumes=["/strange"])
    shop.engine.images.add("db:17")
    shop.engine.image_details["db:17"] = {"Config": {"Volumes": {"/data": {}}}}
    shop.write(NEVER_PULLED)
    compose("up -d")
    assert [mount["Target"] for mount in shop.container("web")["Mounts"]] == ["/data"]


def test_build_passes_its_options_on_and_also_builds_the_services_used_as_contexts(
    compose, shop, builder
):
    shop.write("""
        services:
          base: {build: base}
          other: {build: other}
          web: {build: {context: web, additional_contexts: {base: "service:base"}}}
    """)
    compose("build --no-cache --build-arg A=1 web")
    assert builder.built() == ["shop_base", "shop_web"]
    words, _ = builder.commands[0]
    assert words[-3:] == ("--build-arg=A=1", "--no-cache=true", str(shop.folder / "base"))


def test_a_refused_up_says_that_its_built_image_stays_for_the_next_up(compose, shop, builder):
    shop.write("services: {web: {build: ., secrets: [key]}}\nsecrets: {key: {external: true}}")
    assert "build stays as shop_web:latest" in compose("up -d --build", 3).err
