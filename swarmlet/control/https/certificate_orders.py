"""When the leader orders from an ACME CA, and what it stores of each outcome."""

import enum
import re
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.control.https.certificate_upkeep import serving, with_renewal_time
from swarmlet.model.https.certificates import (
    DAY,
    HOUR,
    MINUTE,
    CertificateIssuers,
    HostCertificate,
    IssuedCertificate,
    OrderFailure,
)
from swarmlet.runtime.clock import SECOND, Instant

#: The budget of new orders: so many at once, then one at each interval. Let's Encrypt allows 300,
#: and one more each 36 s.
ORDER_BURST: Final = 200
ORDER_INTERVAL: Final = 40 * SECOND

#: The pauses after refusals in a row; the last one repeats. Let's Encrypt allows five failed
#: validations of a name in an hour, and one a day in the long run.
_LATER_PAUSES: Final = (HOUR, 3 * HOUR, *[6 * HOUR] * 28, DAY)
REFUSAL_PAUSES: Final = (MINUTE, 10 * MINUTE, 30 * MINUTE, *_LATER_PAUSES)
#: The same while the name does not reach the cluster. The leader's check may be wrong (split DNS,
#: no hairpin NAT), so attempts go on.
MISDIRECTED_PAUSES: Final = (2 * MINUTE, *_LATER_PAUSES)
#: The longest pause once the name reaches the cluster.
REDIRECTED_PAUSE: Final = 20 * MINUTE
#: The first and the longest pause while the CA gives no verdict.
OUTAGE_PAUSES: Final = (2 * SECOND, 10 * MINUTE)

#: The pause after a rate limit without ``Retry-After``, and the longest limit with one.
UNDATED_LIMIT_PAUSE: Final = HOUR
MAX_LIMIT: Final = 8 * DAY

#: The default, shortest and longest time between two requests for a renewal window.
WINDOW_CHECKS: Final = (6 * HOUR, MINUTE, DAY)


class AcmeAction(enum.IntEnum):
    """The next request to the CA for a name, the most urgent first."""

    CONTINUE = enum.auto()
    RENEW = enum.auto()
    ORDER = enum.auto()
    CHECK_WINDOW = enum.auto()


class AcmeStep(NamedTuple):
    action: AcmeAction
    at: int


class AcmeProblem(NamedTuple):
    """Why an attempt failed. ``retry_after`` is in nanoseconds; 0 if the CA named no time."""

    message: str
    #: Whether the CA decided against the request, rather than being out of reach or busy.
    is_refusal: bool = False
    #: Whether the stored order can no longer succeed.
    ends_order: bool = False
    is_rate_limit: bool = False
    retry_after: int = 0

    @property
    def limit(self) -> int:
        """The duration of the CA's rate limit, or 0. Unlike a back-off, a user cannot end it."""
        return min(self.retry_after, MAX_LIMIT) if self.is_rate_limit else 0


def next_step(
    row: HostCertificate, issuers: CertificateIssuers, settings: str, now: Instant
) -> AcmeStep:
    """The next step for a name whose source is an ACME directory.

    ``settings`` is the digest of the ACME settings.
    """
    issuers = for_directory(issuers, row.source)
    earliest = max(present_limit(row, issuers, now), _retry_at(row, settings, now))
    if row.order is not None and row.order.directory == row.source:
        return AcmeStep(AcmeAction.CONTINUE, earliest)
    budget_at = issuers.budget_full_at - (ORDER_BURST - 1) * ORDER_INTERVAL
    earliest = max(earliest, budget_at if budget_at <= now + ORDER_INTERVAL else 0)
    served = row.served
    if served is None or served.source != row.source:
        return AcmeStep(AcmeAction.ORDER, earliest)
    # Only a wrong clock makes a renewal fail before its time, or sets a time beyond these bounds.
    renew_at = _renew_at(served, now)
    has_failed = row.failure is not None and row.failure.directory == row.source
    is_overdue = (
        has_failed or renew_at != served.renew_at or served.check_at > now + 2 * WINDOW_CHECKS[-1]
    )
    check_at = 0 if is_overdue else served.check_at
    if max(now, check_at) < renew_at:
        return AcmeStep(AcmeAction.CHECK_WINDOW, max(check_at, paused_until(issuers, now)))
    return AcmeStep(AcmeAction.RENEW, max(earliest, renew_at))


def limited_until(row: HostCertificate, issuers: CertificateIssuers) -> int:
    """The end of the CA's limits for a name and for the account."""
    failure = row.failure
    own_limit = failure.limited_until if failure and failure.directory == row.source else 0
    return max(own_limit, for_directory(issuers, row.source).paused_until)


def present_limit(row: HostCertificate, issuers: CertificateIssuers, now: Instant) -> int:
    """Like :func:`limited_until`, but ignores limits recorded while the clock was far ahead."""
    row = replace(row, failure=_past_failure(row, now))
    return limited_until(row, replace(issuers, paused_until=paused_until(issuers, now)))


def paused_until(issuers: CertificateIssuers, now: Instant) -> Instant:
    """When the account's rate limit ends; 0 if it was recorded while the clock was far ahead."""
    return issuers.paused_until if issuers.paused_until <= now + MAX_LIMIT + HOUR else Instant(0)


def _past_failure(row: HostCertificate, now: Instant) -> OrderFailure | None:
    return row.failure if row.failure and row.failure.at <= now + HOUR else None


def _retry_at(row: HostCertificate, settings: str, now: Instant) -> int:
    failure = _past_failure(row, now)
    return failure.retry_at if failure and failure.settings == settings else 0


def _renew_at(served: IssuedCertificate, now: Instant) -> Instant:
    if served.renew_at > max(served.not_after, now + HOUR):
        return with_renewal_time(served, served.not_before).renew_at
    return served.renew_at


def for_directory(issuers: CertificateIssuers, directory: str) -> CertificateIssuers:
    """The issuers record for an ACME directory; another directory's rate limits are reset."""
    if issuers.directory == directory:
        return issuers
    zero = Instant(0)
    return replace(
        issuers, directory=directory, budget_full_at=zero, paused_until=zero, pause_reason=""
    )


def spend_budget(issuers: CertificateIssuers, directory: str, now: Instant) -> CertificateIssuers:
    """The issuers record with one more order charged to the account's budget of orders."""
    issuers = for_directory(issuers, directory)
    full_at = min(max(issuers.budget_full_at, now), now + ORDER_BURST * ORDER_INTERVAL)
    budget = Instant(full_at + ORDER_INTERVAL)
    return replace(issuers, budget_full_at=budget, paused_until=Instant(0), pause_reason="")


def concerns_all_names(problem: AcmeProblem, host: str) -> bool:
    """Whether the CA's limit is one of the account: its message says so, and names no domain."""
    domain = ".".join(host.split(".")[-2:])
    words = problem.message.lower()
    is_of_account = re.search(r"this account|new registrations", words) and domain not in words
    return bool(problem.limit and is_of_account)


def paused(
    issuers: CertificateIssuers, directory: str, problem: AcmeProblem, now: Instant
) -> CertificateIssuers:
    """The issuers record with all orders paused, after a rate limit on the whole account."""
    issuers = for_directory(issuers, directory)
    until = Instant(max(paused_until(issuers, now), now + problem.limit))
    return replace(issuers, paused_until=until, pause_reason=problem.message)


def failed(row: HostCertificate, problem: AcmeProblem, attempt: OrderFailure) -> HostCertificate:
    """The record after a failed order. ``attempt`` has directory, settings, time and DNS check."""
    old = row.failure
    if old is None or (old.directory, old.settings) != (attempt.directory, attempt.settings):
        old = attempt
    refusals = old.refusals
    outages = old.outages + 1
    if problem.is_refusal:
        pauses = MISDIRECTED_PAUSES if attempt.misdirected else REFUSAL_PAUSES
        pause = pauses[min(refusals, len(pauses) - 1)]
        refusals += 1
        outages = 0
    else:
        pause = min(OUTAGE_PAUSES[0] << min(old.outages, 20), OUTAGE_PAUSES[1])
    demanded_pause = problem.retry_after
    if not demanded_pause and problem.is_rate_limit:
        demanded_pause = UNDATED_LIMIT_PAUSE
    pause = max(pause, min(demanded_pause, DAY))
    failure = replace(
        attempt,
        message=problem.message,
        retry_at=Instant(attempt.at + pause),
        refusals=refusals,
        outages=outages,
        limited_until=Instant(problem.limit and attempt.at + problem.limit),
    )
    # One refusal of a later step may be the result of another leader's request for the same order.
    is_over = problem.ends_order or (problem.is_refusal and refusals > 1)
    return replace(row, failure=failure, order=None if is_over else row.order)


def redirected(row: HostCertificate) -> HostCertificate:
    """The record with a shorter back-off, now that its host name points to the cluster."""
    failure = row.failure
    if failure is None or not failure.misdirected:
        return row
    pause = REFUSAL_PAUSES[min(max(failure.refusals, 1), len(REFUSAL_PAUSES)) - 1]
    retry_at = Instant(min(failure.retry_at, failure.at + min(pause, REDIRECTED_PAUSE)))
    return replace(row, failure=replace(failure, misdirected="", retry_at=retry_at))


def retried(row: HostCertificate) -> HostCertificate:
    """The record with its back-off cleared. A rate limit of the CA still applies."""
    if (failure := row.failure) is None:
        return row
    return replace(row, failure=replace(failure, retry_at=failure.at, misdirected=""))


def renewed_early(row: HostCertificate) -> HostCertificate:
    """The record with its certificate due for renewal now, and its spare certificate dropped.

    An open order is kept only if the CA has confirmed it and it has not failed.
    """
    served = row.served and replace(row.served, renew_at=row.served.not_before)
    order = row.order if row.order and row.order.url and not row.failure else None
    return replace(retried(row), served=served, spare=None, order=order)


def issued(row: HostCertificate, certificate: IssuedCertificate, now: Instant) -> HostCertificate:
    """The record with a newly issued certificate: served, or a spare if the source has changed."""
    certificate = with_renewal_time(certificate, now)
    certificate = replace(
        certificate, renew_at=Instant(max(certificate.renew_at, now + 5 * SECOND))
    )
    row = replace(row, order=None, failure=None)
    if row.source in {"", certificate.source}:
        return serving(row, certificate)
    return replace(row, spare=certificate)


def with_window(
    row: HostCertificate, suggested: Instant | None, retry_after: int, now: Instant
) -> HostCertificate:
    """Update a certificate with the renewal time that its CA ``suggested`` (ARI).

    A certificate is not renewed in its first hours, so a wrong window cannot cause a loop. A
    renewal that is not due has no failure.
    """
    if (served := row.served) is None:
        return row
    default, shortest, longest = WINDOW_CHECKS
    check_at = now + min(max(retry_after or default, shortest), longest)
    renew_at: int = _renew_at(served, now)
    if suggested is not None:
        lifetime = served.not_after - served.not_before
        earliest = served.not_before + min(lifetime // 3, 2 * HOUR)
        renew_at = min(max(suggested, earliest), served.not_after - lifetime // 20)
    if row.failure and row.failure.directory == row.source and now < renew_at:
        row = replace(row, failure=None)
    return replace(
        row, served=replace(served, renew_at=Instant(renew_at), check_at=Instant(check_at))
    )
