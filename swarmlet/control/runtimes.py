"""Says which nodes have the runtime of a service, and refuses one that none of them has."""

from collections.abc import Iterator

from swarmlet.control.filters import has_runtime
from swarmlet.control.platforms import candidate_nodes
from swarmlet.errors import FailedPrecondition
from swarmlet.model.objects import Service
from swarmlet.model.paths import name_some
from swarmlet.model.specs import ServiceSpec
from swarmlet.state.store import StoreView


def check(view: StoreView, spec: ServiceSpec, old: Service | None, *, required: bool) -> list[str]:
    """A warning if no node has a spec's runtime. Raises FailedPrecondition if tasks would stop.

    A new service may wait for such a node; it is refused only if one is ``required`` now.
    """
    runtime = spec.task_template.container.runtime
    if not runtime or _nodes_with_runtime(view, spec):
        return []
    is_changed = old is not None and old.spec.task_template.container.runtime != runtime
    if required or (old and is_changed and any(t.running_at for t in view.active_tasks(old.id))):
        raise FailedPrecondition(_lack(view, spec))
    return [_lack(view, spec)]


def notes(view: StoreView, service: Service) -> Iterator[str]:
    """The line of ``service why`` about a service's runtime."""
    if runtime := service.spec.task_template.container.runtime:
        names = _nodes_with_runtime(view, service.spec)
        yield f"{runtime} is on {name_some(names)}" if names else _lack(view, service.spec)


def _nodes_with_runtime(view: StoreView, spec: ServiceSpec) -> list[str]:
    runtime, nodes = spec.task_template.container.runtime, candidate_nodes(view, spec)
    return sorted(node.display_name for node in nodes if has_runtime(runtime, node))


def _lack(view: StoreView, spec: ServiceSpec) -> str:
    descriptions = filter(None, (node.description for node in candidate_nodes(view, spec)))
    others = sorted({name for description in descriptions for name in description.runtimes})
    return (
        f"no node that may take service {spec.name} has the runtime "
        f"{spec.task_template.container.runtime} (they have {', '.join(others) or 'none'}); "
        "add it to runtimes in /etc/docker/daemon.json of a node with Docker and swarmlet 0.4"
    )
