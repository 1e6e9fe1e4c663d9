"""Decides when a host name uses a wildcard certificate instead of ordering its own."""

from typing import Final

from msgspec.structs import replace

from swarmlet.control.https.certificate_upkeep import serving
from swarmlet.model import capabilities
from swarmlet.model.https.acme_settings import AcmeSettings
from swarmlet.model.https.certificates import HostCertificate, IssuedCertificate, is_acme
from swarmlet.model.https.names import is_wildcard_host, wildcard_above
from swarmlet.runtime.clock import Instant
from swarmlet.state.store import StoreView

#: Refusals of a wildcard after which the names below it stop waiting. With one, a provider's
#: short outage would use up the CA's weekly limit, and publish each name in its logs.
MAX_REFUSALS: Final = 2


def covering(view: StoreView, host: str, row: HostCertificate) -> HostCertificate | None:
    """The record of the wildcard certificate that covers this host name, or soon will."""
    if not view.supports(capabilities.WILDCARD_COPIES):
        return None
    name = wildcard_above(host)
    wildcard = view.certificates.get(name)
    if wildcard is None or is_wildcard_host(host):
        return None
    # The key of an uploaded certificate is known to its stack, so it must not serve for others.
    is_from_same_ca = is_acme(row.source) and wildcard.source == row.source
    if not is_from_same_ca or _is_failing(wildcard):
        return None
    is_renewable = AcmeSettings.of(view.cluster_labels, "").dns_of(name) is not None
    return wildcard if is_renewable else None


def _is_failing(wildcard: HostCertificate) -> bool:
    """Whether the CA keeps refusing a wildcard whose certificate is missing or expires soon."""
    failure = wildcard.failure
    if failure is None or failure.directory != wildcard.source:
        return False
    has_time = _wanted_certificate(wildcard) is not None and not wildcard.warning
    return failure.refusals >= MAX_REFUSALS and not has_time


def _wanted_certificate(row: HostCertificate) -> IssuedCertificate | None:
    return row.served if row.served and row.served.source == row.source else None


def own_certificate(row: HostCertificate) -> IssuedCertificate | None:
    """The served certificate, if it was ordered for this very name from the present CA."""
    certificate = _wanted_certificate(row)
    return None if certificate is None or certificate.is_copy else certificate


def relied_on(
    view: StoreView, host: str, row: HostCertificate, now: Instant
) -> HostCertificate | None:
    """The wildcard certificate that a host name uses; None until its own is due for renewal."""
    own = own_certificate(row)
    if own is not None and now < own.renew_at:
        return None
    return covering(view, host, row)


def with_wildcard(
    view: StoreView, host: str, row: HostCertificate, now: Instant
) -> HostCertificate:
    """If a host name uses a wildcard certificate, copy that in, and drop its own order."""
    wildcard = relied_on(view, host, row, now)
    if wildcard is None:
        return row
    row = replace(row, order=None, failure=None)
    certificate = _wanted_certificate(wildcard)
    if certificate is None or certificate.not_after <= now:
        return row
    # With the time of the next check, each check of the wildcard would rewrite all of its names.
    copy = replace(certificate, is_copy=True, check_at=Instant(0))
    return row if row.served == copy else serving(row, copy)
