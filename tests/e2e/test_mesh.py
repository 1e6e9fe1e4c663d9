"""The data path on three hosts with nginx: no lost requests, published ports, and DNS names."""

import contextlib
import json
import socket
import urllib.request
from typing import Final

import pytest
from scripts.benchmarks import image
from swarmlet.errors import FailedPrecondition

from tests.cases import few_of
from tests.e2e.cluster import HEALTH_INTERVAL, Cluster, eventually
from tests.e2e.visitor import Visitors

#: Managers and workers of its playground.
HOSTS = (2, 1)

#: nginx responds with the client's address and its own hostname. It closes a connection after 20
#: requests instead of 1,000, because test machines are slow.
CONFIG: Final = """
daemon off; worker_processes 1; error_log /dev/null; pid /tmp/nginx.pid;
events { worker_connections 512; }
http { access_log off; keepalive_requests 20;
  client_body_temp_path /tmp/b; proxy_temp_path /tmp/p; fastcgi_temp_path /tmp/f;
  uwsgi_temp_path /tmp/u; scgi_temp_path /tmp/s;
  server { listen 80; listen 9000-9002; location / { return 200 "$remote_addr $hostname\\n"; } } }
"""
SERVER: Final = (
    "/bin/busybox",
    "sh",
    "-c",
    f"echo '{CONFIG}' >/tmp/nginx.conf; exec /usr/sbin/nginx -c /tmp/nginx.conf",
)
IDLE: Final = ("/bin/busybox", "sh", "-c", "trap 'exit 0' TERM; busybox sleep 1000000 & wait")
HEALTHY: Final = (
    "--health-cmd=busybox wget -q -O /dev/null http://127.0.0.1/",
    HEALTH_INTERVAL,
    "--health-retries=20",
)


@pytest.fixture(scope="module")
def equipped(hosts, tmp_path_factory):
    """The hosts, with a web server's image."""
    archive = tmp_path_factory.mktemp("image") / "image.tar"
    try:
        image.build(archive, ["nginx"])
    except FailedPrecondition:
        pytest.skip("needs nginx: apt-get install nginx")
    hosts.playground.load_image(archive, hosts.hosts)
    return hosts


@pytest.fixture(autouse=True)
def front(equipped, cluster):
    """Create the overlay network ``front``."""
    cluster.docker("m1", "network", "create", "-d", "overlay", "front")


def create(cluster: Cluster, name: str, *words: str, command: tuple[str, ...] = SERVER) -> None:
    argv = ["service", "create", "-d", "--quiet", "--no-resolve-image", "--name", name, *words]
    cluster.docker("m1", *argv, image.NAME, *command)


def tasks_namespace(cluster: Cluster, service: str) -> list[str]:
    """Return a command prefix that runs a program in the network namespace of a service's task."""
    container = cluster.containers(service)[0]
    pid = cluster.inspect(container["Host"], container["Id"])["State"]["Pid"]
    return ["nsenter", "-t", str(pid), "-n"]


def vip(cluster: Cluster, service: str) -> str:
    addresses = cluster.client("m1").get(f"/services/{service}")["Endpoint"]["VirtualIPs"]
    return str(addresses[0]["Addr"]).partition("/")[0]


def busybox(cluster: Cluster, service: str, *words: str) -> str:
    container = cluster.containers(service)[0]
    argv = ("exec", container["Id"], "/bin/busybox", "timeout", "5", "/bin/busybox", *words)
    return cluster.engine(container["Host"], *argv, check=False).stdout


def answer(address: str, port: int) -> list[str]:
    """Return the client address that the server saw and its hostname, or [] on failure."""
    with (
        contextlib.suppress(OSError),
        urllib.request.urlopen(f"http://{address}:{port}/", timeout=5) as response,
    ):
        return str(response.read().decode()).split()
    return []


def outside(cluster: Cluster, host: str) -> str:
    """Return this machine's source address for connections to a host."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((cluster.address(host), 9))
        return str(probe.getsockname()[0])


def updated(cluster: Cluster, *words: str) -> None:
    """Update ``web``, and wait until the update is done and the old containers are gone."""
    cluster.docker("m1", "service", "update", "-d", "--quiet", *words, "web")
    eventually(
        lambda: (
            (cluster.client("m1").get("/services/web").get("UpdateStatus") or {}).get("State")
            != "updating"
        ),
        f"the update {words} is done",
        within=120,
    )
    cluster.wait_running("web", 3)
    cluster.wait_containers("web", 3)


def scaled(cluster: Cluster) -> None:
    for count in (1, 4, 3):
        cluster.docker("m1", "service", "scale", "-d", f"web={count}")
        cluster.wait_running("web", count)
        cluster.wait_containers("web", count)


def drained(cluster: Cluster) -> None:
    gone = min(cluster.places("web").keys() - {"m1"})  # the client runs on m1
    cluster.docker("m1", "node", "update", "--availability=drain", gone)
    cluster.wait_moved("web", 3, gone)
    cluster.wait_containers("web", 3)
    cluster.docker("m1", "node", "update", "--availability=active", gone)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("changes", few_of(["tasks", "also networks and ports"], always=["tasks"]))
def test_no_request_is_lost_during_updates_scaling_and_drains(cluster, changes):
    """Clients use every node and a task, with both kept-alive and new connections."""
    cluster.docker("m1", "network", "create", "-d", "overlay", "back")
    create(cluster, "client", "--network=front", "--constraint=node.hostname==m1", command=IDLE)
    create(
        cluster,
        *("web", "--replicas=3", "--network=front", "--publish=8080:80"),
        *("--update-order=start-first", "--update-parallelism=2", *HEALTHY),
    )
    cluster.wait_running("client", 1)
    cluster.wait_running("web", 3)
    places = [f"{cluster.address(host)}:8080" for host in cluster.hosts]
    for host in cluster.hosts:
        eventually(lambda: answer(cluster.address(host), 8080), f"{host} answers")  # noqa: B023
    inside = tasks_namespace(cluster, "client")
    with Visitors([], *places) as outer, Visitors(inside, f"{vip(cluster, 'web')}:80") as inner:
        updated(cluster, "--force")
        scaled(cluster)
        drained(cluster)
        if changes != "tasks":
            updated(cluster, "--network-add=back")
            updated(cluster, "--network-rm=back")
            updated(cluster, "--publish-add=8090:9000")
            updated(cluster, "--publish-rm=9000")
    assert outer.failures == []
    assert inner.failures == []
    assert min(outer.answered, inner.answered) > 100


def test_every_kind_of_published_port_reaches_its_task(cluster):
    """The kinds are a range, an automatic port, host mode, and a port at one address."""
    where = cluster.address("w1")
    here = ("--constraint=node.hostname==w1", "--network=front")
    create(cluster, "web", "--publish=8000-8002:9000-9002", "--publish=80", *here)
    create(cluster, "own", "--publish=mode=host,published=8004,target=80", *here)
    create(cluster, "one", "--publish=8005:80", f"--label=swarmlet.publish.address={where}", *here)
    for name in ("web", "own", "one"):
        cluster.wait_running(name, 1)
    cluster.wait_serving("own")
    cluster.wait_serving("one", "w1")
    for host in cluster.hosts:
        for port in (8000, 8001, 8002, 30000):
            seen = eventually(
                lambda: answer(cluster.address(host), port),  # noqa: B023  # called at once
                f"{host}:{port} answers",
            )
            assert seen[0] == outside(cluster, host)
        own, at_address = answer(cluster.address(host), 8004), answer(cluster.address(host), 8005)
        assert (bool(own), bool(at_address)) == (host == "w1", host == "w1")
    assert answer(where, 8004)[0] == outside(cluster, "w1")
    words = ("service", "create", "-d", "--no-resolve-image", "--name=late", "--publish=8004:80")
    done = cluster.docker("m1", *words, image.NAME, check=False)
    assert "already in use by service 'own'" in done.stderr
    assert f"{where}:8005->80/tcp" in cluster.swarmlet("m1", "service", "endpoints", "one").stdout


def test_service_endpoints_count_each_tasks_connections(cluster):
    """Connections count whichever node runs the task, and whichever node they entered by."""
    create(cluster, "web", "--replicas=2", "--publish=8080:80", "--network=front")
    cluster.wait_running("web", 2)
    place = (cluster.address("w1"), 8080)
    cluster.wait_serving("web", "w1")
    assert answer(*place)

    def shown() -> list[int]:
        output = cluster.swarmlet("m2", "--format=json", "service", "endpoints", "web").stdout
        rows = map(json.loads, output.splitlines())
        return [int(row["Connections"]) for row in rows if row["State"] == "serving"]

    eventually(lambda: shown() == [0, 0], "nobody is connected")
    with contextlib.ExitStack() as stack:
        for _ in range(5):
            stack.enter_context(socket.create_connection(place, timeout=5))
        eventually(lambda: sum(shown()) == 5, "five are connected")


def test_sticky_clients_keep_one_task_and_weight_zero_gets_no_traffic(cluster):
    create(
        cluster, "web", "--replicas=3", "--network=front", "--publish=8080:80",
        "--label=swarmlet.lb.sticky=client-ip",
    )  # fmt: skip
    create(
        cluster, "other", "--replicas=2", "--network=front", "--publish=8081:80",
        "--container-label=swarmlet.lb.weight=0",
    )  # fmt: skip
    cluster.wait_running("web", 3)
    cluster.wait_running("other", 2)
    places = [cluster.address(host) for host in cluster.hosts]
    cluster.wait_serving("web", *cluster.hosts)
    (only,) = {tuple(answer(place, 8080)) for place in places for _ in range(4)}
    assert only
    assert answer(places[0], 8081) == []  # no weight, no connections
    cluster.docker(
        "m1", "service", "update", "-d", "--container-label-add=swarmlet.lb.weight=2", "other"
    )
    eventually(lambda: answer(places[0], 8081), "it answers with a weight")


def test_service_alias_task_and_reverse_names_resolve_in_a_task(cluster):
    """The lookups come from a task on another node than their targets."""
    away = "--constraint=node.role==worker"
    create(cluster, "web", "--replicas=2", "--network=name=front,alias=Shop", away)
    create(cluster, "rr", "--replicas=2", "--network=front", "--endpoint-mode=dnsrr", away)
    near = ("--network=front", "--constraint=node.hostname==m1")
    create(cluster, "plain", *near, command=IDLE)
    create(cluster, "dots", "--dns-option=ndots:2", "--dns-search=example.org", *near, command=IDLE)
    for name, count in (("web", 2), ("rr", 2), ("plain", 1), ("dots", 1)):
        cluster.wait_running(name, count)
    cluster.wait_serving("web", "m1")
    address = vip(cluster, "web")

    def looked_up(name: str) -> set[str]:
        output = busybox(cluster, "plain", "nslookup", name).partition("\n\n")[2]
        return {line.split()[1] for line in output.splitlines() if line.startswith("Address")}

    def addresses(service: str) -> set[str]:
        return {
            place["Addresses"][0].partition("/")[0]
            for task in cluster.running(service)
            for place in task["NetworksAttachments"]
        }

    for name in ("web", "WEB", "shop", "web.front"):
        assert looked_up(name) == {address}, name
    eventually(lambda: looked_up("tasks.web") == addresses("web"), "the tasks of web are known")
    eventually(lambda: looked_up("rr") == addresses("rr"), "dnsrr means the tasks")
    for container in cluster.containers("web"):
        assert looked_up(container["Id"][:12]) < addresses("web")
    assert "web.front" in busybox(cluster, "plain", "nslookup", address)
    for asker in ("plain", "dots"):
        assert busybox(cluster, asker, "wget", "-q", "-O", "-", "http://web/").split(), asker
