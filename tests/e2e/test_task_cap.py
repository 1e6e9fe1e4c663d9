"""The tasks of a node share a cap, with each way in which an engine manages cgroups."""

import json
import shutil
from pathlib import Path

import pytest
from swarmlet.playground.playground import PlaygroundOptions

from tests.e2e.cluster import eventually
from tests.e2e.laptop import PATIENT

HOSTS = (1, 1)
PODMAN = {"w1": str(Path(__file__).with_name("podman_engine"))} if shutil.which("podman") else {}
OPTIONS = PlaygroundOptions(engines=PODMAN)

#: Finds the limit of memory of the cgroup above a container's process, in either version.
FIND_LIMIT = """
pid=$(docker inspect -f '{{.State.Pid}}' $(docker ps -qf name=%s))
above=$(dirname $( (grep :memory: /proc/$pid/cgroup || grep ^0:: /proc/$pid/cgroup) | cut -d: -f3))
v1=/sys/fs/cgroup/memory$above/memory.limit_in_bytes v2=/sys/fs/cgroup$above/memory.max
"""
LIMIT_ABOVE = f"{FIND_LIMIT} cat $v1 || cat $v2"
LIFT_LIMIT = f"{FIND_LIMIT} echo -1 >$v1 || echo max >$v2"

USE_SYSTEMD = """
sed -i 's/^{/{"exec-opts": ["native.cgroupdriver=systemd"], /' /etc/docker/daemon.json
systemctl restart docker
"""


def is_capped(limit):
    total = int(Path("/proc/meminfo").read_text().split()[1]) * 1024
    return limit.strip().isdecimal() and 0 < int(limit) < total


@pytest.mark.parametrize("host", ["m1", "w1"])
def test_the_cgroup_that_an_engine_makes_itself_is_capped(hosts, host):
    hosts.create(host, f"--constraint=node.hostname=={host}", command=("sleep", "1d"))
    hosts.wait_running(host, 1)

    def limit():
        return hosts.playground.run(host, "sh", "-c", LIMIT_ABOVE % host).stdout

    eventually(lambda: is_capped(limit()), "the cap is set")
    facts = hosts.client(host).get("/swarmlet/host")["TaskCap"]
    assert (facts["Memory"], facts["Obstacle"], facts["Outside"]) == (int(limit()), "", 0)

    hosts.playground.run(host, "sh", "-c", LIFT_LIMIT % host)  # as under an earlier release
    assert not is_capped(limit())
    hosts.bounce_daemon(host)
    eventually(lambda: is_capped(limit()), "a new daemon caps the containers that run")


@pytest.mark.release
@pytest.mark.timeout(900)
def test_with_systemd_new_tasks_get_a_capped_slice_and_old_ones_run_on(make_laptop):
    laptop = make_laptop(1)
    laptop.shell("a", USE_SYSTEMD)
    laptop.run("setup", "a")
    laptop.run(*PATIENT)

    def create(name):
        words = ("--no-resolve-image", f"--name={name}", "--stop-signal=KILL")
        laptop.run("service", "create", *words, "busybox:lab", "sleep", "1d")
        return json.loads(laptop.shell("a", f"docker inspect $(docker ps -qf name={name})"))[0]

    laptop.shell("a", "rm /etc/systemd/system/swarmlet.slice")  # as under an earlier release
    old = create("old")
    laptop.shell("a", "swarmlet install")
    assert create("new")["HostConfig"]["CgroupParent"] == "swarmlet.slice"
    eventually(lambda: is_capped(laptop.shell("a", LIMIT_ABOVE % "new")), "the cap is set")
    laptop.shell("a", "systemctl daemon-reload")
    assert is_capped(laptop.shell("a", LIMIT_ABOVE % "new"))
    assert not is_capped(laptop.shell("a", LIMIT_ABOVE % "old"))
    assert old["Id"] in laptop.shell("a", "docker ps -q --no-trunc")
    assert "shutdown" not in laptop.shell("a", "systemctl show -p Conflicts swarmlet.slice")
    assert "(1 of this node's" in laptop.shell("a", "swarmlet doctor --only task-cap; :")
    laptop.run("service", "update", "--force", "old")
    assert "get at most" in laptop.shell("a", "swarmlet doctor --only task-cap")
