"""Warns where clients may reach a task that does not serve."""

from collections.abc import Iterator

from swarmlet.model.constraints import node_matches
from swarmlet.model.https.routes import changed_ports
from swarmlet.model.paths import name_some
from swarmlet.model.serving import moved_targets, readiness_check
from swarmlet.model.specs import ServiceSpec
from swarmlet.state import formats
from swarmlet.state.store import StoreView


def warnings(view: StoreView, spec: ServiceSpec, old: ServiceSpec | None = None) -> Iterator[str]:
    """Warnings for a service that is created, or updated from ``old``; also for ``service why``."""
    if old and old.template != spec.template:
        for before, after in sorted({*moved_targets(old, spec), *changed_ports(old, spec)}):
            yield (
                f"requests go to port {after} at once, and fail or wait until a task listens "
                "there; to lose none, first deploy a version that listens on "
                f"{before} and on {after}"
            )
    if spec.is_job or not readiness_check(spec.task_template.container.labels):
        return
    constraints = spec.task_template.effective_placement.constraints
    older = [
        node.display_name
        for node in view.nodes()
        if node.is_before_0_4 and node_matches(constraints, node)
    ]
    if view.format < formats.V0_4:
        yield "the readiness check does not run: a manager runs an older release of swarmlet"
    elif older:
        yield f"the readiness check does not run on {name_some(older)}: upgrade swarmlet there"
