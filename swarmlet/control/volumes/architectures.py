"""Keeps a volume's data on the processor architecture that wrote it.

Files are not portable just because their program is. PostgreSQL, for one, opens the files of
another architecture without an error, and some of its indexes then find no rows.
"""

from collections.abc import Sequence
from typing import Final

from swarmlet.control.exclusions import Exclusion
from swarmlet.model.constraints import node_attribute, normalize_architecture, parse_constraint
from swarmlet.model.objects import Node, Service
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.state.sidecars import main_of
from swarmlet.state.store import StoreView

_KEY: Final = "node.platform.arch"

#: A constraint on the architecture that every node meets.
ANY: Final = f"{_KEY}!=none"


def of_node(node: Node | None) -> str:
    """A node's architecture in Docker's spelling; "" if it is not known."""
    return normalize_architecture(node_attribute(_KEY, node)) if node else ""


def of_data(view: StoreView, group: VolumeGroup) -> str:
    """The architecture that wrote a group's data; "" if it has none, or that is not known."""
    if group.empty or not group.primary:
        return ""
    return of_node(view.node(group.primary)) or group.architecture


def differ(first: str, second: str) -> bool:
    return bool(first and second) and first != second


def exclusion(
    view: StoreView, group: VolumeGroup, services: Sequence[Service], node: Node
) -> Exclusion | None:
    """Why the cluster does not take a group's data to a node by itself; None if it may.

    All ``services`` that use the data must allow another architecture: one cannot speak for the
    files of the others.
    """
    written_on = of_data(view, group)
    if not differ(written_on, of_node(node)):
        return None
    mains = (main_of(view, service) or service for service in services)
    silent = sorted({main.spec.name for main in mains if not _has_chosen(main, written_on)})
    if services and not silent:
        return None
    reason = f"is {of_node(node)}, and the data was written on {written_on}"
    updates = [f"swarmlet service update -d --constraint-add '{ANY}' {name}" for name in silent]
    cures = (" && ".join(updates),) if updates else ()
    return Exclusion(reason, cures, "only if its files are valid on both")


def _has_chosen(service: Service, written_on: str) -> bool:
    """Whether a service says itself on which architectures it is to run."""
    placement = service.spec.task_template.effective_placement
    constraints = map(parse_constraint, placement.constraints)
    if any(not isinstance(each, str) and each.key == _KEY for each in constraints):
        return True
    # Several platforms are no choice: the usual images exist for all architectures.
    runs_on = {normalize_architecture(platform.architecture) for platform in placement.platforms}
    return bool(runs_on) and runs_on.isdisjoint({written_on, ""})


def change_warning(written_on: str, node: Node | None) -> str:
    """The warning for data that is used on a node of another architecture; else ""."""
    if node is None or not differ(written_on, of_node(node)):
        return ""
    return (
        f"the data was written on {written_on}, and node {node.display_name} is {of_node(node)}: "
        "a database may give wrong answers there until you rebuild its indexes or load a dump"
    )
