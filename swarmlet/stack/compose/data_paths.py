"""Finds the mounted paths that are kept in volumes, and the earlier paths they replace. Pure."""

import posixpath
from collections.abc import Collection, Iterator
from typing import NamedTuple

from swarmlet.model.specs import Mount
from swarmlet.stack.compose.facts import ComposeFacts
from swarmlet.stack.compose.mount_items import clean_path
from swarmlet.stack.compose.paths import Keeping, LocalPath, PathPlan, PathRecord, volume_name

IN_VOLUME = (Keeping.DATA, Keeping.SENT)


class DataPath(NamedTuple):
    """A mounted path with a volume of its own."""

    path: str
    name: str
    volume: str
    local: LocalPath
    is_sent: bool
    uses: tuple[str, ...]
    #: What the stack remembers, if the path has had a volume in an earlier deployment.
    earlier: PathRecord | None
    #: Whether the volume exists, or may exist on a node that does not answer.
    has_volume: bool
    #: Whether the command has ``--send`` or ``--no-send`` for it, and takes its volume as it is.
    is_confirmed: bool

    @property
    def is_prepared(self) -> bool:
        """Whether the path's volume already exists, although the stack has no record of it."""
        return self.has_volume and self.earlier is None


def data_paths(plan: PathPlan, facts: ComposeFacts) -> Iterator[DataPath]:
    for path, local in sorted(facts.paths.mounted.items()):
        holder = plan.holder(path)
        if holder is None or holder.path != path or holder.record.keeping not in IN_VOLUME:
            continue
        earlier = facts.paths.remembered.get(holder.name)
        if earlier and earlier.keeping not in IN_VOLUME:
            earlier = None
        volume = volume_name(facts.stack, holder.name)
        yield DataPath(
            path=path,
            name=holder.name,
            volume=volume,
            local=local,
            is_sent=holder.record.keeping is Keeping.SENT,
            uses=plan.uses_of(holder),
            earlier=earlier,
            has_volume=may_exist(volume, facts) if earlier else volume in facts.volumes,
            is_confirmed=path in facts.paths.send or path in facts.paths.no_send,
        )


def may_exist(volume: str, facts: ComposeFacts) -> bool:
    return volume in facts.volumes or bool(facts.silent_nodes)


class MountPlace(NamedTuple):
    """Where a mount has its files: the volume of the path ``holder``, or a part of it."""

    holder: str
    subpath: str = ""

    @property
    def name(self) -> str:
        """The path as the user writes it."""
        return posixpath.join(self.holder, self.subpath) if self.subpath else self.holder


def former_places(
    uses: Collection[str], new: MountPlace | None, facts: ComposeFacts
) -> list[MountPlace]:
    """The places other than ``new`` in which these mounts have had their files until now."""
    places: list[MountPlace] = []
    for use in uses:
        # What a service has now counts first. The record of a path may be older, as after a
        # change to a named volume or a rollback, and would lead to outdated data.
        mount = _deployed_mount(use, facts)
        places += _places_of(mount, facts) if mount else _recorded_places(use, new, facts)
    return [
        place
        for place in dict.fromkeys(places)
        if place != new and facts.paths.remembered[place.holder].keeping in IN_VOLUME
        if may_exist(volume_name(facts.stack, place.holder), facts)
    ]


def _deployed_mount(use: str, facts: ComposeFacts) -> Mount | None:
    service, _, target = use.partition(":")
    spec = facts.deployed.get(service)
    mounts = spec.task_template.container.mounts if spec else ()
    return next((mount for mount in mounts if clean_path(mount.target) == target), None)


def _places_of(mount: Mount, facts: ComposeFacts) -> Iterator[MountPlace]:
    if name := facts.paths_by_volume.get(mount.source):
        options = mount.volume_options
        is_file = facts.paths.remembered[name].is_file
        yield MountPlace(name, options.subpath if options and not is_file else "")


def _recorded_places(use: str, new: MountPlace | None, facts: ComposeFacts) -> Iterator[MountPlace]:
    for name, record in facts.paths.remembered.items():
        if use not in record.uses:
            continue
        if record.subpaths:
            yield MountPlace(name, record.subpaths_by_use[use])
        # Release 0.6 has not recorded the part, so a mount of the same volume counts as unchanged.
        elif new is None or new.holder != name:
            yield MountPlace(name)
