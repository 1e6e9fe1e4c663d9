"""``unlock``, ``unlock-key``, and the ``--autolock`` option."""

import pytest

from tests.commands.outages import restart_daemon


def key_of(cluster):
    return cluster.get("/swarm/unlockkey")["UnlockKey"]


def has_autolock(cluster):
    return cluster.get("/swarm")["Spec"]["EncryptionConfig"]["AutoLockManagers"]


@pytest.fixture
def key(cluster):
    """The key of a cluster with autolock on."""
    cluster.ok("update", "--autolock")
    cluster.sleep(1)  # the manager seals its files
    return key_of(cluster)


@pytest.mark.parametrize("ending", ["", "\n"])
def test_unlock_reads_the_key_from_a_pipe_and_does_not_warn_of_the_lock(cli, cluster, key, ending):
    restart_daemon(cluster)
    assert cli("unlock", stdin=key + ending) == (0, "", "This manager is unlocked.\n")
    assert cluster.sent("POST /swarm/unlock")[0].body == {"UnlockKey": key}
    assert cluster.machines["n1"].manager


def test_a_locked_manager_advises_to_unlock_it_with_your_own_copy_of_the_key(cli, cluster, key):
    restart_daemon(cluster)
    result = cli("info")
    assert 'use "swarmlet unlock"' in result.out
    assert "use 'swarmlet unlock'" in result.err
    assert "with your copy of the key" in cli("node", "ls").err


def test_unlock_key_prints_only_the_key_to_stdout(cli, cluster, key):
    before = cluster.get("/swarm")
    result = cli("unlock-key")
    assert result.out == f"{key}\n"
    assert "password manager" in result.err
    assert cli("swarm", "unlock-key", "-q") == (0, f"{key}\n", "")
    assert cluster.get("/swarm") == before


def test_key_rotation_warns_that_stopped_managers_need_the_old_key(cli, cluster, key):
    tokens = cluster.get("/swarm")["JoinTokens"]
    result = cli("unlock-key", "--rotate")
    assert "needs the old key" in result.err
    assert result.out.strip() == key_of(cluster) != key
    assert cluster.get("/swarm")["JoinTokens"] == tokens


def test_unlock_key_fails_without_autolock(cli, cluster):
    result = cli("unlock-key", "--rotate")
    assert result.status == 1
    assert "swarmlet update --autolock=true" in result.err
    assert not cluster.sent("POST /swarm/update")


def test_update_turns_autolock_on_and_off(cluster):
    """The option works as a switch, and with true or false as in Docker."""
    for given, is_on in [
        ("--autolock", True),
        ("--autolock=false", False),
        ("--autolock=true", True),
        ("--autolock false", False),
        ("--autolock true", True),
        ("--no-autolock", False),
        ("--autolock --task-history-limit 2", True),
    ]:
        result = cluster.ok("update", *given.split())
        assert result.out == (f"{key_of(cluster)}\n" if is_on else ""), given
        assert has_autolock(cluster) is is_on, given


def test_updating_another_setting_keeps_autolock(cluster, key):
    cluster.ok("update", "--task-history-limit", "2")
    assert (has_autolock(cluster), key_of(cluster)) == (True, key)


def test_init_with_autolock_shows_the_key_beside_the_join_command(make_cluster):
    cluster = make_cluster(managers=0, spare=1)
    result = cluster.ok("init", "--autolock")
    token = cluster.get("/swarm")["JoinTokens"]["Worker"]
    assert has_autolock(cluster)
    assert result.out == f"swarmlet join --token {token} 192.0.2.11:2377\n"
    assert key_of(cluster) in result.err


def test_unlock_does_not_ask_for_the_key_if_the_manager_is_not_locked(cli, cluster, key):
    result = cli("unlock", stdin=key)
    assert result.status == 1
    assert "swarm is not locked" in result.err
    assert cluster.sent("POST /swarm/unlock")[0].body == {"UnlockKey": ""}
