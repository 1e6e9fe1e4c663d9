"""Has the nodes pull the images that plans wait for (:mod:`swarmlet.control.stacks.pulls`)."""

from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from swarmlet.control.stacks.pulls import Pull, all_pulls
from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.features.base import FeatureContext
from swarmlet.features.volumes.client import VolumeClient
from swarmlet.features.volumes.messages import PrefetchImages
from swarmlet.manager.core.assignments import service_assignment
from swarmlet.manager.leader_task import LeaderContext, LeaderTask
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.plans import running_plan
from swarmlet.state.store import ChangeSet, StoreView

#: Seconds after which a plan goes on without a node's pull. That node may never get the task.
_PATIENCE: Final = 240.0

#: Seconds before each further try. A registry may only be busy.
_RETRY_DELAYS: Final = (2.0, 5.0)

#: Seconds between two looks at which nodes should pull.
_RECHECK: Final = 1.0


class PlanPuller(LeaderTask):
    """Asks nodes to pull the images that plans wait for, and keeps the results in memory.

    A new leader asks again, and a node that has the image answers at once.
    """

    def __init__(self, leader: LeaderContext, node: FeatureContext) -> None:
        self.results: dict[tuple[str, str], str] = {}
        self._replica = leader.replica
        self._client = VolumeClient(node.nodes)
        self._wakeup = Wakeup()

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        if change.of(view.plans):
            self._wakeup.set()

    async def run(self) -> None:
        while True:
            await self._wakeup.take()
            await self._pull_while_plans_wait()
            self.results.clear()

    async def _pull_while_plans_wait(self) -> None:
        begun: set[tuple[str, str]] = set()
        async with trio.open_nursery() as nursery:
            while _has_plan_before_first_step(self._replica.view):
                for pull in all_pulls(self._replica.view):
                    for node_id in pull.node_ids:
                        if (pull.id, node_id) not in begun:
                            begun.add((pull.id, node_id))
                            nursery.start_soon(self._pull, pull, node_id)
                with trio.move_on_after(_RECHECK):
                    await self._wakeup.take()
            nursery.cancel_scope.cancel()

    async def _pull(self, pull: Pull, node_id: str) -> None:
        task = service_assignment(self._replica.view, pull.service, 1, node_id)
        # Without its service, whose tag would count as refreshed although it was not.
        request = PrefetchImages((replace(task, task_id=pull.id, service_id=""),))
        error = ""
        # A node that does not answer says nothing about the image.
        with trio.move_on_after(_PATIENCE), suppress(SwarmletError):
            try:
                await self._call_with_retries(node_id, request)
            except FailedPrecondition as refusal:
                error = refusal.message
        self.results[pull.id, node_id] = error

    async def _call_with_retries(self, node_id: str, request: PrefetchImages) -> None:
        for delay in _RETRY_DELAYS:
            with suppress(FailedPrecondition):
                await self._client.call(node_id, request)
                return
            await trio.sleep(delay)
        await self._client.call(node_id, request)


def _has_plan_before_first_step(view: StoreView) -> bool:
    plans = filter(None, (running_plan(view, stack) for stack in view.plans))
    return any(not plan.taken for plan in plans)
