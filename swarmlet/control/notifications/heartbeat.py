"""Decides whether heartbeats stop, so that an outside monitor reports what the cluster cannot."""

from swarmlet.control.notifications.tracker import is_silenced
from swarmlet.runtime.clock import Instant
from swarmlet.state.store import StoreView


def heartbeat_obstacle(view: StoreView, now: Instant) -> str:
    """Why a cluster with a quorum sends no heartbeats; "" if it sends them."""
    receivers = [r for r in view.receivers.values() if r.takes_messages]
    if receivers:
        are_failing = all(r.keeps_failing(now) for r in receivers)
        return "no receiver accepts messages" if are_failing else ""
    for record in view.reported_problems.ordered().values():
        if not record.ended_at and not is_silenced(view, record.problem, now):
            return f"{record.problem.title}, and there is no receiver for messages"
    return ""
