"""Resolving images to digests, unreachable registries, and registry logins."""

import base64
import json
import threading

import pytest
from swarmlet.cli.errors import BadValue
from swarmlet.cli.service import registry
from swarmlet.cli.service.registry import auth_header, same_name
from swarmlet.model.json_types import Json
from swarmlet.model.naming import familiar_image_name

from tests.fakes import swarm
from tests.fakes.api_server import FakeApi, Request
from tests.unit.cli.conftest import Cli

DIGEST = f"sha256:{'a' * 64}"
OTHER = f"sha256:{'b' * 64}"
AMD64 = {"Architecture": "amd64", "OS": "linux"}
WARNING = "image {0} could not be accessed on a registry: nodes may run different versions of it"
FILE = """
services:
  web: {image: nginx}
  api: {image: nginx}
  db: {image: "reg.example:5000/team/postgres:17"}
"""
POSTGRES = "reg.example:5000/team/postgres:17"


def _known(api: FakeApi, name: str, digest: str = DIGEST) -> None:
    distribution = {
        "Descriptor": {"mediaType": "…", "digest": digest, "size": 1},
        "Platforms": [{"architecture": "amd64", "os": "linux", "variant": "v1"}],
    }
    api.on(f"GET /distribution/{name}/json", distribution)


def _service(api: FakeApi, image: str = "nginx", **how: Json) -> Json:
    template = {"ContainerSpec": {"Image": image}, "Placement": how.pop("placement", {})}
    web = swarm.service("web", TaskTemplate=template, **how)
    api.on("POST /services/create", (201, {"ID": web["ID"]}))
    api.on("GET /services/web", web)
    api.on(f"POST /services/{web['ID']}/update", {"Warnings": None})
    return web


def _sent(api: FakeApi, route: str) -> Json:
    [request] = api.sent(route)
    return request.body


def _image(spec: Json) -> str:
    return str(spec["TaskTemplate"]["ContainerSpec"]["Image"])


@pytest.fixture
def stack(api, tmp_path):
    """The command that deploys a new stack of three services."""
    path = tmp_path / "stack.yml"
    path.write_text(FILE)
    api.on("POST /services/create", lambda r: (201, {"ID": f"id-of-{r.body['Name']}"}))
    return ("stack", "deploy", "-d", "-c", str(path), "shop")


def _deployed(api: FakeApi) -> dict[str, Json]:
    """Serve the services that were created so far as existing ones; return them by name."""
    services = {}
    for request in api.sent("POST /services/create"):
        service = {"ID": f"id-of-{request.body['Name']}", "Version": {"Index": 11}}
        service["Spec"] = request.body
        services[request.body["Name"]] = service
        api.on(f"POST /services/{service['ID']}/update", {"Warnings": None})
    api.on("GET /services", list(services.values()))
    api.requests.clear()
    return services


def _updates(api: FakeApi) -> dict[str, Json]:
    return {r.body["Name"]: r.body for r in api.requests if r.path.endswith("/update")}


@pytest.mark.parametrize(
    ("image", "name"),
    [
        ("nginx", "nginx:latest"),
        ("nginx:1.29", "nginx:1.29"),
        ("docker.io/library/nginx", "nginx:latest"),
        ("docker.io/team/app:1", "team/app:1"),
        ("index.docker.io/nginx", "nginx:latest"),
        ("reg.example:5000/library/x", "reg.example:5000/library/x:latest"),
        ("localhost/x:2", "localhost/x:2"),
    ],
)
def test_image_names_are_normalized_as_in_docker(image, name):
    assert familiar_image_name(image) == name
    assert same_name(f"{name}@{DIGEST}", image)


def test_create_records_the_digest_and_the_platforms(api, cli):
    _service(api)
    _known(api, POSTGRES)
    result = cli("service", "create", "-d", "--constraint", "node.role==worker", POSTGRES)
    assert result.err == ""
    spec = _sent(api, "POST /services/create")
    assert _image(spec) == f"{POSTGRES}@{DIGEST}"
    placement = {"Constraints": ["node.role==worker"], "Platforms": [AMD64]}
    assert spec["TaskTemplate"]["Placement"] == placement


@pytest.mark.parametrize("image", [f"nginx@{DIGEST}", f"nginx:1.29@{DIGEST}"])
def test_create_does_not_resolve_a_pinned_image(api, cli, image):
    _service(api)
    assert cli("service", "create", "-d", image).err == ""
    assert _image(_sent(api, "POST /services/create")) == image
    assert len(api.requests) == 1


def test_no_resolve_image_contacts_no_registry(api, cli):
    web = _service(api, f"nginx:1@{DIGEST}", placement={"Platforms": [AMD64]})
    cli("service", "create", "-d", "--no-resolve-image", "nginx")
    assert _image(_sent(api, "POST /services/create")) == "nginx"
    cli("service", "update", "-d", "--no-resolve-image", "--image", "nginx:2", "web")
    spec = _sent(api, f"POST /services/{web['ID']}/update")
    assert _image(spec) == "nginx:2"
    assert spec["TaskTemplate"]["Placement"] == {}, "the platforms were the old image's"
    assert not [r for r in api.requests if "distribution" in r.path]


@pytest.mark.parametrize(
    ("answer", "why"),
    [
        ((500, {"message": "dial tcp: connection refused"}), "dial tcp: connection refused"),
        ((403, {"message": "no basic auth credentials"}), "no basic auth credentials"),
        ({"Descriptor": {"digest": "../../x"}}, "the engine's answer has no digest"),
        ({}, "the engine's answer has no digest"),
        ([], "the engine's answer has no digest"),
    ],
)
def test_image_whose_digest_cannot_be_resolved_keeps_its_tag_with_a_warning(api, cli, answer, why):
    _service(api)
    api.on("GET /distribution/nginx:latest/json", answer)
    result = cli("service", "create", "-d", "nginx")
    assert result.status == 0
    assert result.err == f"warning: {WARNING.format('nginx:latest')} ({why})\n"
    assert _image(_sent(api, "POST /services/create")) == "nginx"


def test_registries_are_asked_at_the_same_time(api, cli, stack):
    """Here, no registry answers until both have a request."""
    together = threading.Barrier(2)

    def answer(_: Request) -> Json:
        together.wait(timeout=30)
        return {"Descriptor": {"digest": DIGEST}}

    api.on("GET /distribution/nginx:latest/json", answer)
    api.on(f"GET /distribution/{POSTGRES}/json", answer)
    assert "warning" not in cli(*stack).err


def test_unresponsive_registry_times_out_with_one_warning(api, cli, stack, monkeypatch):
    """Two services use the image."""
    monkeypatch.setattr(registry, "REGISTRY_TIMEOUT", 1.0)
    finished = threading.Event()
    _known(api, POSTGRES)
    api.on("GET /distribution/nginx:latest/json", lambda _: finished.wait(timeout=30))
    result = cli(*stack)
    finished.set()
    assert result.status == 0
    warning = f"warning: {WARNING.format('nginx:latest')} (no answer within 1 s)"
    assert [line for line in result.err.splitlines() if "warning" in line] == [warning]
    assert len(api.sent("GET /distribution/nginx:latest/json")) == 1


def test_unreachable_daemon_is_not_reported_as_a_registry_error(tmp_path):
    result = Cli(tmp_path / "none.sock")("service", "create", "-d", "nginx")
    assert result.status != 0
    assert "registry" not in result.err
    assert "cannot reach the swarmlet daemon" in result.err


def test_update_resolves_the_digest_only_with_the_image_option(api, cli):
    web = _service(api, f"nginx:1@{OTHER}", placement={"Platforms": [AMD64]})
    route = f"POST /services/{web['ID']}/update"
    cli("service", "update", "-d", "--env-add", "A=1", "web")
    spec = _sent(api, route)
    assert _image(spec) == f"nginx:1@{OTHER}"
    assert spec["TaskTemplate"]["Placement"] == {"Platforms": [AMD64]}
    assert not [r for r in api.requests if "distribution" in r.path]

    api.requests.clear()
    _known(api, "nginx:1")
    cli("service", "update", "-d", "--image", "nginx:1", "web")
    assert _image(_sent(api, route)) == f"nginx:1@{DIGEST}"


def test_retried_update_resolves_the_digest_once(api, cli):
    web = _service(api)
    answers = iter([(500, {"message": "update out of sequence", "code": "conflict"}), None])
    api.on(f"POST /services/{web['ID']}/update", lambda _: next(answers))
    assert cli("service", "update", "-d", "--image", "nginx:2", "web").err.count("warning") == 1
    assert len(api.sent("GET /distribution/nginx:2/json")) == 1


def test_stack_deploy_keeps_the_files_image_name_in_a_label(api, cli, stack):
    _known(api, "nginx:latest")
    _known(api, POSTGRES)
    assert cli(*stack).status == 0
    specs = {r.body["Name"]: r.body for r in api.sent("POST /services/create")}
    assert _image(specs["shop_web"]) == _image(specs["shop_api"]) == f"nginx:latest@{DIGEST}"
    assert _image(specs["shop_db"]) == f"{POSTGRES}@{DIGEST}"
    assert specs["shop_web"]["Labels"]["com.docker.stack.image"] == "nginx"
    assert len(api.sent("GET /distribution/nginx:latest/json")) == 1


@pytest.mark.parametrize(
    ("when", "moves"), [("always", True), ("changed", False), ("never", False)]
)
def test_moved_tag_updates_services_only_with_resolve_image_always(api, cli, stack, when, *, moves):
    _known(api, "nginx:latest")
    _known(api, POSTGRES)
    cli(*stack)
    _deployed(api)
    _known(api, "nginx:latest", OTHER)
    result = cli(*stack, "--resolve-image", when)
    assert result.err.count("unchanged") == (1 if moves else 3)
    moved = f"nginx:latest@{OTHER}"
    updated = {name: _image(spec) for name, spec in _updates(api).items()}
    assert updated == ({"shop_web": moved, "shop_api": moved} if moves else {})
    assert bool([r for r in api.requests if "distribution" in r.path]) == moves


def test_a_redeployment_without_the_registry_restarts_nothing(api, cli, stack):
    _known(api, "nginx:latest")
    _known(api, POSTGRES)
    cli(*stack)
    _deployed(api)
    api.refuse("GET /distribution/nginx:latest/json", 500, "dial tcp: i/o timeout")
    result = cli(*stack)
    assert result.err.count("unchanged") == 3
    assert not _updates(api)
    assert result.err.splitlines()[0] == (
        "warning: image nginx:latest could not be accessed on a registry:"
        " the service keeps its old digest (dial tcp: i/o timeout)"
    )


def test_resolve_image_changed_resolves_only_for_new_services(api, cli, stack):
    """The new service has the same image as an existing one."""
    _known(api, "nginx:latest")
    _known(api, POSTGRES)
    cli(*stack)
    old = _deployed(api)
    api.on("GET /services", [s for name, s in old.items() if name != "shop_api"])
    _known(api, "nginx:latest", OTHER)
    result = cli(*stack, "--resolve-image", "changed")
    assert result.err.count("unchanged") == 2
    assert _image(_sent(api, "POST /services/create")) == f"nginx:latest@{OTHER}"


def test_deploy_restores_the_files_image_after_a_manual_change(api, cli, stack):
    _known(api, "nginx:latest")
    _known(api, POSTGRES)
    cli(*stack)
    old = _deployed(api)
    old["shop_web"]["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] = f"httpd:2@{OTHER}"
    cli(*stack, "--resolve-image", "changed")
    updated = {name: _image(spec) for name, spec in _updates(api).items()}
    assert updated == {"shop_web": f"nginx:latest@{DIGEST}"}


def _from(api: FakeApi, source: str) -> None:
    answer = {"Descriptor": {"digest": OTHER}, "Source": source, "RegistryError": "429"}
    api.on("GET /distribution/nginx:latest/json", answer)


def test_cached_digest_is_used_only_for_services_without_a_digest(api, cli, stack):
    _known(api, "nginx:latest")
    _known(api, POSTGRES)
    cli(*stack)
    old = _deployed(api)
    api.on("GET /services", [s for name, s in old.items() if name != "shop_api"])
    _from(api, "cache")
    assert "cache is used, which may be outdated (429)" in cli(*stack).err
    assert not _updates(api)
    assert _image(_sent(api, "POST /services/create")) == f"nginx:latest@{OTHER}"


def test_update_does_not_replace_the_services_digest_with_a_cached_one(api, cli):
    web = _service(api, f"nginx:latest@{DIGEST}")
    _from(api, "cache")
    assert "keeps its old digest" in cli("service", "update", "-d", "--image", "nginx", "web").err
    assert _image(_sent(api, f"POST /services/{web['ID']}/update")) == f"nginx:latest@{DIGEST}"


def test_digest_from_the_image_store_prints_a_notice(api, cli, stack):
    _from(api, "store")
    assert "swarmlet image rm nginx:latest removes the tag" in cli(*stack).err


def test_update_to_a_pinned_image_resolves_its_platforms(api, cli):
    web, image = _service(api), f"nginx@{DIGEST}"
    _known(api, image)
    assert cli("service", "update", "-d", "--image", image, "web").err == ""
    template = _sent(api, f"POST /services/{web['ID']}/update")["TaskTemplate"]
    assert template == {"ContainerSpec": {"Image": image}, "Placement": {"Platforms": [AMD64]}}


def test_one_image_for_another_processor_stops_the_whole_deployment(api, cli, stack):
    _known(api, POSTGRES)
    api.refuse("POST /swarmlet/services/check-platform", 400, "no node can run it")
    assert "no node can run it" in cli(*stack).err
    assert not api.sent("POST /services/create")


def test_new_constraints_are_checked_against_the_platforms_of_an_unchanged_image(
    api, cli, stack, tmp_path
):
    _known(api, "nginx:latest")
    cli(*stack)
    _deployed(api)
    moved = "web: {image: nginx, deploy: {placement: {constraints: [node.hostname==pi]}}}"
    (tmp_path / "stack.yml").write_text(FILE.replace("web: {image: nginx}", moved))
    cli(*stack, "--resolve-image", "changed")
    placement = _sent(api, "POST /swarmlet/services/check-platform")["TaskTemplate"]["Placement"]
    assert placement == {"Constraints": ["node.hostname==pi"], "Platforms": [AMD64]}


# -- logins ------------------------------------------------------------------------------------


@pytest.fixture
def config(tmp_path, monkeypatch):
    """The path of Docker's config.json, for the test to write."""
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    return tmp_path / "config.json"


def _login(headers: dict[str, str]) -> Json:
    return json.loads(base64.urlsafe_b64decode(headers["X-Registry-Auth"]))


def test_with_registry_auth_renews_the_login_of_an_unchanged_service(api, cli, config, stack):
    config.write_text(json.dumps({"auths": {"reg.example:5000": {"username": "me"}}}))
    cli(*stack)
    route = "POST /swarmlet/services/id-of-shop_db/login"
    api.on("GET /services/shop_db", _deployed(api)["shop_db"])
    api.on(route, {})
    assert cli(*stack, "--with-registry-auth").err.count("unchanged, login renewed") == 1
    assert cli("service", "update", "--with-registry-auth", "shop_db").status == 0
    assert [_login(request.headers)["username"] for request in api.sent(route)] == ["me", "me"]
    assert not _updates(api)
    config.unlink()
    assert "no login for" in cli("service", "update", "--with-registry-auth", "shop_db").err


def test_the_registry_is_asked_with_the_users_login(api, cli, config):
    auth = base64.b64encode(b"me:pass:word").decode()
    config.write_text(json.dumps({"auths": {"reg.example:5000": {"auth": auth}}}))
    _service(api)
    _known(api, POSTGRES)
    cli("service", "create", "-d", "--with-registry-auth", POSTGRES)
    resolved, created = api.requests
    assert _login(resolved.headers) == _login(created.headers)
    assert _login(resolved.headers)["password"] == "pass:word"
    api.requests.clear()
    cli("service", "create", "-d", POSTGRES)
    assert not [r for r in api.requests if "X-Registry-Auth" in r.headers]


@pytest.mark.parametrize(
    ("image", "entry", "login"),
    [
        ("nginx", {"https://index.docker.io/v1/": {"username": "u", "password": "p"}},
         {"username": "u", "password": "p"}),
        ("reg.example/x", {"https://reg.example/v1/": {"identitytoken": "t"}},
         {"identitytoken": "t"}),
        ("reg.example/x", {"reg.example": {"registrytoken": "t"}}, {"registrytoken": "t"}),
    ],
)  # fmt: skip
def test_logins_are_read_in_every_form_that_docker_writes(config, image, entry, login):
    config.write_text(json.dumps({"auths": entry}))
    assert login.items() <= _login(auth_header(image)).items()


@pytest.mark.parametrize("image", ["nginx", "other.example/x"])
def test_login_for_another_registry_is_not_sent(config, image):
    config.write_text(json.dumps({"auths": {"reg.example": {"username": "u"}}}))
    assert auth_header(image) == {}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("{", "cannot read"),
        ("[]", "cannot read"),
        ('{"auths": {"reg.example": {"auth": "%%%"}}}', "cannot read the login for reg.example"),
        ('{"auths": {"reg.example": "x"}}', "cannot read the login for reg.example"),
        ('{"credsStore": "desktop"}', "is kept by a credential helper"),
        ('{"credHelpers": {"reg.example": "ecr"}}', "is kept by a credential helper"),
    ],
)
def test_unreadable_login_is_an_error(config, text, message):
    config.write_text(text)
    with pytest.raises(BadValue, match=message):
        auth_header("reg.example/x")


def test_an_image_id_is_not_looked_up_in_a_registry(api, cli):
    _service(api)
    result = cli("service", "create", "-d", "--name", "web", DIGEST)
    assert (result.status, "warning" in result.err) == (0, False)
    assert _image(_sent(api, "POST /services/create")) == DIGEST
    assert not [request for request in api.requests if "distribution" in request.path]
