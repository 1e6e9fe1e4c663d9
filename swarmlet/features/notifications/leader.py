"""The leader's task for notifications."""

import math
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import trio

from swarmlet.control.notifications.heartbeat import heartbeat_obstacle
from swarmlet.control.notifications.tracker import ProblemTracker, end_misdated_silences
from swarmlet.errors import SwarmletError
from swarmlet.features.base import FeatureContext
from swarmlet.features.notifications.sender import ReceiverSender
from swarmlet.features.problems.node import ProblemFinder
from swarmlet.manager.leader_task import LeaderContext, LeaderTask
from swarmlet.obs.metrics import Metric, MetricSample
from swarmlet.runtime.clock import SECOND
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.notifications import waiting_messages
from swarmlet.state.store import ChangeSet, StoreView

FAILING_SINCE: Final = Metric(
    "swarmlet_notification_failing_since_timestamp_seconds",
    "Since when requests to a receiver fail; 0 if the last one succeeded (leader only).",
    ("receiver",),
)
WAITING: Final = Metric(
    "swarmlet_notifications_waiting",
    "Messages that a receiver has yet to accept (leader only).",
    ("receiver",),
)

#: Seconds between two checks for problems.
CHECK_EVERY: Final = 5.0

#: A leader that has completed no check for this many seconds sends no heartbeat.
CHECK_OVERDUE: Final = 60.0


class NotificationLeader(LeaderTask):
    """Checks for problems and sends messages, while there are receivers."""

    def __init__(self, leader: LeaderContext, node: FeatureContext) -> None:
        self._leader = leader
        self._node = node
        self._changed = Wakeup()
        self._checked_at = -math.inf

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        if change.of(view.receivers) or change.of(view.outbox):
            self._changed.set()

    async def run(self) -> None:
        if self._leader.replica.view.is_rehearsal:
            return  # each message would fail, and its receiver would be listed as a problem
        while True:
            if self._leader.replica.view.receivers:
                await self._notify()
            await self._changed.take()

    def metrics(self) -> Iterator[MetricSample]:
        view = self._leader.replica.view
        for name, receiver in view.receivers.ordered().items():
            yield MetricSample(FAILING_SINCE, receiver.failing_since / SECOND, (name,))
            yield MetricSample(WAITING, len(waiting_messages(view, receiver)), (name,))

    async def _notify(self) -> None:
        """Work until the last receiver is removed."""
        self._checked_at = -math.inf
        senders: dict[tuple[str, int], ReceiverSender] = {}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch)
            while receivers := self._leader.replica.view.receivers.ordered().values():
                current = {(receiver.name, receiver.version): receiver for receiver in receivers}
                for key in senders.keys() - current.keys():
                    senders.pop(key).scope.cancel()
                for key, receiver in current.items():
                    if key not in senders:
                        senders[key] = ReceiverSender(self._leader, receiver, self._is_well)
                        nursery.start_soon(senders[key].run)
                    senders[key].changed.set()
                await self._changed.take()
            nursery.cancel_scope.cancel()

    def _is_well(self) -> bool:
        is_watching = trio.current_time() - self._checked_at < CHECK_OVERDUE
        return is_watching and not heartbeat_obstacle(self._leader.replica.view, self._leader.now())

    async def _watch(self) -> None:
        tracker = ProblemTracker()
        leader = self._leader
        finder = self._node.part(ProblemFinder)
        while True:
            if await finder.refresh():
                problems = await finder.find(leader.replica.view)
                view = leader.replica.view
                seconds = trio.current_time()
                with suppress(SwarmletError):  # the next check decides again
                    if command := tracker.decide(view, problems, leader.now(), seconds):
                        await leader.proposer.propose(command)
                    if ends := end_misdated_silences(leader.replica.view, leader.now()):
                        await leader.proposer.propose(*ends)
                    self._checked_at = seconds
            await trio.sleep(CHECK_EVERY)
