"""``stack deploy --build``: which images the engine builds, and in which order."""

import json

import pytest
from swarmlet.cli.errors import CliError
from swarmlet.cli.images.local_engine import EngineCli
from swarmlet.cli.images.upload import ImageUpload

from tests.fakes.images import image_blobs, oci_archive

DIGEST = f"sha256:{'a' * 64}"
OUTPUTS = {"build": "--load", "info": '{"Architecture": "aarch64"}'}
CHECK = "POST /swarmlet/services/check-platform"


@pytest.fixture
def engine(api, monkeypatch):
    """The commands that the engine receives, each with its variables, and the pushes."""
    commands = []

    def run(_, *words, stdout=None, stdin=b"", variables=None):
        if words[0] == "save":
            # Not by the image's own tag, which another pipeline may have moved since.
            assert ":swarmlet-build-" in words[1]
            assert any(f"--tag={words[1]}" in earlier for earlier, _ in commands)
            stdout.write(oci_archive(*image_blobs(b"layer")))
            stdout.flush()
        elif "--tag=broken" in words:
            raise CliError("docker build failed")
        else:
            commands.append((words, variables))

    def push(upload, _archive, **_):
        name = f"{upload.reference.name}:{upload.reference.tag}"
        commands.append((("push", name), {}))
        return f"{name}@{DIGEST}"

    monkeypatch.setattr(EngineCli, "run", run)
    monkeypatch.setattr(EngineCli, "output", lambda _, verb, *__: OUTPUTS.get(verb, ""))
    monkeypatch.setattr(ImageUpload, "run", push)
    api.on("POST /swarmlet/images/login", {"EngineSocket": "/nowhere"})
    api.on("GET /nodes", [])
    api.on("POST /networks/create", (201, {"Id": "s_default"}))
    api.on("POST /services/create", (201, {"ID": "new"}))
    return commands


@pytest.fixture
def deploy(cli, tmp_path):
    def run(services, *options):
        (tmp_path / "x.yml").write_text(json.dumps({"services": services}))
        return cli("stack", "deploy", "-d", "--build", *options, "-c", f"{tmp_path}/x.yml", "s")

    return run


def built(engine):
    return [words[1].removeprefix("--tag=") for words, _ in engine if words[0] == "build"]


def inline(dockerfile, **more):
    return {"build": {"dockerfile_inline": dockerfile, **more}}


@pytest.mark.parametrize(
    "web",
    [
        {"build": "."},
        inline("FROM docker.io/library/s_base:latest"),
        inline("FROM base:amd64"),
        inline("FROM base:$$TARGETARCH"),
        inline("FROM a\nCOPY --from=s_base / /"),
        inline("ARG BASE\nFROM $$BASE", args={"BASE": "s_base"}),
        inline("FROM a", additional_contexts={"a": "service:base"}),
        {"build": "https://git.example/web.git"},
    ],
)
def test_an_image_is_built_after_its_base(engine, deploy, tmp_path, web):
    (tmp_path / "Dockerfile").write_text("FROM s_base")
    assert deploy({"web": web, "base": inline("FROM b", tags=["base:amd64"])}).status == 0
    assert built(engine) == ["s_base", "s_web"]


def test_cycle_of_base_images_is_warned_of(engine, deploy):
    result = deploy({"a": inline("FROM s_b"), "b": inline("FROM s_a")})
    assert "in a circle" in result.err
    assert built(engine) == ["s_a", "s_b"]


def test_base_image_built_by_the_stack_is_taken_from_the_local_engine(engine, deploy):
    deploy(
        {"web": inline("FROM s_base\nCOPY --from=tool / /", pull=True), "base": inline("FROM b")}
    )
    (base, of_base), (pull, _), (web, of_web) = engine[:3]
    assert "--load" in base
    assert of_base == {"BUILDX_NO_DEFAULT_ATTESTATIONS": "1"}
    assert (pull[0], pull[-1]) == ("pull", "tool")
    assert "--pull=true" not in web
    assert of_web["BUILDX_BUILDER"] == ""


def test_every_name_of_a_built_image_is_pinned_without_a_registry(api, engine, deploy):
    services = {"web": inline("FROM b", tags=["app:2"]), "worker": {"image": "docker.io/app:2"}}
    assert "warning" not in deploy(services).err
    created = [request.body["TaskTemplate"] for request in api.sent("POST /services/create")]
    assert [template["ContainerSpec"]["Image"] for template in created] == [
        f"s_web:latest@{DIGEST}",
        f"app:2@{DIGEST}",
    ]


def test_nothing_is_pushed_if_a_build_fails_or_no_node_has_the_images_platform(api, engine, deploy):
    assert deploy({"a": inline("FROM b"), "b": {"image": "broken", "build": "."}}).status
    api.refuse(CHECK, 400, "no node can run it")
    assert "no node can run it" in deploy({"a": inline("FROM b")}).err
    assert {words[0] for words, _ in engine} == {"build"}
    assert not api.sent("POST /services/create")


def test_a_dry_run_does_not_call_an_unbuilt_image_unchanged(api, engine, deploy):
    services = {"web": inline("FROM b")}
    deploy(services)
    (created,) = api.sent("POST /services/create")
    api.on("GET /services", [{"ID": "new", "Version": {"Index": 1}, "Spec": created.body}])
    assert "s_web  unchanged" in deploy(services).err
    assert "s_web  would be updated if the build gives" in deploy(services, "--diff").out
    assert len(built(engine)) == 2


@pytest.mark.parametrize(
    ("nodes", "options"),
    [
        (["linux/amd64"], ["--platform=linux/amd64"]),
        (["linux/arm64"], []),
        (["linux/amd64", "linux/arm64"], []),
        ([], []),
    ],
)
def test_an_image_is_built_for_the_nodes_processors(api, engine, deploy, nodes, options):
    api.on(CHECK, {"Warnings": [], "NodePlatforms": nodes})
    result = deploy({"web": inline("FROM b")})
    assert [word for word in engine[0][0] if word.startswith("--platform")] == options
    assert ("nodes with linux/amd64 will not run it" in result.err) == (len(nodes) > 1)


@pytest.mark.parametrize("variable", ["", "linux/s390x"])
def test_a_platform_that_no_node_has_is_refused_before_the_build(
    api, engine, deploy, monkeypatch, variable
):
    monkeypatch.setenv("DOCKER_DEFAULT_PLATFORM", variable)
    api.refuse(CHECK, 400, "no node can run it")
    web = inline("FROM b", **({} if variable else {"platforms": ["linux/s390x"]}))
    assert "no node can run it" in deploy({"web": web}).err
    (check,) = api.sent(CHECK)
    assert check.body["TaskTemplate"]["Placement"]["Platforms"][0]["Architecture"] == "s390x"
    assert not engine


@pytest.mark.parametrize(("source", "is_built"), [("store", True), ("stack", True), (None, False)])
def test_without_the_option_a_service_without_an_image_gets_only_its_stacks_build(
    api, engine, cli, tmp_path, source, is_built
):
    file = {"services": {"web": inline("FROM b", secrets=["npm"])}}
    (tmp_path / "x.yml").write_text(json.dumps(file | {"secrets": {"npm": {"environment": "NPM"}}}))
    route = "GET /distribution/s_web:latest/json"
    api.on(route, {"Descriptor": {"digest": DIGEST}, "Source": source})
    result = cli("stack", "deploy", "-d", "-c", f"{tmp_path}/x.yml", "s")
    created = [r.body["TaskTemplate"]["ContainerSpec"] for r in api.sent("POST /services/create")]
    assert [spec["Image"] for spec in created] == ([f"s_web:latest@{DIGEST}"] if is_built else [])
    assert ("was never built" in result.err) != is_built
    assert api.sent(route)[0].query["builtFor"] == "s"
    assert not engine
