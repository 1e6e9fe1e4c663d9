"""A cluster of two engines: the manager's is Docker's, the worker's is Podman."""

import shutil
from pathlib import Path

import pytest
from swarmlet.playground.playground import PlaygroundOptions

from tests.e2e.cluster import FOREVER, IMAGE, Cluster, eventually

pytestmark = [
    pytest.mark.netns,
    pytest.mark.docker,
    pytest.mark.skipif(not shutil.which("podman"), reason="needs podman 5.4 or newer"),
]

#: Managers and workers of its playground.
HOSTS = (1, 1)
WISH = PlaygroundOptions(engines={"w1": str(Path(__file__).with_name("podman_engine"))})

#: Tells its name: a container has it in a file.
SERVER = ("httpd", "-f", "-h", "/etc")

#: Nothing here ends when it is told to.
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
    """What a command prints in the container of a service on a host."""
    (found,) = cluster.containers_on(host, service)
    return cluster.engine(host, "exec", found["Id"], *words, check=False).stdout.strip()


def wait_answers(cluster: Cluster, host: str, url: str, names: set[str]) -> None:
    """Wait until just these have answered the container on a host."""
    heard = set[str]()

    def all_did() -> bool:
        heard.add(run_in(cluster, host, "web", "timeout", "5", "wget", "-q", "-O", "-", url))
        return names <= heard

    eventually(all_did, f"{names} answer {host} at {url}", seen=lambda: heard)
    assert heard <= names | {""}


def test_tasks_on_both_engines_are_one_service(web):
    """By its name and at its port, for tasks and for plain containers on either side."""
    names = {one["Id"][:12] for one in web.containers("web")}
    for host in web.hosts:
        wait_answers(web, host, "http://web/hostname", names)
        for other in web.hosts:
            wait_answers(web, host, f"http://{web.address(other)}:8080/hostname", names)
    for host in web.hosts:
        ask = ("wget", "-q", "-O", "-", "http://web/hostname")
        said = web.docker(host, "run", "--rm", "--network=front", IMAGE, *ask).stdout
        assert said.strip() in names
    # Podman lists no address of a container that does not run. It keeps its place all the same.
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


def test_ports_of_the_host_lead_into_an_overlay_network(web):
    """Those of a task with mode=host, and that of a plain container at one address only."""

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
    rules = ("nft", "list", "chain", "ip", "swarmlet", "published")
    eventually(lambda: "dnat" not in web.playground.run("w1", *rules).stdout, "the rules are gone")


def test_a_second_network_that_is_internal_leaves_the_way_out_open(cluster):
    """Docker routes by the network whose name comes first, Podman by any."""
    cluster.docker("m1", "network", "create", "-d", "overlay", "--internal", "back")
    cluster.docker("m1", "network", "create", "-d", "overlay", "front")
    cluster.create("app", "--mode=global", "--network=front", "--network=back", AT_ONCE)
    cluster.wait_running("app", 2)
    probe = f"for i in 1 2 3 4; do nc -w 5 {cluster.address('m1')} 2377 -e true; echo $?; done"
    for host in cluster.hosts:
        assert run_in(cluster, host, "app", "sh", "-c", probe).split() == ["0"] * 4, host


def test_managers_see_what_podman_runs(cluster):
    """Its health, its files, its output with all words, and commands in it."""
    cluster.docker("m1", "secret", "create", "key", "-", stdin="swordfish")
    cluster.create(
        *("sick", AT_ONCE, "--constraint=node.hostname==w1", "--secret=key"),
        *("--health-cmd=test ! -e /tmp/sick", "--health-interval=1s", "--health-retries=2"),
        command=("sh", "-c", f"echo one two; {FOREVER[2]}"),
    )
    (task,) = cluster.wait_running("sick", 1)
    for words in ((), ("--details",), ("--timestamps",)):
        said = cluster.docker("m1", "service", "logs", "--raw", *words, "sick").stdout
        assert said.endswith("one two\n"), words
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


def test_containers_outlive_podman_and_come_back_after_a_power_cut(web):
    before = web.started("web")
    web.bounce_engine("w1")
    web.bounce_daemon("w1", kill=True)
    web.wait_all_ready()
    assert web.started("web") == before
    web.playground.kill("w1")
    web.playground.start("w1")
    eventually(
        lambda: web.started("web").keys() == before.keys() and web.started("web") != before,
        "the same container is started again",
    )
    web.wait_running("web", 2)
    wait_answers(web, "m1", "http://web/hostname", {ident[:12] for ident in before})
