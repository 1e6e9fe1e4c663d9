"""Reads certificates with the OpenSSL of the standard library, which every node has loaded."""

import base64
import datetime as dt
import functools
import os
import re
import ssl
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from swarmlet.runtime.clock import SECOND, Instant

_PEM: Final = re.compile(r"-----BEGIN CERTIFICATE-----([^-]*)-----END CERTIFICATE-----")

_MONTHS: Final = "JanFebMarAprMayJunJulAugSepOctNovDec"


class CertificateFields(NamedTuple):
    """A certificate's validity, and the first value of each attribute of its subject."""

    subject: Mapping[str, str]
    start: Instant
    end: Instant

    @classmethod
    def of(cls, decoded: Mapping[str, Any]) -> "CertificateFields":
        """Convert the result of ``SSLSocket.getpeercert``."""
        attributes = [attribute for group in decoded["subject"] for attribute in group]
        start, end = _parse_time(decoded["notBefore"]), _parse_time(decoded["notAfter"])
        return cls(dict(reversed(attributes)), start, end)


def _parse_time(text: str) -> Instant:
    """Parse ``Jan  5 09:34:43 2018 GMT``. ``ssl.cert_time_to_seconds`` imports three modules."""
    month, day, time, year, _ = text.split()
    iso = f"{year:0>4}-{_MONTHS.index(month) // 3 + 1:02}-{day:0>2}T{time}Z"
    return Instant(int(dt.datetime.fromisoformat(iso).timestamp()) * SECOND)


def first_der(pem: str) -> bytes:
    """The bytes of the first certificate of a PEM text, unparsed. Raises ValueError."""
    if (match := _PEM.search(pem)) is None:
        raise ValueError("it has no certificate in PEM form")
    return base64.b64decode("".join(match[1].split()), validate=True)


def read_fields(pem: str) -> CertificateFields:
    """The fields of the first certificate of a PEM text, unverified. Raises ValueError."""
    return _decode(first_der(pem))


@functools.lru_cache(maxsize=32)  # a node checks the dates of its certificate every few seconds
def _decode(der: bytes) -> CertificateFields:
    with os.fdopen(os.memfd_create("swarmlet-certificate"), "w") as file:  # OpenSSL reads files
        file.write(ssl.DER_cert_to_PEM_cert(der))
        file.flush()
        try:
            # The decoder of getpeercert. Its public callers need a handshake, or a CA.
            decoded = ssl._ssl._test_decode_cert(f"/proc/self/fd/{file.fileno()}")  # type: ignore[attr-defined]  # noqa: SLF001
        except ssl.SSLError as exc:
            raise ValueError("its certificate is damaged") from exc
    return CertificateFields.of(decoded)
