"""system backup and system restore: what is asked, written and sent."""

import base64
from typing import Any
from unittest import mock

import pytest
from swarmlet.security import backups

from tests.fakes import swarm

Json = Any
STATE = b"\0the whole state"
CHEAP = mock.patch.dict(backups._COST, n=2)


@pytest.fixture(autouse=True)
def _cheap():
    """Guesses are dear by design."""
    with CHEAP:
        yield


def sealed(passphrase: str = "correct horse", *, taken: str = "") -> bytes:
    with CHEAP:
        return backups.seal(STATE, passphrase, taken_at=taken)


@pytest.fixture
def words(tmp_path):
    """The option that names a passphrase."""
    file = tmp_path / "words"
    file.write_text("correct horse\r\nnot this line\n")
    return "--passphrase-file", str(file)


@pytest.fixture
def file(api, tmp_path):
    """Where the backup goes; the daemon has a state, and takes one."""
    api.on("GET /swarmlet/backup", {"State": base64.b64encode(STATE).decode()})
    node = swarm.node("mgr-1", leader=True)
    former = [{"Hostname": "wrk-9", "Role": "worker", "Labels": {"disk": "ssd"}}]
    api.on("POST /swarmlet/restore", {"NodeID": node["ID"], "Former": former})
    api.on(f"GET /nodes/{node['ID']}", node)
    spec = {"EncryptionConfig": {"AutoLockManagers": True}}
    api.on("GET /swarm", {"JoinTokens": {"Worker": "w", "Manager": "m"}, "Spec": spec})
    api.on("GET /swarm/unlockkey", {"UnlockKey": "SWMKEY-1-k"})
    return tmp_path / "all.swarm"


def test_a_backup_is_sealed_and_its_owners_alone(cli, file, words):
    """Also where another file was that everybody could read."""
    file.write_text("older")
    file.chmod(0o644)
    assert cli("system", "backup", *words, str(file)).status == 0
    assert file.stat().st_mode & 0o777 == 0o600
    assert STATE not in file.read_bytes()
    assert backups.open_state(file.read_bytes(), "correct horse") == STATE


def test_it_comes_back_with_the_command_that_joins_it(cli, api, file, words):
    file.write_bytes(sealed(taken="last night"))
    result = cli("system", "restore", "--advertise-addr", "10.0.0.11", *words, str(file))
    assert result.out == "swarmlet join --token w 10.0.0.11:2377\n"
    assert "last night" in result.err
    assert "SWMKEY-1-k" in result.err
    assert "wrk-9  worker  disk=ssd" in result.err
    [sent] = api.sent("POST /swarmlet/restore")
    assert base64.b64decode(sent.body["State"]) == STATE
    assert (sent.body["AdvertiseAddr"], sent.body["Force"]) == ("10.0.0.11", False)


def test_without_a_quorum_it_says_that_something_may_be_missing(cli, api, file, words):
    api.headers["Swarmlet-Stale"] = "1 of 2 needed managers answer"
    result = cli("system", "backup", *words, str(file))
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


def test_what_cannot_be_written_is_said_before_anything_is_asked(cli, api, tmp_path):
    for verb in ("backup", "support-bundle"):
        for target, why in ((tmp_path, "is a directory"), (tmp_path / "no" / "b", "no directory")):
            result = cli("system", verb, str(target))
            assert (result.status, why in result.err) == (2, True)
    assert not api.requests


@pytest.mark.parametrize(
    ("raw", "told"),
    [
        (b"an old letter", "not a backup of swarmlet"),
        (b'{"swarmlet-backup":2,"version":"9.1"}\n', "use swarmlet 9.1"),
        (sealed()[:-1], "damaged"),
        (sealed("another"), "passphrase"),
    ],
)
def test_what_cannot_be_restored_changes_nothing(cli, api, file, words, raw, told):
    file.write_bytes(raw)
    result = cli("system", "restore", *words, str(file))
    assert result.status in {7, 8}
    assert told in result.err
    assert not api.sent("POST /swarmlet/restore")


def test_a_second_cluster_wants_a_word(cli, api, file, words):
    file.write_bytes(sealed())
    refused = cli("system", "restore", "--force", *words, str(file))
    assert (refused.status, api.requests) == (7, [])
    assert cli("system", "restore", "--force", "--yes", *words, str(file)).status == 0
    assert api.sent("POST /swarmlet/restore")[0].body["Force"] is True


def test_a_file_that_is_not_there_is_no_matter_of_help(cli, tmp_path):
    found = cli("system", "restore", str(tmp_path / "none.swarm"))
    assert found.err.splitlines() == [
        f"error: cannot read {tmp_path}/none.swarm",
        "  why:  No such file or directory",
        "  code: usage   exit status 2",
    ]
