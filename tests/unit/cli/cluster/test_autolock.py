"""``unlock``, ``unlock-key``, and the ``--autolock`` option."""

import pytest
from swarmlet.api.core.messages import LOCKED

from tests.fakes import swarm
from tests.fakes.api_server import FakeApi

KEY = "SWMKEY-1-" + "k" * 43


@pytest.fixture(autouse=True)
def locking(api):
    """A cluster with autolock on."""
    spec = {"Name": "default", "EncryptionConfig": {"AutoLockManagers": True}}
    api.on(
        "GET /swarm",
        {"Version": {"Index": 9}, "Spec": spec, "JoinTokens": {"Worker": "w", "Manager": "m"}},
    )
    api.on("GET /swarm/unlockkey", {"UnlockKey": KEY})
    api.on("POST /swarm/update", None)
    api.on("POST /swarm/unlock", None)


def be_locked(api: FakeApi) -> None:
    here = swarm.info("mgr-1", manager=False)
    api.on("GET /info", here | {"Swarm": {"LocalNodeState": "locked", "Error": LOCKED}})
    api.headers["Swarmlet-Error"] = LOCKED


def test_unlock_does_not_warn_that_the_manager_is_locked(cli, api):
    be_locked(api)
    assert cli("unlock", stdin=KEY) == (0, "", "This manager is unlocked.\n")


def test_info_on_a_locked_manager_advises_swarmlet_unlock(cli, api):
    be_locked(api)
    result = cli("info")
    assert 'use "swarmlet unlock"' in result.out
    assert 'use "swarmlet unlock"' in result.err


def test_unlock_key_prints_only_the_key_to_stdout(cli, api):
    result = cli("unlock-key")
    assert result.out == f"{KEY}\n"
    assert "password manager" in result.err
    assert cli("swarm", "unlock-key", "-q") == (0, f"{KEY}\n", "")
    assert not api.sent("POST /swarm/update")


def test_key_rotation_warns_that_stopped_managers_need_the_old_key(cli, api):
    result = cli("unlock-key", "--rotate")
    assert "needs the old key" in result.err
    [sent] = api.sent("POST /swarm/update")
    assert sent.query == {"version": "9", "rotateManagerUnlockKey": "true"}


def test_unlock_key_fails_without_autolock(cli, api):
    api.on("GET /swarm", {"Version": {"Index": 9}, "Spec": {}})
    result = cli("unlock-key", "--rotate")
    assert result.status == 1
    assert "swarmlet update --autolock=true" in result.err
    assert not api.sent("POST /swarm/update")


@pytest.mark.parametrize(
    ("given", "on"),
    [
        (["--autolock"], True),
        (["--autolock=true"], True),
        (["--autolock", "true"], True),
        (["--autolock", "--task-history-limit", "2"], True),
        (["--autolock=false"], False),
        (["--autolock", "false"], False),
        (["--no-autolock"], False),
    ],
)
def test_update_turns_autolock_on_and_off(cli, api, given, on):
    """The option works as a switch, and with true or false as in Docker."""
    result = cli("update", *given)
    assert (result.status, result.out) == (0, f"{KEY}\n" if on else "")
    [sent] = api.sent("POST /swarm/update")
    assert sent.body["EncryptionConfig"]["AutoLockManagers"] is on


def test_updating_another_setting_keeps_autolock(cli, api):
    assert cli("update", "--task-history-limit", "2").status == 0
    [sent] = api.sent("POST /swarm/update")
    assert sent.body["EncryptionConfig"] == {"AutoLockManagers": True}


def test_init_with_autolock_shows_the_key_beside_the_join_command(cli, api):
    node = swarm.node("mgr-1", leader=True)
    api.on("POST /swarm/init", node["ID"])
    api.on(f"GET /nodes/{node['ID']}", node)
    result = cli("init", "--autolock")
    assert api.sent("POST /swarm/init")[0].body["AutoLockManagers"] is True
    assert result.out == "swarmlet join --token w 10.0.0.11:2377\n"
    assert KEY in result.err


def test_unlock_reads_the_key_from_a_pipe(cli, api):
    be_locked(api)
    assert cli("unlock", stdin=f"{KEY}\n").status == 0
    assert api.sent("POST /swarm/unlock")[0].body == {"UnlockKey": KEY}


def test_unlock_does_not_ask_for_the_key_if_the_manager_is_not_locked(cli, api):
    api.refuse("POST /swarm/unlock", 409, "swarm is not locked", code="not-locked")
    result = cli("unlock", stdin=KEY)
    assert result.status == 1
    assert "swarm is not locked" in result.err
    assert api.sent("POST /swarm/unlock")[0].body == {"UnlockKey": ""}


def test_the_locked_error_advises_using_your_own_copy_of_the_unlock_key(cli, api):
    api.on("GET /nodes", lambda _: (503, {"message": LOCKED, "code": "locked"}))
    assert "with your copy of the key" in cli("node", "ls").err
