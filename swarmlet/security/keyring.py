"""The keyring: one file with the keys of a manager's other files. Autolock encrypts it.

The unlock key (``SWMKEY-1-…``) opens the keyring; the keyring opens Raft's files and the node's
private key. So turning autolock on or off, or rotating its key, replaces one file: after a crash
either the old or the new unlock key opens everything. Each change generates new keys for the other
files, because the former keys may have been stored in plaintext. Those are kept while needed.
"""

import base64
import os
from pathlib import Path
from typing import Final

import msgspec

from swarmlet.errors import RESTORE_FILE, Damaged, InvalidInput, NotAllowed
from swarmlet.model.specs import ClusterSpec
from swarmlet.runtime import durable
from swarmlet.security import sealed

#: The prefix of unlock keys, as in swarmkit.
PREFIX: Final = "SWMKEY-1-"

_OPEN: Final = b"SWARMKEY\x01\x00"
_SEALED: Final = b"SWARMKEY\x01\x01"


class WrongUnlockKey(NotAllowed):
    """The unlock key does not open this manager's keyring. The message is Docker's."""

    code, http_status = "unlock-key-wrong", 401

    def __init__(self) -> None:
        super().__init__(
            "swarm could not be unlocked: invalid key provided",
            advice="swarmlet unlock-key shows the key on a manager that is not locked; a manager "
            "that was off while the key was rotated still needs the old key",
        )


def unlock_key_for(spec: ClusterSpec, present: str = "", *, rotate: bool = False) -> str:
    """The unlock key that a cluster's spec requires: the current one, a new one, or none ("")."""
    if spec.encryption_config is None or not spec.encryption_config.auto_lock_managers:
        return ""
    return present if present and not rotate else _format_key(os.urandom(sealed.KEY_BYTES))


def _format_key(key: bytes) -> str:
    return PREFIX + base64.b64encode(key).decode().rstrip("=")


def _parse(unlock_key: str) -> bytes:
    """The bytes of an unlock key. Raises InvalidInput."""
    text = unlock_key.strip()
    try:
        key = base64.b64decode(text.removeprefix(PREFIX) + "=", validate=True)
    except ValueError:
        key = b""
    if not text.startswith(PREFIX) or len(key) != sealed.KEY_BYTES:
        raise InvalidInput(
            "invalid key string: an unlock key has the form SWMKEY-1-<43 characters>",
            advice="copy the whole key that swarmlet unlock-key shows on a manager that is not "
            "locked",
        )
    return key


class EncryptionKeys(msgspec.Struct, frozen=True, array_like=True):
    """The key of Raft's files, and the password of the node's private key ("" for none)."""

    raft: bytes
    identity: str = ""


class _KeyringContents(msgspec.Struct, frozen=True, array_like=True):
    keys: EncryptionKeys
    former: EncryptionKeys | None = None


class Keyring:
    """A manager's keyring file, and its keys once it is opened. Its methods block on the disk."""

    def __init__(self, path: Path) -> None:
        self.path = path
        #: The key that encrypts the file; "" while the file is plaintext.
        self.unlock_key = ""
        self._keys: _KeyringContents | None = None

    def is_locked(self) -> bool:
        """Whether only an unlock key opens the file. Raises Damaged."""
        return self._keys is None and self._read().startswith(_SEALED)

    def unlock(self, unlock_key: str) -> None:
        """Open a sealed file. Raises InvalidInput, WrongUnlockKey, or Damaged."""
        key, raw = _parse(unlock_key), self._read()
        try:
            plaintext = sealed.open_blob(key, raw.removeprefix(_SEALED), context=_SEALED)
        except Damaged:
            raise WrongUnlockKey from None
        self._keys, self.unlock_key = self._decode(plaintext), _format_key(key)

    def open(self) -> None:
        """Read an unencrypted keyring, or create one. Raises Damaged or DiskFailed."""
        if self._keys is not None:
            return
        raw = self._read()
        if not raw:  # durable before anything is sealed with them
            self._save(_KeyringContents(EncryptionKeys(os.urandom(sealed.KEY_BYTES))), "")
        elif len(raw) == sealed.KEY_BYTES:  # of versions before autolock
            self._keys = _KeyringContents(EncryptionKeys(raw))
        else:
            self._keys = self._decode(raw.removeprefix(_OPEN))

    @property
    def keys(self) -> EncryptionKeys:
        """The current keys, created on first use. Raises Damaged or DiskFailed."""
        self.open()
        assert self._keys is not None
        return self._keys.keys

    @property
    def previous_keys(self) -> EncryptionKeys | None:
        """The former keys, which some files may still use during a rotation; else None."""
        return self._keys.former if self._keys else None

    def passwords(self) -> tuple[str, ...]:
        """The possible passwords of the node's private key, the current one first."""
        keys = self._keys
        return tuple(k.identity for k in (keys.keys, keys.former) if k) if keys else ("",)

    def rotate(self, unlock_key: str) -> None:
        """Encrypt the keyring with an unlock key ("" for none), and generate new file keys.

        The caller must then reseal the other files and call :meth:`finish_rotation`.
        """
        assert self.previous_keys is None, "one change at a time"
        password = os.urandom(sealed.KEY_BYTES).hex() if unlock_key else ""
        fresh = EncryptionKeys(os.urandom(sealed.KEY_BYTES), password)
        self._save(_KeyringContents(fresh, self.keys), unlock_key)

    def finish_rotation(self) -> None:
        """Delete the former keys, once no file needs them."""
        self._save(_KeyringContents(self.keys), self.unlock_key)

    def remove(self) -> None:
        """Delete the keyring file and the keys in memory."""
        self.path.unlink(missing_ok=True)
        self._keys, self.unlock_key = None, ""

    def _read(self) -> bytes:
        try:
            with durable.read_errors(self.path):
                raw = self.path.read_bytes()
        except FileNotFoundError:
            return b""
        if self.path.stat().st_mode & 0o077:
            self.path.chmod(durable.OWNER_ONLY)
        if len(raw) != sealed.KEY_BYTES and not raw.startswith((_OPEN, _SEALED)):
            raise self._damaged_error()
        return raw

    def _decode(self, plain: bytes) -> _KeyringContents:
        try:
            return msgspec.msgpack.decode(plain, type=_KeyringContents)
        except (ValueError, msgspec.DecodeError) as exc:
            raise self._damaged_error() from exc

    def _damaged_error(self) -> Damaged:
        return Damaged(
            f"{self.path} does not contain the key of a manager",
            advice=RESTORE_FILE,
        )

    def _save(self, keys: _KeyringContents, unlock_key: str) -> None:
        plaintext = msgspec.msgpack.encode(keys)
        if unlock_key:
            raw = _SEALED + sealed.seal_blob(_parse(unlock_key), plaintext, context=_SEALED)
        else:
            raw = _OPEN + plaintext
        durable.save_file(self.path, raw)
        self._keys, self.unlock_key = keys, unlock_key
