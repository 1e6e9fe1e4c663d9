"""What users see of a certificate: in the API, ``service why`` and the dashboard. No keys."""

from collections.abc import Iterator
from typing import NamedTuple

from swarmlet.control.https import certificate_orders, wildcards
from swarmlet.model.https.acme_settings import DNS, AcmeSettings
from swarmlet.model.https.certificates import THE_ISSUERS, HostCertificate, is_acme
from swarmlet.model.https.names import is_wildcard_host, wildcard_above
from swarmlet.model.https.reports import CertificateState
from swarmlet.model.objects import Service
from swarmlet.runtime.clock import Instant, format_time
from swarmlet.state.store import StoreView


class CertificateStatus(NamedTuple):
    """The state of a name's certificate. ``message`` explains it, or names a wildcard in use.

    ``source`` is the one that the routes ask for. The last fields describe the served certificate.
    """

    state: CertificateState
    message: str = ""
    source: str = ""
    issuer: str = ""
    fingerprint: str = ""
    expires_at: Instant = Instant(0)
    #: 0 if the cluster does not renew the certificate.
    renew_at: Instant = Instant(0)


def certificate_status(view: StoreView, host: str) -> CertificateStatus:
    row = view.certificates.get(host)
    if row is None:
        return CertificateStatus(CertificateState.PENDING, "the leader has not made it yet")
    status = CertificateStatus(*_state(view, host, row), row.source)
    if (served := row.served) is None:
        return status
    return status._replace(
        issuer=served.issuer,
        fingerprint=served.fingerprint,
        expires_at=served.not_after,
        renew_at=Instant(0) if served.secret_id or not row.source else served.renew_at,
    )


def _state(view: StoreView, host: str, row: HostCertificate) -> tuple[CertificateState, str]:
    if not row.source:
        return CertificateState.UNUSED, f"no route since {format_time(row.unused_since)}"
    needs_dns = is_wildcard_host(host) and is_acme(row.source)
    lacks_dns = needs_dns and not AcmeSettings.of(view.cluster_labels, "").dns_of(host)
    failure = f"{DNS.flag} lacks its domain" if lacks_dns else _describe_failure(view, row)
    problem = "; ".join(filter(None, (row.warning, failure)))
    if row.is_expired:
        return CertificateState.FAILED, problem
    if row.served is not None and row.served.source == row.source:
        if problem:
            return CertificateState.WARNING, problem
        origin = f"uses the certificate of {wildcard_above(host)}"
        return CertificateState.READY, origin if row.served.is_copy else ""
    meanwhile = f"; meanwhile a certificate from {row.served.issuer} serves" if row.served else ""
    if problem:
        return CertificateState.FAILED, problem + meanwhile
    return CertificateState.PENDING, _describe_progress(view, host, row) + meanwhile


def _describe_failure(view: StoreView, row: HostCertificate) -> str:
    failure = row.failure
    if failure is None or failure.directory != row.source:
        return ""
    retry_at = format_time(_next_attempt(view, row))
    if failure.misdirected:
        return (
            f"{failure.message}; {failure.misdirected}; next attempt when the name reaches the "
            f"cluster, at the latest at {retry_at}"
        )
    return f"{failure.message}; next attempt at {retry_at}"


def _next_attempt(view: StoreView, row: HostCertificate) -> Instant:
    """When a failed certificate order is retried; 0 if none has failed."""
    failure = row.failure
    if failure is None:
        return Instant(0)
    issuers = view.certificate_issuers.get(THE_ISSUERS)
    limit = certificate_orders.limited_until(row, issuers) if issuers else failure.limited_until
    return Instant(max(failure.retry_at, limit))


def _describe_progress(view: StoreView, host: str, row: HostCertificate) -> str:
    issuers = view.certificate_issuers.get(THE_ISSUERS)
    if not is_acme(row.source):
        return "the leader has not made it yet"
    if view.is_rehearsal:
        return "a rehearsal orders no certificates"
    if issuers is not None and issuers.directory == row.source and issuers.pause_reason:
        return f"all orders wait until {format_time(issuers.paused_until)}: {issuers.pause_reason}"
    if wildcards.covering(view, host, row):
        return f"waits for the certificate of {wildcard_above(host)}"
    if row.order is not None:
        return f"ordered from {row.source}"
    return f"waits for the proxies, or for its turn to be ordered from {row.source}"


def service_lines(view: StoreView, service: Service) -> Iterator[str]:
    """The lines of ``service why`` for the service's names whose certificates are not ready."""
    routes = (route for route in view.routes.of(service.id) if not route.plain)
    hosts = dict.fromkeys(host for route in routes for host in route.names)
    for host in hosts:
        if (status := certificate_status(view, host)).state is not CertificateState.READY:
            yield f"{host}: {status.message}"


def service_times(view: StoreView, service: Service) -> Iterator[tuple[str, Instant]]:
    """The times that the status of a service's certificates may mention, each with its text."""
    hosts = (host for route in view.routes.of(service.id) for host in route.names)
    issuers = view.certificate_issuers.get(THE_ISSUERS)
    for row in filter(None, map(view.certificates.get, hosts)):
        instants = [_next_attempt(view, row)]
        if row.served:
            instants.append(row.served.not_after)
        if issuers:
            instants.append(issuers.paused_until)
        yield from ((format_time(instant), instant) for instant in instants)
