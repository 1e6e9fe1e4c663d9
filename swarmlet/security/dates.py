"""Chooses the validity dates of node certificates so that one wrong clock locks out no node.

A node cannot tell a clock that is a year ahead from a year without power. So it trusts its clock
only within the dates of its own certificate, and those dates advance only when the clocks of
several nodes agree (docs/design/security.md).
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
        start, end = ca.validity(cert_pem)
        return cls(Instant(start + TOLERANCE), end, ca.is_provisional(cert_pem))

    @classmethod
    def beginning(cls, now: Instant, lifetime: Nanos) -> "CertificateDates":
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
    """Issue a node's certificate with these validity dates. Raises as :func:`.ca.sign` does."""
    lifetime = Nanos(dates.end - dates.issued)
    return ca.issue(
        root, csr, subject, now=dates.issued, lifetime=lifetime, provisional=dates.provisional
    )


def expiry_cutoff(own: CertificateDates, now: Instant) -> Instant:
    """The time against which the expiry of peers' certificates is checked.

    It is ``now``, capped by the dates of this node's certificate, in case its clock is ahead.
    """
    return min(now, Instant(own.issued + (0 if own.provisional else own.reserve)))


def unconfirmed_dates(own: CertificateDates, now: Instant, lifetime: Nanos) -> CertificateDates:
    """Certificate dates that are safe if the clock is wrong: ``own``, extended if near expiry."""
    if own.end - now > lifetime // 3:
        return own
    return CertificateDates(own.issued, max(own.end, Instant(now + lifetime)), provisional=True)


def dates_to_sign(own: CertificateDates, now: Instant, lifetime: Nanos) -> CertificateDates:
    """Dates for a new certificate: from now, or based on ``own`` if the signer's renewal is due."""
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

    That node's clock may be the right one, yet its certificate would then count as expired.
    """
    return any(own.has_begun(other) and other < agreed - lifetime // 3 for other in others)


def is_before_cluster(own: CertificateDates, now: Instant, created_at: Instant) -> bool:
    """Whether ``now`` precedes both the node's certificate and the cluster's creation (1970)."""
    return not own.has_begun(now) and now < created_at - TOLERANCE


def is_step_back(own: CertificateDates, new: CertificateDates, now: Instant) -> bool:
    """Whether a renewed certificate is older than the current one and has already expired.

    Its issuer's clock is then far behind. Expiry alone proves nothing: this clock may be ahead.
    """
    return new.end <= now and new.end < own.end and new.issued < own.issued
