"""Checks that some node has the architecture and operating system of a service's image."""

from collections.abc import Iterable

from swarmlet.control.filters import matches_platform
from swarmlet.errors import FailedPrecondition
from swarmlet.model.autoscaling import is_asleep
from swarmlet.model.constraints import node_matches, normalize_architecture
from swarmlet.model.objects import Node, Service
from swarmlet.model.specs import Availability, Platform, ServiceSpec
from swarmlet.model.volumes.labels import POLICY, is_opted_out
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import groups_of


def check_platform(
    view: StoreView, spec: ServiceSpec, old: Service | None, *, required: bool = False
) -> list[str]:
    """Warnings for a spec that no node can run. Raises FailedPrecondition if tasks would stop.

    A new service may wait for its nodes; it is refused only if a node is ``required`` now. An image
    of the store whose platforms the spec leaves out may run by emulation.
    """
    image, stated = spec.template.container.image, spec.template.effective_placement.platforms
    stored = view.images.resolve(image) if view.images and not stated else None
    platforms = stored.platforms if stored and not stored.cached else stated
    nodes = candidate_nodes(view, spec) if platforms else []
    which = (
        "its constraints allow" if spec.template.effective_placement.constraints else "take tasks"
    )
    if nodes and old and POLICY.read(spec.labels) != "move":
        homes, before = volume_nodes(view, spec, old), old.spec.template.effective_placement
        used = [n for n in nodes if n.id in homes and matches_platform(before.platforms, n)]
        if unfit := [node for node in used if not matches_platform(platforms, node)]:
            nodes, which = unfit, "have its volumes"
    if not nodes or any(matches_platform(platforms, node) for node in nodes):
        return []
    node_platforms = _names(node.description.platform for node in nodes if node.description)
    message = (
        f"no node can run {f'service {spec.name}' if spec.name else 'the image'}: "
        f"{image.partition('@')[0]} is for {', '.join(_names(platforms))}, "
        f"but the nodes that {which} are {', '.join(node_platforms)}"
    )
    is_idle = not (spec.is_global or spec.is_job or spec.replicas or is_asleep(spec))
    is_needed = _is_harmed(view, old, spec) if old else required and not spec.is_global
    if stated and is_needed and not is_idle:
        first = node_platforms[0]
        raise FailedPrecondition(
            message,
            advice=f"use an image for {first}: in a stack file, set platforms: [{first}] under "
            f"build:, or run docker build --platform {first}",
        )
    return [message]


def candidate_nodes(view: StoreView, spec: ServiceSpec) -> list[Node]:
    """The nodes that would get a spec's tasks if its platform and runtime did not matter."""
    constraints, down = spec.template.effective_placement.constraints, view.down_nodes()
    return [
        node
        for node in view.nodes()
        if node.description and node.id not in down
        if node.spec.availability is Availability.ACTIVE and node_matches(constraints, node)
    ]


def volume_nodes(view: StoreView, spec: ServiceSpec, old: Service | None) -> set[str]:
    """The IDs of the nodes that hold a service's volumes, where its tasks must keep running.

    A volume does not count if ``spec`` changes the mounts, or has the volume policy ``none``.
    """
    tasks = view.active_tasks(old.id) if old and not is_opted_out(spec.labels) else ()
    staying = (t for t in tasks if t.spec.container.mounts == spec.template.container.mounts)
    return {group.primary for task in staying for group in groups_of(view, task)}


def _is_harmed(view: StoreView, service: Service, new: ServiceSpec) -> bool:
    """Whether the service works now, so that an update to an unrunnable image would break it."""
    old = service.spec.template
    platforms = old.effective_placement.platforms
    if any(matches_platform(platforms, node) for node in candidate_nodes(view, service.spec)):
        return True
    is_other = old.container.image != new.template.container.image
    return is_other and any(task.running_at for task in view.active_tasks(service.id))


def _names(platforms: Iterable[Platform]) -> list[str]:
    """The sorted names of platforms, without "unknown", which Docker uses for attestations."""
    names = {f"{p.os}/{normalize_architecture(p.architecture)}" for p in platforms}
    return sorted(names - {"unknown/unknown"} or names)
