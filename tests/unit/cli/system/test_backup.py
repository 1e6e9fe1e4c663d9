"""``system backup`` and ``system restore`` refuse wrong files before any request."""

from unittest import mock

import pytest
from swarmlet.security import backups

STATE = b"\0the whole state"
CHEAP = mock.patch.dict(backups._COST, n=2)


@pytest.fixture(autouse=True)
def _cheap():
    """Make key derivation fast; it is slow by design."""
    with CHEAP:
        yield


def sealed(passphrase: str = "correct horse") -> bytes:
    with CHEAP:
        return backups.seal(STATE, passphrase, taken_at="")


@pytest.fixture
def passphrase_option(tmp_path):
    """The ``--passphrase-file`` option, with a file."""
    file = tmp_path / "words"
    file.write_text("correct horse\r\nnot this line\n")
    return "--passphrase-file", str(file)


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
    cli, api, tmp_path, passphrase_option, raw, message
):
    file = tmp_path / "all.swarm"
    file.write_bytes(raw)
    result = cli("system", "restore", *passphrase_option, str(file))
    assert result.status in {7, 8}
    assert message in result.err
    assert not api.sent("POST /swarmlet/restore")


def test_missing_backup_file_gets_no_advice_about_syntax(cli, tmp_path):
    result = cli("system", "restore", str(tmp_path / "none.swarm"))
    assert result.err.splitlines() == [
        f"error: cannot read {tmp_path}/none.swarm",
        "  why:  No such file or directory",
        "  code: usage   exit status 2",
    ]
