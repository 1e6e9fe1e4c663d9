"""Keeps each host name's certificate record in line with its routes, apart from ACME orders.

The leader reads secrets and signs certificates when these functions say so.
"""

from typing import Final

from msgspec.structs import replace

from swarmlet.model.https.certificates import DAY, HostCertificate, IssuedCertificate, is_acme
from swarmlet.model.https.routes import TLS_INTERNAL, TLS_SECRET
from swarmlet.runtime.clock import Instant, format_time
from swarmlet.state.commands import PutCertificate
from swarmlet.state.store import StoreView

#: How long the row of a name outlives its last route: with and without anything from an ACME CA.
KEEP_ORDERED: Final = 30 * DAY
KEEP_OTHER: Final = DAY

#: The earliest warning before a certificate expires.
WARN_BEFORE: Final = 21 * DAY


def needs_secret(row: HostCertificate, secret_id: str) -> bool:
    """Whether a host name should serve the certificate in a secret, and does not yet."""
    is_served = row.served is not None and row.served.secret_id == secret_id != ""
    return row.source.startswith(TLS_SECRET) and not is_served


def needs_signing(row: HostCertificate, now: Instant) -> bool:
    """Whether the cluster's CA must issue a certificate: as the chosen source, or as a stopgap."""
    if not row.source:
        return False
    if row.served is None:
        return True
    if row.served.source != TLS_INTERNAL:
        return row.source == TLS_INTERNAL
    return not row.served.not_before <= now < row.served.renew_at


def with_source(row: HostCertificate, source: str, now: Instant) -> HostCertificate:
    """The record with a new certificate source ("" without a route). Orders and back-off stay."""
    if not source:
        # The copy of a secret's key must not outlive the secret, which can be removed now.
        served = None if row.served and row.served.secret_id else row.served
        since = Instant(min(row.unused_since or now, now))
        return replace(row, source="", served=served, warning="", unused_since=since)
    row = replace(row, source=source, unused_since=Instant(0))
    if row.spare is not None and row.spare.source == source and now < row.spare.not_after:
        return serving(replace(row, spare=None), row.spare)
    return row


def serving(row: HostCertificate, certificate: IssuedCertificate) -> HostCertificate:
    """The record serving a new certificate. A replaced ACME one of another source is the spare."""
    old = row.served
    spare = row.spare
    if old is not None and is_acme(old.source) and old.source != certificate.source:
        spare = old
    elif spare is not None and spare.source == certificate.source:
        spare = None
    return replace(row, served=certificate, spare=spare, warning="", is_expired=False)


def with_renewal_time(certificate: IssuedCertificate, now: Instant) -> IssuedCertificate:
    """A new certificate that is renewed after two thirds of its lifetime, and never at once.

    One for less than ten days is renewed after half of it, as Let's Encrypt recommends.
    """
    end = certificate.not_after
    lifetime = certificate.not_after - certificate.not_before
    renew_at = end - min(lifetime // (2 if lifetime < 10 * DAY else 3), (end - now) // 2)
    return replace(certificate, renew_at=Instant(renew_at))


def expiry_warning(row: HostCertificate, now: Instant) -> str:
    """The warning for a served certificate that is invalid or expires soon; else ""."""
    served = row.served
    if served is None or not row.source:
        return ""
    subject = "the certificate"
    advice = ""
    if served.secret_id:
        subject = f"the certificate in secret {served.source.removeprefix(TLS_SECRET)}"
        advice = "; give the route a secret with a new one"
    if now >= served.not_after:
        return f"{subject} expired at {format_time(served.not_after)}{advice}"
    if now >= _warn_at(served):
        return f"{subject} expires at {format_time(served.not_after)}{advice}"
    return ""


def _warn_at(certificate: IssuedCertificate) -> int:
    lifetime = certificate.not_after - certificate.not_before
    return certificate.not_after - min(WARN_BEFORE, lifetime // (3 if certificate.secret_id else 6))


def delete_at(row: HostCertificate) -> int:
    """When the row of a name without a route is deleted."""
    is_ordered = row.served is not None and is_acme(row.served.source)
    keep = KEEP_ORDERED if is_ordered or row.spare or row.order or row.failure else KEEP_OTHER
    return max(row.unused_since + keep, row.failure.limited_until if row.failure else 0)


def next_change(row: HostCertificate, now: Instant) -> int | None:
    """The next time at which the row changes although its routes do not."""
    if not row.source:
        return delete_at(row)
    if (served := row.served) is None:
        return None
    times = (served.renew_at, _warn_at(served), served.not_after)
    return min((time for time in times if time > now), default=None)


def put_command(view: StoreView, host: str, new: HostCertificate | None) -> PutCertificate:
    """The command that stores a row, with an event for the services of the name."""
    old = view.certificates.get(host) or HostCertificate()
    event, is_warning = _event(old, new) if new else ("", False)
    return PutCertificate(
        host=host,
        certificate=new,
        expect=new.version if new else old.version,
        service_ids=tuple(sorted({owner for owner, _ in view.routes.of_host(host).values()})),
        event=event and f"{host}: {event}",
        warning=is_warning,
    )


def _event(old: HostCertificate, new: HostCertificate) -> tuple[str, bool]:
    before = old.failure
    after = new.failure
    if after and (
        before is None or (before.message, before.refusals) != (after.message, after.refusals)
    ):
        return f"order failed: {after.message}", True
    if new.warning and new.warning != old.warning:
        return new.warning, True
    served = new.served
    is_new = served and (old.served is None or old.served.fingerprint != served.fingerprint)
    if served and is_new and served.source == new.source:
        end = format_time(served.not_after)
        return f"certificate from {served.issuer}, valid until {end}", False
    return "", False
