"""The trial of a CA before it counts: nodes must be able to talk with certificates from it.

What OpenSSL asks of a CA is more than anybody would write down again: names that it may certify,
uses, strength of its key. So two nodes of its cluster shake hands in memory.
"""

import ssl
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from swarmlet.clock import Instant, Nanos
from swarmlet.model.objects import RootCa
from swarmlet.model.specs import Role
from swarmlet.security import ca
from swarmlet.security.identity import IdentityFiles
from swarmlet.security.tls import AlpnProtocol, client_context, server_context

#: Turns of each end until both have said and read all of a handshake.
_TURNS: Final = 3


def handshake_problem(root: RootCa, present: RootCa | None, now: Instant) -> str:
    """Why nodes would refuse each other under this CA, in OpenSSL's words; "" when they talk.

    ``present`` is the CA that it is to replace, if any.
    """
    with tempfile.TemporaryDirectory() as directory:
        for step, (trusted, issuer) in enumerate(_steps(root, present, now)):
            manager, worker = (
                _write_identity(Path(directory, f"{step}-{role}"), role, trusted, issuer, now)
                for role in (Role.MANAGER, Role.WORKER)
            )
            try:
                _try_handshake(worker, manager, ca.MANAGER_NAME)
                _try_handshake(manager, worker, ca.WORKER_NAME)
            except ssl.SSLCertVerificationError as exc:
                return exc.verify_message
            except ssl.SSLError as exc:
                return (exc.reason or str(exc)).replace("_", " ").lower()
    return ""


def _steps(root: RootCa, present: RootCa | None, now: Instant) -> Iterator[tuple[RootCa, RootCa]]:
    """Whom nodes trust, and who has certified them: while it comes, stays, and is replaced."""
    if present is not None:
        next_root = _cross_sign(present, root, now)
        yield present, next_root
        yield root, next_root
    yield root, root
    yield root, _cross_sign(root, ca.create_root(now), now)


def _cross_sign(old: RootCa, new: RootCa, now: Instant) -> RootCa:
    return replace(new, cross=ca.cross_certify(old, new, now))


def _write_identity(
    folder: Path, role: Role, trusted: RootCa, issuer: RootCa, now: Instant
) -> IdentityFiles:
    """A node's files. They are not worth the fsync of a real one's.

    The certificate is over when it is made, so that nobody could use it: nodes check that later.
    """
    key, subject = ca.new_key(), ca.CertificateSubject("trial", role, "trial")
    cert = ca.issue(issuer, ca.signing_request(key), subject, now=now, lifetime=Nanos(0))
    files = IdentityFiles(folder)
    folder.mkdir()
    files.node.write_text(key.decode() + cert)
    files.ca.write_text(trusted.cert)
    return files


def _try_handshake(caller: IdentityFiles, server: IdentityFiles, name: str) -> None:
    handshake_in_memory(client_context(caller, AlpnProtocol.PROBE), server_context(server), name)


def handshake_in_memory(caller: ssl.SSLContext, server: ssl.SSLContext, name: str) -> None:
    """A whole handshake in memory, both certificates checked. Raises SSLError."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = (
        caller.wrap_bio(to_client, to_server, server_hostname=name),
        server.wrap_bio(to_server, to_client, server_side=True),
    )
    for _ in range(_TURNS):
        for end in ends:
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
