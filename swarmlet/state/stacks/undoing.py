"""Chooses the rollback command to advise after a failed update in a Compose project."""

from swarmlet.model.objects import Service
from swarmlet.model.specs import stack_of
from swarmlet.model.stack_dialect import is_compose_project
from swarmlet.state.stacks.deployments import advised_command, latest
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
