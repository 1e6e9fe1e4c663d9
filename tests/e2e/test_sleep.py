"""Services that scale to zero, with real clients that connect once and never retry."""

import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.e2e.cluster import IMAGE, PATIENCE, eventually

pytestmark = pytest.mark.release

#: Managers and workers of its playground.
HOSTS = (3, 0)

EXAMPLE = Path(__file__).parents[2] / "examples" / "sleep.yml"
SLEEPS = [f"--label=swarmlet.scale.{setting}" for setting in ("min=0", "idle=5s", "interval=1s")]
#: After ``SLEEPS``, it keeps a service from falling asleep before a test has seen it run.
AWAKE = "--label=swarmlet.scale.idle=1h"
ASLEEP = [*SLEEPS, "--init", "--replicas=0", "--publish=7007:7"]


def connect(cluster, host, port):
    return socket.create_connection((cluster.address(host), port), 2 * PATIENCE)


def page(sock):
    with sock, sock.makefile("rb") as answer:
        sock.sendall(b"GET / HTTP/1.0\r\n\r\n")
        return answer.read()


def wait_held(cluster, host, service_id):
    chain = ("nft", "list", "table", "ip", "swarmlet")
    eventually(
        lambda: f'prefix "{service_id}"' in cluster.playground.run(host, *chain).stdout,
        f"{host} lets clients wait",
    )


def echoes(sock):
    sock.sendall(b"x")
    return sock.recv(1) == b"x"


def test_dependent_services_sleep_and_wake_while_an_idle_connection_keeps_one_awake(
    cluster, monkeypatch
):
    late = ("sh", "-c", "sleep 2; exec nc -ll -p 7 -e cat")
    patient = "--container-label=swarmlet.lb.drain=600"
    echo = cluster.create("echo", *ASLEEP, patient, command=late)
    # Each check is a connection that stays open for a second, and the next follows a second later.
    checks = [f"--container-label=swarmlet.ready.{key}" for key in ("http=/", "interval=1s")]
    slow = ("nc", "-ll", "-p", "7", "-e", "sh", "-c", "sleep 1; echo HTTP/1.0 200; sleep 1")
    cluster.create("checked", *SLEEPS, AWAKE, "--init", "--publish=7008:7", *checks, command=slow)
    cluster.wait_running("checked", 1)
    cluster.swarmlet(
        "m1", "service", "update", "-d", "--label-add=swarmlet.scale.idle=5s", "checked"
    )
    monkeypatch.setenv("IMAGE", IMAGE)
    monkeypatch.setenv("IDLE", "8s")
    deploy = ("stack", "deploy", "--resolve-image=never", "-c", str(EXAMPLE), "demo")
    cluster.swarmlet("m1", *deploy)
    wait_held(cluster, "m2", echo)
    with connect(cluster, "m2", 7007) as silent:
        assert echoes(silent)
        (first,) = cluster.wait_running("echo", 1)
        for name in ("demo_web", "demo_quotes", "checked"):
            cluster.wait_no_containers(name)
        assert [task["ID"] for task in cluster.running("echo")] == [first["ID"]]
        # As if the connection had arrived after the decision to sleep.
        assert "echo: asleep" in cluster.swarmlet("m1", "service", "scale", "echo=0").stderr
        wait_held(cluster, "m2", echo)
        cluster.swarmlet("m1", *deploy)
        why = cluster.swarmlet("m1", "service", "why", "demo_web").stdout
        assert why.startswith("demo_web runs as asked: it is asleep.")
        with ThreadPoolExecutor(6) as pool:
            pages = pool.map(lambda host: page(connect(cluster, host, 8085)), cluster.hosts * 2)
            assert [text.splitlines()[-1] for text in pages] == [b"Good morning."] * 6
        assert echoes(silent)
    cluster.wait_no_containers("echo")


@pytest.mark.usefixtures("default_timers")
def test_a_waiting_client_wakes_a_service_across_a_leader_change(cluster):
    server = ("nc", "-ll", "-p", "7", "-e", "cat")
    leader = cluster.wait_leader()
    entry = cluster.other_managers(leader)[0]
    # The next leader does not know for how long the client has waited, and its TCP may pause long.
    patient = "--label=swarmlet.scale.idle=5m"
    wait_held(cluster, entry, cluster.create("echo", *ASLEEP, patient, command=server))
    cluster.playground.cut(leader)
    try:
        with connect(cluster, entry, 7007) as sock:
            assert echoes(sock)
    finally:
        cluster.playground.heal()
    cluster.wait_leader(leader, other_than=leader)
