"""Counts requests denied by network policies, and ends open ones when a policy gets stricter."""

import re
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from typing import Final

import trio

from swarmlet.features.https.proxy.core.access import TABLE
from swarmlet.features.https.proxy.haproxy import HaProxy, ProxyFailed, RunningProxy
from swarmlet.model.forwarding import ForwardingTables, NetworkPolicy, RefusalCount
from swarmlet.runtime import log

#: Seconds for which the requests of a replaced process may finish after a policy was tightened.
GRACE: Final = 2.0

_ROW: Final = re.compile(r"key=(\w+)/(to|from)/(\S*) .*http_req_cnt=([0-9]+)")

#: The most peers whose counts are kept apart across reloads.
_KEPT: Final = 4096


class AccessKeeper:
    """Keeps the proxy's counts of refusals across reloads, each of which empties its table."""

    def __init__(self, haproxy: HaProxy, tables: Callable[[], ForwardingTables]) -> None:
        self._haproxy = haproxy
        self._tables = tables
        self._earlier = Counter[tuple[str, str, str]]()
        #: The policies of the running process, by service ID.
        self._policies: Mapping[str, NetworkPolicy] = {}

    async def _totals(self) -> Counter[tuple[str, str, str]]:
        totals = self._earlier.copy()
        if not self._policies or self._haproxy.running is None:
            return totals
        tasks = self._tables().tasks.values()
        owners = {a.address: task.service_id for task in tasks for a in task.attachments}
        for owner, side, peer, count in _ROW.findall(
            await self._haproxy.ask(f"show table {TABLE}")
        ):
            key = owner, side, owners.get(peer) or peer
            totals[key if key in totals or len(totals) < _KEPT else (owner, side, "")] += int(count)
        return totals

    async def refusals(self, service_id: str) -> list[RefusalCount]:
        """The refused requests of a service's policy. Raises ProxyFailed."""
        return [
            RefusalCount(side, peer, "a route", count)
            for (owner, side, peer), count in (await self._totals()).items()
            if owner == service_id
        ]

    async def around_load(self, load: Callable[[], Awaitable[RunningProxy]]) -> RunningProxy:
        """Reload the proxy through ``load``, and keep the refusal counts of unchanged policies."""
        totals = self._earlier
        with suppress(ProxyFailed):
            totals = await self._totals()
        policies = {s.id: s.policy for s in self._tables().services.values() if s.policy}
        running = await load()
        same = {ident for ident, policy in policies.items() if self._policies.get(ident) == policy}
        self._earlier = Counter({key: n for key, n in totals.items() if key[0] in same})
        self._policies = policies
        return running

    async def end_old_requests(self, peers: Collection[tuple[str, int]]) -> None:
        """After a grace period, close these peers' connections to old HAProxy processes.

        A process that a reload replaced takes no commands, and would serve a WebSocket for a day.
        """
        await trio.sleep(GRACE)
        try:
            await self._haproxy.close_replaced(peers)
        except OSError as exc:
            log.warning("proxy-connections-not-ended", reason=str(exc))
