"""Autoscaling on real connections, CPU use and Prometheus queries, also across a failover."""

import shutil
import subprocess
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.e2e.cluster import HOST_NETWORK, IMAGE, eventually

pytestmark = pytest.mark.release

HOSTS = (3, 0)

STACK = f"""
services:
  web:
    image: {IMAGE}
    command: [sh, -c, "hostname > /tmp/index.html && exec httpd -f -p 8080 -h /tmp"]
    init: true
    ports: ["8010:8080"]
    healthcheck: {{test: [CMD-SHELL, "netstat -ltn | grep -q :8080"], interval: 2s}}
    deploy:
      replicas: 1
      labels:
        swarmlet.scale.max: "3"
        swarmlet.scale.rate: "0.3"
        swarmlet.scale.interval: 1s
        swarmlet.scale.down-window: 2s
"""


@pytest.fixture(scope="module", autouse=True)
def _busy(hosts):
    """Start the CPU-bound service first, because its metrics take 20 seconds."""
    labels = ("max=2", "cpu=10%", "warmup=0s", "interval=1s")
    options = [f"--label=swarmlet.scale.{label}" for label in labels]
    hosts.create(
        "busy", "--init", "--limit-cpu=0.02", *options, command=("sh", "-c", "yes >/dev/null")
    )


def replicas(hosts, name, host="m1"):
    return hosts.client(host).get(f"/services/{name}")["Spec"]["Mode"]["Replicated"]["Replicas"]


def wait_for_note(hosts, name, text):
    def notes():
        return str(
            hosts.client("m2").get(f"/services/{name}", {"health": "why"})["Health"]["Notes"]
        )

    eventually(lambda: text in notes(), text, seen=notes)


def answers(url):
    try:
        with urllib.request.urlopen(url, timeout=20) as answer:
            return bool(answer.read())
    except OSError as exc:
        raise AssertionError(str(exc)) from exc


@contextmanager
def load(url):
    """Send ten requests per second during the block; none may fail."""
    done = threading.Event()

    def ask():
        while not done.wait(0.1):
            assert answers(url)

    eventually(lambda: answers(url), "the service answers")
    with ThreadPoolExecutor() as pool:
        client = pool.submit(ask)
        try:
            yield
        finally:
            done.set()
    client.result()


def test_autoscaling_by_connections_survives_a_redeploy_and_a_lost_leader(hosts):
    deploy = ("stack", "deploy", "--detach", "--resolve-image=never", "-c", "-", "auto")
    hosts.docker("m1", *deploy, stdin=STACK)
    with load(f"http://{hosts.address('m2')}:8010"):
        tasks = {task["ID"] for task in hosts.wait_running("auto_web", 3)}
        hosts.docker("m1", *deploy, stdin=STACK)
        leader = hosts.wait_leader()
        hosts.playground.stop_daemon(leader, kill=True)
        hosts.wait_leader(hosts.other_managers(leader)[0], other_than=leader)
        hosts.playground.start_daemon(leader)
        hosts.wait_connected()
        assert {task["ID"] for task in hosts.wanted("auto_web")} == tasks
        assert "(auto 1-3)" in hosts.swarmlet("m1", "service", "ls").stdout
        hosts.swarmlet("m1", "service", "autoscale", "--scale-rate=100", "auto_web")
        hosts.wait_containers("auto_web", 1)
    hosts.docker("m1", "service", "scale", "-d", "auto_web=2")
    wait_for_note(hosts, "auto_web", "held, because it was scaled by hand")
    assert replicas(hosts, "auto_web") == 2
    hosts.docker("m1", "service", "rm", "auto_web")


@pytest.mark.skipif(not shutil.which("prometheus"), reason="needs prometheus")
def test_autoscaling_by_query_keeps_the_replicas_when_the_query_fails(hosts, tmp_path, defer):
    address = f"{hosts.address('m1')}:9090"
    server = subprocess.Popen(
        [
            *("ip", "netns", "exec", hosts.playground.host("m1").netns, "prometheus"),
            *("--config.file=/dev/null", f"--storage.tsdb.path={tmp_path}"),
            f"--web.listen-address={address}",
        ]
    )
    defer(server.wait)
    defer(server.kill)
    eventually(lambda: answers(f"http://{address}/-/ready"), "Prometheus is ready")
    hosts.create("worker", HOST_NETWORK)
    hosts.wait_running("worker", 1)
    follower = hosts.other_managers(hosts.wait_leader())[0]
    autoscale = (follower, "service", "autoscale", "worker", f"--prometheus=http://{address}")
    options = ("--scale-max=3", "--scale-query=vector(60)", "--scale-query-target=30")
    trial = hosts.swarmlet(*autoscale, *options, "--dry-run").stdout
    assert "1 -> 2: query 60 per task (target 30)\nChanges: 1\n" in trial
    assert replicas(hosts, "worker") == 1
    hosts.swarmlet(*autoscale, *options, "--scale-interval=1s", "--scale-down-window=0s")
    hosts.wait_running("worker", 2)
    hosts.swarmlet(*autoscale, "--scale-query=0/0")
    wait_for_note(hosts, "worker", "problem: query: the query returns NaN")
    assert replicas(hosts, "worker") == 2


def test_a_service_scales_up_with_its_cpu_use(hosts):
    wait_for_note(hosts, "busy", "1 -> 2: cpu")
    hosts.wait_running("busy", 2)
