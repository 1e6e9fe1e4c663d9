"""A node's identity on disk: its key, its certificate, and the cluster's CA.

Key and certificate are one file, replaced atomically, so that they always match. A manager's key is
sealed there while its cluster has autolock on (:mod:`swarmlet.security.keyring`).
"""

import ssl
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from swarmlet.errors import RESTORE_FILE, Damaged, InvalidInput
from swarmlet.model.specs import Role
from swarmlet.runtime import durable
from swarmlet.security import ca


class Identity(msgspec.Struct, frozen=True):
    """A node's identifier, role and cluster, with its key, certificate and CA as PEM."""

    node_id: str
    role: Role
    cluster_id: str
    key: str
    cert: str
    ca: str


class IdentityFiles:
    """The files of an identity: ``node.pem`` (key and certificate) and ``ca.pem``, mode 0600."""

    def __init__(
        self, directory: Path, passwords: Callable[[], tuple[str, ...]] = lambda: ("",)
    ) -> None:
        """``passwords`` returns the possible passwords of a manager's key; the first is current."""
        self.directory = directory
        self.passwords = passwords
        self.node = directory / "node.pem"
        self.ca = directory / "ca.pem"

    def load(self, *, locked: bool = False) -> Identity | None:
        """Read the identity; None when there is none. Raises Damaged.

        With ``locked``, the private key is not read.
        """
        if not self.node.exists():
            return None
        with identity_errors(self.node):
            key, mark, rest = self.node.read_text().partition("-----BEGIN CERTIFICATE-----")
            cert = mark + rest
            key = "" if locked else _decrypt_key(key, self.passwords())
            subject = ca.subject_of_pem(cert)
            if not locked:
                self._check_key()
        with identity_errors(self.ca):
            authority = self.ca.read_text()
            ca.validity(authority)
        return Identity(subject.node_id, subject.role, subject.cluster_id, key, cert, authority)

    def _check_key(self) -> None:
        """Raise ValueError if the private key is damaged, or belongs to another certificate."""
        try:
            self.load_into(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
        except ssl.SSLError as exc:
            if exc.reason == "KEY_VALUES_MISMATCH":
                raise ValueError("its key is not that of its certificate") from exc
            raise ValueError(f"its key or certificate is damaged: {exc}") from exc

    def load_into(self, context: ssl.SSLContext) -> None:
        """Load the key and the certificate into a TLS context. Raises SSLError."""
        # While the unlock key changes, the file may still be sealed with the previous password.
        *others, last = self.passwords()
        for password in others:
            with suppress(ssl.SSLError):
                context.load_cert_chain(self.node, password=password)
                return
        context.load_cert_chain(self.node, password=last)

    @property
    def password(self) -> str:
        """The current password of the private key; "" if the key is not encrypted."""
        return self.passwords()[0]

    def save(self, identity: Identity) -> None:
        """Write the CA file, then the key and certificate as one file. Raises DiskFailed."""
        durable.make_directory(self.directory)
        durable.save_file(self.ca, identity.ca.encode())
        key = identity.key
        if self.password and identity.role is Role.MANAGER:
            key = ca.key_as_pem(load_pem_private_key(key.encode(), None), self.password).decode()
        durable.save_file(self.node, (key + identity.cert).encode())


def _decrypt_key(pem: str, passwords: Sequence[str]) -> str:
    """Decrypt a private key if it is encrypted. Raises ValueError if no password opens it."""
    if "ENCRYPTED" not in pem:
        return pem
    for password in filter(None, passwords):
        with suppress(ValueError):
            return ca.key_as_pem(load_pem_private_key(pem.encode(), password.encode())).decode()
    raise ValueError("its key is encrypted, and this manager's keyring does not open it")


@contextmanager
def identity_errors(path: Path) -> Iterator[None]:
    """Convert the errors of reading a file with a node's identity or its managers' addresses.

    Raises DiskFailed if the disk fails, else Damaged. Unlike the log, an old copy may be restored.
    """
    try:
        with durable.read_errors(path):
            yield
    except (OSError, ValueError, msgspec.DecodeError, InvalidInput) as exc:
        raise Damaged(f"{path} cannot be read: {exc}", advice=RESTORE_FILE) from exc
