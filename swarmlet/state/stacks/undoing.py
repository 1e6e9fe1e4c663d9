"""Chooses the rollback command to advise after a failed deployment or rollback of a stack."""

from swarmlet.model.objects import Service
from swarmlet.model.specs import stack_of
from swarmlet.model.stack_dialect import failed_rollback_advice, is_compose_project
from swarmlet.model.stacks import Deployment
from swarmlet.state.stacks.deployments import advised_command, latest, stack_services
from swarmlet.state.stacks.standing import standing_of
from swarmlet.state.store import StoreView


def project_rollback(view: StoreView, service: Service) -> str:
    """The command by which a Compose project undoes the update of this service; "" if none does.

    After a later deployment, a rollback of the project would undo that one too.
    """
    stack = stack_of(service.spec)
    last = latest(view, stack)
    if not (last and service.spec.name in last.changes and is_compose_project([service.spec])):
        return ""
    proven = standing_of(view, stack).proven_before(last.number)
    return advised_command(view, stack, f"rollback --to {proven}") if proven else ""


def advice_after_rollback(view: StoreView, stack: str, rollback: Deployment) -> str:
    """What to do after this rollback has failed.

    The last good version is not advised if that would undo a later deployment, or if the rollback
    was to restore older data, which that version may be unable to read.
    """
    assert rollback.returns_to is not None
    may_return = rollback.id == view.deployments[stack][-1].id and rollback.data is None
    proven = standing_of(view, stack).proven_before(rollback.number) if may_return else 0
    specs = [service.spec for service in stack_services(view, stack)]
    return failed_rollback_advice(stack, specs, rollback.returns_to, proven)
