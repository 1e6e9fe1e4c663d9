"""Follows the dashboard's stream. All tabs with the same rights share one stream and one model."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import msgspec
import trio

from swarmlet.display.cluster import ClusterModel, apply_board
from swarmlet.errors import SwarmletError, Unavailable
from swarmlet.features.web.local_api import LocalApi
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.api.dashboard import ALL_PROBLEMS, STREAM_BOARD
from swarmlet.model.dashboard import Board
from swarmlet.runtime import log
from swarmlet.runtime.wakeup import Wakeup

#: Seconds for which a stream outlives its last tab, so that a reload keeps charts and events.
LINGER: Final = 60.0

#: Seconds without a line after which the data counts as old. Lines come every 2 s.
MAX_SILENCE: Final = 6.0

_RETRY_SECONDS: Final = 1.0

_decoder: Final = msgspec.json.Decoder(Board)


class BoardFeed:
    """The cluster as callers with certain rights see it."""

    def __init__(self, api: LocalApi) -> None:
        self.cluster = ClusterModel()
        #: Counts the lines that changed rows.
        self.revision = 0
        #: Each of these is set after every line.
        self.listeners: set[Wakeup] = set()
        self.scope = trio.CancelScope()
        self._api = api
        self._error = ""
        self._received_at = -math.inf

    @property
    def stale_reason(self) -> str:
        """Why the model may be old; "" if it is current."""
        if reason := self._error or self.cluster.stale_reason:
            return reason
        is_silent = trio.current_time() > self._received_at + MAX_SILENCE
        return "this manager has no new data" if is_silent else ""

    async def wait_loaded(self) -> None:
        """Wait for the first line. Raises Unavailable."""
        with trio.move_on_after(MAX_SILENCE):
            while not (self.cluster.at or self._error):
                changed = Wakeup()
                self.listeners.add(changed)
                try:
                    await changed.wait()
                finally:
                    self.listeners.discard(changed)
        if not self.cluster.at:
            raise Unavailable(self.stale_reason)

    async def run(self) -> None:
        """Follow the stream, and open it again after an error, until ``scope`` is cancelled."""
        with self.scope:
            while True:
                try:
                    query = msgspec.structs.replace(ALL_PROBLEMS, eager=True)
                    await self._api.follow(STREAM_BOARD.target(query), self._apply)
                except SwarmletError as error:
                    self._error = error.message
                except Exception:  # raised, it would end the daemon
                    log.exception("board-failed")
                    self._error = "internal error; the daemon's log has the details"
                self._notify()
                await trio.sleep(_RETRY_SECONDS)

    async def _apply(self, line: bytes) -> None:
        board = _decoder.decode(line)
        self.cluster = apply_board(self.cluster, board)
        self.revision += bool(board.events or board.rows.services or board.rows.tasks)
        self._error, self._received_at = "", trio.current_time()
        self._notify()

    def _notify(self) -> None:
        for listener in self.listeners:
            listener.set()


class BoardFeeds:
    """Starts a feed for its first subscriber, and ends it some time after its last."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._feeds: dict[tuple[ClientRole, tuple[str, ...]], BoardFeed] = {}

    @contextmanager
    def subscribe(self, api: LocalApi, changed: Wakeup) -> Iterator[BoardFeed]:
        """The feed for a caller's rights. It sets ``changed`` after each line."""
        self._feeds = {k: feed for k, feed in self._feeds.items() if not feed.scope.cancel_called}
        rights = api.caller.role, api.caller.stacks
        if rights not in self._feeds:
            self._feeds[rights] = BoardFeed(api)
            self._nursery.start_soon(self._run, rights)
        feed = self._feeds[rights]
        feed.listeners.add(changed)
        feed.scope.deadline = math.inf
        try:
            yield feed
        finally:
            feed.listeners.discard(changed)
            if not feed.listeners:
                feed.scope.deadline = trio.current_time() + LINGER

    async def _run(self, rights: tuple[ClientRole, tuple[str, ...]]) -> None:
        feed = self._feeds[rights]
        await feed.run()
        if self._feeds.get(rights) is feed:
            del self._feeds[rights]
