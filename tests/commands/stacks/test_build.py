"""``stack deploy --build``: which images the engine builds, and in which order."""

import pytest
from swarmlet.cli.app import App

from tests.commands.stacks.builder import Builder
from tests.commands.stacks.shop import Shop
from tests.sim.cluster.image_store import push_to_store
from tests.sim.cluster.laptop.blocking import wait


@pytest.fixture
def builder(cluster, monkeypatch):
    return Builder(cluster, monkeypatch)


@pytest.fixture
def deploy(shop):
    def run(services, option="-d", status=0):
        shop.write({"services": services})
        return shop.run(f"stack deploy --build {option} -c compose.yml shop", status)

    return run


def inline(dockerfile, **more):
    return {"build": {"dockerfile_inline": dockerfile, **more}}


@pytest.mark.parametrize(
    "web",
    [
        {"build": "."},
        inline("FROM docker.io/library/shop_base:latest"),
        inline("FROM base:amd64"),
        inline("FROM base:$$TARGETARCH"),
        inline("FROM a\nCOPY --from=shop_base / /"),
        inline("ARG BASE\nFROM $$BASE", args={"BASE": "shop_base"}),
        inline("FROM a", additional_contexts={"a": "service:base"}),
        {"build": "https://git.example/web.git"},
    ],
)
def test_an_image_is_built_after_its_base(builder, deploy, tmp_path, web):
    (tmp_path / "Dockerfile").write_text("FROM shop_base")
    deploy({"web": web, "base": inline("FROM b", tags=["base:amd64"])})
    assert builder.built() == ["shop_base", "shop_web"]


def test_the_connection_for_the_push_is_opened_before_the_build(builder, deploy, monkeypatch):
    built_by_then = []
    monkeypatch.setattr(App, "begin_connecting", lambda _: built_by_then.append(builder.built()))
    deploy({"web": inline("FROM b")})
    assert built_by_then == [[], []], "one for the command's requests, and one for the push"


def test_cycle_of_base_images_is_warned_of(builder, deploy):
    result = deploy({"a": inline("FROM shop_b"), "b": inline("FROM shop_a")})
    assert "in a circle" in result.err
    assert builder.built() == ["shop_a", "shop_b"]


def test_base_image_built_by_the_stack_is_taken_from_the_local_engine(builder, deploy):
    deploy(
        {"web": inline("FROM shop_base\nCOPY --from=tool / /", pull=True), "base": inline("FROM b")}
    )
    (base, of_base), (pull, _), (web, of_web) = builder.commands
    assert "--load" in base
    assert of_base == {"BUILDX_NO_DEFAULT_ATTESTATIONS": "1"}
    assert (pull[0], pull[-1]) == ("pull", "tool")
    assert "--pull=true" not in web
    assert of_web["BUILDX_BUILDER"] == ""


def test_every_name_of_a_built_image_is_pinned_without_a_registry(shop, builder, deploy):
    services = {"web": inline("FROM b", tags=["app:2"]), "worker": {"image": "docker.io/app:2"}}
    assert "warning" not in deploy(services, "").err
    pushed = builder.pushed
    assert shop.images() == {"web": pushed["shop_web:latest"], "worker": pushed["app:2"]}
    assert shop.running() == ["web", "worker"]


def test_nothing_is_pushed_if_a_build_fails_or_no_node_has_the_images_platform(
    shop, builder, deploy
):
    with shop.unchanged():
        deploy({"a": inline("FROM b"), "b": {"image": "broken", "build": "."}}, status=1)
    assert builder.pushed == {}
    shop.deploy({"services": {"a": {"image": "app:1"}}})
    builder.image_architecture = "s390x"
    with shop.unchanged():
        assert "s390x" in deploy({"a": inline("FROM b")}, status=1).err
    assert builder.built() == ["shop_a", "shop_a"]
    assert builder.pushed == {}


def test_a_dry_run_does_not_call_an_unbuilt_image_unchanged(builder, deploy):
    services = {"web": inline("FROM b")}
    deploy(services, "")
    assert "shop_web  unchanged" in deploy(services, "").err
    assert "shop_web  would be updated if the build gives" in deploy(services, "--diff").out
    assert len(builder.built()) == 2


def platform_options(builder):
    [(words, _)] = builder.commands
    return [word for word in words if word.startswith("--platform")]


@pytest.mark.parametrize(
    ("laptop", "constraint", "options"),
    [
        ("aarch64", "node.role==manager", ["--platform=linux/amd64"]),
        ("x86_64", "node.role==manager", []),
        ("aarch64", "node.role==worker", []),
    ],
)
def test_an_image_is_built_for_the_architecture_of_the_nodes(
    builder, deploy, laptop, constraint, options
):
    builder.architecture = laptop
    web = inline("FROM b") | {"deploy": {"placement": {"constraints": [constraint]}}}
    assert "will not run it" not in deploy({"web": web}).err
    assert platform_options(builder) == options


def test_an_image_is_built_for_the_laptops_processor_if_the_nodes_have_two_kinds(
    make_cluster, monkeypatch
):
    cluster = make_cluster(spare=1)
    cluster.machines["n2"].engine.settings["Architecture"] = "arm64"
    wait(cluster.world.operator.join, cluster.machines["n2"], "Worker")
    cluster.until(cluster.world.is_settled)
    builder = Builder(cluster, monkeypatch)
    builder.architecture = "aarch64"
    result = Shop(cluster).deploy({"services": {"web": inline("FROM b")}}, "--build", "-d")
    assert "nodes with linux/amd64 will not run it" in result.err
    assert platform_options(builder) == []


@pytest.mark.parametrize("variable", ["", "linux/s390x"])
def test_a_platform_that_no_node_has_is_refused_before_the_build(
    cluster, builder, deploy, variable
):
    cluster.env["DOCKER_DEFAULT_PLATFORM"] = variable
    web = inline("FROM b", **({} if variable else {"platforms": ["linux/s390x"]}))
    assert "s390x" in deploy({"web": web}, status=1).err
    assert builder.commands == []


UNNAMED = {
    "services": {"web": inline("FROM b", secrets=["npm"])},
    "secrets": {"npm": {"environment": "NPM"}},
}


def test_without_build_a_service_that_names_no_image_runs_only_one_built_for_its_stack(
    shop, builder
):
    def push(stack):
        return wait(push_to_store, shop.cluster.machines["n1"], "shop_web", built_for=stack)

    line = "stack deploy -c compose.yml shop"
    shop.write(UNNAMED)
    shop.cluster.world.registry.push("shop_web:latest")
    with shop.unchanged():
        assert "was never built" in shop.run(line, 8).err
    own = push("shop")
    assert "swarmlet image rm" not in shop.run(line).err  # no registry has a better one
    assert shop.images() == {"web": own}
    push("staging")
    shop.run(line)
    assert shop.images() == {"web": own}
    assert builder.commands == []
