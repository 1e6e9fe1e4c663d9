"""The dates of node certificates, decided so that one wrong clock does no harm.

A clock that is a year ahead looks like a year without power, and one that is behind looks like a
certificate from the future. So a node's own certificate limits what it concludes from its clock,
and only clocks that agree move that limit (docs/design/security.md).
"""

from collections.abc import Collection
from typing import Final, NamedTuple

from swarmlet.model.objects import RootCa
from swarmlet.runtime.clock import SECOND, Instant, Nanos
from swarmlet.security import ca

#: Two clocks agree if they differ by no more than the time by which certificates are backdated.
TOLERANCE: Final = Nanos(int(ca.BACKDATE.total_seconds()) * SECOND)


class CertificateDates(NamedTuple):
    """When a certificate was issued, and when it expires.

    A ``provisional`` one was extended by a clock that no other has confirmed. It keeps the issue
    time of its predecessor, so it is valid whether that clock is right or ahead.
    """

    issued: Instant
    end: Instant
    provisional: bool = False

    @classmethod
    def of(cls, cert_pem: str) -> "CertificateDates":
        """Read the dates of a PEM certificate."""
        start, end = ca.validity(cert_pem)
        return cls(Instant(start + TOLERANCE), end, ca.is_provisional(cert_pem))

    @classmethod
    def beginning(cls, now: Instant, lifetime: Nanos) -> "CertificateDates":
        """The dates of a certificate that is issued now."""
        return cls(now, Instant(now + lifetime))

    @property
    def reserve(self) -> int:
        """A third of the lifetime: a node that renews in time always has this much left."""
        return (self.end - self.issued) // 3

    def has_begun(self, now: Instant) -> bool:
        """Whether the certificate's validity has started, even if it has expired since."""
        return self.issued - TOLERANCE <= now

    def is_due(self, now: Instant) -> bool:
        """Whether the certificate needs renewal: it is old, provisional, or not yet valid."""
        return self.provisional or not self.has_begun(now) or now >= self.end - self.reserve


def issue(root: RootCa, csr: bytes, subject: ca.CertificateSubject, dates: CertificateDates) -> str:
    """Sign the request of a node with these dates. Raises as :func:`.ca.sign` does."""
    lifetime = Nanos(dates.end - dates.issued)
    return ca.issue(
        root, csr, subject, now=dates.issued, lifetime=lifetime, provisional=dates.provisional
    )


def expiry_cutoff(own: CertificateDates, now: Instant) -> Instant:
    """The time by which another node's certificate must have ended to count as expired.

    However far this node's clock is ahead, it refuses no node that renews in time.
    """
    return min(now, Instant(own.issued + (0 if own.provisional else own.reserve)))


def unconfirmed_dates(own: CertificateDates, now: Instant, lifetime: Nanos) -> CertificateDates:
    """Dates that are valid even if the clock is wrong: ``own``, extended if it expires soon."""
    if own.end - now > lifetime // 3:
        return own
    return CertificateDates(own.issued, max(own.end, Instant(now + lifetime)), provisional=True)


def dates_to_sign(own: CertificateDates, now: Instant, lifetime: Nanos) -> CertificateDates:
    """The dates of certificates that a manager issues; from now, unless its own one is due."""
    if own.is_due(now):
        return unconfirmed_dates(own, now, lifetime)
    return CertificateDates.beginning(now, lifetime)


def agreed_time(now: Instant, others: Collection[Instant]) -> Instant | None:
    """The time on which a majority of the clocks, and at least two, agree; else None."""
    clocks = (now, *others)
    for candidate in clocks:
        votes = sum(abs(candidate - other) <= TOLERANCE for other in clocks)
        if votes >= 2 and 2 * votes > len(clocks):
            return candidate
    return None


def would_lock_out(
    own: CertificateDates, agreed: Instant, others: Collection[Instant], lifetime: Nanos
) -> bool:
    """Whether renewing at the ``agreed`` time would lock out a node whose clock is far behind.

    That node would not renew its certificate, and be refused, though its clock may be right.
    """
    return any(own.has_begun(other) and other < agreed - lifetime // 3 for other in others)


def is_before_cluster(own: CertificateDates, now: Instant, created_at: Instant) -> bool:
    """Whether a time precedes both the certificate and the cluster, as after a boot in 1970."""
    return not own.has_begun(now) and now < created_at - TOLERANCE


def is_step_back(own: CertificateDates, new: CertificateDates, now: Instant) -> bool:
    """Whether a new certificate comes from a clock that is far behind.

    That it has expired by this node's clock is not enough: this clock may be ahead.
    """
    return new.end <= now and new.end < own.end and new.issued < own.issued
