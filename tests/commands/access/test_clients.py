"""``client create``, ``ls`` and ``rm``: certificates for using the API from other machines."""

import datetime as dt
import json
import shlex

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from swarmlet.cli import contexts
from swarmlet.cli.errors import BadValue
from swarmlet.model.access.roles import Caller, ClientRole

from tests.commands.zones import time_zone
from tests.sim.cluster.backups import DAY
from tests.sim.cluster.users import service_spec

DEPLOYER = ("--role", "deployer", "--stack", "shop")
WITH_REMOTE_ACCESS = ("client", "create", "ci", *DEPLOYER, "--credential", "--remote-access")


def valid_certificate(cluster, folder):
    """The certificate in a folder. It must fit the key beside it, and the cluster's CA."""
    certificate = x509.load_pem_x509_certificate((folder / "cert.pem").read_bytes())
    key = load_pem_private_key((folder / "key.pem").read_bytes(), None)
    assert certificate.public_key() == key.public_key()
    root = (folder / "ca.pem").read_text()
    assert root == cluster.get("/swarm")["TLSInfo"]["TrustRoot"]
    certificate.verify_directly_issued_by(x509.load_pem_x509_certificate(root.encode()))
    return certificate


def test_client_create_stores_a_private_key_and_its_certificate(cli, cluster, tmp_path):
    certs = tmp_path / "deep" / "certs"
    result = cli("client", "create", "ci", "--out", certs, "--expiry", "30d")
    assert result[:2] == (0, f"{certs}\n")
    assert "DOCKER_TLS_VERIFY=1" in result.err
    assert valid_certificate(cluster, certs).not_valid_after_utc.date() == dt.date(2030, 1, 31)
    modes = {file.name: file.stat().st_mode & 0o777 for file in certs.iterdir()}
    assert modes == {"key.pem": 0o600, "cert.pem": 0o600, "ca.pem": 0o600}
    assert certs.stat().st_mode & 0o777 == 0o700
    assert (certs / "key.pem").read_text().startswith("-----BEGIN PRIVATE KEY")


def test_a_refused_client_leaves_no_folder_and_does_not_turn_on_remote_access(
    cli, cluster, tmp_path
):
    cluster.ok("client", "create", "ci", "--out", "first")
    assert cli("client", "create", "ci", "--out", "certs").status == 4
    assert not (tmp_path / "certs").exists()
    assert "already exists" in cli(*WITH_REMOTE_ACCESS).err
    assert "swarmlet.api-addr" not in cluster.get("/swarm")["Spec"]["Labels"]


@time_zone("UTC")
def test_client_ls_shows_expired_and_void_certificates(cli, cluster):
    """A certificate is void if its CA was replaced."""

    def create(name, expiry):
        cluster.ok("client", "create", name, "--out", name, "--expiry", expiry)

    create("a", "1d")
    create("b", "30d")
    cluster.ok("ca", "--rotate")
    create("c", "1d")
    create("d", "30d")
    cluster.world.time_skipped += 2 * DAY
    assert cli("client", "ls").out.splitlines() == [
        "NAME   CREATED      EXPIRES      STATE     ROLE    STACKS   LIMIT   LAST USED",
        "a      2030-01-01   2030-01-02   expired   admin   all      -       -",
        "b      2030-01-01   2030-01-31   void      admin   all      -       -",
        "c      2030-01-01   2030-01-02   expired   admin   all      -       -",
        "d      2030-01-01   2030-01-31   valid     admin   all      -       -",
    ]
    assert cli("client", "ls", "-q").out == "a\nb\nc\nd\n"


def test_client_rm_prints_the_removed_name(cli, cluster):
    cluster.ok("client", "create", "ci", "--out", "certs")
    assert cli("client", "rm", "ci").out == "ci\n"
    assert cluster.get("/swarmlet/clients") == []


@pytest.fixture
def environment(cli, tmp_path):
    """The variables of a pipeline with a credential for two managers."""
    managers = ("--manager", "m1.example", "--manager", "[fd00::2]:2400")
    [line] = cli("client", "create", "ci", *DEPLOYER, "--credential", *managers).out.splitlines()
    return {"SWARMLET_CREDENTIAL": line, "XDG_CONFIG_HOME": str(tmp_path)}


def test_a_credential_has_the_managers_and_the_certificate(cluster, environment):
    first, second = contexts.resolve_addresses(contexts.ConnectionFlags(), environment)
    assert (str(first), str(second)) == ("tcp://m1.example:2376", "tcp://[fd00::2]:2400")
    assert valid_certificate(cluster, first.certs)
    assert first.certs.stat().st_mode & 0o777 == 0o700


def test_a_named_host_replaces_the_managers_of_a_credential(cluster, environment):
    flags = contexts.ConnectionFlags(host="tcp://other")
    [address] = contexts.resolve_addresses(flags, environment)
    assert address.host == "other"
    assert valid_certificate(cluster, address.certs)


def test_a_truncated_credential_is_refused_without_being_printed(environment):
    whole = environment["SWARMLET_CREDENTIAL"]
    for kept in (1, 100, -40):
        environment["SWARMLET_CREDENTIAL"] = whole[:kept]
        with pytest.raises(BadValue, match=r"^SWARMLET_CREDENTIAL is damaged or incomplete$"):
            contexts.resolve_addresses(contexts.ConnectionFlags(), environment)


def test_a_client_is_revoked_if_remote_access_cannot_be_turned_on(cli, cluster):
    cluster.machines["n1"].host.taken_ports.add(2376)
    result = cli(*WITH_REMOTE_ACCESS)
    assert result[:2] == (1, "")
    assert "already in use" in result.err
    assert cluster.get("/swarmlet/clients") == []


def test_client_create_prints_variables_that_point_both_clients_at_a_manager(
    make_cluster, tmp_path
):
    cluster = make_cluster(managers=0, spare=1)
    cluster.machines["n1"].address = "fd00::2"
    cluster.ok("init")
    certs = tmp_path / "my certs"
    notes = cluster.ok("client", "create", "ci", *DEPLOYER, "--out", certs).err
    [line] = (line for line in notes.splitlines() if "export" in line)
    env = dict(word.split("=") for word in shlex.split(line)[1:])
    env["XDG_CONFIG_HOME"] = str(tmp_path)
    [address] = contexts.resolve_addresses(contexts.ConnectionFlags(), env)
    assert (str(address), address.certs) == ("tcp://[fd00::2]:2376", certs)
    assert (env["DOCKER_HOST"], env["DOCKER_CERT_PATH"]) == (str(address), str(certs))


@time_zone("UTC")
def test_whoami_shows_the_limit_the_expiry_and_the_last_use(cluster):
    cluster.ok("client", "create", "ci", *DEPLOYER, "--deploy-only", "--expiry=30d", "--out=certs")
    [client] = cluster.world.view.cluster.api_clients
    caller = Caller(
        role=client.role,
        name="ci",
        stacks=client.stacks,
        deploy_only=client.deploy_only,
        serial=client.serial,
    )
    cluster.world.time_skipped += 2 * DAY
    cluster.ok("service", "ls", caller=caller)
    rights, certificate = cluster.ok("client", "whoami", caller=caller).out.splitlines()
    assert rights == "ci: deployer (deploy only) of shop"
    assert certificate.startswith("this certificate expires 2030-01-31, last used 2030-01-03")


def test_client_create_does_not_say_that_remote_access_is_off_if_a_manager_cannot_tell(cluster):
    assert "remote access is off" in cluster.ok("client", "create", "a", "--out=a").err
    cluster.script("GET /swarmlet/daemon-ports", (404, {"message": "page not found"}))
    assert "remote access is off" not in cluster.ok("client", "create", "b", "--out=b").err


def test_the_admin_gets_the_one_command_that_lets_a_new_deployer_deploy_a_running_stack(cluster):
    in_shop = {"Labels": {"com.docker.stack.namespace": "shop"}}
    for port in (8000, 8001):
        published = {"EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": port}]}}
        cluster.create(service_spec(f"shop_{port}", "serves:1") | in_shop | published)
    command = "grant add shop --port 8000 --port 8001"
    assert f"swarmlet {command}\n" in cluster.ok("client", "create", "bob", *DEPLOYER).err
    assert (
        "cannot" not in cluster.ok("client", "create", "ann", "--role=viewer", "--stack=shop").err
    )
    assert command in cluster.ok("client", "update", "ann", "--role=deployer").err
    cluster.ok(*command.split())
    assert "cannot" not in cluster.ok("client", "create", "cy", *DEPLOYER).err
    folder = {"Mounts": [{"Type": "bind", "Source": "/srv", "Target": "/srv"}]}
    cluster.create(service_spec("shop_files", "serves:1", container=folder) | in_shop)
    assert "di cannot deploy shop_files" in cluster.ok("client", "create", "di", *DEPLOYER).err


def test_an_admin_is_told_when_a_change_locks_the_deployers_of_a_stack_out(cluster, tmp_path):
    def deploy(stack, **settings):
        file = tmp_path / "compose.yml"
        file.write_text(json.dumps({"services": {"web": {"image": "serves:1", **settings}}}))
        return cluster.ok("stack", "deploy", "-c", str(file), stack).err

    cluster.ok("client", "create", "bob", *DEPLOYER)
    assert "deployers" not in deploy("blog", ports=["8080:80"])
    assert "deployers" not in deploy("shop")
    assert "swarmlet grant add shop --port 8000\n" in deploy("shop", ports=["8000:80"])
    assert "deployers" not in deploy("shop", ports=["8000:80"], environment={"A": "1"})
    cluster.ok("grant", "add", "shop", "--port", "8000")
    by_hand = cluster.ok("service", "update", "--publish-add", "8001:80", "shop_web").err
    assert "swarmlet grant add shop --port 8001\n" in by_hand
    cluster.ok("grant", "add", "shop", "--port", "8001")
    assert "only an admin can deploy this" in deploy("shop", volumes=["/srv:/srv:ro"])


def test_a_manager_that_demotes_itself_says_that_it_cannot_check_for_a_lockout(make_cluster):
    demoted = make_cluster(managers=2).ok("node", "demote", "n2", on="n2")
    assert "run swarmlet status on a manager" in demoted.err


def test_status_tells_the_admin_that_the_first_worker_has_locked_deployers_out(make_cluster):
    cluster = make_cluster(managers=2)
    in_shop = {"Labels": {"com.docker.stack.namespace": "shop"}}
    data = {"Mounts": [{"Type": "volume", "Source": "shop_data", "Target": "/data"}]}
    cluster.ok("node", "drain", "n2")
    cluster.create(service_spec("shop_db", "serves:1", container=data) | in_shop)
    cluster.ok("node", "activate", "n2")
    cluster.ok("client", "create", "bob", *DEPLOYER)
    assert "locked-out" not in cluster.run("status").err
    grant = "swarmlet grant add shop --managers"
    assert grant in cluster.run("node", "update", "--role=worker", "n2").err
    assert grant not in cluster.run("node", "promote", "n2").err
    assert grant in cluster.run("node", "demote", "n2").err
    cluster.ok("node", "promote", "n2")
    assert grant in cluster.run("node", "demote", "n2", "no-such").err
    assert "locked-out (shop)" in cluster.run("status").err
    details = cluster.ok("doctor", "--only", "risks").out
    assert "swarmlet volume move shop_data NODE" in details
    assert "swarmlet grant add shop --managers" in details

    cluster.ok("grant", "add", "shop", "--managers")
    assert "locked-out" not in cluster.run("status").err
    cluster.ok("grant", "rm", "shop", "--managers")
    cluster.ok("client", "rm", "bob")
    assert "locked-out" not in cluster.run("status").err


def test_moving_the_volume_of_a_stopped_service_lets_its_deployers_in_again(make_cluster):
    cluster = make_cluster(workers=1)
    in_shop = {"Labels": {"com.docker.stack.namespace": "shop"}}
    data = {"Mounts": [{"Type": "volume", "Source": "shop_data", "Target": "/data"}]}
    cluster.ok("node", "drain", "n2")
    cluster.create(service_spec("shop_db", "serves:1", container=data) | in_shop)
    cluster.ok("node", "activate", "n2")
    cluster.ok("client", "create", "bob", *DEPLOYER)
    cluster.ok("stop", "shop_db")
    bob = Caller(role=ClientRole.DEPLOYER, name="bob", stacks=("shop",))
    update = ("service", "update", "--detach", "--no-resolve-image", "--env-add=A=1", "shop_db")
    assert "data is on a manager" in cluster.run(*update, caller=bob).err
    cluster.ok("volume", "move", "shop_data", "n2")
    assert cluster.run(*update, caller=bob).status == 0
