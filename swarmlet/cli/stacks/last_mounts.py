"""Reads what each service of a stack has last mounted, also if a ``down`` has removed it."""

import re
from collections.abc import Iterable

from msgspec.structs import replace

from swarmlet.cli.app import App
from swarmlet.client.typed import ask
from swarmlet.model.api.plan_routes import StackTurns
from swarmlet.model.api.volumes import LIST_VOLUMES, VolumeListQuery
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.mount_changes import is_same_place, mounts_in
from swarmlet.model.volumes.service_mounts import ServiceMounts, Storage


def read_last_mounts(
    app: App, present: Iterable[ServiceSpec], turns: StackTurns | None
) -> dict[str, ServiceMounts]:
    """By the full name of each service, its present mounts, or those that it was removed with."""
    own = {spec.name: mounts_in(spec) for spec in present}
    removed = [each for each in (turns.removed if turns else ()) if each.name not in own]
    if not removed:
        return own
    listing = ask(app.client, LIST_VOLUMES, VolumeListQuery())

    def has_left_data(target: str, storage: Storage) -> bool:
        # A renamed service has taken the data over, so the old name is free for something else.
        at_target = (service.by_target.get(target) for service in own.values())
        if any(other and is_same_place(storage, other) for other in at_target):
            return False
        if not storage.is_named_volume or listing.silent_nodes:
            return True
        return any(_fits(volume.name, storage.source) for volume in listing.volumes)

    last = dict(own)
    for service in removed:
        left = {path: each for path, each in service.by_target.items() if has_left_data(path, each)}
        last[service.name] = replace(service, by_target=left)
    return last


def _fits(name: str, source: str) -> bool:
    """Whether a mount's source stands for this volume. It may have templates for its tasks."""
    pattern = ".+".join(map(re.escape, re.split(r"\{\{.*?\}\}", source)))
    return re.fullmatch(pattern, name) is not None
