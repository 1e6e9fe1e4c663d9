"""Says where a readiness check has no effect, because a node has an older release."""

from collections.abc import Iterator

from swarmlet.model.constraints import node_matches
from swarmlet.model.paths import name_some
from swarmlet.model.serving import readiness_check
from swarmlet.model.specs import ServiceSpec
from swarmlet.state import formats
from swarmlet.state.store import StoreView


def warnings(view: StoreView, spec: ServiceSpec) -> Iterator[str]:
    """Warnings for a service that is created or updated, and lines of ``service why``."""
    if spec.is_job or not readiness_check(spec.task_template.container.labels):
        return
    constraints = spec.task_template.effective_placement.constraints
    older = [
        node.display_name
        for node in view.nodes()
        if node.description and not node.description.checks_readiness
        if node_matches(constraints, node)
    ]
    if view.format < formats.V0_4:
        yield "the readiness check does not run: a manager runs an older release of swarmlet"
    elif older:
        yield f"the readiness check does not run on {name_some(older)}: upgrade swarmlet there"
