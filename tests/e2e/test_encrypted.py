"""Encrypted networks on real engines, checked by capturing the traffic between hosts."""

import contextlib
import shutil
import socket
import subprocess
import threading
from functools import partial
from typing import Final, Self

import pytest

from tests.e2e.cluster import Cluster, eventually
from tests.e2e.test_overlay import SERVER, answer_of, servers

pytestmark = [
    pytest.mark.skipif(
        shutil.which("wg") is None or shutil.which("wireguard-go") is None,
        reason="needs Debian's wireguard-tools and wireguard-go",
    ),
]

#: Managers and workers of its playground.
HOSTS = (1, 1)

ETH_P_ALL: Final = 3


@pytest.fixture(scope="module")
def cluster(hosts):
    """The module's cluster, without a clean-up between its tests."""
    return hosts


class Wire:
    """Captures a host's traffic with other hosts, and records which given texts appear in it."""

    def __init__(self, cluster: Cluster, host: str, *texts: bytes) -> None:
        cable = cluster.playground.layout.host(host).cable
        self._hosts = {socket.inet_aton(cluster.address(name)) for name in cluster.hosts}
        self._texts = texts
        self.seen: set[bytes] = set()
        self._open = True
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
        self._socket.bind((cable, ETH_P_ALL))
        self._socket.settimeout(0.1)
        self._thread = threading.Thread(target=self._listen)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._open = False
        self._thread.join()
        self._socket.close()

    def _listen(self) -> None:
        while self._open:
            with contextlib.suppress(TimeoutError):
                frame = self._socket.recv(65536)
                if {frame[26:30], frame[30:34]} <= self._hosts:
                    self.seen |= {text for text in self._texts if text in frame}


def links(cluster: Cluster, host: str) -> str:
    netns = cluster.playground.layout.host(host).netns
    return subprocess.run(
        ["ip", "-n", netns, "-o", "link"], capture_output=True, text=True, check=True
    ).stdout


def ask_all(cluster: Cluster, service: str, text: str) -> bool:
    """Request the service from each of its tasks; returns whether each reached all tasks."""
    containers = cluster.containers(service)
    wanted = {c["Id"][:12] for c in containers}
    for at in range(len(containers)):
        url = f"http://{service}/cgi-bin/who?{text}"
        if not wanted <= set(servers(cluster, service, url, times=8, at=at)):
            return False
    return True


def test_an_encrypted_network_works_and_sends_no_plaintext(cluster):
    """A plain network is the control. Also covers published ports, a restart and removal."""
    for network, words in (("hidden", ("--opt", "encrypted", "--attachable")), ("plain", ())):
        cluster.docker("m1", "network", "create", "-d", "overlay", *words, network)
    assert "encrypted" in cluster.docker("m1", "network", "inspect", "hidden").stdout
    for service, network, port in (("safe", "hidden", 18090), ("open", "plain", 18091)):
        cluster.create(
            *(service, "--network", network, "--replicas", "2", "--replicas-max-per-node", "1"),
            *("-p", f"{port}:80"),
            command=SERVER,
        )
    for service in ("safe", "open"):
        cluster.wait_running(service, 2)
    with Wire(cluster, "w1", b"needle-safe", b"needle-open") as wire:
        for service in ("safe", "open"):
            ask = partial(ask_all, cluster, service, f"needle-{service}")
            eventually(ask, "all tasks answer")
        eventually(lambda: b"needle-open" in wire.seen, "the plain network is seen")
        for host in cluster.hosts:
            names = {(answer_of(cluster.address(host), 18090) or ("", ""))[1] for _ in range(24)}
            assert names == {c["Id"][:12] for c in cluster.containers("safe")}
        assert wire.seen == {b"needle-open"}
    assert "swlw0" in links(cluster, "m1")
    plan = cluster.swarmlet("w1", "network", "plan").stdout
    assert "swlw0: wireguard" in plan
    doctor = cluster.swarmlet("m1", "network", "doctor")
    assert doctor.returncode == 0, doctor.stdout

    cluster.bounce_daemon("w1", kill=True)
    cluster.wait_connected()
    # On a busy machine it was away for so long that its task is replaced.
    eventually(partial(ask_all, cluster, "safe", "again"), "all tasks answer again")

    cluster.remove("safe")
    eventually(lambda: "swlw0" not in links(cluster, "m1"), "what is not needed goes")
    eventually(lambda: "swlw0" not in links(cluster, "w1"), "what is not needed goes")
    cluster.docker("m1", "network", "rm", "hidden")
