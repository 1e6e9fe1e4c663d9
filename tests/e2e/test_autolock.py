"""Managers that need a key from an operator after a restart."""

import re
from functools import partial

import pytest
from cryptography import x509
from swarmlet.api.core import messages
from swarmlet.model.json_types import Json

from tests.e2e.cluster import HOST_NETWORK, Cluster, eventually

HOSTS = (3, 0)


@pytest.fixture(autouse=True)
def _without_autolock(hosts):
    lock(hosts, on=False)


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
    changes = {host: followed(cluster, host) for host in cluster.managers}
    unlock_key = lock(cluster, on=True)
    for host in cluster.managers:
        eventually(
            lambda host=host: followed(cluster, host) > changes[host], f"{host} has new keys"
        )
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


def test_a_manager_that_missed_an_unlock_key_rotation_is_unlocked_with_the_old_key(cluster):
    old = lock(cluster, on=True)
    cluster.playground.kill("m3")
    cluster.wait_leader(other_than="m3")
    new = key(cluster, "--rotate")
    assert new != old
    cluster.playground.start("m3")
    assert cluster.swarmlet("m3", "unlock", stdin=new, check=False).returncode != 0
    before = followed(cluster, "m3")
    cluster.swarmlet("m3", "unlock", stdin=old)
    eventually(lambda: followed(cluster, "m3") > before, "m3 has learned the new one")
    cluster.wait_connected()
    restart(cluster, "m3")
    cluster.swarmlet("m3", "unlock", stdin=new)
    cluster.wait_connected()


def test_locked_managers_recover_from_a_power_cut_of_all_of_them(cluster):
    """After autolock is turned off, a manager restarts without a key."""
    unlock_key = lock(cluster, on=True)
    cluster.playground.kill(*cluster.managers)
    cluster.playground.start(*cluster.managers)
    for host in cluster.managers:
        cluster.docker(host, "swarm", "unlock", stdin=unlock_key)
    cluster.wait_connected()
    lock(cluster, on=False)
    cluster.bounce_daemon("m2", kill=True)
    cluster.wait_connected()


@pytest.mark.usefixtures("default_timers")
def test_a_locked_manager_can_leave(cluster):
    """Leaving needs --force, and removes the manager's containers.

    A node that creates or joins a locked swarm has encrypted its keys when the command returns.
    """
    lock(cluster, on=True)
    cluster.wait_connected()
    cluster.create("web", "--replicas=3", HOST_NETWORK)
    cluster.wait_running("web", 3)
    restart(cluster, "m3")
    refused = cluster.docker("m3", "swarm", "leave", check=False)
    assert messages.LEAVING_LOCKED in refused.stderr
    cluster.docker("m3", "swarm", "leave", "--force")
    assert swarm(cluster, "m3")["LocalNodeState"] == "inactive"
    assert not cluster.containers_on("m3", running=False)

    advertised = f"--advertise-addr={cluster.address('m3')}"
    output = cluster.docker("m3", "swarm", "init", "--autolock", advertised).stdout
    assert sealed(cluster, "m3")
    restart(cluster, "m3")
    cluster.docker("m3", "swarm", "unlock", stdin=re.findall("SWMKEY-1-[^ \n]*", output)[0])
    cluster.docker("m3", "swarm", "leave", "--force")

    cluster.wait_leader(other_than="m3")
    cluster.docker("m1", "node", "demote", "m3")
    cluster.wait_state("m3", "down")
    cluster.swarmlet("m1", "node", "rm", "m3")
    token = cluster.swarmlet("m1", "join-token", "-q", "manager").stdout.strip()
    cluster.docker("m3", "swarm", "join", advertised, "--token", token, cluster.address("m1"))
    assert sealed(cluster, "m3")


def test_a_manager_that_is_demoted_is_not_locked_any_more(cluster):
    """Workers are never locked. A node that is promoted again is locked at once."""
    lock(cluster, on=True)
    cluster.docker("m1", "node", "demote", "m3")
    eventually(lambda: not swarm(cluster, "m3")["ControlAvailable"], "m3 is a worker")
    cluster.bounce_daemon("m3", kill=True)
    assert swarm(cluster, "m3")["LocalNodeState"] == "active"
    cluster.wait_connected()
    cluster.docker("m1", "node", "promote", "m3")
    cluster.wait_voters("m1", "m2", "m3")
    eventually(partial(follows, cluster, "m3", on=True), "m3 is a manager, and locked")
    lock(cluster, on=False)
