"""The names of images, and the logins in Docker's files and credential helpers."""

import base64
import json
import os

import pytest
from swarmlet.cli.errors import BadValue
from swarmlet.cli.service.logins import auth_header
from swarmlet.cli.service.registry import same_name
from swarmlet.model.json_types import Json
from swarmlet.model.naming import familiar_image_name

DIGEST = f"sha256:{'a' * 64}"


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


# -- logins ------------------------------------------------------------------------------------


@pytest.fixture
def config(tmp_path, monkeypatch):
    """The path of Docker's config.json, for the test to write."""
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    return tmp_path / "config.json"


def _login(headers: dict[str, str]) -> Json:
    return json.loads(base64.urlsafe_b64decode(headers["X-Registry-Auth"]))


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
