"""Notifies receivers that there is no leader: the one message that the leader cannot send."""

import math
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio

from swarmlet.control.notifications import leaderless
from swarmlet.errors import SwarmletError
from swarmlet.features.base import FeatureContext, NodePart
from swarmlet.features.notifications import sender
from swarmlet.model.notifications.records import (
    Notification,
    NotificationReceiver,
    ReportedProblem,
)
from swarmlet.model.problems import ClusterProblem
from swarmlet.runtime import log
from swarmlet.runtime.backoff import Backoff

if TYPE_CHECKING:
    from swarmlet.manager.manager import Manager


#: Seconds between two checks whether a silence has ended, and two tries to reach a new leader.
TRY_EVERY: Final = 10.0


class LeaderlessAlarm(NodePart):
    """Notifies the receivers when this manager has had no leader for too long.

    No timer runs while there is a leader.
    """

    def __init__(self, context: FeatureContext) -> None:
        self._now = context.now
        #: What a receiver was told, until a leader knows of it. It outlasts the manager, which
        #: ``--force-new-cluster`` starts anew.
        self._reported: ClusterProblem | None = None

    async def run_as_manager(self, manager: "Manager") -> None:
        while True:
            if not _has_leader(manager):
                if self._reported is None:
                    await self._report(manager)
                await _wait_for_leader(manager, math.inf)
            elif self._reported:
                await self._hand_over(manager, self._reported)
            else:
                await manager.member.wait_leadership_change(math.inf)

    async def _report(self, manager: "Manager") -> None:
        """Tell all receivers, unless a leader comes first."""
        since = self._now()
        pause = leaderless.REPORT_AFTER
        while not await _wait_for_leader(manager, pause):
            view = manager.replica.view
            node = view.node(manager.node_id)
            if node is None or not view.receivers or view.is_rehearsal:
                return
            voters = {m.id: m.reachable for m in manager.member.members() if m.voter}
            problem = leaderless.problem_of(view, node, voters, since)
            if not leaderless.is_planned(view, problem, voters, self._now()):
                await self._send_to_all(manager, problem)
                return
            pause = TRY_EVERY

    async def _send_to_all(self, manager: "Manager", problem: ClusterProblem) -> None:
        message = Notification(at=self._now(), entries=(ReportedProblem(problem=problem),))
        async with trio.open_nursery() as nursery:
            for receiver in manager.replica.view.receivers.ordered().values():
                # A request to a heartbeat's monitor would say that all is well.
                if receiver.takes_messages:
                    nursery.start_soon(self._send, manager, receiver, message)

    async def _send(
        self, manager: "Manager", receiver: NotificationReceiver, message: Notification
    ) -> None:
        """Retry until the receiver accepts the message, or the cluster has a leader again."""
        backoff = Backoff(sender.FIRST_RETRY, sender.LONGEST_RETRY)
        has_failed = False
        while True:
            result = await sender.send_message(manager.replica.view, receiver, message)
            if result.ok:
                log.info("lack-of-leader-reported", receiver=receiver.name)
                self._reported = message.entries[0].problem
                return
            if not has_failed:
                log.warning("notification-failed", receiver=receiver.name, reason=result.answer)
            has_failed = True
            if await _wait_for_leader(manager, sender.pause_after(result, backoff)):
                return

    async def _hand_over(self, manager: "Manager", problem: ClusterProblem) -> None:
        """Store the reported problem, so that the new leader reports its end.

        Receivers would otherwise keep it open.
        """
        with suppress(SwarmletError):
            await manager.proposer.barrier()
            if command := leaderless.hand_over(manager.replica.view, problem):
                await manager.proposer.propose(command)
            self._reported = None
            return
        await trio.sleep(TRY_EVERY)


def _has_leader(manager: "Manager") -> bool:
    return manager.member.leadership.leader is not None


async def _wait_for_leader(manager: "Manager", seconds: float) -> bool:
    """Wait at most so long for a leader, and return whether there is one."""
    deadline = trio.current_time() + seconds
    while not _has_leader(manager) and trio.current_time() < deadline:
        await manager.member.wait_leadership_change(deadline)
    return _has_leader(manager)
