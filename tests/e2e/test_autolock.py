"""Managers that need a key from an operator after a restart."""

from functools import partial

import pytest
from cryptography import x509
from swarmlet.api.core import messages
from swarmlet.model.json_types import Json

from tests.e2e.cluster import HOST_NETWORK, Cluster, eventually

HOSTS = (3, 0)


def swarm(cluster: Cluster, host: str) -> Json:
    return cluster.client(host).get("/info")["Swarm"]


def key(cluster: Cluster, *words: str) -> str:
    return cluster.docker("m1", "swarm", "unlock-key", "-q", *words).stdout.strip()


def lock(cluster: Cluster, *, on: bool) -> str:
    """Turn autolock on or off, and wait until all managers have applied the change."""
    cluster.docker("m1", "swarm", "update", f"--autolock={str(on).lower()}")
    for host in cluster.managers:
        eventually(partial(follows, cluster, host, on=on), f"{host} follows")
    return key(cluster) if on else ""


def sealed(cluster: Cluster, host: str) -> bool:
    """Whether a manager's keys are encrypted on disk; fails if only some are."""
    directory = cluster.playground.layout.host(host).state_dir
    opens = {
        b"BEGIN PRIVATE KEY" in (directory / "identity" / "node.pem").read_bytes(),
        not (directory / "raft.key").read_bytes().startswith(b"SWARMKEY\x01\x01"),
    }
    assert len(opens) == 1, "in between"
    return opens == {False}


def follows(cluster: Cluster, host: str, *, on: bool) -> bool:
    """Whether a host is a manager, with its keys encrypted if and only if ``on``."""
    keyring = cluster.playground.layout.host(host).state_dir / "raft.key"
    return keyring.exists() and sealed(cluster, host) == on


def followed(cluster: Cluster, host: str) -> int:
    """Count the autolock changes that a manager has applied."""
    return cluster.log(host).count("autolock-changed")


def certificate(cluster: Cluster, host: str) -> x509.Certificate:
    directory = cluster.playground.layout.host(host).state_dir / "identity"
    return x509.load_pem_x509_certificate((directory / "node.pem").read_bytes())


def started(cluster: Cluster, host: str) -> dict[str, str]:
    """When the containers on a host began to run."""
    ids = (item["Id"] for item in cluster.containers_on(host))
    return {ident: cluster.inspect(host, ident)["State"]["StartedAt"] for ident in ids}


def restart(cluster: Cluster, host: str) -> None:
    cluster.bounce_daemon(host, kill=True)
    assert swarm(cluster, host)["LocalNodeState"] == "locked"


@pytest.mark.usefixtures("default_timers")
def test_a_locked_manager_does_not_manage_the_cluster_until_it_is_unlocked(cluster):
    """Its containers keep running and get replacements meanwhile. A wrong key is refused."""
    cluster.docker("m1", "swarm", "update", "--cert-expiry=2h")
    unlock_key = lock(cluster, on=True)
    for host in cluster.managers:
        eventually(partial(followed, cluster, host), f"{host} has new keys")
        fresh = certificate(cluster, host)
        life = fresh.not_valid_after_utc - fresh.not_valid_before_utc
        assert life.total_seconds() == 3 * 3600, "two hours, and one for clocks that differ"
    cluster.wait_connected()
    cluster.create("web", "--replicas=3", HOST_NETWORK)
    cluster.wait_running("web", 3)
    began = started(cluster, "m3")

    restart(cluster, "m3")

    for error in (
        cluster.docker("m3", "node", "ls", check=False).stderr,
        cluster.docker("m3", "swarm", "unlock-key", check=False).stderr,
    ):
        assert messages.LOCKED in error
    assert "sudo swarmlet unlock" in cluster.swarmlet("m3", "node", "ls", check=False).stderr
    assert "Swarm: locked" in cluster.docker("m3", "info").stdout
    assert started(cluster, "m3") == began != {}
    cluster.wait_state("m3", "down")
    cluster.wait_moved("web", 3, "m3")
    assert started(cluster, "m3") == began, "it cannot know"
    wrong = cluster.docker("m3", "swarm", "unlock", stdin="SWMKEY-1-" + "A" * 43, check=False)
    assert "invalid key provided" in wrong.stderr
    cluster.docker("m3", "swarm", "unlock", stdin=unlock_key)
    cluster.wait_connected()
    cluster.wait_containers("web", 3)
    assert started(cluster, "m3") == began, "its task goes on, and the one that replaced it stops"
    cluster.remove("web")
    lock(cluster, on=False)
