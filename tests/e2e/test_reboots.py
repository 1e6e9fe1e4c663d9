"""``node reboot`` and a plain reboot, on hosts with systemd."""

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.cluster import Cluster, eventually
from tests.e2e.laptop import PATIENT
from tests.e2e.rebooting import Reboots
from tests.e2e.visitor import Visitors

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]


def test_an_interrupted_reboot_resumes_and_a_task_returns_to_its_volume(make_laptop):
    laptop = make_laptop(2)
    cluster = Cluster(laptop.playground)
    command = ("node", "reboot", "--all", "--yes", "--run", "echo patched >>/root/patches")
    with Reboots(laptop.playground) as reboots:
        laptop.run("setup", "a", "b")
        laptop.run(*PATIENT, "--autolock=true")
        laptop.run("node", "drain", "a")
        options = ("--name=db", "--mount=type=volume,src=data,dst=/data", "--stop-signal=KILL")
        script = ("sh", "-c", "echo start >>/data/starts; exec sleep 1d")
        laptop.run("service", "create", "--no-resolve-image", *options, "busybox:lab", *script)
        laptop.run("node", "activate", "a")

        reboots.dead.add("b")
        with laptop.start(*command) as process:
            assert any("b: interrupts db, until the node is back" in s for s in process.stdout)
            eventually(lambda: reboots.hosts or process.poll(), "b is off", within=180)
            process.send_signal(signal.SIGINT)
            assert "Stopped at b. It stays drained" in process.stdout.read()
        assert "volume data is on node b" in laptop.run("service", "ps", "--no-trunc", "db")
        laptop.playground.start("b")
        assert "Rebooted 2 nodes." in laptop.run(*command)

    assert reboots.hosts == ["b", "a"]
    assert laptop.on_all("cat /root/patches") == ["patched\n"] * 2
    assert laptop.on_all("cat /var/lib/docker/volumes/data/_data/starts || true") == [
        "",
        "start\n" * 2,
    ]
    cluster.wait_running("db", 1, "a")
    specs = [node["Spec"] for node in cluster.client("a").get("/nodes")]
    assert [(spec["Availability"], spec["Labels"]) for spec in specs] == [("active", {})] * 2


#: Answers /cgi-bin/held once the file /release exists, which the stop signal creates.
HOLDING_SERVER = r"""
mkdir -p /w/cgi-bin; echo page >/w/index.html
printf '#!/bin/sh\n: >/held; until [ -e /release ]; do sleep 1; done; echo; printf late' \
  >/w/cgi-bin/held
chmod +x /w/cgi-bin/held
trap ': >/release; sleep 3; exit 0' TERM; httpd -f -p 80 -h /w & wait
"""

#: Needs longer to stop than systemd allows in this test, and then exits with 0.
SLOW_TO_STOP = (
    "echo start >>/data/log; trap 'sleep 12; echo end >>/data/log; exit 0' TERM; sleep 1d & wait"
)
IMPATIENT_SYSTEMD = """
mkdir /run/systemd/system/swarmletd.service.d; cd /run/systemd/system/swarmletd.service.d
printf '[Service]\nTimeoutStopSec=8\n' >short.conf; systemctl daemon-reload
"""


def test_a_plain_reboot_loses_no_request_and_all_that_ran_runs_again(make_laptop):
    laptop = make_laptop(2)
    playground, cluster = laptop.playground, Cluster(laptop.playground)
    laptop.run("setup", "--skip-traffic-check", "a", "b")
    # Under the default policy, db would wait for its node without a limit.
    laptop.run(*PATIENT, "--default-volume-policy=none")

    def create(name: str, script: str, *options: str) -> None:
        words = ("--no-resolve-image", f"--name={name}", "--stop-grace-period=1m", *options)
        laptop.run("service", "create", *words, "busybox:lab", "sh", "-c", script)

    create("web", HOLDING_SERVER, "--mode=global", "--publish=8080:80")
    laptop.run("node", "update", "--availability=pause", "a")
    create("single", HOLDING_SERVER, "--publish=8081:80")
    create("db", SLOW_TO_STOP, "--restart-condition=none", "--mount=src=data,dst=/data")
    laptop.run("node", "activate", "a")
    laptop.shell("b", IMPATIENT_SYSTEMD)
    entry = cluster.address("a")
    eventually(lambda: "page" in laptop.shell("a", f"busybox wget -qO- {entry}:8081; :"), "a page")

    with ThreadPoolExecutor(1) as pool, Visitors([], f"{entry}:8080") as visitors:
        held = pool.submit(laptop.shell, "a", f"busybox wget -qO- {entry}:8081/cgi-bin/held")
        has_request = "docker exec $(docker ps -qf name=single) ls /"
        eventually(lambda: "held" in laptop.shell("b", has_request), "the request is under way")
        laptop.shell("b", "systemctl --no-block start reboot.target")
        assert held.result() == "late"
        eventually(lambda: playground.host("b").state == "off", "b is off", within=180)
        assert "waits up to 10m for that node to reboot" in laptop.shell(
            "a", "swarmlet service why db; :"
        )
        playground.start("b")
        cluster.wait_running("web", 2, "a")
    assert visitors.answered
    assert visitors.failures == []
    log = "cat /var/lib/docker/volumes/data/_data/log; :"
    eventually(lambda: laptop.on_all(log) == ["", "start\nend\nstart\n"], "db runs again on b")
    eventually(lambda: "No problems" in laptop.shell("a", "swarmlet status; :"), "all is well")
