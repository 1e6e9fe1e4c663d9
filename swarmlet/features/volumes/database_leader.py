"""Tells each database's node where to send its log, and stores what the node reports."""

from contextlib import suppress
from typing import Final

import trio

from swarmlet.control.volumes import databases, operations, saved_log
from swarmlet.control.volumes.node_requests import secret_of
from swarmlet.errors import SwarmletError
from swarmlet.features.base import FeatureContext
from swarmlet.features.volumes.client import VolumeClient
from swarmlet.features.volumes.messages import GUARD_DATABASE, GuardDatabase
from swarmlet.manager.leader_task import LeaderContext, LeaderTask
from swarmlet.model.volumes.databases import DatabaseFinding, DatabaseOrder, DatabaseReport
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.rpc.channel import OlderPeer
from swarmlet.runtime import log
from swarmlet.runtime.wakeup import Wakeup
from swarmlet.state.store import ChangeSet, StoreView

#: Timeout in seconds for a report. A node answers within three even without news.
_TIMEOUT: Final = 5.0

#: Seconds before an order is repeated that has failed, or that has found no database.
_RETRY: Final = 0.5
_RETRY_AFTER_ERROR: Final = 5.0

_OLDER_NODE: Final = DatabaseFinding(error="its node runs an older release; run swarmlet upgrade")


class DatabaseController(LeaderTask):
    """One trio task for each volume group with a database."""

    def __init__(self, leader: LeaderContext, node: FeatureContext) -> None:
        self._replica = leader.replica
        self._proposer = leader.proposer
        self._now = leader.now
        self._nodes = node.nodes
        self._client = VolumeClient(node.nodes)
        self._new: set[str] = set()
        self._has_new = Wakeup()
        #: By group: the scope of its present call or pause, which a change of the group ends.
        self._waits: dict[str, trio.CancelScope] = {}
        self.heard_logs: dict[str, saved_log.HeardLog] = {}

    def observe(self, view: StoreView, change: ChangeSet) -> None:
        for name in change.volumes:
            if name in self._waits:
                self._waits[name].cancel()
            elif self._group(view, name):
                self._new.add(name)
                self._has_new.set()

    @staticmethod
    def _group(view: StoreView, ident: str) -> VolumeGroup | None:
        group = view.volumes.get(ident)
        return group if group and group.id == ident and group.database else None

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                await self._has_new.take()
                for ident in sorted(self._new - self._waits.keys()):
                    self._waits[ident] = trio.CancelScope()
                    nursery.start_soon(self._follow, ident)
                self._new.clear()

    async def _follow(self, ident: str) -> None:
        known: DatabaseReport | None = None
        while self._group(self._replica.view, ident):
            answer = None
            with trio.CancelScope() as self._waits[ident]:
                answer = await self._ask(ident, known)
            known = await self._conclude(ident, *answer) if answer else None
            await self._note_saved_log(ident, answer)
        del self._waits[ident]
        self.heard_logs.pop(ident, None)

    async def _note_saved_log(
        self, ident: str, answer: tuple[str, DatabaseOrder, DatabaseReport] | None
    ) -> None:
        """Remember up to when a database's log is saved, and store it if it stands still."""
        view = self._replica.view
        group = self._group(view, ident)
        if group is None:
            return
        now = self._now()
        own = answer[1:] if answer and answer[0] == group.primary else None
        heard = saved_log.after_report(self.heard_logs.get(ident), group, own, now)
        self.heard_logs[ident] = heard
        updated = saved_log.with_saved_until(view, group, heard, now)
        if updated != group:
            with suppress(SwarmletError):  # the next round tries again
                await self._proposer.propose(operations.write(updated))

    async def _ask(
        self, ident: str, known: DatabaseReport | None
    ) -> tuple[str, DatabaseOrder, DatabaseReport] | None:
        """Send instructions to a database's node, and return them with the node and its report.

        If that is not possible now, this pauses and returns None.
        """
        addrs = await self._client.addresses()
        view = self._replica.view
        group = self._group(view, ident)
        if group is None or not databases.takes_orders(view, group):
            await trio.sleep(_RETRY)
            return None
        backup = databases.log_backups(view, group)
        secret = secret_of(view, backup) if backup else b""
        order = databases.order(view, group, addrs, secret, self._now())
        if known and (order.is_over or not order.path):  # the node answers such an order at once
            await trio.sleep(_RETRY_AFTER_ERROR if known.finding else _RETRY)
        try:
            with trio.fail_after(_TIMEOUT):
                request = GuardDatabase(order, known)
                report = await self._nodes.call(group.primary, GUARD_DATABASE, request)
                return group.primary, order, report
        except OlderPeer:
            await trio.sleep(_RETRY_AFTER_ERROR if known else 0)
            return group.primary, order, DatabaseReport(finding=_OLDER_NODE)
        except (SwarmletError, trio.TooSlowError) as exc:
            log.debug("database-order-failed", volume=ident, reason=str(exc))
        await trio.sleep(_RETRY)
        return None

    async def _conclude(
        self, ident: str, node_id: str, order: DatabaseOrder, report: DatabaseReport
    ) -> DatabaseReport | None:
        """Commit the changes that follow from a node's report.

        If there are none, the report is returned, so that the next request can wait for a different
        one.
        """
        view = self._replica.view
        group = self._group(view, ident)
        if group is None or group.primary != node_id:
            return None
        updated = databases.after_report(view, group, order, report, self._now())
        if updated == group:
            return report
        event = databases.event_of(view, group, updated)
        with suppress(SwarmletError):
            await self._proposer.propose(operations.write(updated, event, warning=True))
            return None
        await trio.sleep(_RETRY / 10)
        return None
