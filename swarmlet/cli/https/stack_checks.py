"""Checks a stack's passwords and certificates for routes before anything is deployed."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from swarmlet.model.https.options import PASSWORD, password_digests
from swarmlet.model.https.routes import (
    TLS_SECRET,
    declared_routes,
)
from swarmlet.model.specs import ServiceSpec
from swarmlet.stack.plan import Stack
from swarmlet.stack.problems import Diagnostic
from swarmlet.stack.references import SECRET


def certificate_problems(stack: Stack, data: Sequence[bytes]) -> Iterator[Diagnostic]:
    """Report route secrets with invalid passwords, or without a key and certificate for the hosts.

    Expiry is left to the cluster, which refuses an expired certificate only if it is new.
    """
    hosts_by_tls = defaultdict[str, list[str]](list)
    passwords = set[str | None]()
    for spec in stack.services:
        for route in declared_routes(ServiceSpec(labels=spec.get("Labels") or {})):
            hosts_by_tls[route.tls] += route.names
            passwords.add(PASSWORD.read(route.labels))
    for file, payload in zip(stack.files, data, strict=True):
        if not (file.kind == SECRET and payload and file.origin):
            continue
        try:
            if file.name in passwords:
                password_digests(payload, "")
            if hosts := hosts_by_tls[TLS_SECRET + file.name]:
                _require_certificate(payload, hosts)
        except ValueError as error:
            message = f"a route cannot use this secret: {error}"
            yield Diagnostic(file.origin.mark, file.origin.path, message)


def _require_certificate(payload: bytes, hosts: Sequence[str]) -> None:
    """Raise ValueError unless a secret has a key and a certificate for these hosts."""
    # Few stacks have such a secret, and its library would delay every deployment.
    from swarmlet.security.https import pem_bundles  # noqa: PLC0415

    try:
        pem_bundles.read_bundle(payload).require_serves(hosts)
    except pem_bundles.BundleError as error:
        raise ValueError(str(error)) from error
