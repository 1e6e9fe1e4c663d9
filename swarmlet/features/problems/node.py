"""Measures this node's disks, and on a manager lists the problems of the cluster on request."""

import math
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import trio

from swarmlet.control.problems import listing
from swarmlet.errors import SwarmletError
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.features.problems import survey
from swarmlet.host import probe
from swarmlet.model.problems import ClusterProblem, DiskSpace
from swarmlet.rpc.nodes import NodeMethod
from swarmlet.runtime.pacing import run_steps
from swarmlet.state.store import StoreView

DISK_SPACE: Final = NodeMethod[None, list[DiskSpace]]("disk-space", None, list[DiskSpace])
MEASURED_PROBLEMS: Final = NodeMethod[None, list[ClusterProblem]](
    "measured-problems", None, list[ClusterProblem]
)

#: Seconds for which the leader's answer is used again, and the timeout of the call.
MAX_AGE: Final = 2.0
TIMEOUT: Final = 8.0


class ProblemFinder(NodePart):
    """Lists the present problems. It has no timer."""

    def __init__(self, context: FeatureContext) -> None:
        self._context = context
        self._measured: list[ClusterProblem] | None = None
        self._expires_at = -math.inf
        self._lock = trio.Lock()
        self._survey: survey.NodeSurvey | None = None
        self._engine_root = ""
        self._disk_thread = trio.CapacityLimiter(1)  # a disk that hangs holds only one thread
        context.nodes.handle(DISK_SPACE, self._disk_space)
        context.nodes.handle(MEASURED_PROBLEMS, self._measure)

    async def refresh(self) -> bool:
        """Fetch the measured problems from the leader; return whether it has answered.

        This takes some seconds if a node is silent.
        """
        async with self._lock:
            if trio.current_time() >= self._expires_at:
                with trio.move_on_after(TIMEOUT), suppress(SwarmletError):
                    self._measured = await self._context.call_leader(MEASURED_PROBLEMS, None)
                    self._expires_at = trio.current_time() + MAX_AGE
            return trio.current_time() < self._expires_at

    async def find(self, view: StoreView) -> list[ClusterProblem]:
        """The problems in a view, with those of the last :meth:`refresh`. It calls no node."""
        problems: list[ClusterProblem] = []

        def steps() -> Iterator[None]:
            found = yield from listing.find_problems(
                view, self._context.now(), self._measured or ()
            )
            problems.extend(found)

        await run_steps(steps())
        return problems

    async def _measure(self, _request: None, _caller: str) -> list[ClusterProblem]:
        manager, _ = self._context.leading()
        term = manager.member.leadership.term
        if self._survey is None or self._survey.term != term:
            self._survey = survey.NodeSurvey(self._context, DISK_SPACE, term)
        return await self._survey.problems(manager)

    async def _disk_space(self, _request: None, _caller: str) -> list[DiskSpace]:
        try:
            self._engine_root = str((await self._context.engine.info()).get("DockerRootDir", ""))
        except SwarmletError:
            if not self._engine_root:
                raise  # an answer without the engine's disk would end its problem
        paths = filter(None, (str(self._context.directory), self._engine_root))
        return await trio.to_thread.run_sync(
            list, probe.disk_space(paths), abandon_on_cancel=True, limiter=self._disk_thread
        )
