"""Has the nodes take the points that plans wait for, and remove those that are of no more use."""

from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from typing import Final, TypeVar

import trio
from msgspec.structs import replace

from swarmlet.control.stacks.points import keeping
from swarmlet.control.volumes import operations
from swarmlet.control.volumes.node_requests import max_pause_of
from swarmlet.errors import SwarmletError
from swarmlet.features.base import FeatureContext
from swarmlet.features.volumes import database_calls
from swarmlet.features.volumes.messages import (
    MEET_FOR_POINT,
    REMOVE_POINT,
    TAKE_POINT,
    MeetForPoint,
    MeetingStep,
    PointGroup,
    TakePoint,
)
from swarmlet.manager.leader_task import LeaderContext, LeaderTask
from swarmlet.model.return_points import PointState, ReturnPoint
from swarmlet.runtime.clock import Instant
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.commands import PutReturnPoint
from swarmlet.state.plans import running_plan
from swarmlet.state.store import ChangeSet, StoreView

_T = TypeVar("_T")

#: Seconds that a deployment gives the nodes to prepare their copies, and then to complete them.
#: The second figure counts if the file asks for the point.
_QUICK: Final = 3.0
_PATIENT: Final = 3600.0

#: The longest pause of tasks for a point that nobody has asked for, in seconds.
_SHORT_PAUSE: Final = 2.0

#: Seconds in which a node must answer a step of the meeting, save a log, or remove its copies.
_ANSWER: Final = 1.0
_SHIPPING: Final = 10.0
_REMOVAL: Final = 120.0

#: Seconds between two looks at the points, and until a step that has failed is tried again.
_LOOK: Final = 30.0
_RETRY: Final = 1.0


class PointLeader(LeaderTask):
    """Attends to all points side by side. It is idle without one."""

    def __init__(self, leader: LeaderContext, node: FeatureContext) -> None:
        self._leader = leader
        self._nodes = node.nodes
        self._wakeup = Wakeup()
        self._busy: dict[str, trio.CancelScope] = {}

    @property
    def _view(self) -> StoreView:
        return self._leader.replica.view

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        if view.return_points:
            tables = change.of(view.return_points) or change.of(view.deployments)
            if tables or change.of(view.plans) or change.nodes:
                self._wakeup.set()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                try:
                    await self._look(nursery)
                except SwarmletError:  # it was decided on an outdated state
                    await trio.sleep(_RETRY)
                    continue
                with trio.move_on_after(_LOOK if self._view.return_points else float("inf")):
                    await self._wakeup.take()

    async def _look(self, nursery: trio.Nursery) -> None:
        if not self._view.return_points:
            return
        # Before their point goes, or they would keep their volumes from backups for ever.
        for group in list(keeping.abandoned_restores(self._view)):
            await self._leader.proposer.propose(operations.write(replace(group, requested=None)))
        for ident, point in sorted(self._view.return_points.items()):
            if point.state is PointState.DROPPED:
                self._start(nursery, self._remove, point)
            elif not keeping.is_wanted(self._view, point, self._leader.now()):
                await self._put(replace(point, state=PointState.DROPPED))
                if ident in self._busy:
                    self._busy[ident].cancel()
            elif point.state is PointState.TAKING:
                self._start(nursery, self._take, point)

    def _start(
        self,
        nursery: trio.Nursery,
        work: Callable[[ReturnPoint], Awaitable[None]],
        point: ReturnPoint,
    ) -> None:
        async def attend() -> None:
            with self._busy[point.id]:
                try:
                    await work(point)
                except SwarmletError:
                    await trio.sleep(_RETRY)
            del self._busy[point.id]
            self._wakeup.set()

        if point.id not in self._busy:
            self._busy[point.id] = trio.CancelScope()
            nursery.start_soon(attend)

    async def _put(self, point: ReturnPoint) -> None:
        await self._leader.proposer.propose(PutReturnPoint(point=point))

    # --- taking -----------------------------------------------------------------------------------

    async def _take(self, point: ReturnPoint) -> None:
        """Copy the volumes while all their writers are paused, so they are of one moment."""
        # A folder of its own: a former leader's late request must not put newer files there.
        folder = f"{point.id}.{self._leader.new_id()}"
        seconds = _PATIENT if point.required else _QUICK
        requests = {node: self._request(point, node, folder, seconds) for node in point.nodes}
        logs = [volume for volume in point.volumes if volume.is_log]
        #: By node: why it has left out each of some volumes.
        replies: dict[str, dict[str, str]] = {}
        answered = {node: trio.Event() for node in requests}

        async def take(node: str) -> None:
            with suppress(SwarmletError):
                replies[node] = await self._nodes.call(node, TAKE_POINT, requests[node])
            answered[node].set()

        async def meet(nodes: Iterable[str], step: MeetingStep, limit: float) -> dict[str, Instant]:
            request = MeetForPoint(folder, step)
            return await self._ask_all(
                nodes, lambda node: self._nodes.call(node, MEET_FOR_POINT, request), limit
            )

        async with trio.open_nursery() as nursery:
            for node in requests:
                nursery.start_soon(take, node)
            prepared = await meet(requests, "prepare", seconds)
            paused = await meet(prepared, "pause", _ANSWER)
            at = self._leader.now()
            clocks = await meet({volume.node_id for volume in logs}, "clock", _ANSWER)
            await meet(prepared, "go-on", _ANSWER)
            await self._ask_all(paused, lambda node: answered[node].wait(), seconds)
            nursery.cancel_scope.cancel()

        missing = dict(point.missing)
        for volume in point.volumes:
            node = volume.node_id
            if node not in (clocks if volume.is_log else paused.keys() & replies.keys()):
                missing[volume.name] = "its node did not answer in time"
            elif reason := not volume.is_log and replies[node].get(volume.name):
                missing[volume.name] = reason
        volumes = tuple(
            replace(each, log_at=clocks[each.node_id]) if each.is_log else each
            for each in point.volumes
            if each.name not in missing
        )
        await self._save_logs(point.stack, [each.name for each in volumes if each.is_log])
        taken = replace(point, at=at, folder=folder, volumes=volumes, missing=missing)
        await self._put(replace(taken, state=PointState.READY))

    def _request(self, point: ReturnPoint, node: str, folder: str, seconds: float) -> TakePoint:
        names = (v.name for v in point.volumes if v.node_id == node and not v.is_log)
        groups = {group.id: group for group in filter(None, map(self._view.volumes.get, names))}
        pauses = [max_pause_of(self._view, group) for group in groups.values()]
        parts = (
            PointGroup(
                names=group.names,
                stamp=group.stamp,
                database_path=group.database.path if group.database else "",
                is_required=not set(group.names).isdisjoint(point.required),
            )
            for group in groups.values()
        )
        return TakePoint(
            folder=folder,
            names=tuple(v.name for v in point.volumes if v.node_id == node and not v.is_log),
            groups=tuple(parts),
            max_pause=min(pauses if point.required and pauses else [*pauses, _SHORT_PAUSE]),
            timeout=3 * seconds,
        )

    async def _save_logs(self, stack: str, names: Collection[str]) -> None:
        """Save the log of each database that the plan replaces. An upgrade in place deletes it."""
        plan = running_plan(self._view, stack)
        written = {step.service_id for step in plan.pending() if step.writes} if plan else set()
        for group in filter(None, map(self._view.volumes.get, names)):
            if group.database and group.database.service_id in written:
                await database_calls.ship_log(self._view, self._nodes, group, _SHIPPING)

    @staticmethod
    async def _ask_all(
        nodes: Iterable[str], call: Callable[[str], Awaitable[_T]], seconds: float
    ) -> dict[str, _T]:
        """The answers of those nodes that give one in time."""
        answers: dict[str, _T] = {}

        async def ask(node: str) -> None:
            with suppress(SwarmletError), trio.move_on_after(seconds):
                answers[node] = await call(node)

        async with trio.open_nursery() as nursery:
            for node in sorted(nodes):
                nursery.start_soon(ask, node)
        return answers

    # --- removing ---------------------------------------------------------------------------------

    async def _remove(self, point: ReturnPoint) -> None:
        known = [node for node in point.nodes if self._view.node(node)]
        present = (node for node in known if node not in self._view.down_nodes())
        cleared = await self._ask_all(
            present, lambda node: self._nodes.call(node, REMOVE_POINT, point.id), _REMOVAL
        )
        left = tuple(node for node in known if node not in cleared)
        if left == point.nodes:
            await trio.sleep(_LOOK)
        else:
            await self._put(replace(point, nodes=left))
