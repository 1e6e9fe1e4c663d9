"""``setup``, ``node add``, ``upgrade`` and ``node reboot``, by ssh, on hosts with systemd."""

import io
import os
import signal
import subprocess
import sys
import sysconfig
import tarfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from swarmlet.cli.machines import bundle
from swarmlet.cli.machines.core.facts import PythonPlatform
from swarmlet.playground import empty_hosts, machine
from swarmlet.playground.playground import Playground, PlaygroundOptions
from swarmlet.security import backups

from tests.e2e.cluster import Cluster, eventually
from tests.e2e.rebooting import Reboots
from tests.e2e.visitor import Visitors
from tests.releases import RELEASES, unpacked

pytestmark = [pytest.mark.netns, pytest.mark.docker, pytest.mark.slow, pytest.mark.timeout(900)]

#: Adds the user admin, who has root's key, may use sudo, and is greeted at each login.
ADD_ADMIN = """
useradd -m -p '*' -s /bin/bash admin; cp -r /root/.ssh /home/admin; chown -R admin /home/admin
echo 'echo Welcome; printf Hello' >/home/admin/.bashrc
"""
ALLOW_SUDO = "echo 'admin ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/admin"

#: Installs the files on stdin as the script of 0.2.0 does: a checkout with .venv, and the unit.
INSTALL_RELEASE = """
set -e; mkdir /opt/swarmlet; cd /opt/swarmlet; tar x
/usr/bin/python3 -m venv --without-pip .venv
printf '%s\\n' $PWD $PWD/libraries >$(echo .venv/lib/*/site-packages)/checkout.pth
printf '#!%s\\nfrom swarmlet.__main__ import main\\nmain()\\n' $PWD/.venv/bin/python \
  >.venv/bin/swarmlet
chmod +x .venv/bin/swarmlet; .venv/bin/swarmlet install
"""

SERVER = ("sh", "-c", "echo page >/index.html; exec httpd -f -p 80 -h /")
PATIENT = ("update", "--suspect-after=30s", "--down-after=60s")


class Laptop:
    """Runs swarmlet with a configuration of its own, and with the playground's ssh."""

    def __init__(self, playground: Playground, home: Path) -> None:
        self.playground = playground
        self.environ = {k: v for k, v in os.environ.items() if not k.startswith("SWARMLET_")}
        self.environ["PATH"] = playground.ssh_path()
        self.environ["XDG_CONFIG_HOME"] = self.environ["XDG_STATE_HOME"] = str(home)

    def start(self, *words: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, "-m", "swarmlet", *words],
            env=self.environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, *words: str, fails: bool = False) -> str:
        with self.start(*words) as process:
            output, _ = process.communicate()
        assert bool(process.returncode) == fails, output
        return output

    def shell(self, host: str, script: str) -> str:
        return self.playground.run(host, "sh", "-c", script).stdout

    def on_all(self, script: str) -> list[str]:
        return [self.shell(host.name, script) for host in self.playground.record.hosts]

    def roles(self) -> dict[str, bool]:
        rows = self.run("node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}").splitlines()
        return {row.split()[0]: len(row.split()) > 1 for row in rows}


@pytest.fixture
def make_laptop(make_playground, tmp_path):
    try:
        machine.check_requirements(empty_hosts.PROGRAMS)
    except machine.CannotRunHere as exc:
        pytest.skip(exc.message)
    if not Path("/usr/bin/sudo").exists():
        pytest.skip("needs sudo")

    def make(hosts: int) -> Laptop:
        options = PlaygroundOptions(ssh=True)
        return Laptop(make_playground(managers=hosts, workers=0, options=options), tmp_path)

    return make


def test_setup_refuses_without_a_change_then_finishes_an_interrupted_run(make_laptop):
    laptop = make_laptop(4)
    command = ("setup", "root@a", "admin@b", "ssh://root@c:22")
    laptop.shell("b", ADD_ADMIN)
    assert "cannot use sudo without a password" in laptop.run(*command, fails=True)
    laptop.shell("b", ALLOW_SUDO)
    address = laptop.playground.host("a").address
    assert "are the same machine" in laptop.run("setup", "a", address, fails=True)

    # A provider's firewall is not in the machine's own rules for incoming packets.
    rule = f"OUTPUT -d {address} -p udp --dport 4789 -j DROP"
    laptop.shell("b", f"iptables -I {rule}")
    refusal = laptop.run(*command[:3], fails=True)
    assert f"admin@b cannot reach root@a at {address}, 4789/udp" in refusal
    assert "No machine was changed." in refusal
    assert laptop.on_all("find /opt /usr/local/bin -mindepth 1") == [""] * 4
    laptop.shell("b", f"iptables -D {rule}")

    with laptop.start(*command) as process:
        assert any("created the cluster" in line for line in process.stdout)
        process.kill()
    laptop.run(*command)
    laptop.run(*PATIENT)
    laptop.run("node", "add", "d")
    assert laptop.roles() == {"a": True, "b": True, "c": True, "d": False}
    assert "ssh://admin@b?sudo" in laptop.run("context", "ls")
    assert "Ready" in laptop.run("-H", "ssh://admin@b?sudo", "node", "ls")

    state = "systemctl show -p MainPID swarmletd; ls -lA --full-time /opt/* /etc/systemd/system"
    before = laptop.on_all(state)
    assert laptop.run(*command).count("is a node already") == 3
    assert "Nothing was changed." in laptop.run("upgrade")
    assert laptop.on_all(state) == before

    # The Python of a manager and of the worker is replaced, and the worker has rebooted since.
    for host in "ad":
        laptop.shell(host, "ln -sf /nowhere $(echo /opt/swarmlet-versions/*/bin/python)")
    laptop.shell("d", "systemctl stop swarmletd")
    assert "4 nodes run swarmlet" in laptop.run("-H", "ssh://a", "upgrade", "d")
    assert laptop.on_all("swarmlet version | grep -c 'Server: swarmlet'") == ["1\n"] * 4
    _replace_and_clean(laptop)


def _replace_and_clean(laptop: Laptop) -> None:
    """The worker is taken out, and then replaces a lost manager. That one returns, locked."""
    traces = "ls -d /opt/* /usr/local/bin/* /var/lib/swarmlet; nft list tables | grep swarmlet; :"
    laptop.run("node", "rm", "--uninstall", "--yes", "d")
    assert laptop.shell("d", traces) == ""
    laptop.run("update", "--autolock=true", "--suspect-after=5s", "--down-after=10s")
    eventually(lambda: "on:" in laptop.shell("c", "swarmlet doctor --only autolock"), "c has a key")
    laptop.playground.kill("c")
    eventually(lambda: "Down" in laptop.run("-H", "ssh://a", "node", "ls"), "c is down")
    laptop.run("node", "add", "--replace", "c", "d")
    assert laptop.roles() == {"a": True, "b": True, "d": True}
    laptop.playground.start("c")
    laptop.run("node", "rm", "--uninstall", "--yes", "root@c")
    assert laptop.shell("c", traces) == ""


#: Drops the marks that lead replies back to their client's node, as wrong keys of the map do.
LOSE_REPLIES = """nft 'add table ip fault
add chain ip fault marks { type filter hook prerouting priority mangle + 6; }
add rule ip fault marks ct direction reply meta mark set 0'"""

#: Drops forwarded packets on their way out, where doctor does not look for a firewall.
DROP_FORWARDED = """nft 'add table ip fault
add chain ip fault out { type filter hook postrouting priority 0; }
add rule ip fault out oifname "sl-*" fib saddr type != local drop'"""

#: The kernel's word for a MAC address that a program has chosen. udev replaces a random one.
MAC_IS_SET = "3"

TRACES_OF_CHECK = "docker ps -aq; docker images -q swarmlet-*; ip -o link | grep swarmlet-; :"


def test_setup_and_node_add_succeed_only_if_clients_get_answers_across_nodes(make_laptop):
    laptop = make_laptop(2)
    assert "clients reached tasks on 1 node" in laptop.run("setup", "a")
    laptop.run(*PATIENT)

    laptop.shell("b", LOSE_REPLIES)
    refusal = laptop.run("node", "add", "b", fails=True)
    assert "get no answer through a to a task on b (timed out)\n" in refusal
    assert laptop.on_all(TRACES_OF_CHECK) == ["", ""]
    laptop.shell("b", "nft delete table ip fault")

    # ^C, while the clients wait for answers that a firewall drops.
    laptop.shell("a", DROP_FORWARDED)
    with laptop.start("setup", "a", "b") as process:
        eventually(lambda: "swarmlet-check" in laptop.shell("b", "ip link"), "a client", within=180)
        origin = laptop.shell("b", "cat /sys/class/net/swarmlet-check/addr_assign_type")
        assert origin.strip() == MAC_IS_SET
        process.send_signal(signal.SIGINT)
        assert process.wait() == 130
    eventually(lambda: laptop.on_all(TRACES_OF_CHECK) == ["", ""], "all is removed", within=120)
    refusal = laptop.run("setup", "a", "b", fails=True)
    assert "through a to a task on a (timed out); through b to a task on a" in refusal
    laptop.shell("a", "nft delete table ip fault")

    assert "on 2 nodes through the ports of 2 nodes" in laptop.run("node", "add", "b")
    assert laptop.on_all(TRACES_OF_CHECK) == ["", ""]
    assert laptop.run("service", "ls", "-q") == ""
    assert "No problems" in laptop.run("status")


def _release_archive(folder: Path) -> bytes:
    """Pack 0.2.0 with the libraries of this environment."""
    archive = io.BytesIO()
    platform = PythonPlatform(sysconfig.get_python_version(), os.uname().machine, "glibc 2.99")
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.add(unpacked(RELEASES[1], folder) / "swarmlet", "swarmlet")
        for requirement in bundle.locked_requirements():
            files = bundle.installed_files(requirement, platform)
            for name, path in (*files.items(), *bundle._bytecode(files, platform)):
                tar.add(path, f"libraries/{name}")
    return archive.getvalue()


def test_upgrade_from_0_2_stops_at_a_failure_and_loses_no_request(make_laptop, tmp_path):
    archive = _release_archive(tmp_path)
    laptop = make_laptop(3)
    playground, cluster = laptop.playground, Cluster(laptop.playground)
    for host in "abc":
        argv, environ = playground.command_on(host, ["sh", "-c", INSTALL_RELEASE])
        subprocess.run(argv, env=environ, input=archive, capture_output=True, check=True)
    laptop.shell("a", "swarmlet init --autolock")
    for host in "bc":
        token = cluster.token("manager", "a")
        laptop.shell(host, f"swarmlet join --token {token} {cluster.address('a')}")
    laptop.run("context", "create", "old", "ssh://root@a")
    laptop.run("context", "use", "old")
    laptop.run(*PATIENT)
    options = ("--name=web", "--mode=global", "--publish=8080:80", "--stop-signal=KILL")
    laptop.run("service", "create", "-d", "--no-resolve-image", *options, "busybox:lab", *SERVER)
    cluster.wait_running("web", 3, "a")
    entries = [f"{cluster.address(host)}:8080" for host in "abc"]
    for host in "abc":
        # Twice the number of tasks: each node must reach all of them.
        fetch = (
            f"for n in 1 2 3 4 5 6; do busybox wget -qO- {cluster.address(host)}:8080 || exit; done"
        )
        eventually(
            lambda: not playground.run("a", "sh", "-c", fetch, check=False).returncode,  # noqa: B023
            "the service answers",
        )
    listing = "docker inspect -f '{{.Id}} {{.State.StartedAt}}' $(docker ps -aq)"
    containers = laptop.on_all(listing)
    versions = "swarmlet version | grep -o 'Server: swarmlet [0-9.]*'"

    with Visitors([], *entries) as visitors:
        # The first node in the order cannot write its unit.
        first = min(set("abc") - {cluster.leader("a")})
        unit = "/etc/systemd/system/swarmletd.service"
        laptop.shell(first, f"mount --bind -o ro {unit} {unit}")
        assert "The upgrade stopped at" in laptop.run("upgrade", fails=True)
        assert laptop.shell(first, versions) == "Server: swarmlet 0.2.0\n"
        laptop.shell(first, f"umount {unit}")
        assert "3 nodes run swarmlet" in laptop.run("upgrade")

    assert visitors.answered
    assert visitors.failures == []
    assert laptop.on_all(listing) == containers
    assert "0.2.0" not in "".join(laptop.on_all(versions))
    unit = "systemctl cat swarmletd; systemctl show -p NeedDaemonReload swarmletd"
    template = (Path(bundle.__file__).parents[1] / "swarmletd.service").read_text()
    for installed in laptop.on_all(unit):
        assert template.partition("@SWARMLET@")[2] in installed
        assert "NeedDaemonReload=no" in installed
    assert "Unreachable" not in laptop.run("node", "ls")
    passphrase = (tmp_path / "swarmlet/backup-passphrase").read_text().strip()
    backup = min((tmp_path / "swarmlet/backups").iterdir())
    assert backups.open_state(backup.read_bytes(), passphrase)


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
        assert "its volumes are on node b" in laptop.run("service", "ps", "--no-trunc", "db")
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
    laptop.run(*PATIENT)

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
