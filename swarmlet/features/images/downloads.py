"""The leader's downloads from registries: which ones run, which have failed, and why."""

from collections.abc import Awaitable, Callable, Collection, Iterator
from dataclasses import dataclass, field
from typing import Final

import trio

from swarmlet.control.images import mirror
from swarmlet.control.images.mirror import Download
from swarmlet.errors import SwarmletError
from swarmlet.runtime import log
from swarmlet.runtime.backoff import Backoff
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.store import StoreView

#: Copies an image into the store, for these architectures. Raises SwarmletError.
Downloader = Callable[[Download, Collection[str]], Awaitable[None]]

PARALLEL_DOWNLOADS: Final = 4

#: Seconds before the first and the last retry. Each attempt counts towards a rate limit.
RETRY_AFTER: Final = (15.0, 3600.0)


@dataclass
class _Failure:
    reason: str = ""
    count: int = 0
    backoff: Backoff = field(default_factory=lambda: Backoff(*RETRY_AFTER))
    #: Is set to retry at once.
    retry: Wakeup = field(default_factory=Wakeup)


class Downloads:
    """Runs each download once at a time. ``changed`` is called when one ends or may be retried."""

    def __init__(
        self, view: Callable[[], StoreView], download: Downloader, changed: Callable[[], None]
    ) -> None:
        self._view = view
        self._download = download
        self._changed = changed
        self._limit = trio.CapacityLimiter(PARALLEL_DOWNLOADS)
        #: The downloads that tasks wait for, until they begin.
        self._requested: set[Download] = set()
        #: The downloads that run, or wait for their retry.
        self._busy: set[Download] = set()
        #: A new login makes a new download, which so begins at once.
        self._failures: dict[Download, _Failure] = {}

    def request(self, download: Download) -> None:
        if download not in self._busy and download not in self._requested:
            self._requested.add(download)
            self._changed()

    def failure_of(self, download: Download) -> str:
        """Why the last attempt failed; "" if none has, or if :meth:`retry` has no outcome yet."""
        failure = self._failures.get(download)
        return failure.reason if failure and not failure.retry.is_set() else ""

    def retry(self, download: Download) -> None:
        if failure := self._failures.get(download):
            failure.retry.set()

    def lasting_failures(self) -> str:
        """Why copies of services' images keep failing, for the list of problems; "" if none do.

        The text names no image, because clients that are limited to a stack read it too.
        """
        view = self._view()
        services = view.services() if self._failures else ()
        missing = {mirror.missing_copy(view, service) for service in services}
        failures = [f for d, f in self._failures.items() if d in missing and f.count > 1]
        if not failures:
            return ""
        return f"the cluster cannot copy their images: {failures[0].reason}"

    def start(self, nursery: trio.Nursery) -> Iterator[None]:
        """Start the downloads that are due. Yields between short steps."""
        view = self._view()
        wanted, self._requested = self._requested, set()
        for service in list(view.services()):
            wanted.update(filter(None, [mirror.missing_copy(view, service)]))
            yield
        for download in self._failures.keys() - wanted - self._busy:
            del self._failures[download]
        for download in wanted - self._busy:
            self._busy.add(download)
            nursery.start_soon(self._run, download)

    async def _run(self, download: Download) -> None:
        try:
            async with self._limit:
                await self._download(download, mirror.architectures_to_copy(self._view(), download))
        except SwarmletError as exc:
            image = download.reference.image_id
            log.warning("image-not-copied", image=image, node="", reason=exc.message)
            failure = self._failures.setdefault(download, _Failure())
            failure.reason = exc.message
            failure.count += 1
            failure.retry.clear()
            self._changed()
            await failure.retry.wait_until(trio.current_time() + failure.backoff.delay())
        else:
            self._failures.pop(download, None)
            self._changed()
            # A copy on a node that counts as down is still missing, and must cause no flood.
            await trio.sleep(RETRY_AFTER[0])
        self._busy.remove(download)
        self._changed()
