"""Resolving images to digests, unreachable registries, and registry logins."""

import base64
import json
import os
import threading

import pytest
from swarmlet.cli.errors import BadValue
from swarmlet.cli.service import registry
from swarmlet.cli.service.logins import auth_header
from swarmlet.cli.service.registry import same_name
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


@pytest.fixture
def deployed(api, cli, stack):
    """The services of the stack, deployed while both registries answered."""
    _known(api, "nginx:latest")
    _known(api, POSTGRES)
    cli(*stack)
    return _deployed(api)


def _writes(api: FakeApi) -> list[str]:
    return [request.path for request in api.requests if request.method != "GET"]


@pytest.mark.usefixtures("deployed")
def test_a_fixed_tag_that_cannot_be_checked_keeps_its_digest_and_is_named_last(api, cli, stack):
    api.refuse(f"GET /distribution/{POSTGRES}/json", 429, "too many requests")
    _known(api, "nginx:latest", OTHER)
    result = cli(*stack)
    assert (result.status, sorted(_updates(api))) == (0, ["shop_api", "shop_web"])
    first, *_, last = result.err.splitlines()
    assert first == (
        f"warning: image {POSTGRES} could not be accessed on a registry:"
        " the service keeps its old digest (too many requests)"
    )
    assert last == f"not checked for a newer image: {POSTGRES}"


@pytest.mark.usefixtures("deployed")
@pytest.mark.parametrize("status", [401, 404, 429, 500])
@pytest.mark.parametrize("image", ["nginx:latest", POSTGRES])
def test_a_tag_with_releases_that_cannot_be_checked_fails_before_any_change(
    api, cli, stack, image, status
):
    api.on("GET /swarmlet/services/id-of-shop_db/image-tag", {"CarriesReleases": True})
    api.refuse(f"GET /distribution/{image}/json", status, "no luck")
    result = cli(*stack)
    assert (result.status != 0, _writes(api)) == (True, [])
    assert f"which release {image} is now" in result.err
    assert "--resolve-image changed keeps" in result.err
    assert cli(*stack, "--resolve-image", "changed").status == 0


def test_a_new_service_with_latest_fails_at_a_rate_limit_but_may_have_a_loaded_image(
    api, cli, stack
):
    api.refuse("GET /distribution/nginx:latest/json", 429, "too many requests")
    assert (cli(*stack).status != 0, _writes(api)) == (True, [])
    api.refuse("GET /distribution/nginx:latest/json", 403, "denied")
    assert cli(*stack).status == 0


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


def _from(api: FakeApi, source: str, name: str = "nginx:latest") -> None:
    answer = {"Descriptor": {"digest": OTHER}, "Source": source, "RegistryError": "429"}
    api.on(f"GET /distribution/{name}/json", answer)


def test_cached_digest_is_used_only_for_services_without_a_digest(api, cli, stack, tmp_path):
    (tmp_path / "stack.yml").write_text(FILE.replace("nginx", "nginx:1"))
    _known(api, "nginx:1")
    _known(api, POSTGRES)
    cli(*stack)
    old = _deployed(api)
    api.on("GET /services", [s for name, s in old.items() if name != "shop_api"])
    _from(api, "cache", "nginx:1")
    assert "cache is used, which may be outdated (429)" in cli(*stack).err
    assert not _updates(api)
    assert _image(_sent(api, "POST /services/create")) == f"nginx:1@{OTHER}"


def test_a_cached_digest_of_latest_is_not_taken_for_the_newest_release(api, cli, stack):
    _from(api, "cache")
    assert (cli(*stack).status != 0, _writes(api)) == (True, [])


def test_update_does_not_replace_the_services_digest_with_a_cached_one(api, cli):
    web = _service(api, f"nginx:1@{DIGEST}")
    _from(api, "cache", "nginx:1")
    assert "keeps its old digest" in cli("service", "update", "-d", "--image", "nginx:1", "web").err
    assert _image(_sent(api, f"POST /services/{web['ID']}/update")) == f"nginx:1@{DIGEST}"


def test_an_update_to_latest_fails_if_the_registry_does_not_say_what_that_is(api, cli):
    _service(api, f"nginx:latest@{DIGEST}")
    result = cli("service", "update", "-d", "--image", "nginx", "web")
    assert ("which release nginx:latest" in result.err, _writes(api)) == (True, [])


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


def test_a_refused_login_changes_nothing_and_does_not_replace_the_stored_one(
    api, cli, config, stack
):
    config.write_text(json.dumps({"auths": {"reg.example:5000": {"username": "me"}}}))
    api.refuse(f"GET /distribution/{POSTGRES}/json", 401, "unauthorized")
    assert "refuses your login" in cli(*stack, "--with-registry-auth").err
    assert not _writes(api)
    _known(api, POSTGRES)
    cli(*stack, "--with-registry-auth")
    api.on("GET /services/shop_db", _deployed(api)["shop_db"])
    api.refuse(f"GET /distribution/{POSTGRES}/json", 401, "unauthorized")
    assert cli(*stack, "--with-registry-auth").status == 0
    assert "refuses your login" in cli("service", "update", "--with-registry-auth", "shop_db").err
    assert not [path for path in _writes(api) if path.endswith(("/login", "/update"))]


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
        ('{"credsStore": "absent"}', "docker-credential-absent gives no login for reg.example"),
        ('{"credHelpers": ["ecr"]}', "cannot read"),
    ],
)
def test_unreadable_login_is_an_error(config, text, message):
    config.write_text(text)
    with pytest.raises(BadValue, match=message):
        auth_header("reg.example/x")


@pytest.fixture
def helper(tmp_path, monkeypatch):
    """Install a credential helper: a shell script that has the registry in ``$server``."""
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    def install(name, script):
        program = tmp_path / f"docker-credential-{name}"
        program.write_text(f'#!/bin/sh\n[ "$1" = get ] || exit 9\nserver=$(cat)\n{script}\n')
        program.chmod(0o755)

    return install


def _answers(user):
    return f"""printf '{{"Username": "{user}", "Secret": "for %s"}}' "$server" """


@pytest.mark.parametrize(
    ("image", "login"),
    [
        ("nginx", {"username": "store", "password": "for https://index.docker.io/v1/"}),
        ("index.docker.io/a/b", {"password": "for https://index.docker.io/v1/"}),
        ("reg.example/x", {"username": "store", "password": "for reg.example"}),
        ("cloud.example/x", {"identitytoken": "for cloud.example"}),
        ("plain.example/x", {"username": "file"}),
        ("ci.example/x", {"username": "variable", "password": "p"}),
    ],
)
def test_logins_are_looked_for_in_dockers_order(config, helper, monkeypatch, image, login):
    helper("store", _answers("store"))
    helper("cloud", _answers("<token>"))
    helpers = {"cloud.example": "cloud", "plain.example": ""}
    auths = {name: {"username": "file"} for name in ("reg.example", "plain.example")}
    config.write_text(json.dumps({"credsStore": "store", "credHelpers": helpers, "auths": auths}))
    entry = {"auth": base64.b64encode(b"variable:p").decode()}
    monkeypatch.setenv("DOCKER_AUTH_CONFIG", json.dumps({"auths": {"ci.example": entry}}))
    assert login.items() <= _login(auth_header(image)).items()


@pytest.mark.parametrize(
    "script", ["echo credentials not found in native keychain; exit 1", "echo '{}'"]
)
def test_a_helper_without_a_login_for_a_registry_is_no_error(config, helper, script):
    helper("store", script)
    config.write_text('{"credsStore": "store"}')
    assert auth_header("reg.example/x") == {}


@pytest.mark.parametrize(
    "case",
    [("echo the keychain is locked; exit 1", "is locked"), ("echo hunter2", "not a JSON object")],
)
def test_a_helper_that_fails_stops_a_deployment_before_any_change(
    api, cli, config, helper, stack, case
):
    script, why = case
    helper("store", script)
    config.write_text('{"credsStore": "store"}')
    result = cli(*stack, "--with-registry-auth")
    assert (result.status, why in result.err, "hunter2" in result.err) == (2, True, False)
    assert {request.method for request in api.requests} <= {"GET"}


def test_an_image_id_is_not_looked_up_in_a_registry(api, cli):
    _service(api)
    result = cli("service", "create", "-d", "--name", "web", DIGEST)
    assert (result.status, "warning" in result.err) == (0, False)
    assert _image(_sent(api, "POST /services/create")) == DIGEST
    assert not [request for request in api.requests if "distribution" in request.path]
