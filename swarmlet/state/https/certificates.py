"""Applies the commands that store the certificates of routes and their issuers."""

from msgspec.structs import replace

from swarmlet.model.https.certificates import THE_ISSUERS
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats
from swarmlet.state.commands import STALE, Outcome, PutCertificate, PutCertificateIssuers
from swarmlet.state.store import Store, applies


@applies
def _put_certificate(store: Store, command: PutCertificate, _now: Instant) -> Outcome:
    old = store.certificates.get(command.host)
    if store.effective_format < formats.V0_3 or command.expect != (old.version if old else 0):
        return STALE
    if command.certificate is None:
        store.delete(store.certificates, command.host)
    else:
        certificate = replace(command.certificate, version=store.index)
        store.put(store.certificates, command.host, certificate)
    for service in filter(None, map(store.service, command.service_ids)):
        store.change.services.add(service.id)
        if command.event:
            store.announce(service, "certificate", command.event, warning=command.warning)
    return None


@applies
def _put_issuers(store: Store, command: PutCertificateIssuers, _now: Instant) -> Outcome:
    old = store.certificate_issuers.get(THE_ISSUERS)
    if store.effective_format < formats.V0_3 or command.expect != (old.version if old else 0):
        return STALE
    issuers = replace(command.issuers, version=store.index)
    store.put(store.certificate_issuers, THE_ISSUERS, issuers)
    return None
