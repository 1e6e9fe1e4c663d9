"""Open connections across an upgrade.

Releases up to 0.4 have other names for all chains and sets in nftables. Those up to 0.2 also use
other bits of the connection mark.
"""

import re
import socket
import sys
from functools import partial
from pathlib import Path

import pytest
from swarmlet.net.kernel.reload_guard import GUARD_SCRIPT
from swarmlet.playground.playground import PlaygroundOptions
from swarmlet.state import formats

from tests.e2e.cluster import Cluster, diagnosed, eventually
from tests.e2e.test_upgrades import LAUNCH
from tests.e2e.visitor import Visitors
from tests.releases import FORMATS, RELEASES, TODAY, unpacked

pytestmark = [pytest.mark.release]

HOSTS = ("m1", "w1")

#: Echoes on port 7, and serves a page on port 80.
SERVER = ("sh", "-c", "echo page >/index.html; httpd -p 80 -h /; exec nc -ll -p 7 -e cat")


@pytest.mark.parametrize("commit", RELEASES, ids=lambda commit: commit[:7])
def test_no_connection_is_lost_in_an_upgrade_or_downgrade(make_playground, tmp_path, commit):
    released = unpacked(commit, tmp_path)
    is_before_0_5 = FORMATS[commit] < formats.V0_5
    for host in HOSTS:
        (tmp_path / host).write_text(str(released))
    argv = ("sh", "-c", LAUNCH, str(tmp_path), sys.executable, "-m", "swarmlet", "daemon")
    playground = make_playground(managers=1, workers=1, options=PlaygroundOptions(daemon=argv))
    cluster, connections = Cluster(playground), list[socket.socket]()

    def open_more_and_use_all() -> None:
        for host in HOSTS * 4:
            connections.append(socket.create_connection((cluster.address(host), 7000), 10))
        for connection in connections:
            connection.sendall(b"x")
            assert connection.recv(1) == b"x"

    def has_rules_of(host: str, code: Path) -> bool:
        """Whether all chains and sets have the names of that code, and no others are left."""
        tables = "".join(
            playground.run(host, "nft", "list", "table", family, "swarmlet").stdout
            for family in ("ip", "bridge")
        )
        names = re.findall(r"^\s*(?:chain|set|map) (\S+) {", tables, re.MULTILINE)
        if code is released and is_before_0_5:
            return {name.startswith("swl_") for name in names} == {False}
        rules = playground.run(host, "ip", "rule").stdout
        has_new_routing = "6991:" in rules and "7001:" not in rules
        return has_new_routing and {name.startswith("swl_") for name in names} == {True}

    with diagnosed(playground):
        cluster.swarmlet("m1", "update", "--suspect-after=30s", "--down-after=60s")
        options = ("--mode=global", "--publish=7000:7", "--publish=8080:80", "--stop-signal=KILL")
        cluster.create("echo", *options, command=SERVER)
        cluster.wait_running("echo", 2)
        cluster.wait_serving("echo", *HOSTS, port=7)
        with Visitors([], *(f"{cluster.address(host)}:8080" for host in HOSTS)) as visitors:
            open_more_and_use_all()
            for host, code in (("w1", TODAY), ("w1", released), ("m1", TODAY), ("w1", TODAY)):
                (tmp_path / host).write_text(str(code))
                if code is released and is_before_0_5:
                    # These releases lack the guard, so the kernel may refuse a client.
                    playground.run(host, "nft", GUARD_SCRIPT)
                cluster.bounce_daemon(host)
                eventually(partial(has_rules_of, host, code), "the rules changed")
                cluster.wait_all_ready()
                open_more_and_use_all()
        assert visitors.answered
        assert visitors.failures == []
        for host in HOSTS:
            eventually(
                lambda: "old_entry" not in playground.run(host, "nft", "list", "ruleset").stdout,  # noqa: B023
                "the old marks are no longer set",
            )
            assert "connmark" not in playground.run(host, "iptables", "-S", "DOCKER-USER").stdout
        open_more_and_use_all()
    for connection in connections:
        connection.close()
