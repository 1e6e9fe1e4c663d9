"""What a deployer may ask for with the stock client and our commands, on a real cluster."""

import shlex
import shutil
import subprocess
import sys

import pytest
from swarmlet.client.api import RemoteError

from tests.e2e.access.test_access import RemoteUser, run
from tests.e2e.cluster import eventually

HOSTS = (2, 1)

LABEL = "--label com.docker.stack.namespace=shop"
CREATE = f"service create -d --no-resolve-image --stop-grace-period 0s {LABEL}"
IDLE = "--replicas 0 busybox:lab"  # nothing would run, even if the spec were accepted
SLEEPER = "busybox:lab sleep 3600"
ADMIN_ONLY = "only an admin can deploy this"
BIND_OPTIONS = "volume-opt=type=none,volume-opt=o=bind,volume-opt=device=/srv/a"


@pytest.fixture(scope="module")
def deployer(hosts, tmp_path_factory):
    """A deployer of the stack shop with a service, beside an admin's stack bank."""
    bank = "--label=com.docker.stack.namespace=bank"
    hosts.swarmlet("m1", "update", "--remote-access", "--allow-privileged")
    hosts.docker("m1", "network", "create", "-d", "overlay", bank, "bank_net")
    hosts.docker("m1", "secret", "create", bank, "bank_key", "-", stdin="value")
    hosts.docker("m1", "config", "create", bank, "bank_conf", "-", stdin="value")
    hosts.docker("m1", "service", "create", "-d", "--replicas=0", bank, "--name=bank_db", "a:1")
    folder = tmp_path_factory.mktemp("grants")
    user = RemoteUser(hosts, folder, "ci", "--role", "deployer", "--stack", "shop")
    user.docker(*shlex.split(f"{CREATE} --name shop_base {IDLE}"))
    return user


def stored(hosts):
    """The specs of all that a refused request could have changed."""
    specs = {path: hosts.get("m1", f"/{path}") for path in ("services", "secrets", "configs")}
    networks = sorted(network["Id"] for network in hosts.get("m1", "/networks"))
    return networks, {
        path: {o["ID"]: o["Spec"] for o in objects} for path, objects in specs.items()
    }


@pytest.fixture
def unchanged(hosts, deployer):
    before = stored(hosts)
    yield
    assert stored(hosts) == before


@pytest.mark.usefixtures("unchanged")
@pytest.mark.parametrize(
    ("options", "field", "remedy"),
    [
        ("--mount type=bind,src=/srv/a,dst=/h,ro", "Mounts[0].Type", ADMIN_ONLY),
        ("--mount type=bind,src=/var/run/docker.sock,dst=/s", "Mounts[0].Type", ADMIN_ONLY),
        (f"--mount src=shop_a,dst=/h,{BIND_OPTIONS}", "VolumeOptions.DriverConfig", ADMIN_ONLY),
        ("--mount src=bank_data,dst=/h", "Mounts[0].Source", "--volume bank_data"),
        ("-l v=bank_data --mount src={{.Service.Labels.v}},dst=/h", "Source", ADMIN_ONLY),
        ("--cap-add SYS_ADMIN", "CapabilityAdd[0]", ADMIN_ONLY),
        ("--sysctl kernel.shmmax=1", "Sysctls.kernel.shmmax", "--sysctl kernel.shmmax"),
        ("--ulimit rtprio=99", "Ulimits[0].Name", "--ulimit rtprio"),
        ("--log-driver syslog", "LogDriver.Name", "--log-driver syslog"),
        ("--dns 127.0.0.1", "Nameservers[0]", "--dns 127.0.0.1"),
        ("--network host", "Networks[0].Target", ADMIN_ONLY),
        ("--network bridge", "Networks[0].Target", ADMIN_ONLY),
        ("-p 2222:22", "Ports[0].PublishedPort", "--port 2222"),
        ("-l swarmlet.http.hosts=bank.test -l swarmlet.http.port=80", "hosts", "--host bank.test"),
        ("--constraint node.role==manager", "Placement.Constraints", "--managers"),
        ("-l swarmlet.privileged=true", "Labels.swarmlet.privileged", ADMIN_ONLY),
        ("--container-label swarmlet.devices=/dev/null", "Labels.swarmlet.devices", ADMIN_ONLY),
        ("--container-label swarmlet.gpus=all", "Labels.swarmlet.gpus", ADMIN_ONLY),
        ("-l swarmlet.security-opt=seccomp=unconfined", "swarmlet.security-opt", ADMIN_ONLY),
        ("--container-label swarmlet.viewer-socket=true", "swarmlet.viewer-socket", ADMIN_ONLY),
        ("-l swarmlet.publish.override=true", "override", "--label swarmlet.publish.override"),
        (
            "-l swarmlet.prometheus=http://127.0.0.1:9",
            "prometheus",
            "--prometheus http://127.0.0.1:9",
        ),
        ("-l swarmlet.backup.to=/srv/a -l swarmlet.backup.secret=shop_a", "to", "--backup /srv/a"),
        ("-l swarmlet.backup.secret=bank_key", "backup.secret", "begins with shop_"),
        ("-l swarmlet.placement.priority=1", "priority", "--priority 1"),
        ("-l swarmlet.placement.anti-affinity=bank_db", "anti-affinity", ADMIN_ONLY),
        ("-l traefik.enable=true", "Labels.traefik.enable", "--label 'traefik.*'"),
    ],
)
def test_the_stock_client_is_refused_with_the_field_and_the_remedy(
    deployer, options, field, remedy
):
    words = shlex.split(f"{CREATE} --name shop_new {options} {IDLE}")
    message = deployer.docker(*words, status=1)
    assert f"{field}: " in message
    assert f"{remedy})" in message


@pytest.mark.usefixtures("unchanged")
@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("service update -d --mount-add type=bind,src=/srv/a,dst=/h shop_base", "Mounts[0].Type: "),
        (f"{CREATE} --name other {IDLE}", "does not begin with shop_"),
        (f"{CREATE} --name shop_new --network bank_net {IDLE}", "bank_net"),
        (f"{CREATE} --name shop_new --secret bank_key {IDLE}", "secret not found"),
        (f"network create -d overlay {LABEL} --subnet 192.0.2.0/24 shop_a", "IPAM.Config[0]: "),
        (f"network create -d overlay {LABEL} --ingress shop_a", "Ingress: "),
        (f"network create {LABEL} shop_a", "Driver: "),
        (f"secret create {LABEL} bank_new {__file__}", "does not begin with shop_"),
        (f"config create shop_new {__file__}", "com.docker.stack.namespace: it is missing"),
    ],
)
def test_updates_and_other_objects_are_refused_too(deployer, command, reason):
    assert reason in deployer.docker(*shlex.split(command), status=1)


@pytest.mark.usefixtures("unchanged")
def test_fields_that_the_stock_client_does_not_send_are_refused_at_once(hosts, deployer):
    secret, config, network = (
        hosts.get("m1", path)
        for path in ("/secrets/bank_key", "/configs/bank_conf", "/networks/bank_net")
    )
    container = {
        "Image": "busybox:lab",
        "OomScoreAdj": -1,
        "Privileges": {"Seccomp": {"Mode": "unconfined"}, "SELinuxContext": {"Disable": True}},
        "Secrets": [{"SecretID": secret["ID"], "SecretName": "shop_key", "File": {"Name": "a"}}],
        "Configs": [{"ConfigID": config["ID"], "ConfigName": "bank_conf", "File": {"Name": "b"}}],
    }
    spec = {
        "Name": "shop_new",
        "Mode": {"Replicated": {"Replicas": 0}},
        "Labels": {"com.docker.stack.namespace": "shop"},
        "TaskTemplate": {"ContainerSpec": container, "Networks": [{"Target": network["Id"]}]},
    }
    with pytest.raises(RemoteError) as refusal:
        deployer.api.post("/services/create", spec)
    for field in ("OomScoreAdj", "Seccomp.Mode", "Disable", "Secrets[0]", "Configs[0]", "Target"):
        assert f"{field}: " in refusal.value.message


def test_a_node_refuses_an_existing_volume_with_options_until_it_is_granted(
    hosts, deployer, tmp_path
):
    (tmp_path / "file").write_text("of the host")
    options = ("-o", "type=none", "-o", "o=bind", "-o", f"device={tmp_path}")
    hosts.engine("w1", "volume", "create", *options, "shop_host1")
    mount = "--restart-delay 200ms --mount src=shop_host{{.Task.Slot}},dst=/h"
    deployer.docker(*shlex.split(f"{CREATE} --name shop_mount {mount} {SLEEPER}"))
    eventually(
        lambda: (
            "--volume shop_host1" in deployer.docker("service", "ps", "--no-trunc", "shop_mount")
        ),
        "the node refuses the volume",
    )
    assert not hosts.containers("shop_mount", running=False)
    hosts.swarmlet("m1", "grant", "add", "shop", "--volume", "shop_host1")
    hosts.wait_running("shop_mount", 1)
    assert deployer.swarmlet("exec", "shop_mount", "cat", "/h/file") == "of the host"
    hosts.swarmlet("m1", "grant", "rm", "shop", "--all")
    assert "--volume shop_host1" in deployer.swarmlet("exec", "shop_mount", "true", status=7)
    hosts.remove("shop_mount")


def test_a_deployer_cannot_change_or_exec_into_an_admins_service_that_exceeds_the_grants(
    hosts, deployer, tmp_path
):
    mount = f"--mount type=bind,src={tmp_path},dst=/h"
    hosts.docker("m1", *shlex.split(f"{CREATE} --name shop_agent {mount} {SLEEPER}"))
    container = hosts.wait_running("shop_agent", 1)[0]["Status"]["ContainerStatus"]["ContainerID"]
    for command in (
        "service update -d --mount-rm /h shop_agent",
        "service scale -d shop_agent=2",
        "service rm shop_agent",
        f"exec {container} true",
        f"cp {container}:/h -",
    ):
        assert "exceeds the grants" in deployer.docker(*command.split(), status=1)
    hosts.swarmlet("m1", "service", "update", "--update-monitor=1ms", "--mount-rm=/h", "shop_agent")
    assert "Mounts[0].Type" in deployer.docker("service", "rollback", "-d", "shop_agent", status=1)
    assert "Mounts[0].Type" in deployer.docker("cp", f"{container}:/h", "-", status=1)
    deployer.docker("service", "rm", "shop_agent")


SHARING = """
version: "3.8"
services:
  api:
    image: busybox:lab
    command: sleep 3600
    stop_grace_period: 0s
    networks: [bank_net]
    deploy: {resources: {limits: {memory: 32M}}, update_config: {monitor: 1ms}}
networks: {bank_net: {external: true}}
"""


def test_a_granted_network_is_shared_without_aliases_and_a_quota_bounds_scaling(
    hosts, deployer, tmp_path, defer
):
    defer(hosts.swarmlet, "m1", "grant", "rm", "shop", "--all")
    (tmp_path / "stack.yml").write_text(SHARING)
    deploy = ("stack", "deploy", "-c", str(tmp_path / "stack.yml"), "shop")
    assert "swarmlet grant add shop --network bank_net" in deployer.swarmlet(*deploy, status=7)
    hosts.swarmlet("m1", "grant", "add", "shop", "--network", "bank_net", "--memory", "64M")
    deployer.docker(*deploy)
    (attachment,) = hosts.get("m1", "/services/shop_api")["Spec"]["TaskTemplate"]["Networks"]
    assert attachment["Aliases"] == ["api"]
    preview = deployer.swarmlet(*deploy, "--dry-run")
    assert "shop_api  unchanged" in preview
    assert "loses its short name api" in preview
    alias = ("--network-rm", "bank_net", "--network-add", "name=bank_net,alias=db")
    assert "--alias db" in deployer.docker("service", "update", "-d", *alias, "shop_api", status=1)
    assert "--memory 96M" in deployer.docker("service", "scale", "-d", "shop_api=3", status=1)
    assert deployer.swarmlet("grant", "ls").split()[-4:] == ["shop", "memory", "64M", "32M"]
    deployer.swarmlet("service", "update", "--limit-memory=16M", "shop_api")
    version = deployer.api.get("/swarmlet/stacks/shop/deployments")[1]["Version"]
    rollback = ("stack", "rollback", "--detach", f"--to={version}", "shop")
    hosts.swarmlet("m1", "grant", "add", "shop", "--memory", "16M")
    assert "--memory 32M" in deployer.swarmlet(*rollback, status=7)
    hosts.swarmlet("m1", "grant", "add", "shop", "--memory", "32M")
    deployer.swarmlet(*rollback)
    eventually(
        lambda: deployer.swarmlet("grant", "ls").count("32M") == 2, "the leader restores the limit"
    )
    deployer.docker("service", "rm", "shop_api")


APPLICATION = """
services:
  web:
    build: .
    command: httpd -f -p 8080 -h /www
    stop_grace_period: 0s
    deploy:
      update_config: {monitor: 1ms}
      x-swarmlet: {http: {hosts: [shop.test], port: 8080}}
  db:
    image: busybox:lab
    command: [sh, -c, "test -e /data/rows || cp /run/secrets/password /data/rows; exec sleep 3600"]
    stop_grace_period: 0s
    secrets: [password]
    volumes: ["data:/data"]
    deploy:
      update_config: {monitor: 1ms}
      x-swarmlet: {backup: {to: PLACE/db, secret: shop_restic, command: sync}}
secrets: {password: {file: password}}
volumes: {data: {}}
"""


def needs(program):
    return pytest.mark.skipif(not shutil.which(program), reason=f"needs {program}")


def deploy_with_build(hosts, deployer, folder, *options, status=0):
    """Deploy as a pipeline does. The engine of m1 stands for the one on its machine."""
    engine = hosts._spot("m1").engine_socket
    environment = deployer.environment | {
        "DOCKER_HOST": f"unix://{engine}",
        "DOCKER_TLS_VERIFY": "",
    }
    deploy = ("stack", "deploy", "--build", "-c", str(folder / "stack.yml"), *options, "shop")
    return run(environment, sys.executable, "-m", "swarmlet", *deploy, status=status)


def fetch_page(hosts):
    netns = f"--net=/var/run/netns/{hosts._spot('m1').netns}"
    curl = ("curl", "-skm5", "--noproxy", "*", "--resolve", f"shop.test:443:{hosts.address('w1')}")
    argv = ["nsenter", netns, *curl, "https://shop.test/"]
    return subprocess.run(argv, capture_output=True, text=True, check=False).stdout


def test_a_push_cannot_replace_an_image_that_other_stacks_use(hosts, deployer, tmp_path):
    hosts.engine("m1", "save", "-o", str(tmp_path / "image.tar"), "busybox:lab")
    push = ("image", "push", "--input", str(tmp_path / "image.tar"))
    assert "grant add shop --image postgres" in deployer.swarmlet(*push, "postgres:16", status=7)
    assert "postgres" not in hosts.swarmlet("m1", "image", "ls").stdout
    hosts.swarmlet("m1", "grant", "add", "shop", "--image", "acme/*")
    deployer.swarmlet(*push, "acme/web:1")
    hosts.swarmlet("m1", "grant", "rm", "shop", "--all")


@pytest.mark.spoils_cluster
@needs("restic")
@needs("haproxy")
@needs("curl")
def test_a_typical_stack_needs_grants_only_for_its_host_name_and_backup_repository(
    hosts, deployer, tmp_path
):
    place = tmp_path / "backups"
    place.mkdir()
    (tmp_path / "stack.yml").write_text(APPLICATION.replace("PLACE", str(place)))
    (tmp_path / "Dockerfile").write_text("FROM busybox:lab\nCOPY index.html /www/\n")
    (tmp_path / "index.html").write_text("welcome")
    (tmp_path / "password").write_text("first row")
    (tmp_path / "restic.env").write_text("RESTIC_PASSWORD=x")
    deployer.swarmlet(
        "secret", "create", *LABEL.split(), "shop_restic", str(tmp_path / "restic.env")
    )

    before = stored(hosts)
    images = [image["Digest"] for image in hosts.get("m1", "/swarmlet/images")]
    refusal = deploy_with_build(hosts, deployer, tmp_path, status=7)
    assert stored(hosts) == before
    assert [image["Digest"] for image in hosts.get("m1", "/swarmlet/images")] == images
    commands = [
        line.partition("swarmlet ")[2] for line in refusal.splitlines() if "grant add" in line
    ]
    assert sorted(commands) == [
        f"grant add shop --backup {place}/db",
        "grant add shop --host shop.test",
    ]
    for command in commands:
        hosts.swarmlet("m1", *shlex.split(command))

    deploy_with_build(hosts, deployer, tmp_path, "--atomic")
    assert hosts.places("shop_db").keys() | hosts.places("shop_web").keys() == {"w1"}
    eventually(lambda: fetch_page(hosts) == "welcome", "the route serves the page")
    deployer.swarmlet("volume", "backup", "shop_data")
    elsewhere = deployer.swarmlet(
        "volume", "backup", "--to", f"{place}/a.tar", "shop_data", status=7
    )
    assert f"--backup {place}/a.tar" in elsewhere
    deployer.swarmlet("exec", "shop_db", "sh", "-c", "echo damaged > /data/rows")
    deployer.swarmlet("volume", "restore", "--yes", "shop_data")
    hosts.wait_running("shop_db", 1)
    assert deployer.swarmlet("exec", "shop_db", "cat", "/data/rows") == "first row"
