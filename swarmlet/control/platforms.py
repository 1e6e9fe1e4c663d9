"""Checks that some node has the architecture and operating system of a service's image."""

from collections.abc import Iterable

from msgspec.structs import replace

from swarmlet.control.filters import matches_platform
from swarmlet.errors import FailedPrecondition
from swarmlet.model.autoscaling import is_asleep
from swarmlet.model.constraints import node_matches, normalize_architecture
from swarmlet.model.objects import Node, Service
from swarmlet.model.specs import Availability, Platform, ServiceSpec
from swarmlet.model.volumes.labels import is_opted_out
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import groups_of, policy_of


def check_platform(
    view: StoreView, spec: ServiceSpec, old: Service | None, *, required: bool = False
) -> list[str]:
    """Warnings for a spec that no node can run. Raises FailedPrecondition if tasks would stop.

    A new service may wait for its nodes; it is refused only if a node is ``required`` now.
    """
    placement = spec.template.effective_placement
    platforms = placement.platforms or _platforms_of_pushed_image(view, spec)
    if not platforms:
        return []  # nothing is known of the image
    nodes = candidate_nodes(view, spec)
    if not nodes:
        return []  # its tasks will wait, but another image would not help

    # A task stays with its volumes. If it cannot run there, it does not help that other nodes fit:
    # the update would stop a database that could then start nowhere.
    if unfit := _unfit_volume_nodes(view, spec, old, nodes, platforms):
        nodes = unfit
        which = "have its volumes"
    elif any(matches_platform(platforms, node) for node in nodes):
        return []
    elif placement.constraints:
        which = "its constraints allow"
    else:
        which = "take tasks"

    subject = f"service {spec.name}" if spec.name else "the image"
    image = spec.template.container.image.partition("@")[0]
    node_platforms = _platform_names(
        node.description.platform for node in nodes if node.description
    )
    message = (
        f"no node can run {subject}: {image} is for {', '.join(_platform_names(platforms))}, "
        f"but the nodes that {which} are {', '.join(node_platforms)}"
    )
    if _must_refuse(view, spec, old, required=required):
        first = node_platforms[0]
        raise FailedPrecondition(
            message,
            advice=f"use an image for {first}: in a stack file, set platforms: [{first}] under "
            f"build:, or run docker build --platform {first}",
        )
    return [message]


def _platforms_of_pushed_image(view: StoreView, spec: ServiceSpec) -> tuple[Platform, ...]:
    """The platforms of a spec's image, if it was pushed to the cluster's store."""
    stored = view.images.resolve(spec.template.container.image) if view.images else None
    if stored is None:
        return ()
    if stored.cached:
        return ()  # the cache holds only some platforms; a node pulls others from the registry
    return stored.platforms


def _unfit_volume_nodes(
    view: StoreView,
    spec: ServiceSpec,
    old: Service | None,
    candidates: list[Node],
    platforms: tuple[Platform, ...],
) -> list[Node]:
    """The nodes to which volumes tie a service, and which fit its old image but not the new one."""
    if old is None or policy_of(view, replace(old, spec=spec)) == "move":
        return []  # there are no volumes yet, or they follow the tasks to a node that fits
    homes = volume_nodes(view, spec, old)
    old_platforms = old.spec.template.effective_placement.platforms
    unfit = []
    for node in candidates:
        if node.id not in homes:
            continue
        if not matches_platform(old_platforms, node):
            continue  # no task is lost there, and a refusal would block every update of the service
        if not matches_platform(platforms, node):
            unfit.append(node)
    return unfit


def _must_refuse(
    view: StoreView, spec: ServiceSpec, old: Service | None, *, required: bool
) -> bool:
    """Whether a spec that fits no node is refused, rather than stored with a warning."""
    if not spec.template.effective_placement.platforms:
        # The scheduler goes by the spec's platforms alone. Users leave them out to run an image by
        # emulation, and a refusal would take that way from them.
        return False
    wants_tasks = spec.is_global or spec.is_job or spec.replicas or is_asleep(spec)
    if not wants_tasks:
        return False  # no task is to start, and scaling a service to 0 must stay possible
    if old is not None:
        return _is_harmed(view, old, spec)
    # A global service is for whichever nodes fit, and may be deployed before the first one joins.
    return required and not spec.is_global


def candidate_nodes(view: StoreView, spec: ServiceSpec) -> list[Node]:
    """The nodes that would get a spec's tasks if its platform and runtime did not matter."""
    constraints = spec.template.effective_placement.constraints
    down = view.down_nodes()
    return [
        node
        for node in view.nodes()
        if node.description and node.id not in down
        if node.spec.availability is Availability.ACTIVE and node_matches(constraints, node)
    ]


def candidate_platforms(view: StoreView, spec: ServiceSpec) -> list[str]:
    """The platforms of the nodes that may run a spec, such as ``linux/amd64``."""
    nodes = candidate_nodes(view, spec)
    return _platform_names(node.description.platform for node in nodes if node.description)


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


def _platform_names(platforms: Iterable[Platform]) -> list[str]:
    """The sorted names of platforms, without "unknown", which Docker uses for attestations."""
    names = {f"{p.os}/{normalize_architecture(p.architecture)}" for p in platforms}
    return sorted(names - {"unknown/unknown"} or names)
