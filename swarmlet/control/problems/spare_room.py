"""The risk that the other nodes could not hold the tasks of a lost one."""

from collections.abc import Generator, Sequence

from swarmlet.control.filters import is_eligible
from swarmlet.control.nodeset import NodeInfo, load_of
from swarmlet.control.placement.measured_room import Leftover, leftovers, memory_use
from swarmlet.model.naming import COPY_OF_LABEL
from swarmlet.model.paths import name_some
from swarmlet.model.quantities import format_bytes
from swarmlet.model.risks import Risk, RiskKind
from swarmlet.model.volumes.labels import has_local_data
from swarmlet.state.store import StoreView


def no_room_risk(view: StoreView) -> Generator[None, None, Risk | None]:
    """The risk for the node whose loss would leave most without room. Yields to allow a pause."""
    loads = []
    for node in sorted(view.nodes(), key=lambda node: node.display_name):
        if node.id not in view.down_nodes():
            loads.append(_without_copies(view, load_of(view, node)))
            yield None
    found = []
    for lost in loads:
        if left := _leftovers_of(view, lost, loads):
            found.append((sum(each.size for each in left), lost.node.display_name, left))
        yield None
    if not found:
        return None
    size, name, left = max(found, key=lambda each: each[0])
    services = filter(None, (view.service(each.service_id) for each in left))
    return Risk(
        kind=RiskKind.NO_ROOM,
        title=f"if {name} were lost, the other nodes would have no room for "
        f"{format_bytes(size)} of its tasks ({name_some([s.spec.name for s in services])})",
        advice="add a node or memory, or run fewer replicas; swarmlet stats shows who uses it",
    )


def _without_copies(view: StoreView, load: NodeInfo) -> NodeInfo:
    """Leave out the tasks of rehearsals, which end when a node is lost."""
    for service in filter(None, map(view.service, list(load.services))):
        if COPY_OF_LABEL in service.spec.labels:
            del load.services[service.id]
    return load


def _leftovers_of(view: StoreView, lost: NodeInfo, loads: Sequence[NodeInfo]) -> list[Leftover]:
    use = memory_use(lost.node)
    others = [load.copy() for load in loads if load is not lost and load.node.schedulable]
    targets = {}
    for service in filter(None, map(view.service, use.task_sizes if use else ())):
        spec = service.spec
        stays = not spec.mode.replicated or has_local_data(spec.task_template, spec.labels)
        if stays or service.id not in lost.services:
            continue
        # More memory would not help a task that no other node may run.
        if eligible := [load for load in others if is_eligible(spec.template, load.node)]:
            targets[service.id] = eligible
    return leftovers(lost, targets)
