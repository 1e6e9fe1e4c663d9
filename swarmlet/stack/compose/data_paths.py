"""Finds the mounted paths that are kept in volumes, and the earlier paths they replace. Pure."""

import posixpath
from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import NamedTuple

from swarmlet.model.system_paths import is_within
from swarmlet.model.volumes.service_mounts import Storage
from swarmlet.stack.compose.facts import ComposeFacts
from swarmlet.stack.compose.paths import Keeping, LocalPath, PathPlan, PathRecord, volume_name
from swarmlet.stack.compose.renaming import fit_service_name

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
    for use in facts.applied(uses):
        service, _, target = use.partition(":")
        last = facts.last_mounts.get(fit_service_name(facts.stack, service))
        if last and target in last.by_target:
            places += _places_of(last.by_target[target], facts)
        else:
            places += _recorded_places(use, new, facts)
    return [
        place
        for place in dict.fromkeys(places)
        if place != new and facts.paths.remembered[place.holder].keeping in IN_VOLUME
        if may_exist(volume_name(facts.stack, place.holder), facts)
    ]


def _places_of(storage: Storage, facts: ComposeFacts) -> Iterator[MountPlace]:
    if name := facts.paths_by_volume.get(storage.source):
        yield MountPlace(name, "" if facts.paths.remembered[name].is_file else storage.subpath)


def _recorded_places(use: str, new: MountPlace | None, facts: ComposeFacts) -> Iterator[MountPlace]:
    """The places of a mount that no service had last, such as one that 0.6 has removed."""
    for name, record in facts.paths.remembered.items():
        # The record lacks the part, so a mount of the same volume counts as unchanged.
        if use in record.uses and (new is None or new.holder != name):
            yield MountPlace(name)


def with_postponed_paths(facts: ComposeFacts) -> ComposeFacts:
    """Leave out the new paths that no service gets by this command.

    They must neither stop it, nor be remembered and announced before their own deployment.
    """
    paths = facts.paths
    needed = {*map(paths.path_named, paths.remembered), *paths.send, *paths.no_send}
    for path, local in paths.mounted.items():
        # A folder that was missing has no record, but a restart sends what has appeared in it.
        is_deployed = volume_name(facts.stack, local.name) in facts.deployed_secrets
        if is_deployed or facts.applied(local.uses):
            needed.add(path)
    unneeded = paths.mounted.keys() - needed
    # The decision for a path depends on those around it and within it.
    while nested := {path for path in unneeded if _is_nested(path, needed)}:
        needed |= nested
        unneeded -= nested
    mounted = {path: local for path, local in paths.mounted.items() if path in needed}
    return replace(facts, paths=replace(paths, mounted=mounted, postponed=unneeded))


def _is_nested(path: str, others: Collection[str]) -> bool:
    return any(is_within(path, other) or is_within(other, path) for other in others)
