"""Finds out whether a failed version has proven itself since, as a slow one does after a timeout.

Otherwise one short timeout would make every later rollback skip a version that works.
"""

from swarmlet.control.outcomes import proof, siblings
from swarmlet.control.stacks import verdict
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.objects import Service
from swarmlet.model.serving import has_clients
from swarmlet.model.stacks import Deployment
from swarmlet.runtime.clock import Instant
from swarmlet.state.outcomes import is_known_to_be_well
from swarmlet.state.plans import find_plan, open_plans
from swarmlet.state.stacks.deployments import stack_services
from swarmlet.state.stacks.standing import standing_of
from swarmlet.state.store import StoreView


def is_proven_after_all(
    view: StoreView, stack: str, version: Deployment, now: Instant, steady_since: Instant
) -> bool:
    """Whether a stack's newest version has failed, and yet all its services work."""
    if version.state is not DeploymentState.FAILED or version.atomic or version.is_rollback:
        return False
    if open_plans(view, stack) or not _is_written_whole(view, stack, version):
        return False
    names = {*version.services, *version.changes, version.failed_service}
    services = (each for each in stack_services(view, stack) if each.spec.name in names)
    if not all(_has_worked(view, service, now, steady_since) for service in services):
        return False
    return not verdict.awaited_by(view, stack, version)


def _is_written_whole(view: StoreView, stack: str, version: Deployment) -> bool:
    # The standing knows what a deployment has left, and only its plan what a restart has.
    plan = find_plan(view, stack, version.id)
    if plan is not None and any(step.changes_service for step in plan.pending()):
        return False
    return standing_of(view, stack).wanted_in(version.number) is None


def _has_worked(view: StoreView, service: Service, now: Instant, steady_since: Instant) -> bool:
    """Whether a task of a service has done its work, or has run for the whole watched time."""
    if not is_known_to_be_well(view, service):
        return False
    # A service without tasks does not crash either, and a stop ends the count of its crashes.
    if view.active_tasks(service.id) and not service.spec.is_job:
        return proof.has_proven_itself(view, service, now, steady_since)
    if has_clients(service.spec) and not service.spec.is_job:
        return False  # a server that has ended is down, whatever its exit code
    own = (t for t in view.tasks_of_service(service.id) if t.spec_version == service.spec_version)
    return any(siblings.has_done_its_work(service, task) for task in own)
