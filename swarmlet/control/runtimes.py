"""Says which nodes have the runtime of a service, and refuses one that none of them has."""

from collections.abc import Iterator

from swarmlet.control.access.confinement import bars
from swarmlet.control.filters import has_runtime
from swarmlet.control.platforms import candidate_nodes, volume_nodes
from swarmlet.errors import FailedPrecondition
from swarmlet.model.objects import Node, Service
from swarmlet.model.paths import name_some
from swarmlet.model.specs import ServiceSpec
from swarmlet.state.store import StoreView


def check(view: StoreView, spec: ServiceSpec, old: Service | None, *, required: bool) -> list[str]:
    """A warning if no node has a spec's runtime. Raises FailedPrecondition if tasks would stop.

    A new service may wait for such a node; it is refused only if one is ``required`` now.
    """
    runtime = spec.task_template.container.runtime
    if not runtime:
        return []
    lack = _missing_runtime_message(view, spec, old)
    if not lack:
        return []
    is_changed = old is not None and old.spec.task_template.container.runtime != runtime
    if required or (old and is_changed and any(t.running_at for t in view.active_tasks(old.id))):
        raise FailedPrecondition(lack)
    return [lack]


def notes(view: StoreView, service: Service) -> Iterator[str]:
    """The line of ``service why`` about a service's runtime."""
    if runtime := service.spec.task_template.container.runtime:
        nodes = _open_nodes(view, service.spec, service)
        names = sorted(node.display_name for node in nodes if has_runtime(runtime, node))
        lack = _missing_runtime_message(view, service.spec, service)
        yield lack or f"{runtime} is on {name_some(names)}"


def _open_nodes(view: StoreView, spec: ServiceSpec, old: Service | None) -> list[Node]:
    """The nodes that may take a spec's tasks, which for a deployer's service are workers."""
    return [node for node in candidate_nodes(view, spec) if not (old and bars(view, old, node))]


def _missing_runtime_message(view: StoreView, spec: ServiceSpec, old: Service | None) -> str:
    """Why a task would find no node with its runtime, or "". Tasks stay with their volumes."""
    container = spec.task_template.container
    nodes = _open_nodes(view, spec, old)
    homes = volume_nodes(view, spec, old)
    offered = {name for node in nodes if node.description for name in node.description.runtimes}
    way = "add it to runtimes in /etc/docker/daemon.json there, with Docker and swarmlet 0.4"
    for node in nodes:
        if node.id in homes and not has_runtime(container.runtime, node):
            home = f"service {spec.name} has a volume on {node.display_name}"
            return f"{home}, which lacks the runtime {container.runtime}; {way}"
    if container.runtime in offered:
        return ""
    return (
        f"no node that may take service {spec.name} has the runtime {container.runtime} "
        f"(they have {', '.join(sorted(offered)) or 'none'}); {way}"
    )
