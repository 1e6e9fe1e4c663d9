"""Finds the mounted paths that are kept in volumes, and the earlier paths they replace. Pure."""

from collections.abc import Collection, Iterator
from typing import NamedTuple

from swarmlet.stack.compose.facts import ComposeFacts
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
    #: Whether the command has :attr:`option` for it, by which the user takes its volume as it is.
    is_confirmed: bool

    @property
    def option(self) -> str:
        return "--send" if self.is_sent else "--no-send"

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


def former_names(uses: Collection[str], facts: ComposeFacts) -> Iterator[str]:
    """The names of the paths whose volumes these mounts had in the last deployment."""
    records = facts.paths.remembered
    # Release 0.5 has not recorded the mounts, so only its services tell them.
    has_recorded_uses = any(record.uses for record in records.values())
    for name, record in records.items():
        volume = volume_name(facts.stack, name)
        if record.keeping not in IN_VOLUME or not may_exist(volume, facts):
            continue
        before = set(record.uses) if has_recorded_uses else _deployed_uses(volume, facts)
        if before.intersection(uses):
            yield name


def _deployed_uses(volume: str, facts: ComposeFacts) -> set[str]:
    return {
        f"{name}:{mount.target}"
        for name, spec in facts.deployed.items()
        for mount in spec.task_template.container.mounts
        if mount.source == volume
    }
