"""Backup files: decryption with the passphrase, and errors for unreadable files."""

from unittest import mock

import pytest
from swarmlet.errors import InvalidInput
from swarmlet.security import backups

STATE = b"the key of the CA" * 100
CHEAP = mock.patch.dict(backups._COST, n=2)
with CHEAP:
    SEALED = backups.seal(STATE, "correct horse", taken_at="2026-12-18T16:00:00+00:00")


@pytest.fixture(autouse=True)
def _cheap():
    """Lower the cost of scrypt, which is slow by design."""
    with CHEAP:
        yield


def test_backup_opens_only_with_its_passphrase():
    assert backups.open_state(SEALED, "correct horse") == STATE
    assert b"key of the CA" not in SEALED
    with pytest.raises(backups.WrongPassphrase):
        backups.open_state(SEALED, "wrong horse")


def test_backup_header_is_readable_without_the_passphrase():
    header = backups.read_header(SEALED)
    assert header.taken == "2026-12-18T16:00:00+00:00"
    assert SEALED.startswith(b'{"swarmlet-backup":1,')


@pytest.mark.parametrize(
    ("before", "after"),
    [(b"2026-12-18", b"2027-12-18"), (SEALED[-1:], b""), (b'"salt":"', b'"salt":"A')],
    ids=["date", "cut short", "salt"],
)
def test_damaged_backup_does_not_open(before, after):
    """The header is authenticated too, so an old backup cannot be given a newer date."""
    head, _, tail = SEALED.rpartition(before)
    with pytest.raises(backups.WrongPassphrase, match="damaged"):
        backups.open_state(head + after + tail, "correct horse")


@pytest.mark.parametrize(
    "raw",
    [b"", b"\0\x01\xff", b"{}\n", b"[1]\nx", SEALED[:40], b"\n" + SEALED],
    ids=["empty", "binary", "object", "list", "cut short", "empty line first"],
)
def test_file_that_is_no_backup_is_refused_as_such(raw):
    with pytest.raises(InvalidInput, match="not a backup"):
        backups.open_state(raw, "correct horse")


def test_backup_of_a_newer_format_names_the_version_that_wrote_it():
    newer = b'{"swarmlet-backup":2,"version":"9.1","kdf":"new"}\nsealed'
    with pytest.raises(
        InvalidInput, match="format 2, but this version reads only up to format 1"
    ) as caught:
        backups.open_state(newer, "correct horse")
    assert "swarmlet 9.1" in caught.value.advice
