"""A rehearsal runs beside the real cluster, serves its clients, and sends nothing to anybody."""

import re

from swarmlet.playground.playground import PlaygroundOptions

from tests.e2e.cluster import Cluster, eventually

HOSTS = (2, 0)
OPTIONS = PlaygroundOptions(init=False)

SERVER = ("sh", "-c", "mkdir /w; echo hello > /w/index.html; exec httpd -f -p 80 -h /w")

#: A service for each way in which a task gets its network.
SERVICES = {
    "web": ("--network=red", "--publish=8080:80"),
    "neighbour": ("--network=red", "--publish=mode=host,published=8082,target=80"),
    "published": ("--publish=8081:80",),
    "alone": ("--publish=mode=host,published=8083,target=80",),
    "host": ("--network=host",),
}


def fetch(hosts: Cluster, host: str, service: str, url: str) -> str:
    [container] = hosts.containers_on(host, service)
    words = ("exec", container["Id"], "timeout", "5", "wget", "-qO-", url)
    return hosts.engine(host, *words, check=False).stdout.strip()


def test_a_rehearsal_serves_but_reaches_nothing_outside(hosts):
    real, spare = hosts.address("m1"), hosts.address("m2")
    outside = f"http://{real}:8080/"
    hosts.swarmlet("m1", "init")
    hosts.use_patient_timers()
    hosts.docker("m1", "network", "create", "-d", "overlay", "red")
    for name, words in SERVICES.items():
        hosts.create(name, "--init", *words, command=SERVER)
    hosts.swarmlet("m1", "notify", "add", "--heartbeat", outside)
    for name in SERVICES:
        eventually(lambda name=name: fetch(hosts, "m1", name, outside), f"{name} has a way out")

    # Of what the spare machine sends or forwards, only answers are harmless.
    counter = "-o eth0 -m conntrack --ctdir ORIGINAL -m comment --comment outside"
    hosts.playground.run("m2", "sh", "-c", f"iptables -t mangle -I POSTROUTING {counter}")
    state = hosts.client("m1").get("/swarmlet/backup")["State"]
    hosts.client("m2").post("/swarmlet/restore", {"State": state, "Rehearsal": True})
    for name in SERVICES:
        hosts.wait_running(name, 1, "m2")
    eventually(lambda: fetch(hosts, "m2", "neighbour", "http://web/"), "tasks reach each other")
    for port in (8080, 8081, 8082):
        wget = ("busybox", "wget", "-qO-", f"http://{spare}:{port}/")
        eventually(lambda wget=wget: hosts.playground.run("m1", *wget), f"{port} serves")
    for name in SERVICES:
        assert not fetch(hosts, "m2", name, outside), name
    once = hosts.swarmlet("m2", "run", "web", "wget", "-qO-", outside, check=False)
    assert "can't connect" in once.stderr
    assert "rehearsal" in hosts.swarmlet("m2", "notify", "test", check=False).stderr
    assert "rehearsal" in hosts.swarmlet("m2", "status", check=False).stderr
    rules = hosts.playground.run("m2", "iptables-save", "-c", "-t", "mangle").stdout
    assert re.findall(r"\[(\d+):\d+\].*outside", rules) == ["0"]
