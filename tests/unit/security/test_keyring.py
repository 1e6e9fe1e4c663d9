"""The keyring of a manager, sealed with an unlock key or not."""

import re
import stat
from pathlib import Path

import pytest
from swarmlet.errors import Damaged, InvalidInput
from swarmlet.model.specs import ClusterSpec, EncryptionConfig
from swarmlet.security.keyring import EncryptionKeys, Keyring, WrongUnlockKey, unlock_key_for

LOCKING = ClusterSpec(encryption_config=EncryptionConfig(auto_lock_managers=True))


@pytest.fixture
def path(tmp_path):
    return tmp_path / "raft.key"


def changed(path: Path, unlock_key: str) -> Keyring:
    """A keyring whose rotation to this unlock key is finished."""
    keyring = Keyring(path)
    keyring.open()
    keyring.rotate(unlock_key)
    keyring.finish_rotation()
    return keyring


def test_unlock_keys_look_like_swarmkits():
    first, second = unlock_key_for(LOCKING), unlock_key_for(LOCKING)
    assert re.fullmatch(r"SWMKEY-1-[0-9A-Za-z+/]{43}", first)
    assert first != second
    assert unlock_key_for(LOCKING, first) == first
    assert unlock_key_for(LOCKING, first, rotate=True) not in {"", first}
    assert unlock_key_for(ClusterSpec(), first) == ""


def test_keyring_is_created_once_and_is_readable_only_by_its_owner(path):
    """A second start reads the same keys, and tightens loose permissions."""
    keys = Keyring(path).keys
    path.chmod(0o644)
    assert Keyring(path).keys == keys
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_a_sealed_keyring_opens_with_its_unlock_key_only(path):
    """The file does not contain the keys in plaintext."""
    right, wrong = unlock_key_for(LOCKING), unlock_key_for(LOCKING)
    keys = changed(path, right).keys
    assert keys.raft not in path.read_bytes()
    assert keys.identity.encode() not in path.read_bytes()
    again = Keyring(path)
    assert again.is_locked()
    with pytest.raises(WrongUnlockKey):
        again.unlock(wrong)
    assert again.is_locked()
    again.unlock(f" {right}\n")
    assert (again.keys, again.unlock_key, again.is_locked()) == (keys, right, False)


@pytest.mark.parametrize(
    "text", ["", "SWMKEY-1-", "x", "SWMKEY-1-" + "A" * 42, "A" * 43, "SWMKEY-1-ä"]
)
def test_malformed_unlock_key_has_its_own_error(path, text):
    changed(path, unlock_key_for(LOCKING))
    with pytest.raises(InvalidInput, match="invalid key string"):
        Keyring(path).unlock(text)


def test_rotation_generates_new_keys_and_keeps_the_former_until_it_is_finished(path):
    """Keys that were stored in plaintext must open nothing afterwards."""
    keyring = Keyring(path)
    open_keys = keyring.keys
    keyring.rotate(unlock_key_for(LOCKING))
    assert keyring.previous_keys == open_keys
    assert keyring.passwords() == (keyring.keys.identity, "")
    assert keyring.keys.raft != open_keys.raft
    keyring.finish_rotation()
    assert keyring.passwords() == (keyring.keys.identity,)
    keyring.rotate("")
    assert Keyring(path).keys.identity == ""


def test_bare_key_file_of_earlier_versions_is_still_read(path):
    path.write_bytes(bytes(range(32)))
    assert Keyring(path).keys == EncryptionKeys(bytes(range(32)))
    assert not Keyring(path).is_locked()


@pytest.mark.parametrize("raw", [b"short", b"SWARMKEY\x01\x00rubbish"])
def test_a_damaged_keyring_is_not_replaced(path, raw):
    """New keys would make the log unreadable for good."""
    path.write_bytes(raw)
    with pytest.raises(Damaged, match=r"raft\.key"):
        Keyring(path).open()
    assert path.read_bytes() == raw
