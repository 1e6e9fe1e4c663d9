"""``client create`` and ``update`` with wrong options, and with older managers."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from swarmlet.cli import contexts
from swarmlet.cli.errors import BadValue
from swarmlet.cli.images.local_engine import EngineCli
from swarmlet.model.json_types import Json

MADE: Json = {
    "Name": "ci",
    "CreatedAt": "2026-12-17T00:00:00Z",
    "ExpiresAt": "2027-03-17T00:00:00Z",
    "Expired": False,
    "Void": False,
}


@pytest.mark.parametrize("existing", ["key.pem", "cert.pem", "ca.pem"])
def test_client_create_overwrites_no_file(api, cli, tmp_path, existing):
    (tmp_path / existing).write_text("old")
    result = cli("client", "create", "ci", "--out", str(tmp_path))
    assert result.status == 2
    assert "already exists" in result.err
    assert (tmp_path / existing).read_text() == "old"
    assert not api.sent("POST /swarmlet/clients/create")


DEPLOYER = ("--role", "deployer", "--stack", "shop")
SIGNED: Json = {**MADE, "Certificate": "CERT", "CA": "CA", "Role": "deployer", "Stacks": ["shop"]}


def test_a_client_that_an_older_manager_made_an_admin_is_revoked(api, cli, tmp_path):
    api.on("POST /swarmlet/clients/create", (201, {**MADE, "Certificate": "CERT", "CA": "CA"}))
    api.on("DELETE /swarmlet/clients/ci", (204, None))
    result = cli("client", "create", "ci", *DEPLOYER, "--out", str(tmp_path / "certs"))
    assert result.status == 1
    assert "every client is an admin" in result.err
    assert api.sent("DELETE /swarmlet/clients/ci")
    assert not (tmp_path / "certs").exists()


@pytest.mark.parametrize(
    "words",
    [
        ("create", "ci", "--credential", "--out", "x"),
        ("create", "ci", "--manager", "m1"),
        ("create", "ci", "--credential", "--manager", "no host"),
        ("update", "ci"),
        ("update", "ci", "--all-stacks", "--stack", "shop"),
    ],
)
def test_contradicting_options_send_no_request(api, cli, words):
    assert cli("client", *words).status == 2
    assert not api.sent("POST /swarmlet/clients/create")
    assert not api.sent("POST /swarmlet/clients/ci/update")


def test_an_update_through_an_older_manager_names_the_upgrade(api, cli):
    api.refuse("POST /swarmlet/clients/ci/update", 404, "page not found", code="not-found")
    result = cli("client", "update", "ci", "--role", "viewer")
    assert (result.status, "upgrade swarmlet" in result.err) == (1, True)


@pytest.mark.parametrize(("certs", "env"), [("ci", {}), ("", {"SWARMLET_CREDENTIAL": ""})])
def test_a_credential_without_a_manager_does_not_become_the_local_admin(tmp_path, certs, env):
    env |= {"XDG_CONFIG_HOME": str(tmp_path)}
    with pytest.raises(BadValue):
        contexts.resolve_addresses(contexts.ConnectionFlags(certs=certs), env)


def test_deploy_only_fails_the_command_if_an_older_manager_would_ignore_it(api, cli, tmp_path):
    api.on("POST /swarmlet/clients/create", (201, SIGNED))
    api.on("DELETE /swarmlet/clients/ci", (204, None))
    api.on("GET /swarmlet/clients", [SIGNED])
    out = ("--out", str(tmp_path / "certs"))
    assert "older release" in cli("client", "create", "ci", *DEPLOYER, "--deploy-only", *out).err
    assert api.sent("DELETE /swarmlet/clients/ci")
    assert "older release" in cli("client", "update", "ci", "--deploy-only").err
    assert not api.sent("POST /swarmlet/clients/ci/update")


@pytest.mark.parametrize(("role", "is_kept"), [("deployer", False), ("admin", True)])
def test_a_deployers_build_ignores_a_docker_host_that_points_at_the_manager(
    monkeypatch, role, is_kept
):
    address = contexts.parse_host("tcp://m1", Path())
    monkeypatch.setenv("DOCKER_HOST", str(address))
    client = SimpleNamespace(path=address, call=lambda *_, **__: {"Name": "ci", "Role": role})
    assert ("DOCKER_HOST" in EngineCli(SimpleNamespace(client=client))._environment) == is_kept
