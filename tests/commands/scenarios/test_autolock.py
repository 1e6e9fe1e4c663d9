"""Managers that need a key from an operator after a restart."""

import re

import pytest
from swarmlet.api.core import messages
from swarmlet.security.keyring import Keyring

from tests.commands.scenarios.nodes import (
    LEAVE_BY_FORCE,
    ask,
    boot,
    crash,
    info,
    join,
    power_off,
    refusal,
    times_logged,
    wait_ready,
)
from tests.commands.scenarios.services import containers, create


@pytest.fixture
def cluster(make_cluster):
    """Three managers whose keys are sealed."""
    cluster = make_cluster(managers=3)
    cluster.ok("update", "--autolock=true")
    cluster.until(
        lambda: all(times_logged(cluster, n, "autolock-changed") for n in cluster.machines)
    )
    wait_ready(cluster)
    assert all(is_sealed(cluster, name) for name in cluster.machines)
    return cluster


def is_sealed(cluster, name: str) -> bool:
    """Whether the key of a manager's identity and that of its log are both encrypted on disk."""
    directory = cluster.machines[name].disk.root
    has_plain_identity = "BEGIN PRIVATE KEY" in (directory / "identity/node.pem").read_text()
    return not has_plain_identity and Keyring(directory / "raft.key").is_locked()


def unlock_key(cluster, *options: str) -> str:
    return cluster.ok("unlock-key", "-q", *options).out.strip()


def state_after_a_crash(cluster, name: str) -> str:
    crash(cluster, name)
    return info(cluster, name)["LocalNodeState"]


def test_a_manager_that_missed_a_new_unlock_key_is_unlocked_with_the_old_one(cluster):
    old = unlock_key(cluster)
    power_off(cluster, "n3")
    new = unlock_key(cluster, "--rotate")
    boot(cluster, "n3")
    assert "invalid key" in refusal(cluster, "unlock", stdin=new, on="n3")
    cluster.ok("unlock", stdin=old, on="n3")
    cluster.until(lambda: times_logged(cluster, "n3", "autolock-changed") == 2)
    assert state_after_a_crash(cluster, "n3") == "locked"
    cluster.ok("unlock", stdin=new, on="n3")
    wait_ready(cluster)


def test_locked_managers_recover_from_a_power_cut_and_need_no_key_without_autolock(cluster):
    key = unlock_key(cluster)
    power_off(cluster, *cluster.machines)
    boot(cluster, *cluster.machines)
    for name in cluster.machines:
        assert info(cluster, name)["LocalNodeState"] == "locked"
        cluster.ok("unlock", stdin=key, on=name)
    wait_ready(cluster)
    cluster.ok("update", "--autolock=false")
    cluster.until(lambda: times_logged(cluster, "n2", "autolock-changed") == 2)
    assert state_after_a_crash(cluster, "n2") == "active"
    wait_ready(cluster)


def test_a_locked_manager_leaves_only_by_force_and_removes_its_containers(cluster):
    create(cluster, "web", "--mode=global")
    assert state_after_a_crash(cluster, "n3") == "locked"
    assert messages.LEAVING_LOCKED in ask(cluster, "n3", "POST", "/swarm/leave").body
    cluster.ok(*LEAVE_BY_FORCE, on="n3")
    assert info(cluster, "n3")["LocalNodeState"] == "inactive"
    assert not containers(cluster, "web", "n3")
    cluster.ok("init", on="n3")


def test_with_autolock_a_managers_keys_are_encrypted_by_the_time_init_or_join_returns(make_cluster):
    cluster = make_cluster(managers=0, spare=2)
    result = cluster.ok("init", "--autolock")
    assert is_sealed(cluster, "n1")
    assert state_after_a_crash(cluster, "n1") == "locked"
    cluster.ok("unlock", stdin=re.search(r"SWMKEY-1-\S+", result.out + result.err)[0])
    wait_ready(cluster, "n1")
    join(cluster, "n2", "manager")
    assert is_sealed(cluster, "n2")


def test_a_demoted_manager_is_not_locked_until_it_is_promoted_again(cluster):
    cluster.ok("node", "demote", "n3")
    cluster.until(lambda: not info(cluster, "n3")["ControlAvailable"])
    assert state_after_a_crash(cluster, "n3") == "active"
    wait_ready(cluster)
    cluster.ok("node", "promote", "n3")
    cluster.until(lambda: is_sealed(cluster, "n3"))
