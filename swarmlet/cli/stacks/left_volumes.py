"""The plan's line for the volumes of a stack that a deployment leaves behind.

If a service stays and gets another volume, the comparison of its two specs says so instead.
"""

import re
from collections.abc import Collection, Iterable, Mapping

from swarmlet.cli.app import App
from swarmlet.cli.stacks.config import LoadedStack
from swarmlet.client.typed import ask_if_supported
from swarmlet.model.api.volumes import LIST_VOLUMES, VolumeListQuery
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.model.volumes.mount_changes import names_in_slots
from swarmlet.model.volumes.requests import ASIDE_LABEL
from swarmlet.stack.compose.nodes import node_at


def left_behind(
    app: App,
    stack: str,
    loaded: LoadedStack,
    existing: Mapping[str, ServiceSpec],
    removed: Collection[str],
) -> list[str]:
    """The line, if any. ``removed`` are those of the ``existing`` services that are pruned."""
    in_file = loaded.specs()
    staying = (spec for name, spec in existing.items() if name not in removed)
    kept = _volumes_of([*in_file, *loaded.left_out, *staying], stack)
    left = {
        volume
        for name in removed
        for source in _volumes_of([existing[name]], stack)
        for volume in names_in_slots(source, existing[name])
    }
    # After a down, no service tells which volume it has had. Volumes that have long been unused
    # are named only when a new one starts empty, or each down and up would repeat them.
    if wanted := _volumes_of((spec for spec in in_file if spec.name not in existing), stack):
        present = _listed_volumes(app, stack)
        if not all(any(_fits(name, source) for name in present) for source in wanted):
            left |= present - _declared_volumes(loaded, stack)
    names = sorted(name for name in left if not any(_fits(name, source) for source in kept))
    if not names:
        return []
    return [f"left behind with their data, since no service mounts them: {', '.join(names)}"]


def _volumes_of(specs: Iterable[ServiceSpec], stack: str) -> set[str]:
    """The stack's own volumes among the mounts of these services, with unexpanded templates."""
    return {
        mount.source
        for spec in specs
        for mount in spec.task_template.container.mounts
        if mount.source and mount.volume_options and not is_anchor(mount.source)
        if mount.volume_options.labels.get(STACK_LABEL) == stack
    }


def _listed_volumes(app: App, stack: str) -> set[str]:
    listing = ask_if_supported(app.client, LIST_VOLUMES, VolumeListQuery())
    return {
        volume.name
        for volume in (listing.volumes if listing else ())
        if volume.labels.get(STACK_LABEL) == stack
        if ASIDE_LABEL not in volume.labels and not is_anchor(volume.name)
    }


def _declared_volumes(loaded: LoadedStack, stack: str) -> set[str]:
    """The volumes that the file names, also for services whose profile is off."""
    declared = node_at(loaded.root, "volumes").fields
    return {node_at(node, "name").text or f"{stack}_{key}" for key, node in declared.items()}


def _fits(name: str, source: str) -> bool:
    """Whether a mount's source stands for this volume. It may have templates for its tasks."""
    pattern = ".+".join(map(re.escape, re.split(r"\{\{.*?\}\}", source)))
    return re.fullmatch(pattern, name) is not None
