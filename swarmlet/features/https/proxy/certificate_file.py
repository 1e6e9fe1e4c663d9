"""Keeps the certificates of this node's proxy on disk, for a boot without managers."""

import os
import re
import ssl
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.features.https.proxy.core.messages import ProxyCertificates
from swarmlet.features.https.proxy.core.plan import is_host_name
from swarmlet.runtime import fallback, log
from swarmlet.runtime.system_calls import memfd_create

#: The version of the file format, stored in the first byte.
VERSION: Final = 1


class CertificateFile:
    """The file with the last certificates that this node received. All methods block.

    ``usable`` are those that OpenSSL loads: a single other one would keep HAProxy from starting.
    ``refused`` has the reason for each other one, by its host name.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self.usable = ProxyCertificates()
        self._saved: ProxyCertificates | None = self.usable
        self.refused: dict[str, str] = {}

    def load(self) -> None:
        """Read the file. One that is missing or damaged has no certificates."""
        try:
            path = fallback.locate(self._path)
            raw = path.read_bytes()
            if raw[:1] == bytes([VERSION]):
                self.usable = msgspec.msgpack.decode(raw[1:], type=ProxyCertificates)
                self._saved = self.usable if path == self._path else None
        except FileNotFoundError:
            pass
        except (OSError, msgspec.MsgspecError, ValueError) as exc:
            log.warning("proxy-certificates-damaged", reason=str(exc))

    def save(self, certificates: ProxyCertificates) -> None:
        """Check and store new certificates. Raises DiskFailed; they are usable all the same."""
        known = set(self.usable.pems.values())
        pems = dict[str, bytes]()
        refused: dict[str, str] = {}
        for name, pem in certificates.pems.items():
            problem = "" if pem in known else _load_problem(pem)
            if problem or not is_host_name(name):
                refused[name] = problem or "this is no host name"
                log.warning("certificate-refused", name=name, reason=refused[name])
            if working := (self.usable.pems.get(name) if name in refused else pem):
                pems[name] = working
        is_token = re.fullmatch(r"[\w-]*", certificates.thumbprint, re.ASCII)
        thumbprint = certificates.thumbprint if is_token else ""
        self.usable = replace(certificates, thumbprint=thumbprint, pems=pems)
        self.refused = refused
        if self.usable != self._saved:
            data = bytes([VERSION]) + msgspec.msgpack.encode(self.usable)
            self._saved = None
            fallback.save(self._path, data)
            self._saved = self.usable


def _load_problem(pem: bytes) -> str:
    """Why OpenSSL cannot load a key with its chain, or "". This needs no room on a disk."""
    with os.fdopen(memfd_create("pem"), "wb") as file:
        file.write(pem)
        file.flush()
        path = f"/proc/self/fd/{file.fileno()}"
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(path, password=b"")
        except ssl.SSLError as exc:
            return f"OpenSSL cannot load it: {(exc.reason or 'no PEM').lower().replace('_', ' ')}"
    return ""
