"""Figures of HTTP requests, as the proxies of the nodes count them."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable
from typing import Annotated, Final

import msgspec

from swarmlet.model.https.routes import RouteRecord

_Count = Annotated[int, msgspec.Meta(ge=0)]
_Rate = Annotated[float, msgspec.Meta(ge=0, le=1e12)]

#: The upper bounds of the latency buckets in milliseconds, from 1 ms to 800 s.
LATENCY_BOUNDS: Final[tuple[int, ...]] = (
    *(1, 2, 3, 4, 5, 6, 8),
    *(m * 10**power for power in range(5) for m in (10, 12, 15, 20, 25, 30, 40, 50, 60, 80)),
)


def latency_bucket(milliseconds: float) -> int:
    """The upper bound of the bucket that holds a latency. The last bucket holds all longer ones."""
    return LATENCY_BOUNDS[min(bisect_left(LATENCY_BOUNDS, milliseconds), len(LATENCY_BOUNDS) - 1)]


def format_latency(milliseconds: int) -> str:
    """Format a latency as ``250ms`` or ``1.5s``."""
    return f"{milliseconds}ms" if milliseconds < 1000 else f"{milliseconds / 1000:g}s"


def route_name(route: RouteRecord) -> str:
    """A route's first host name with its path, such as ``shop.example.com/api``."""
    return route.hosts[0] + route.path


class RequestCounts(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    #: Requests that were passed on, including those that still wait for an answer.
    started: _Count = 0
    #: Requests that were answered or have failed.
    finished: _Count = 0
    #: Those of them with a 5xx answer, or that a task closed or let time out without an answer.
    errors: _Count = 0
    #: The times until the response's headers in a sample of the requests: counts by bucket.
    latency: dict[_Count, _Count] = {}

    def __bool__(self) -> bool:
        return bool(self.started or self.finished or self.errors or self.latency)

    def __add__(self, other: "RequestCounts") -> "RequestCounts":
        return sum_counts((self, other))

    def __sub__(self, other: "RequestCounts") -> "RequestCounts":
        """The difference of each count, at least 0."""
        return RequestCounts(
            started=max(0, self.started - other.started),
            finished=max(0, self.finished - other.finished),
            errors=max(0, self.errors - other.errors),
            latency=dict(Counter(self.latency) - Counter(other.latency)),
        )

    @property
    def error_rate(self) -> float:
        """The share of finished requests that failed, from 0 to 1."""
        return min(1.0, self.errors / max(1, self.finished))

    @property
    def unanswered(self) -> int:
        """The requests that still wait for an answer, or whose clients gave up."""
        return max(0, self.started - self.finished)

    @property
    def unanswered_rate(self) -> float:
        """The share of started requests that have not finished, from 0 to 1."""
        return self.unanswered / max(1, self.started)

    @property
    def timed(self) -> int:
        """The number of requests in the latency sample."""
        return sum(self.latency.values())

    def slower_than(self, milliseconds: float) -> int:
        """How many sampled requests lie in a higher bucket than this latency."""
        bound = latency_bucket(milliseconds)
        return sum(count for bucket, count in self.latency.items() if bucket > bound)

    def percentile(self, share: float) -> int | None:
        """The latency in ms that this share of the sample stays within; None without a sample."""
        remaining = share * self.timed
        for bucket, count in sorted(self.latency.items()):
            remaining -= count
            if remaining <= 1e-9:
                return bucket
        return None


NO_REQUESTS: Final = RequestCounts()


def sum_counts(parts: Iterable[RequestCounts]) -> RequestCounts:
    started = finished = errors = 0
    latency: dict[int, int] = {}
    for part in parts:
        started += part.started
        finished += part.finished
        errors += part.errors
        for bucket, count in part.latency.items():
            latency[bucket] = latency.get(bucket, 0) + count
    return RequestCounts(started=started, finished=finished, errors=errors, latency=latency)


class RouteLoad(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A route's requests a second over the last ten seconds, and its ``counts`` of a minute."""

    rate: _Rate = 0.0
    counts: RequestCounts = NO_REQUESTS


class RouteLoads(msgspec.Struct, frozen=True, omit_defaults=True):
    """The load of the whole cluster's routes, by service ID and route name. Idle ones are absent.

    ``problem`` names a node whose figures are missing, so that the loads may be too low.
    """

    services: dict[str, dict[str, RouteLoad]] = {}
    problem: str = ""

    def of(self, service_id: str, name: str) -> RouteLoad:
        return self.services.get(service_id, {}).get(name, RouteLoad())
