"""The commands that advice names for undoing a stack's version that has failed."""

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


def after_rollback(view: StoreView, stack: str, rollback: Deployment, target: int) -> str:
    """The ways out of a rollback to ``target`` that has failed.

    The version before it is no way out after a later deployment, or once the data has returned.
    """
    may_return = rollback.id == view.deployments[stack][-1].id and rollback.data is None
    proven = standing_of(view, stack).proven_before(rollback.number) if may_return else 0
    specs = [service.spec for service in stack_services(view, stack)]
    return failed_rollback_advice(stack, specs, target, proven)
