"""``client create``, ``ls`` and ``rm``: certificates for using the API from other machines."""

import shlex
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography import x509
from swarmlet.cli import contexts
from swarmlet.cli.errors import BadValue
from swarmlet.cli.images.local_engine import EngineCli
from swarmlet.model.json_types import Json

MADE: Json = {
    "Name": "ci",
    "CreatedAt": "2026-12-17T00:00:00Z",
    "ExpiresAt": "2027-03-17T00:00:00Z",
}


def test_client_create_stores_a_private_key_and_sends_a_signing_request(api, cli, tmp_path):
    api.on("POST /swarmlet/clients/create", (201, {**MADE, "Certificate": "CERT", "CA": "CA"}))
    api.on("GET /info", {"Swarm": {"Cluster": {"Spec": {}}}})
    certs = tmp_path / "deep" / "certs"
    result = cli("client", "create", "ci", "--out", str(certs), "--expiry", "30d")
    assert (result.status, result.out) == (0, f"{certs}\n")
    assert "DOCKER_TLS_VERIFY=1" in result.err
    [sent] = api.sent("POST /swarmlet/clients/create")
    assert sent.body["Life"] == 30 * 24 * 3600 * 10**9
    assert x509.load_pem_x509_csr(sent.body["SigningRequest"].encode()).is_signature_valid
    assert {file.name: file.stat().st_mode & 0o777 for file in certs.iterdir()} == {
        "key.pem": 0o600,
        "cert.pem": 0o600,
        "ca.pem": 0o600,
    }
    assert certs.stat().st_mode & 0o777 == 0o700
    assert (certs / "key.pem").read_text().startswith("-----BEGIN PRIVATE KEY")
    assert (certs / "cert.pem").read_text() == "CERT"


def test_refused_client_create_leaves_no_folder(api, cli, tmp_path):
    api.refuse("POST /swarmlet/clients/create", 409, "client ci already exists", code="exists")
    assert cli("client", "create", "ci", "--out", str(tmp_path / "certs")).status == 4
    assert not (tmp_path / "certs").exists()


@pytest.mark.parametrize("existing", ["key.pem", "cert.pem", "ca.pem"])
def test_client_create_overwrites_no_file(api, cli, tmp_path, existing):
    (tmp_path / existing).write_text("old")
    result = cli("client", "create", "ci", "--out", str(tmp_path))
    assert result.status == 2
    assert "already exists" in result.err
    assert (tmp_path / existing).read_text() == "old"
    assert not api.sent("POST /swarmlet/clients/create")


def test_client_ls_shows_expired_and_void_certificates(api, cli):
    """A certificate is void if its CA was replaced."""
    states = ((True, False), (True, True), (False, True), (False, False))
    shown = [{**MADE, "Expired": expired, "Void": void} for expired, void in states]
    api.on("GET /swarmlet/clients", shown)
    listed = cli("client", "ls")
    assert listed.out.splitlines() == [
        "NAME   CREATED      EXPIRES      STATE     ROLE    STACKS   LIMIT   LAST USED",
        "ci     2026-12-17   2027-03-17   expired   admin   all      -       -",
        "ci     2026-12-17   2027-03-17   expired   admin   all      -       -",
        "ci     2026-12-17   2027-03-17   void      admin   all      -       -",
        "ci     2026-12-17   2027-03-17   valid     admin   all      -       -",
    ]
    assert cli("client", "ls", "-q").out == "ci\n" * 4


def test_client_rm_prints_the_removed_name(api, cli):
    api.on("DELETE /swarmlet/clients/ci", (204, None))
    assert cli("client", "rm", "ci").out == "ci\n"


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


@pytest.fixture
def environment(api, cli, tmp_path):
    """The variables of a pipeline with a credential for two managers."""
    api.on("POST /swarmlet/clients/create", (201, SIGNED))
    managers = ("--manager", "m1.example", "--manager", "[fd00::2]:2400")
    [line] = cli("client", "create", "ci", *DEPLOYER, "--credential", *managers).out.splitlines()
    return {"SWARMLET_CREDENTIAL": line, "XDG_CONFIG_HOME": str(tmp_path)}


def test_a_credential_has_the_managers_and_the_certificate(environment):
    first, second = contexts.resolve_addresses(contexts.ConnectionFlags(), environment)
    assert (str(first), str(second)) == ("tcp://m1.example:2376", "tcp://[fd00::2]:2400")
    assert (first.certs / "cert.pem").read_text() == "CERT"
    assert first.certs.stat().st_mode & 0o777 == 0o700


def test_a_named_host_replaces_the_managers_of_a_credential(environment):
    flags = contexts.ConnectionFlags(host="tcp://other")
    [address] = contexts.resolve_addresses(flags, environment)
    assert (address.host, (address.certs / "ca.pem").read_text()) == ("other", "CA")


@pytest.mark.parametrize("kept", [1, 100, -40])
def test_a_truncated_credential_is_refused_without_being_printed(environment, kept):
    environment["SWARMLET_CREDENTIAL"] = environment["SWARMLET_CREDENTIAL"][:kept]
    with pytest.raises(BadValue, match=r"^SWARMLET_CREDENTIAL is damaged or incomplete$"):
        contexts.resolve_addresses(contexts.ConnectionFlags(), environment)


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


PORTS = "POST /swarmlet/daemon-ports"
WITH_REMOTE_ACCESS = ("client", "create", "ci", *DEPLOYER, "--credential", "--remote-access")


def test_a_refused_client_does_not_turn_on_remote_access(api, cli):
    api.refuse("POST /swarmlet/clients/create", 409, "ci exists", code="already-exists")
    assert "ci exists" in cli(*WITH_REMOTE_ACCESS).err
    assert not api.sent(PORTS)


def test_a_client_is_revoked_if_remote_access_cannot_be_turned_on(api, cli):
    node = {"Hostname": "m1", "State": "off", "Error": "the port is taken", "OwnSetting": False}
    api.on("POST /swarmlet/clients/create", (201, SIGNED))
    api.on("GET /swarm", {"Spec": {}})
    api.on(PORTS, {"remote-access": {"Setting": ":2376", "Nodes": [node]}})
    api.on("DELETE /swarmlet/clients/ci", (204, None))
    result = cli(*WITH_REMOTE_ACCESS)
    assert (result.status, result.out) == (1, "")
    assert "the port is taken" in result.err
    assert api.sent("DELETE /swarmlet/clients/ci")


def test_client_create_prints_variables_that_point_both_clients_at_a_manager(api, cli, tmp_path):
    api.on("POST /swarmlet/clients/create", (201, SIGNED))
    api.on("GET /info", {"Swarm": {"NodeAddr": "fd00::2", "Cluster": {"Spec": {}}}})
    api.on("GET /nodes", [])
    certs = tmp_path / "my certs"
    notes = cli("client", "create", "ci", *DEPLOYER, "--out", str(certs)).err
    [line] = (line for line in notes.splitlines() if "export" in line)
    env = dict(word.split("=") for word in shlex.split(line)[1:])
    env["XDG_CONFIG_HOME"] = str(tmp_path)
    [address] = contexts.resolve_addresses(contexts.ConnectionFlags(), env)
    assert (str(address), address.certs) == ("tcp://[fd00::2]:2376", certs)
    assert (env["DOCKER_HOST"], env["DOCKER_CERT_PATH"]) == (str(address), str(certs))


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


def test_whoami_shows_the_limit_the_expiry_and_the_last_use(api, cli):
    used = {"DeployOnly": True, "LastUsedAt": "2026-12-20T12:00:00.123456789Z"}
    api.on("GET /swarmlet/whoami", SIGNED | used)
    rights, certificate = cli("client", "whoami").out.splitlines()
    assert rights == "ci: deployer (deploy only) of shop"
    assert certificate.startswith("this certificate expires 2027-03-17, last used 2026-12-2")


@pytest.mark.parametrize(("role", "is_kept"), [("deployer", False), ("admin", True)])
def test_a_deployers_build_ignores_a_docker_host_that_points_at_the_manager(
    monkeypatch, role, is_kept
):
    address = contexts.parse_host("tcp://m1", Path())
    monkeypatch.setenv("DOCKER_HOST", str(address))
    client = SimpleNamespace(path=address, find=lambda _path: {"Role": role})
    assert ("DOCKER_HOST" in EngineCli(SimpleNamespace(client=client))._environment) == is_kept
