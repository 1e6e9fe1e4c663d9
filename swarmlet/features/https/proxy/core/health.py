"""The health path, at which load balancers learn that a node is about to go away.

HAProxy answers it, so that a restart of the daemon takes no node out of a load balancer.
"""

import math
from collections.abc import Collection
from typing import Final

from swarmlet.features.https.proxy.core.messages import HealthStatus
from swarmlet.model.forwarding import ForwardingTables
from swarmlet.model.https.settings import DEFAULT_NOTICE, HEALTH_PATH
from swarmlet.runtime.clock import SECOND

MAP: Final = "health.map"
IS_CHECK: Final = f"{{ path {HEALTH_PATH} }}"

_ANSWER: Final = "content-type text/plain hdr cache-control no-store string"
BACKEND: Final = f"""\
backend health
  acl failing str(failing),map_str_int({MAP}) eq 1
  http-request return status 503 {_ANSWER} "Drained, cut off or shutting down.\\n" if failing
  http-request return status 200 {_ANSWER} "This node takes visitors.\\n"
"""

#: The command whose answer counts the checks that a process has answered.
SHOW_CHECKS: Final = "show stat health 2 -1"
_REQUESTS_COLUMN: Final = 7  # "stot" in HAProxy's management guide

#: Seconds after the last check for which a load balancer is taken to watch the path.
WATCHED_FOR: Final = 330.0

#: The share of the notice after which the remaining connections are asked to end.
_LAST_CALL: Final = 0.8


def notice_seconds(tables: ForwardingTables) -> float:
    """The time that load balancers get to turn away from this node."""
    if all(peer.no_proxy for peer in tables.peers.values() if peer.number != tables.me):
        return 0.0  # visitors have nowhere to go, so a wait would only prolong the outage
    own = tables.own_peer
    return (DEFAULT_NOTICE if own is None or own.notice is None else own.notice) / SECOND


def map_entry(*, fails: bool) -> str:
    return f"failing {int(fails)}"


def is_cut_off(tables: ForwardingTables, unreached: Collection[str]) -> bool:
    """Whether all tasks that serve routes are on the nodes with these IDs.

    A node that still serves one site must pass: it may be the last one alive.
    """
    if not unreached:
        return False
    silent = {peer.number for peer in tables.peers.values() if peer.id in unreached}
    routed = {service.id for service in tables.services.values() if service.routes}
    needed = {t.node for t in tables.tasks.values() if t.serving and t.service_id in routed}
    return bool(needed) and needed <= silent


class HealthHistory:
    """Tracks the answer of the proxy's health check URL, and when that was last requested."""

    def __init__(self) -> None:
        #: None until this daemon has loaded a proxy.
        self.fails: bool | None = None
        self._changed_at = 0.0
        self._checked_at = -math.inf
        self._last_count = (0, 0)

    def set_answer(self, now: float, *, fails: bool) -> None:
        if fails != self.fails:
            self.fails = fails
            self._changed_at = now

    def add_reading(self, pid: int, table: str, now: float) -> None:
        """Add a process's answer to :data:`SHOW_CHECKS`. Each process counts from zero."""
        rows = [line.split(",") for line in table.splitlines() if line.startswith("health,")]
        count = int(rows[0][_REQUESTS_COLUMN]) if rows else 0
        if count and (pid, count) != self._last_count:
            self._checked_at = now
        self._last_count = (pid, count)

    def is_notice_ending(self, now: float, notice: float) -> bool:
        return bool(self.fails) and now - self._changed_at >= _LAST_CALL * notice

    def is_watched(self, now: float) -> bool:
        return now - self._checked_at < WATCHED_FOR

    def status(self, now: float) -> HealthStatus | None:
        if self.fails is None:
            return None
        return HealthStatus(self.fails, now - self._changed_at, self.is_watched(now))
