"""``setup`` and ``node add`` by ssh, on hosts with systemd."""

import pytest

from tests.e2e.cluster import eventually
from tests.e2e.laptop import PATIENT, Laptop

pytestmark = [pytest.mark.release, pytest.mark.timeout(1800)]

#: Adds the user admin, who has root's key, may use sudo, and is greeted at each login.
ADD_ADMIN = """
useradd -m -p '*' -s /bin/bash admin; cp -r /root/.ssh /home/admin; chown -R admin /home/admin
echo 'echo Welcome; printf Hello' >/home/admin/.bashrc
"""
ALLOW_SUDO = "echo 'admin ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/admin"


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
    assert " swarmlet  a " in laptop.run("-H", "ssh://c", "top", "--once")  # the cluster's name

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
