"""Keeps the repetition of a failed deployment from succeeding between two crashes of a service.

A repetition starts no new version, so a crash after its end would not fail it. The pipeline would
pass, and a rollback would take the crashing version for one that has worked.
"""

from collections.abc import Iterable

from swarmlet.control.outcomes import incidents, trial
from swarmlet.control.stacks.verdict import Readiness, Verdict, is_new_version
from swarmlet.model.defaults import MONITOR
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.objects import Service
from swarmlet.runtime.clock import Instant
from swarmlet.state.store import StoreView


def unproven_recovery(
    view: StoreView, stack: str, services: Iterable[Service], now: Instant
) -> Verdict | None:
    """Find a service that has crashed, and has not run long enough since to count as stable."""
    failing_since = _failing_since(view, stack)
    if failing_since is None:
        return None
    for service in services:
        if not trial.applies_to(service.spec):
            continue
        for task in (task for task in view.active_tasks(service.id) if task.serves):
            incident = incidents.before(view, service, task)
            if incident is None or incident.last.ended_at < failing_since:
                continue
            if incident.longest_run < MONITOR:
                continue  # every deployment watches its tasks for longer
            if abs(now - task.up_since) < min(2 * incident.longest_run, trial.FIRST_MINUTE):
                crash = incident.last
                waiting = Verdict(
                    Readiness.HINDERED, crash.message, crash.plain_message, is_stuck=True
                )
                return waiting.of(service.spec.name)
    return None


def _failing_since(view: StoreView, stack: str) -> Instant | None:
    """The start of the first failed deployment since the stack last changed; None if none failed.

    Failures from before the change do not count, or one crashing service would block the releases
    of all others.
    """
    since = None
    for version in reversed(view.deployments.get(stack, ())):
        if version.state is DeploymentState.FAILED:
            since = version.began_at
        if any(map(is_new_version, version.changes.values())):
            break
    return since
