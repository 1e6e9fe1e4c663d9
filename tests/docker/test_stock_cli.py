"""Output and errors of the stock docker client for each command, without an engine.

All tests share one daemon with a fake cluster. The expected texts are those of a real Swarm.
"""

import re
import shutil
import subprocess
import sys

import pytest
from swarmlet.api.core import messages
from swarmlet.client.api import Client

from tests.docker.test_api_with_docker_cli import IMAGE, REPOSITORY, Docker, stop

pytestmark = pytest.mark.skipif(not shutil.which("docker"), reason="needs the docker client")

ID = r"\w{25}"

#: Commands that create the objects that the tests use.
MADE = (
    "network create -d overlay --attachable --label a=b --subnet 10.77.1.0/24 ov",
    "secret create -l a=b key {data}",
    "config create -l a=b conf {data}",
    (
        "service create -d --quiet --no-resolve-image --name web --replicas 2 --label tier=x"
        " --env A=b --mount type=volume,source=vol,target=/v --network ov --secret key"
        " --config source=conf,target=/etc/c,mode=0400 --limit-memory 64M --reserve-cpu .1"
        " --update-order start-first --update-failure-action rollback -p 8080:80"
        f" --constraint node.platform.os==linux {IMAGE} sleep 99"
    ),
    f"service create -d --quiet --no-resolve-image --name all --mode global {IMAGE} sleep 99",
)

#: Commands, and what they print.
PRINTED = {
    "info": r" Swarm: active\n  NodeID: \w+\n  Is Manager: true\n.*  Managers: 1\n  Nodes: 1\n",
    "node ls": r"^ID +HOSTNAME +STATUS +AVAILABILITY +MANAGER STATUS +ENGINE VERSION\n",
    "node ls -q": rf"^{ID}$",
    "node ls --filter role=Manager --format {{.Hostname}}/{{.ManagerStatus}}": "^n1/Leader$",
    "node ls --format json": r'^{"Availability":"Active"',
    "node inspect --pretty self": r"Hostname: +\tn1\n.*Raft Status:\t\tReachable\n",
    "node ps --format {{.Name}}": r"web\.1\nweb\.2",
    "node promote n1": r"^Node \w+ is already a manager",
    "network ls -f driver=overlay --format {{.Name}}/{{.Scope}}": r"^ingress/swarm\nov/swarm$",
    "network inspect ov": r'"Scope": "swarm",\n +"Driver": "overlay",.*"Subnet": "10.77.1.0/24"',
    "secret ls -f label=a=b --format {{.Name}}/{{.Labels}}": r"^key/a=b$",
    "secret inspect --pretty key": (
        rf"^ID: +{ID}\nName: +key\nLabels:\n - a=b\nDriver: *\nCreated at: "
    ),
    "config inspect --pretty conf": r"Name:\s+conf\nLabels:\n - a=b\n.*Data:\nhello",
    "service ls": rf"\w{{12}} +web +replicated +2/2 +{IMAGE} +\*:8080->80/tcp",
    "service ls -f mode=global --format {{.Name}}/{{.Replicas}}": "^all/1/1$",
    "service ls -q -f label=tier=x": r"^\w{12}$",
    "service ps web": r"^ID +NAME +IMAGE +NODE +DESIRED STATE +CURRENT STATE +ERROR +PORTS\n",
    "service ps -f desired-state=running --format {{.Name}}/{{.Node}} web": r"^web.1/n1\nweb.2/n1$",
    "service inspect --pretty web": (
        r"Service Mode:\tReplicated\n Replicas:\t2\nPlacement:\n Constraints:\t"
        r"\[node.platform.os==linux\]\nUpdateConfig:\n Parallelism:\t1\n On failure:\trollback\n"
        r".* Update order:      start-first\n.*ContainerSpec:\n Image:\t\tbusybox:lab\n"
        r".*PublishedPort = 8080\n"
    ),
    "service scale -d web=2": "^web scaled to 2$",
    "swarm join-token worker": r"^To add a worker to this swarm, run the following command:\n\n"
    r"    docker swarm join --token SWMTKN-",
    "swarm update --snapshot-interval 9000": "^Swarm updated.$",
    "swarm update --task-history-limit=-1": "^Swarm updated.$",
    "inspect --type service web": r'"MaxFailureRatio": 0,\n',
    "network inspect ingress --format {{.Peers}}": r"^\[{n1-\w+ [0-9.]+}\]$",
}

#: Commands, and the errors that they end with.
REFUSED = {
    "node ls -f bogus=1": "Invalid filter 'bogus'",
    "node ls -f role=bogus": "Invalid role filter: 'bogus'",
    "node inspect nope": "node nope not found",
    "node update --label-rm x n1": "key x doesn't exist in node's labels",
    "network create -d overlay ov": "network with name ov already exists",
    "network rm ov": "is in use by service web",
    "network create -d overlay --ingress x": r"ingress network \(\w{25}\) is already present",
    "network create -d overlay --scope local x": "cannot downgrade network scope for overlay",
    "network create -d overlay --subnet x x": "Invalid subnet x : invalid CIDR address: x",
    "secret create key {data}": "code = AlreadyExists desc = secret key already exists",
    "secret rm key": "secret 'key' is in use by the following service: web",
    "config rm conf nope": "config nope not found",
    "service ps nope": "no such service: nope",
    "service logs nope": "no such task or service: nope",
    "service scale all=2": "scale can only be used with replicated",
    "service rollback all": "does not have a previous spec",
    "service rm nope": "service nope not found",
    f"service create -d --name web {IMAGE}": "existing object: service web already exists",
    f"service create -d --name bad! {IMAGE}": "name must be valid as a DNS name component",
    f"service create -d -p 8080:80 {IMAGE}": r"in use by service 'web' \(\w+\) as an ingress port",
    f"service create -d --secret nope {IMAGE}": "secret not found: nope",
    f"service create -d --constraint x {IMAGE}": "expected one operator from ==, !=",
    f"service create -d --limit-memory 1M {IMAGE}": "memory value 1048576: Must be at least 4MiB",
    f"service create -d --update-order x {IMAGE}": "unrecognized update order x",
    f"service create -d --restart-delay=-1s {IMAGE}": "restart-delay cannot be negative",
    f"service create -d --rollback-delay=-1s {IMAGE}": "rollback-delay cannot be negative",
    f"service create -d --mount type=x,target=/x {IMAGE}": 'invalid MountType: "x"',
    f"service create -d --name {'x' * 64} {IMAGE}": "name must be 63 characters or fewer",
    f"service create -d --env A={{{{.X}}}} {IMAGE}": "expanding env failed",
    "stack ps nope": "nothing found in stack: nope",
    "swarm init": "This node is already part of a swarm",
    "swarm leave": "You are attempting to leave the swarm on a node that is participating",
}


@pytest.fixture(scope="module")
def docker(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cli")
    socket = folder / "s.sock"
    process = subprocess.Popen(
        [sys.executable, "-m", "tests.docker.serve_fake", str(folder / "none"), str(socket)],
        cwd=REPOSITORY,
        stdout=subprocess.PIPE,
    )
    assert process.stdout is not None
    (folder / "data").write_text("hello")
    try:
        assert process.stdout.readline() == b"listening\n"
        client = Docker(socket)
        for command in MADE:
            client(*command.replace("{data}", str(folder / "data")).split())
        yield client
    finally:
        stop(process)
        process.stdout.close()


@pytest.mark.parametrize("command", PRINTED)
def test_docker_client_prints_the_same_output_as_with_swarm(docker, command):
    printed = docker(*command.split())
    assert re.search(PRINTED[command], printed, re.DOTALL), printed


@pytest.mark.parametrize("command", REFUSED)
def test_docker_client_prints_the_same_errors_as_with_swarm(docker, command):
    data = str(docker.socket.parent / "data")
    error = docker.refused(*command.replace("{data}", data).split())
    assert re.search(REFUSED[command], error), error


def test_docker_client_changes_a_stopped_service_without_waiting_for_tasks(docker):
    docker("service", "create", "-d", "--no-resolve-image", "--name", "idle", IMAGE)
    Client(docker.socket).post("/swarmlet/services/idle/stop")
    for command in ("update --env-add A=1 idle", "scale idle=2", "rollback idle"):
        docker("service", *command.split())
    assert docker("service", "ls", "-f", "name=idle", "--format", "{{.Replicas}}").strip() == "0/0"
    docker("service", "rm", "idle")


def test_docker_client_works_with_every_supported_api_version(docker):
    for minor in (24, 35, *range(40, 56)):
        docker.environment["DOCKER_API_VERSION"] = f"1.{minor}"
        assert re.search(r"web +replicated +2/2", docker("service", "ls"))
    docker.environment["DOCKER_API_VERSION"] = "1.56"
    assert docker.refused("service", "ls") == messages.TOO_NEW.format(asked="1.56", newest="1.55")
    del docker.environment["DOCKER_API_VERSION"]
