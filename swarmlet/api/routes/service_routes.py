"""The checks of a service's HTTP routes when the service is created or updated."""

from swarmlet.model.field_errors import FieldProblem
from swarmlet.model.https.routes import PREFIX, has_routes
from swarmlet.model.objects import Service
from swarmlet.model.specs import ServiceSpec
from swarmlet.state import formats
from swarmlet.state.https.routes import has_inactive_routes
from swarmlet.state.store import StoreView


def require_supported(view: StoreView, spec: ServiceSpec, old: Service | None) -> None:
    """Raise FailedPrecondition for new routes while a manager runs an older version."""
    if view.format >= formats.V0_3 or not has_routes(spec):
        return
    if old is None or not has_inactive_routes(view, old, spec):
        subject = f"service {spec.name} cannot have a route"
        raise formats.older_manager("cannot store it", subject=subject)


def without_old_problems(
    problems: list[FieldProblem], view: StoreView, old: Service, new: ServiceSpec
) -> list[FieldProblem]:
    """Drop the problems of route labels that an older version stored and the update leaves."""
    if view.routes.of(old.id) or not has_inactive_routes(view, old, new):
        return problems
    return [problem for problem in problems if not problem.path.startswith(f"Labels.{PREFIX}")]
