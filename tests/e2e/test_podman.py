"""A cluster of two engines: the manager's is Docker's, the worker's is Podman."""

import shutil
from pathlib import Path

import pytest
from swarmlet.playground.playground import PlaygroundOptions

from tests.e2e import mounted_files
from tests.e2e.cluster import FOREVER, IMAGE, Cluster, eventually

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(not shutil.which("podman"), reason="needs podman 5.4 or newer"),
]

#: Managers and workers of its playground.
HOSTS = (1, 1)
OPTIONS = PlaygroundOptions(engines={"w1": str(Path(__file__).with_name("podman_engine"))})

#: A web server whose /hostname returns the container's hostname.
SERVER = ("httpd", "-f", "-h", "/etc")

#: The test's programs ignore SIGTERM, so they are killed without a grace period.
AT_ONCE = "--stop-grace-period=0s"


@pytest.fixture
def web(cluster):
    """A service with a task on each engine."""
    cluster.docker("m1", "network", "create", "-d", "overlay", "--attachable", "front")
    words = ("--mode=global", "--network=front", "--publish=8080:80", AT_ONCE)
    cluster.create("web", *words, command=SERVER)
    cluster.wait_running("web", 2)
    return cluster


def run_in(cluster: Cluster, host: str, service: str, *words: str) -> str:
    """Run a command in a service's container on a host; returns its output."""
    (item,) = cluster.containers_on(host, service)
    return cluster.engine(host, "exec", item["Id"], *words, check=False).stdout.strip()


def wait_answers(cluster: Cluster, host: str, url: str, names: set[str]) -> None:
    """Wait until the container on a host got responses from all ``names`` and no others."""
    responders = set[str]()

    def all_did() -> bool:
        responders.add(run_in(cluster, host, "web", "timeout", "5", "wget", "-q", "-O", "-", url))
        return names <= responders

    eventually(all_did, f"{names} answer {host} at {url}", seen=lambda: responders)
    assert responders <= names | {""}


def test_a_service_balances_across_docker_and_podman_tasks(web):
    """Checked by name and by published port, from tasks and plain containers on both engines."""
    names = {container["Id"][:12] for container in web.containers("web")}
    for host in web.hosts:
        wait_answers(web, host, "http://web/hostname", names)
        for other in web.hosts:
            wait_answers(web, host, f"http://{web.address(other)}:8080/hostname", names)
    for host in web.hosts:
        ask = ("wget", "-q", "-O", "-", "http://web/hostname")
        output = web.docker(host, "run", "--rm", "--network=front", IMAGE, *ask).stdout
        assert output.strip() in names
    # Podman lists no address for a stopped container, but the container stays attached.
    idle = web.docker("w1", "create", "--network=front", IMAGE, *ask).stdout.strip()
    for _ in range(3):
        assert web.docker("w1", "start", "--attach", idle).stdout.strip() in names
    web.docker("w1", "rm", idle)
    assert "container-disconnected" not in web.log("w1")
    web.remove("web")
    web.remove_networks()
    eventually(
        lambda: "sl-" not in web.playground.run("w1", "ip", "link").stdout,
        "the network's bridge is gone",
    )


def test_host_ports_reach_podman_containers_in_an_overlay_network(web):
    """Covers a task's host-mode port, and a plain container's port at one address."""

    def fetch(host: str, address: str) -> str:
        wget = ("timeout", "5", "busybox", "wget", "-qO-", f"http://{address}/hostname")
        return web.playground.run(host, *wget, check=False).stdout.strip()

    web.create(
        *("edge", AT_ONCE, "--constraint=node.hostname==w1", "--network=front", "--hostname=edge"),
        "--publish=mode=host,published=8090,target=80",
        command=SERVER,
    )
    options = ("--name=plain", "--hostname=plain", "--network=front", "-p", "127.0.0.1:8091:80")
    web.docker("w1", "run", "-d", "--stop-timeout=0", *options, IMAGE, *SERVER)
    eventually(lambda: fetch("m1", f"{web.address('w1')}:8090") == "edge", "the task answers")
    eventually(lambda: fetch("w1", "127.0.0.1:8091") == "plain", "the container answers")
    assert fetch("m1", f"{web.address('w1')}:8091") == ""
    web.docker("w1", "rm", "-f", "plain")
    web.remove("edge")
    rules = ("nft", "list", "chain", "ip", "swarmlet", "swl_published")
    eventually(lambda: "dnat" not in web.playground.run("w1", *rules).stdout, "the rules are gone")


def test_an_additional_internal_network_does_not_block_outbound_traffic(cluster):
    """Docker routes by the network whose name comes first, Podman by any."""
    cluster.docker("m1", "network", "create", "-d", "overlay", "--internal", "back")
    cluster.docker("m1", "network", "create", "-d", "overlay", "front")
    cluster.create("app", "--mode=global", "--network=front", "--network=back", AT_ONCE)
    cluster.wait_running("app", 2)
    probe = f"for i in 1 2 3 4; do nc -w 5 {cluster.address('m1')} 2377 -e true; echo $?; done"
    for host in cluster.hosts:
        assert run_in(cluster, host, "app", "sh", "-c", probe).split() == ["0"] * 4, host


def test_secrets_logs_exec_and_health_checks_work_on_podman(cluster):
    cluster.docker("m1", "secret", "create", "key", "-", stdin="swordfish")
    cluster.create(
        *("sick", AT_ONCE, "--constraint=node.hostname==w1", "--secret=key"),
        *("--health-cmd=test ! -e /tmp/sick", "--health-interval=1s", "--health-retries=2"),
        command=("sh", "-c", f"echo one two; {FOREVER[2]}"),
    )
    (task,) = cluster.wait_running("sick", 1)
    for words in ((), ("--details",), ("--timestamps",)):
        output = cluster.docker("m1", "service", "logs", "--raw", *words, "sick").stdout
        assert output.endswith("one two\n"), words
    name = f"sick.1.{task['ID']}"
    ran = cluster.swarmlet("m1", "exec", name, "cat", "/run/secrets/key")
    assert ran.stdout == "swordfish"
    cluster.swarmlet("m1", "exec", name, "touch", "/tmp/sick")
    eventually(
        lambda: [t["ID"] for t in cluster.running("sick")] not in ([], [task["ID"]]),
        "the sick one is replaced",
    )
    cluster.remove("sick")
    cluster.docker("m1", "secret", "rm", "key")


def test_tasks_on_both_engines_are_checked_at_their_start_interval(cluster):
    cluster.create(
        *("early", AT_ONCE, "--mode=global", "--health-cmd=true", "--health-interval=1h"),
        *("--health-start-period=1h", "--health-start-interval=200ms"),
    )
    cluster.wait_running("early", 2)
    cluster.remove("early")


def test_containers_outlive_podman_and_come_back_after_a_power_cut(web):
    before = web.started("web")
    web.bounce_engine("w1")
    web.bounce_daemon("w1", kill=True)
    web.wait_connected()
    assert web.started("web") == before
    web.playground.kill("w1")
    web.playground.start("w1")
    eventually(
        lambda: web.started("web").keys() == before.keys() and web.started("web") != before,
        "the same container is started again",
    )
    web.wait_running("web", 2)
    wait_answers(web, "m1", "http://web/hostname", {ident[:12] for ident in before})


def test_archives_and_subpaths_reach_a_podman_task(cluster):
    with mounted_files.deployed(cluster, "w1") as stack:
        stack.check_what_containers_see()
