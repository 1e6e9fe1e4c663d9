"""Keeps a repeated deployment from succeeding between two crashes of a service.

A repetition starts no new version, so a crash after its end would not fail it. The pipeline would
pass, and a rollback would take the crashing version for one that has worked.
"""

from collections.abc import Iterable

from swarmlet.control.outcomes import incidents, trial
from swarmlet.control.outcomes.judge import outcome_of
from swarmlet.control.stacks.verdict import Readiness, Verdict, is_new_version
from swarmlet.model.defaults import MONITOR
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.objects import Service
from swarmlet.model.outcomes import Incident
from swarmlet.model.service_health import CRASH_LOOP
from swarmlet.model.stacks import Deployment
from swarmlet.runtime.clock import Instant
from swarmlet.state.store import StoreView


def unproven_recovery(
    view: StoreView,
    stack: str,
    version: Deployment | None,
    services: Iterable[Service],
    now: Instant,
) -> Verdict | None:
    """Find a service that has crashed, and has not run long enough since to count as stable.

    ``version`` is the deployment's entry in the history, if it has one.
    """
    failing_since = _failing_since(view, stack)
    # A crashing service must not block the releases of all others.
    changes = () if version is None or version.is_rollback else version.changes.values()
    is_release = any(map(is_new_version, changes))

    def run_to_outlast(service: Service, incident: Incident) -> int:
        has_failed = failing_since is not None and incident.last.ended_at >= failing_since
        if (has_failed or _is_retried(view, service, version)) and trial.applies_to(service.spec):
            return incident.longest_run
        # No deployment is blamed, so its longest run may be a good one that an outage has ended.
        is_looping = incident.streak >= CRASH_LOOP and not is_release
        return incident.last.length_of_run if is_looping else 0

    for service in services:
        # Spares a look at each task of a stack that is well.
        outcome = view.outcomes.get(service.id)
        is_well = outcome is not None and not outcome.incidents and failing_since is None
        if is_well or service.spec.is_job:
            continue
        for task in (task for task in view.active_tasks(service.id) if task.serves):
            incident = incidents.before(view, service, task)
            run = run_to_outlast(service, incident) if incident else 0
            if incident is None or run < MONITOR:
                continue  # every deployment watches its tasks for longer
            if abs(now - task.up_since) < incidents.time_to_outlast(run):
                crash = incident.last
                waiting = Verdict(
                    Readiness.HINDERED, crash.message, crash.plain_message, is_stuck=True
                )
                return waiting.of(service.spec.name)
    return None


def _is_retried(view: StoreView, service: Service, version: Deployment | None) -> bool:
    """Whether a version writes an unproven spec again, with which an earlier one has failed."""
    if version is None or service.spec.name not in version.changes:
        return False
    own = view.deployments.of_service(service)
    has_failed = own is not None and own.state is DeploymentState.FAILED
    return has_failed and not outcome_of(view, service).was_proven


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
