"""Compares the HTTP requests of the two versions in a release: their errors and their latency.

:mod:`.analysis` uses it for a service with routes. Times are monotonic seconds.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from swarmlet.model.https.requests import RequestCounts, format_latency, latency_bucket, sum_counts
from swarmlet.model.objects import NodeState, Service, Task
from swarmlet.model.releases import DEFAULT_MAX_LATENCY, MAX_LATENCY, LatencyLimit, max_errors
from swarmlet.state.store import StoreView

#: A version's requests and connections are counted over this many observations in which it had any.
WINDOW: Final = 60
#: Fewer failures or slow requests than this, beyond the expected number, may be chance.
MIN_ERRORS: Final = 5
#: So may an excess of fewer standard deviations than this.
MIN_DEVIATIONS: Final = 3.0

#: The share of requests that may be slower than the latency limit.
SLOW_SHARE: Final = 0.05
#: A factor sets the limit at least this many milliseconds above the old version's latency.
LATENCY_NOISE: Final = 25
#: Seconds of requests before latency fails a release, so that cold caches do not.
MIN_LATENCY_SPAN: Final = 20.0
#: Unanswered requests count as slow after this many times the limit, and MIN_LATENCY_SPAN at least.
#: By then, those that are merely under way are a small share of all.
HANG_FACTOR: Final = 30


class _RequestWindow:
    """The latest requests of one version. Stable tasks may have totals from an earlier release."""

    def __init__(self, *, counts_from_zero: bool) -> None:
        self._counts_from_zero = counts_from_zero
        self._seen: set[str] = set()
        self.samples: deque[tuple[float, RequestCounts]] = deque(maxlen=WINDOW)
        #: The sum of ``samples``.
        self.total = RequestCounts()
        #: All requests that were sent to it, and the times of the last one and of the last answer.
        self.started = 0
        self.started_at = self.finished_at = -math.inf
        #: The totals of each task at the last sample.
        self.last: dict[str, RequestCounts] = {}

    def add(self, totals: dict[str, RequestCounts], now: float) -> None:
        """Add a sample from the totals of tasks. One that was absent counts from now on."""
        if self._counts_from_zero:
            self.last |= dict.fromkeys(totals.keys() - self._seen, RequestCounts())
            self._seen |= totals.keys()
        growth = sum_counts(
            total - last
            for ident, total in totals.items()
            if (last := self.last.get(ident, total)) is not total
        )
        self.last = totals
        if growth:
            self.samples.append((now, growth))
            self.total = _sum_samples(self.samples)
        if growth.started:
            self.started += growth.started
            self.started_at = now
        if growth.finished:
            self.finished_at = now

    def clear(self) -> None:
        """Drop the samples, and the evidence that they gave."""
        self.samples.clear()
        self.total = RequestCounts()
        self.finished_at = -math.inf

    def all_and_latest(self) -> tuple[RequestCounts, RequestCounts]:
        """The sum of all samples, and of the newer half of those with latencies."""
        timed = [sample for sample in self.samples if sample[1].latency]
        return self.total, _sum_samples(timed[len(timed) // 2 :])


def _sum_samples(samples: Iterable[tuple[float, RequestCounts]]) -> RequestCounts:
    return sum_counts(counts for _, counts in samples)


def _is_beyond_chance(count: int, size: int, share: float, reference_size: float) -> bool:
    """Whether ``count`` of ``size`` is clearly more than a ``share`` found in another sample."""
    variance = share * (1 - share) * size * (1 + size / max(1, reference_size))
    return count - share * size >= max(MIN_ERRORS, MIN_DEVIATIONS * math.sqrt(variance))


class RequestAnalysis:
    def __init__(self, requests: Callable[[Task], RequestCounts]) -> None:
        self._requests = requests
        self.old = _RequestWindow(counts_from_zero=False)
        self.new = _RequestWindow(counts_from_zero=True)
        self.has_share = False
        #: When the new version last had few unanswered requests, and the seconds since then.
        self._answering_at = math.inf
        self._hanging_for = 0.0

    def sample(self, view: StoreView, service: Service, now: float) -> None:
        """Add the requests since the last call. Those at 0% count only until the share rises.

        The loss of a node is no failure of its tasks, so their version is then measured anew.
        """
        has_share = bool(service.release and service.release.share)
        old = dict[str, RequestCounts]()
        new = dict[str, RequestCounts]()
        for task in view.active_tasks(service.id):
            if not _is_cut_off(view, task):
                (new if service.is_canary(task) else old)[task.id] = self._requests(task)
        if has_share and not self.has_share:
            self.new.clear()
        for window, totals in ((self.old, old), (self.new, new)):
            gone = filter(None, map(view.task, window.last.keys() - totals.keys()))
            if any(_is_cut_off(view, task) for task in gone):
                window.clear()
            window.add(totals, now)
        self.has_share = has_share
        before = self.old.total
        total = self.new.total
        allowed = min(1.0, before.unanswered_rate + SLOW_SHARE)
        if not _is_beyond_chance(total.unanswered, total.started, allowed, math.inf):
            self._answering_at = now
        self._hanging_for = now - self._answering_at

    def failure(self, service: Service) -> str:
        """Why the release must be rolled back, or "". At 0%, all requests are only tests."""
        if not self.has_share:
            return ""
        old = self.old.total
        new = self.new.total
        if self._exceeds_max_errors(service) and _is_beyond_chance(
            new.errors, new.finished, old.error_rate, old.finished
        ):
            return self._error_figures()
        limit = self._latency_limit(service)
        if limit is None:
            return ""
        if self._hanging_for >= max(MIN_LATENCY_SPAN, HANG_FACTOR * limit / 1000):
            return f"{self._unanswered_figures()} ({MAX_LATENCY.name})"
        is_slower = self._is_clearly_slower(limit, _latency_label(service))
        return self._slow_figures(limit) if is_slower else ""

    def doubt(self, service: Service) -> str:
        """Why a step must not pass although the requests show no clear failure, or ""."""
        advice = "too few to be sure" if self.has_share else "promote it or roll it back"
        if self._exceeds_max_errors(service):
            return f"the new version failed more requests than it may; {advice}"
        # A request that hangs has neither an error nor a latency, so its version looks faultless.
        more_unanswered = self.new.total.unanswered_rate - self.old.total.unanswered_rate
        if more_unanswered > SLOW_SHARE and judges_requests(service):
            return "the new version has not answered some of its requests yet"
        return self._latency_doubt(service, advice)

    def _latency_doubt(self, service: Service, advice: str) -> str:
        # A limit that the user has set must be shown to hold. The default one holds a step only on
        # strong signs, or it would block releases for which nobody has asked for a limit.
        is_set = MAX_LATENCY.name in service.spec.labels
        label = _latency_label(service)
        limit = self._latency_limit(service)
        is_untimed = self.new.total.finished and not self.new.total.timed
        if is_set and any(label) and is_untimed:
            return "no request of the new version has been timed yet"
        if limit is None:
            # A version that is faster than any limit could be needs no comparison.
            lowest_limit = label.milliseconds or LATENCY_NOISE
            if is_set and label.factor and self._is_slower(lowest_limit):
                return "the old version has had no request to compare the latency with"
            return ""
        tolerated_share = SLOW_SHARE if is_set else 0.5
        if self._is_slower(limit, tolerated_share):
            return f"the new version answered requests more slowly than it may; {advice}"
        return ""

    def figures(self) -> str:
        """The errors and the latency of both versions, as text."""
        old, new = (window.total.percentile(1 - SLOW_SHARE) for window in (self.old, self.new))
        if new is None:
            return self._error_figures()
        before = "" if old is None else f", the old one within {format_latency(old)}"
        return f"{self._error_figures()}; it answered 95% within {format_latency(new)}{before}"

    def _exceeds_max_errors(self, service: Service) -> bool:
        return self.new.total.error_rate - self.old.total.error_rate > max_errors(service.spec)

    def _latency_limit(self, service: Service) -> int | None:
        """The limit in ms; None if there is none, or if its factor has no latency to multiply."""
        milliseconds, factor = _latency_label(service)
        if not factor:
            return latency_bucket(milliseconds) if milliseconds else None
        old = self.old.total.percentile(1 - SLOW_SHARE)
        if old is None:
            return None
        return latency_bucket(max(milliseconds, factor * old, old + LATENCY_NOISE))

    def _is_slower(self, limit: float, share: float = SLOW_SHARE) -> bool:
        """Whether more than a share of the new version's requests exceed a limit, also lately."""
        return all(c.slower_than(limit) > share * c.timed for c in self.new.all_and_latest())

    def _is_clearly_slower(self, limit: int, label: LatencyLimit) -> bool:
        samples = self.new.samples
        old = self.old.total
        if not samples or samples[-1][0] - samples[0][0] < MIN_LATENCY_SPAN:
            return False
        share = SLOW_SHARE
        reference_size = math.inf
        if label.factor:  # a small sample of the old version may have missed its slow requests
            share = max(share, (old.slower_than(limit) + 1) / (old.timed + 2))
            reference_size = old.timed
        return all(
            _is_beyond_chance(counts.slower_than(limit), counts.timed, share, reference_size)
            for counts in self.new.all_and_latest()
        )

    def _error_figures(self) -> str:
        old = self.old.total
        new = self.new.total
        return (
            f"the new version failed {new.errors} of {new.finished} requests (5xx or no answer), "
            f"the old one {old.errors} of {old.finished}"
        )

    def _unanswered_figures(self) -> str:
        old = self.old.total
        new = self.new.total
        return (
            f"the new version left {new.unanswered} of {new.started} requests waiting, "
            f"the old one {old.unanswered} of {old.started}"
        )

    def _slow_figures(self, limit: int) -> str:
        old = self.old.total
        new = self.new.total
        return (
            f"the new version took more than {format_latency(limit)} for "
            f"{new.slower_than(limit)} of {new.timed} timed requests, the old one for "
            f"{old.slower_than(limit)} of {old.timed} ({MAX_LATENCY.name})"
        )


def _is_cut_off(view: StoreView, task: Task) -> bool:
    node = view.node(task.node_id)
    return node is None or node.status.state in {NodeState.DISCONNECTED, NodeState.DOWN}


def _latency_label(service: Service) -> LatencyLimit:
    return MAX_LATENCY.get(service.spec.labels, DEFAULT_MAX_LATENCY)


def judges_requests(service: Service) -> bool:
    """Whether the errors or the latency of requests can fail a service's release."""
    return max_errors(service.spec) < 1 or any(_latency_label(service))
