"""Knot as the name server of the site's zone."""

import base64
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Self

import dns.message
import dns.query

from tests.fakes.pebble import KNOT, free_port

ZONE = "site.internal"
_SECRET = base64.b64encode(b"k" * 32).decode()
KEY = f"hmac-sha256:way-in:{_SECRET}"


class NameServer:
    """Serves the given A records, and takes updates that are signed by ``KEY``."""

    def __init__(self, address: str, folder: Path, records: Mapping[str, str]) -> None:
        self.address = address
        self.port = free_port()
        lines = ["@ 1 SOA ns admin 1 60 60 60 1", "@ 1 NS ns", f"ns 1 A {address}"]
        lines += [f"{name} 3600 A {value}" for name, value in records.items()]
        (folder / f"{ZONE}.zone").write_text("\n".join(lines) + "\n")
        (folder / "knot.conf").write_text(
            f"server:\n rundir: {folder}\n listen: {address}@{self.port}\n"
            f"database:\n storage: {folder}\n"
            f"key:\n - id: way-in\n   algorithm: hmac-sha256\n   secret: {_SECRET}\n"
            "acl:\n - id: way-in\n   key: way-in\n   action: update\n"
            f"zone:\n - domain: {ZONE}\n   storage: {folder}\n   acl: way-in\n"
        )
        self._process = subprocess.Popen([str(KNOT), "-c", folder / "knot.conf"])

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()

    def records(self, name: str) -> dict[str, int]:
        """Return the name's addresses, each with its TTL."""
        query = dns.message.make_query(name, "A")
        reply = dns.query.udp(query, self.address, timeout=10, port=self.port)
        return {record.address: found.ttl for found in reply.answer for record in found}
