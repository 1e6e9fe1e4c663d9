"""``system backup`` and ``system restore``: their requests and files."""

import base64
from unittest import mock

import pytest
from swarmlet.security import backups

from tests.fakes import swarm

STATE = b"\0the whole state"
CHEAP = mock.patch.dict(backups._COST, n=2)


@pytest.fixture(autouse=True)
def _cheap():
    """Make key derivation fast; it is slow by design."""
    with CHEAP:
        yield


def sealed(passphrase: str = "correct horse", *, taken: str = "") -> bytes:
    with CHEAP:
        return backups.seal(STATE, passphrase, taken_at=taken)


@pytest.fixture
def passphrase_option(tmp_path):
    """The ``--passphrase-file`` option, with a file."""
    file = tmp_path / "words"
    file.write_text("correct horse\r\nnot this line\n")
    return "--passphrase-file", str(file)


@pytest.fixture
def file(api, tmp_path):
    """The path for a backup, with a daemon that can back up and restore."""
    api.on("GET /swarmlet/backup", {"State": base64.b64encode(STATE).decode()})
    node = swarm.node("mgr-1", leader=True)
    former = [{"Hostname": "wrk-9", "Role": "worker", "Labels": {"disk": "ssd"}}]
    api.on("POST /swarmlet/restore", {"NodeID": node["ID"], "Former": former})
    api.on(f"GET /nodes/{node['ID']}", node)
    spec = {"EncryptionConfig": {"AutoLockManagers": True}}
    api.on("GET /swarm", {"JoinTokens": {"Worker": "w", "Manager": "m"}, "Spec": spec})
    api.on("GET /swarm/unlockkey", {"UnlockKey": "SWMKEY-1-k"})
    return tmp_path / "all.swarm"


def test_backup_is_encrypted_and_readable_only_by_its_owner(cli, file, passphrase_option):
    """This also holds if it replaces a world-readable file."""
    file.write_text("older")
    file.chmod(0o644)
    assert cli("system", "backup", *passphrase_option, str(file)).status == 0
    assert file.stat().st_mode & 0o777 == 0o600
    assert STATE not in file.read_bytes()
    assert backups.open_state(file.read_bytes(), "correct horse") == STATE


def test_restore_sends_the_state_and_prints_the_join_command(cli, api, file, passphrase_option):
    file.write_bytes(sealed(taken="last night"))
    result = cli(
        "system", "restore", "--advertise-addr", "10.0.0.11", *passphrase_option, str(file)
    )
    assert result.out == "swarmlet join --token w 10.0.0.11:2377\n"
    assert "last night" in result.err
    assert "SWMKEY-1-k" in result.err
    assert "wrk-9  worker  disk=ssd" in result.err
    [sent] = api.sent("POST /swarmlet/restore")
    assert base64.b64decode(sent.body["State"]) == STATE
    assert (sent.body["AdvertiseAddr"], sent.body["Force"]) == ("10.0.0.11", False)


def test_restore_on_a_survivor_keeps_the_volumes_that_it_still_has(
    cli, api, file, passphrase_option
):
    node_id = swarm.node("mgr-1", leader=True)["ID"]
    done = {"NodeID": node_id, "Former": [], "Volumes": ["moved", "data"]}
    api.on("POST /swarmlet/restore", done)
    api.on("GET /swarmlet/volumes/moved", {"Locations": [{"Role": "left over"}]})
    api.on("GET /swarmlet/volumes/data", {"Locations": [{"Role": "local"}]})
    api.on("POST /swarmlet/volumes/data/move", {"ID": ""})
    file.write_bytes(sealed())
    result = cli("system", "restore", *passphrase_option, str(file))
    [sent] = api.sent("POST /swarmlet/volumes/data/move")
    assert sent.body == {"Node": node_id, "Source": node_id}
    assert "volume moved is no longer on this machine" in result.err
    assert not api.sent("POST /swarmlet/volumes/moved/move")


def test_backup_without_a_quorum_warns_that_it_may_be_old(cli, api, file, passphrase_option):
    api.headers["Swarmlet-Stale"] = "1 of 2 needed managers answer"
    result = cli("system", "backup", *passphrase_option, str(file))
    assert (result.status, file.exists()) == (0, True)
    assert "may be old: 1 of 2 needed managers answer" in result.err


def test_nothing_is_written_or_sent_without_a_passphrase(cli, api, file, tmp_path):
    (tmp_path / "empty").write_text("\n")
    for given in ((), ("--passphrase-file", str(tmp_path / "empty"))):
        for verb in ("backup", "restore"):
            file.write_bytes(old := sealed())
            assert cli("system", verb, *given, str(file)).status != 0
            assert file.read_bytes() == old
    assert {request.method for request in api.requests} == {"GET"}


def test_unwritable_target_fails_before_any_request(cli, api, tmp_path):
    for verb in ("backup", "support-bundle"):
        for target, why in ((tmp_path, "is a directory"), (tmp_path / "no" / "b", "no directory")):
            result = cli("system", verb, str(target))
            assert (result.status, why in result.err) == (2, True)
    assert not api.requests


@pytest.mark.parametrize(
    ("raw", "message"),
    [
        (b"an old letter", "not a backup of swarmlet"),
        (b'{"swarmlet-backup":2,"version":"9.1"}\n', "use swarmlet 9.1"),
        (sealed()[:-1], "damaged"),
        (sealed("another"), "passphrase"),
    ],
)
def test_invalid_backup_or_passphrase_restores_nothing(
    cli, api, file, passphrase_option, raw, message
):
    file.write_bytes(raw)
    result = cli("system", "restore", *passphrase_option, str(file))
    assert result.status in {7, 8}
    assert message in result.err
    assert not api.sent("POST /swarmlet/restore")


def test_forced_restore_needs_confirmation(cli, api, file, passphrase_option):
    file.write_bytes(sealed())
    refused = cli("system", "restore", "--force", *passphrase_option, str(file))
    assert (refused.status, api.requests) == (7, [])
    assert cli("system", "restore", "--force", "--yes", *passphrase_option, str(file)).status == 0
    assert api.sent("POST /swarmlet/restore")[0].body["Force"] is True


def test_missing_backup_file_gets_no_advice_about_syntax(cli, tmp_path):
    result = cli("system", "restore", str(tmp_path / "none.swarm"))
    assert result.err.splitlines() == [
        f"error: cannot read {tmp_path}/none.swarm",
        "  why:  No such file or directory",
        "  code: usage   exit status 2",
    ]


def test_a_byte_order_mark_is_no_part_of_a_passphrase_except_in_older_backups(cli, file, tmp_path):
    (tmp_path / "words").write_text("\ufeffcorrect horse\r\n")
    option = "--passphrase-file", str(tmp_path / "words")
    cli("system", "backup", *option, str(file))
    assert backups.open_state(file.read_bytes(), "correct horse") == STATE
    file.write_bytes(sealed("\ufeffcorrect horse"))
    assert cli("system", "restore", *option, str(file)).status == 0
