"""Knot as the name server of the site's zone."""

import base64
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import dns.message
import dns.query

from tests.fakes.pebble import run_knot

ZONE = "site.internal"
_SECRET = base64.b64encode(b"k" * 32).decode()
KEY = f"hmac-sha256:acme:{_SECRET}"


class NameServer(NamedTuple):
    address: str
    port: int

    def records(self, name: str) -> dict[str, int]:
        """Return the name's addresses, each with its TTL."""
        query = dns.message.make_query(name, "A")
        reply = dns.query.udp(query, self.address, timeout=10, port=self.port)
        return {record.address: found.ttl for found in reply.answer for record in found}


@contextmanager
def run_name_server(address: str, folder: Path, records: Mapping[str, str]) -> Iterator[NameServer]:
    """Serve the given A records, and take updates that are signed by ``KEY``."""
    lines = [f"{name} 3600 A {value}" for name, value in records.items()]
    with run_knot(folder, ZONE, _SECRET, address, lines) as listener:
        yield NameServer(address, int(listener.rpartition(":")[2]))
