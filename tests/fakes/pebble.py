"""Pebble, the test CA of Let's Encrypt, with a DNS server that gives all names one address."""

import json
import os
import re
import subprocess
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import trustme

from tests.needs import find_program
from tests.ports import free_port

KNOT = find_program("knotd")


@dataclass
class Pebble:
    """A started Pebble. ``ca_bundle`` verifies its own server, not the certificates it issues."""

    directory: str
    management: str
    ca_bundle: str
    log: Path

    def count(self, pattern):
        """How often the log has a pattern."""
        return len(re.findall(pattern, self.log.read_text()))

    @property
    def is_listening(self):
        return self.count("ACME directory available") > 0

    @property
    def orders(self):
        return self.count("Added order ")

    @property
    def certificates(self):
        return self.count("Issued certificate serial ")


@contextmanager
def run_knot(folder, zone, key, address="127.0.0.1", records=()):
    """Run a name server, and yield its address. It takes updates signed by ``key``, named acme."""
    port = free_port()
    lines = ["@ 1 SOA ns admin 1 60 60 60 1", "@ 1 NS ns", "ns 1 A 127.0.0.1", *records]
    (folder / f"{zone}.zone").write_text("\n".join(lines) + "\n")
    (folder / "knot.conf").write_text(
        f"server:\n rundir: {folder}\n listen: {address}@{port}\n"
        f"database:\n storage: {folder}\n"
        f"key:\n - id: acme\n   algorithm: hmac-sha256\n   secret: {key}\n"
        "acl:\n - id: acme\n   key: acme\n   action: update\n"
        f"zone:\n - domain: {zone}\n   storage: {folder}\n   acl: acme\n"
    )
    with subprocess.Popen((KNOT, "-c", folder / "knot.conf")) as process:
        try:
            yield f"{address}:{port}"
        finally:
            process.kill()


@contextmanager
def run_pebble(
    folder, *, http_port, address="127.0.0.1", target="127.0.0.1", prefix=(), names="", **config
):
    """Run Pebble at ``address``, after the command ``prefix``.

    It validates at ``target``, or where the name server at the address ``names`` says.
    """
    authority, (port, management, dns, dns_api) = trustme.CA(), (free_port() for _ in range(4))
    authority.issue_cert(address).private_key_and_cert_chain_pem.write_to_path(folder / "tls.pem")
    settings = {
        "listenAddress": f"{address}:{port}",
        "managementListenAddress": f"{address}:{management}",
        "certificate": str(folder / "tls.pem"),
        "privateKey": str(folder / "tls.pem"),
        "httpPort": http_port,
    }
    (folder / "pebble.json").write_text(json.dumps({"pebble": settings | config}))
    resolver = (
        *("pebble-challtestsrv", "-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6="),
        f"-defaultIPv4={target}",
        f"-dns01=127.0.0.1:{dns}",
        f"-management=127.0.0.1:{dns_api}",
    )
    server = (
        "pebble",
        f"-config={folder}/pebble.json",
        f"-dnsserver={names or f'127.0.0.1:{dns}'}",
    )
    environ = os.environ | {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_AUTHZREUSE": "0"}
    with ExitStack() as stack:
        for command in (resolver, server):
            log = stack.enter_context((folder / f"{command[0]}.log").open("w"))
            process = subprocess.Popen((*prefix, *command), stdout=log, stderr=log, env=environ)
            stack.callback(process.wait)
            stack.callback(process.kill)
        yield Pebble(
            f"https://{address}:{port}/dir",
            f"https://{address}:{management}",
            authority.cert_pem.bytes().decode(),
            folder / "pebble.log",
        )
