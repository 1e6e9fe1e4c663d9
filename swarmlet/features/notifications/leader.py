"""The leader's task for notifications."""

from collections.abc import Iterator
from typing import Final

from swarmlet.features.base import FeatureContext
from swarmlet.features.notifications.notifier import Notifier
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


class NotificationLeader(LeaderTask):
    """Runs the notifier while there are receivers."""

    def __init__(self, leader: LeaderContext, node: FeatureContext) -> None:
        self._leader = leader
        self._node = node
        self._changed = Wakeup()

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        if change.of(view.receivers) or change.of(view.outbox):
            self._changed.set()

    async def run(self) -> None:
        while True:
            if self._leader.replica.view.receivers:
                await Notifier(self._leader, self._node.part(ProblemFinder), self._changed).run()
            await self._changed.take()

    def metrics(self) -> Iterator[MetricSample]:
        view = self._leader.replica.view
        for name, receiver in view.receivers.ordered().items():
            yield MetricSample(FAILING_SINCE, receiver.failing_since / SECOND, (name,))
            yield MetricSample(WAITING, len(waiting_messages(view, receiver)), (name,))
