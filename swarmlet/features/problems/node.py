"""Finds what is wrong on this node, and on a manager lists the cluster's problems on request."""

import math
import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.control.problems import listing, measured
from swarmlet.engine.folders import data_folders
from swarmlet.errors import RestartNeeded, SwarmletError
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.features.images.node import NodeImages
from swarmlet.features.problems import survey
from swarmlet.host import probe
from swarmlet.model.disks import DiskSpace
from swarmlet.model.json_types import Json
from swarmlet.model.node_faults import Fault, Faults, present_faults
from swarmlet.model.objects import Service
from swarmlet.model.problems import (
    ClusterProblem,
    NodeFindings,
    ProblemKind,
    UnlimitedLog,
)
from swarmlet.rpc.nodes import NodeMethod
from swarmlet.runtime import durable
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.runtime.pacing import run_steps
from swarmlet.state.store import StoreView

MEASURED_PROBLEMS: Final = NodeMethod[None, list[ClusterProblem]](
    "measured-problems", None, list[ClusterProblem]
)

#: Seconds for which the leader's answer is used again, and the timeout of the call.
MAX_AGE: Final = 2.0
TIMEOUT: Final = 8.0

#: The recent growth of a log is measured over one to two such periods.
PACE_PERIOD: Final = 600 * SECOND


class ProblemFinder(NodePart):
    """Lists the present problems. It has no timer."""

    def __init__(self, context: FeatureContext) -> None:
        self._context = context
        self._measured: list[ClusterProblem] | None = None
        self._expires_at = -math.inf
        self._lock = trio.Lock()
        self._survey: survey.NodeSurvey | None = None
        self._engine_info: Json = None
        #: The sizes of logs by task ID, at the beginnings of the last two periods.
        self._log_sizes: list[tuple[Instant, dict[str, int]]] = []
        self._disk_thread = trio.CapacityLimiter(1)  # a disk that hangs holds only one thread
        context.nodes.handle(survey.DISK_SPACE, self._disk_space)
        context.nodes.handle(survey.NODE_FINDINGS, self._findings)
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
            found = yield from listing.find_problems(view, self._context.now(), self._known(view))
            problems.extend(found)

        await run_steps(steps())
        return problems

    async def service_notes(self, service: Service) -> Iterable[tuple[str, str]]:
        """The lines about nodes whose broken network concerns a service."""
        manager = self._context.manager()
        if manager is None:
            return ()
        # Without a leader, the call would only delay the answer.
        if manager.member.leadership.leader is not None:
            await self.refresh()
        lines = measured.network_notes(manager.replica.view, service, self._measured or ())
        return [("network", line) for line in lines]

    async def _measure(self, _request: None, _caller: str) -> list[ClusterProblem]:
        manager, _ = self._context.leading()
        term = manager.member.leadership.term
        if self._survey is None or self._survey.term != term:
            self._survey = survey.NodeSurvey(self._context, term)
        problems = await self._survey.problems(manager)
        view = manager.replica.view
        return [problem for problem in problems if view.supports(problem.kind)]

    def _known(self, view: StoreView) -> list[ClusterProblem]:
        """The last fetched problems. Without a leader, the quorum is checked locally."""
        known = self._measured or []
        manager = self._context.manager()
        if manager is None or manager.member.leadership.leader is not None:
            return known
        voters = {m.id: m.reachable for m in manager.member.members() if m.voter}
        voting = [ident for ident, is_reachable in voters.items() if is_reachable]
        known = [problem for problem in known if problem.kind is not ProblemKind.QUORUM_AT_RISK]
        return [*known, *measured.quorum_problems(view, voters, voting)]

    async def _findings(self, _request: None, caller: str) -> NodeFindings:
        disks = None
        with suppress(SwarmletError):
            disks = tuple(await self._disk_space(None, caller))
        faults = present_faults(await self._faults())
        usage = self._context.agent.usage_collector
        now = self._context.now()
        running = list(usage.running())
        kills = dict(usage.memory_kills)
        shortages = self._context.agent.shortages()
        policy_problem = self._context.agent.forwarder.policy_problem

        def unlimited_logs() -> Iterator[UnlimitedLog]:
            for task, container in (pair for pair in running if pair[1].log_path):
                with suppress(OSError):  # it was removed, or the engine is remote
                    path = Path(container.log_path)
                    age = max(0, now - container.started_at)
                    size = path.stat().st_size
                    free = shutil.disk_usage(path).free
                    if not 0 < container.log_limit < size + free:
                        yield UnlimitedLog(task_id=task.task_id, size=size, age=age, free=free)

        def measure() -> NodeFindings:
            logs = list(unlimited_logs())
            return NodeFindings(
                restart_reason=RestartNeeded.last_reason,
                cannot_start=RestartNeeded.cannot_start,
                policy_problem=policy_problem,
                logs=(*logs, *self._recent_growth(logs, now)),
                lost_blobs=frozenset(self._context.part(NodeImages).lost_blobs()),
                memory_kills={ident: abs(now - at) for ident, at in kills.items()},
                faults=faults,
                disks=disks,
                shortages=shortages,
            )

        return await trio.to_thread.run_sync(
            measure, abandon_on_cancel=True, limiter=self._disk_thread
        )

    async def _faults(self) -> Faults:
        """Ask each part of this node what is broken in it."""
        context = self._context
        faults = {
            **await context.agent.networking.faults(),
            **context.core_faults(),
            Fault.STATE_FILES: "; ".join(durable.recent_failures(context.directory)),
        }
        if reason := context.audit_log.failure:
            faults[Fault.AUDIT_LOG] = f"{context.audit_log.directory}: {reason}"
        if manager := context.manager():
            faults[Fault.SPLIT_CLUSTER] = manager.split_detector.describe()
            for task in manager.leader.tasks if manager.leader else ():
                faults.update(task.faults())
        for part in context.parts:
            faults.update(part.faults())
        return faults

    def _recent_growth(self, logs: list[UnlimitedLog], now: Instant) -> Iterator[UnlimitedLog]:
        """The recent growth of each log. Its average since the start would hide a sudden rise."""
        if not self._log_sizes or not 0 <= now - self._log_sizes[-1][0] < PACE_PERIOD:
            sizes = {log.task_id: log.size for log in logs}
            self._log_sizes = [*self._log_sizes[-1:], (now, sizes)]
        at, sizes = self._log_sizes[0]
        for log in logs:
            if log.task_id in sizes and at < now:
                yield replace(log, size=log.size - sizes[log.task_id], age=now - at)

    async def _disk_space(self, _request: None, _caller: str) -> list[DiskSpace]:
        try:
            self._engine_info = await self._context.engine.info()
        except SwarmletError:
            if self._engine_info is None:
                raise  # an answer without the engine's disk would end its problem

        def measure() -> list[DiskSpace]:
            folders = data_folders(self._engine_info)
            return list(probe.disk_space((str(self._context.directory), *folders)))

        return await trio.to_thread.run_sync(
            measure, abandon_on_cancel=True, limiter=self._disk_thread
        )
