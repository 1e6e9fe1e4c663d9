"""The rules for restoring one volume's data into another, as from production to staging."""

from collections.abc import Collection

from swarmlet.control.volumes import operations
from swarmlet.errors import FailedPrecondition, InvalidInput
from swarmlet.model.volumes.records import VolumeGroup, slot_volumes
from swarmlet.runtime.prefixes import common_prefix
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import tasks_of


def sources_into(
    group: VolumeGroup, into: str, source: VolumeGroup, name: str, saved: Collection[str]
) -> dict[str, str]:
    """Map the volumes that a backup of ``name`` fills, ``into`` first, to their names in it.

    ``group`` and ``source`` are the groups of the two, and ``saved`` has the backup's volumes.
    Raises InvalidInput.
    """
    originals = {*source.names, *saved}
    # It would replace production's own data, perhaps its log with its tables.
    if own := originals.intersection(group.names):
        raise InvalidInput(
            f"volume {min(own)} is part of the data that this backup is of",
            advice=f"name another volume; to restore that data: swarmlet volume restore {name}",
        )
    sources = {into: name}
    for other in sorted(set(saved) - {name}):
        names = [new for new in _counterparts(other, name, into) if new not in originals]
        if not operations.is_vacant(group):
            names = [new for new in names if new in group.names]
        if names:
            sources[names[0]] = other
    kept = set(group.names) - set(sources)
    left_out = set(saved) - set(sources.values())
    # These may belong together. A database's tables would then meet a log from another time.
    if kept and left_out:
        raise InvalidInput(
            f"the backup also has volume {min(left_out)}, and {into} is mounted with {min(kept)}; "
            "their names do not show whether one should replace the other",
            advice=f"restore {name} with --as NEW, stop the service, and restore each of its "
            "volumes with --from",
        )
    return sources


def _counterparts(other: str, name: str, into: str) -> list[str]:
    """The possible new names of volume ``other`` when ``name`` is restored into ``into``.

    The likeliest comes first: from shop_data to staging_data, shop_wal becomes staging_wal. The
    last is the one that ``restore --as`` gives.
    """
    ending = common_prefix([name[::-1], into[::-1]])[::-1]
    old_start = name.removesuffix(ending)
    names = [f"{into}-{other}"]
    if ending and other.startswith(old_start):
        names.insert(0, into.removesuffix(ending) + other.removeprefix(old_start))
    return names


def require_stopped(view: StoreView, source: str, node_id: str, into: str) -> None:
    """Refuse to copy a volume that a task writes to. Raises FailedPrecondition."""
    for task in tasks_of(view, source):
        mounts = slot_volumes(task.spec, task.service_id, task.service_name, task.number)
        writes = source in mounts and not mounts[source].read_only
        if writes and task.is_active and task.node_id == node_id:
            raise FailedPrecondition(
                f"service {task.service_name} writes to volume {source}, so a copy would be torn",
                advice=f"take its latest backup: swarmlet volume restore --into {into} {source}",
            )
