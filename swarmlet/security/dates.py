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

#: Clocks agree if they differ by no more than certificates are dated back.
TOLERANCE: Final = Nanos(int(ca.BACKDATE.total_seconds()) * SECOND)


class CertificateDates(NamedTuple):
    """When a certificate was issued, and when it ends.

    A ``provisional`` one was extended by a clock that no other has confirmed. It keeps the time of
    issue of the one before it, so it is valid whether that clock is right or ahead.
    """

    issued: Instant
    end: Instant
    provisional: bool = False

    @classmethod
    def of(cls, cert_pem: str) -> "CertificateDates":
        """Read them from a certificate."""
        start, end = ca.validity(cert_pem)
        return cls(Instant(start + TOLERANCE), end, ca.is_provisional(cert_pem))

    @classmethod
    def beginning(cls, now: Instant, lifetime: Nanos) -> "CertificateDates":
        """Those of a certificate that is issued now."""
        return cls(now, Instant(now + lifetime))

    @property
    def reserve(self) -> int:
        """The last third of the life: a node that renews in time has always so much left."""
        return (self.end - self.issued) // 3

    def has_begun(self, now: Instant) -> bool:
        """Whether the certificate is valid by now, or was."""
        return self.issued - TOLERANCE <= now

    def is_due(self, now: Instant) -> bool:
        """Whether the certificate is to be replaced: it is old, provisional, or has not begun."""
        return self.provisional or not self.has_begun(now) or now >= self.end - self.reserve


def issue(root: RootCa, csr: bytes, subject: ca.CertificateSubject, dates: CertificateDates) -> str:
    """Sign the request of a node with these dates. Raises as :func:`.ca.sign` does."""
    lifetime = Nanos(dates.end - dates.issued)
    return ca.issue(
        root, csr, subject, now=dates.issued, lifetime=lifetime, provisional=dates.provisional
    )


def expiry_cutoff(own: CertificateDates, now: Instant) -> Instant:
    """Certificates of other nodes count as expired if they ended by this time.

    However far this node's clock is ahead, it refuses no node that renews in time.
    """
    return min(now, Instant(own.issued + (0 if own.provisional else own.reserve)))


def unconfirmed_dates(own: CertificateDates, now: Instant, lifetime: Nanos) -> CertificateDates:
    """Dates that are valid whether or not the clock is right: ``own``, extended if need be."""
    if own.end - now > lifetime // 3:
        return own
    return CertificateDates(own.issued, max(own.end, Instant(now + lifetime)), provisional=True)


def dates_to_sign(own: CertificateDates, now: Instant, lifetime: Nanos) -> CertificateDates:
    """The dates that a manager gives others. Its clock counts while it fits its own certificate."""
    if own.is_due(now):
        return unconfirmed_dates(own, now, lifetime)
    return CertificateDates.beginning(now, lifetime)


def agreed_time(now: Instant, others: Collection[Instant]) -> Instant | None:
    """The time that more than half of the clocks show, and at least two; None without one."""
    clocks = (now, *others)
    for candidate in clocks:
        votes = sum(abs(candidate - other) <= TOLERANCE for other in clocks)
        if votes >= 2 and 2 * votes > len(clocks):
            return candidate
    return None


def would_lock_out(
    own: CertificateDates, agreed: Instant, others: Collection[Instant], lifetime: Nanos
) -> bool:
    """Whether some node's clock has not made the jump from ``own`` to the agreed time.

    That node would not renew its certificate, and be refused. Its clock may be the right one.
    """
    return any(own.has_begun(other) and other < agreed - lifetime // 3 for other in others)


def is_before_cluster(own: CertificateDates, now: Instant, created_at: Instant) -> bool:
    """Whether a time is before both the certificate and the cluster, as after a boot in 1970."""
    return not own.has_begun(now) and now < created_at - TOLERANCE


def is_step_back(own: CertificateDates, new: CertificateDates, now: Instant) -> bool:
    """Whether a new certificate comes from a clock that is far behind.

    That it has expired by this node's clock is not enough: this clock may be ahead.
    """
    return new.end <= now and new.end < own.end and new.issued < own.issued
