"""Keeps the list of problems for one dashboard."""

from typing import Final

import trio

from swarmlet.api.backend import Backend
from swarmlet.features.problems.node import ProblemFinder
from swarmlet.model.board import ProblemList

#: Seconds between two requests for what the leader measures.
REFRESH_EVERY: Final = 5.0

#: A search is repeated after this many times its duration at the earliest.
_PAUSE_FACTOR: Final = 10


class ProblemWatch:
    """Searches the state for problems, less often in a cluster where that takes long."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._finder = backend.part(ProblemFinder)
        self._is_complete = False
        self._latest = ProblemList()
        self._due_at = float("-inf")

    async def refresh_forever(self) -> None:
        """Request the problems of disks, managers and routes from the leader, until cancelled."""
        while True:
            self._is_complete = await self._finder.refresh()
            await trio.sleep(REFRESH_EVERY if self._is_complete else 1)

    async def current(self) -> ProblemList:
        """The problems that the dashboard's caller sees."""
        started_at = trio.current_time()
        if started_at >= self._due_at:
            found = tuple(await self._finder.find(self._backend.view()))
            self._latest = ProblemList(found=found, is_complete=self._is_complete)
            self._due_at = started_at + min(_PAUSE_FACTOR * (trio.current_time() - started_at), 5)
        return self._latest
