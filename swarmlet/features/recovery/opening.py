"""Opens a cluster's backup on a machine that is in no cluster. It loads at its first use."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.api.core.shapes import rfc3339
from swarmlet.control.cluster_backups import succession
from swarmlet.control.recovery import beginning, needs, survivors, volumes
from swarmlet.engine.core.convert import parse_instant
from swarmlet.errors import FailedPrecondition, InvalidInput, NotFound
from swarmlet.features.cluster_backups.repository import ClusterRepository, WrongBackupPassword
from swarmlet.features.recovery.lists import read_lists, temporary_cache
from swarmlet.features.volumes.node import files, restic_output
from swarmlet.model.cluster_backups import layout
from swarmlet.model.cluster_backups.layout import SavedState
from swarmlet.model.encryption import encryption_of
from swarmlet.model.recovery import FoundBackup, FoundVolume, Recovery, RecoveryRequest
from swarmlet.model.specs import stack_of
from swarmlet.model.volumes.checks import rebuild_advice
from swarmlet.runtime.clock import Instant, format_time
from swarmlet.state import fsm, snapshot
from swarmlet.state.commands import FORMAT, Batch
from swarmlet.state.store import Store


class OpenedBackup(NamedTuple):
    """A saved state whose recovery has begun. ``chosen`` is None for a file."""

    store: Store
    chosen: SavedState | None
    states: Sequence[SavedState]


async def open_backup(request: RecoveryRequest, now: Instant) -> OpenedBackup:
    """Read a state, and begin its recovery in memory. Raises SwarmletError."""
    if request.state:
        store = snapshot.read_backup(request.state)
        taken_at = parse_instant(request.taken)
        _begin(store, request, Recovery(source=request.source, taken_at=taken_at, began_at=now))
        return OpenedBackup(store, None, ())
    try:
        place = layout.parse_place(request.source)
    except ValueError as exc:
        raise InvalidInput(f"invalid place of backups: {exc}") from None
    with temporary_cache() as cache:
        repository = ClusterRepository(place, request.secret, cache)
        try:
            states = await repository.states()
        except WrongBackupPassword:
            if not request.earlier_secret:
                raise
            earlier = replace(request, secret=request.earlier_secret, earlier_secret=b"")
            return await open_backup(earlier, now)
        except FailedPrecondition as exc:
            exc.advice = layout.likely_mistake(place) or exc.advice
            raise
        chosen = _choose(place, states, request.backup)
        if repository.unreadable and not request.backup:
            raise FailedPrecondition(
                f"the store has altered the file of snapshot {repository.unreadable[0][:8]}, which "
                "may be the latest state",
                advice=f"to take the newest one that can be listed: --backup {chosen.id[:8]}",
            )
        store = snapshot.read_backup(await _read_state(repository, states, chosen))
    recovery = Recovery(source=place, backup_id=chosen.id, taken_at=chosen.taken_at, began_at=now)
    _begin(store, request, recovery)
    return OpenedBackup(store, chosen, states)


async def _read_state(
    repository: ClusterRepository, states: Sequence[SavedState], chosen: SavedState
) -> bytes:
    """Read a state. If it is damaged, the error names the newest one that is whole."""
    try:
        return await repository.read_state(chosen.id)
    except files.ProgramFailed as exc:
        if not restic_output.shows_damage(exc.stderr):
            raise
        failure = exc
    title = f"the state {chosen.id[:8]} of {format_time(chosen.taken_at)}"
    advice = []
    if restic_output.may_be_only_the_index(failure.stderr):
        # All data may still be there, and nobody must give up a cluster for this.
        message = f"{title} cannot be read, perhaps only because the index is damaged"
        advice.append(f"{rebuild_advice(repository.location)}, then try again")
    else:
        message = f"{title} is damaged"
    others = [
        state for state in states if state.cluster_id == chosen.cluster_id and state != chosen
    ]
    if whole := await _newest_readable(repository, others):
        time = format_time(whole.taken_at)
        advice.append(f"the newest state that is whole is of {time}: --backup {whole.id[:8]}")
    else:
        advice.append("no other state can be read now")
    raise FailedPrecondition(f"{message}: {failure.message}", advice="; ".join(advice)) from failure


async def _newest_readable(
    repository: ClusterRepository, states: Sequence[SavedState]
) -> SavedState | None:
    untried = list(states)
    while untried:
        state = succession.latest(untried)
        untried.remove(state)
        try:
            await repository.read_state(state.id)  # states are small, so each can be tried
        except files.ProgramFailed as exc:
            if not restic_output.shows_damage(exc.stderr):
                raise
        else:
            return state
    return None


def _choose(place: str, states: Sequence[SavedState], ident: str) -> SavedState:
    if not states:
        raise NotFound(
            f"{place} has no backup of a cluster's state",
            advice="name the place that swarmlet backup enable has printed",
        )
    matching = [state for state in states if state.id.startswith(ident)]
    if not matching:
        latest = (f"{state.id[:8]} ({format_time(state.taken_at)})" for state in states[:-11:-1])
        raise NotFound(f"{place} has no backup {ident}", advice=f"the latest: {', '.join(latest)}")
    return succession.latest(matching)


def _begin(store: Store, request: RecoveryRequest, recovery: Recovery) -> None:
    beginning.require_free_subnets(store, request.subnets)
    backups = store.cluster_backups
    if backups and not request.state:
        # The bucket may have been copied, or have got new keys.
        backups = backups.reached_at(recovery.source, request.secret)
    assert store.cluster is not None
    own = {} if request.rehearsal else request.members.get(store.cluster.id, {})
    recovery = replace(
        recovery, cluster_id=store.cluster.id, survivors=survivors.describe(store, own)
    )
    commands = beginning.begin(store, recovery, backups)
    if request.encrypt:
        commands.append(beginning.encrypt(store))
    outcomes = fsm.apply(store, Batch(FORMAT, recovery.began_at, tuple(commands)), store.index + 1)
    assert not any(outcomes), outcomes


def encode_state(opened: OpenedBackup) -> bytes:
    return snapshot.snapshot_store(opened.store)()


async def describe(opened: OpenedBackup) -> FoundBackup:
    """Describe what a recovery from this backup would restore.

    The volumes' backups are listed from their repositories as they are now. Raises SwarmletError.
    """
    store, chosen = opened.store, opened.chosen
    cluster, recovery = store.cluster, store.recovery
    assert cluster is not None
    assert recovery is not None
    groups = volumes.lost_groups(store)
    lists = await read_lists(store, volumes.needed_lists(store, groups))
    if chosen and store.cluster_backups:
        _require_volumes(store.cluster_backups.volumes_repository, lists)
    hostnames = {survivor.id: survivor.hostname for survivor in recovery.survivors}
    found = [
        FoundVolume(
            names=origin.names,
            repository=origin.backup.repository if origin.backup else "",
            taken=rfc3339(origin.data_at) if origin.backup else "",
            problem=origin.gap.reason if origin.gap else "",
            survivor=hostnames.get(group.primary, ""),
        )
        for group in groups
        for origin in volumes.origins(store, group, lists)
    ]
    unmanaged = needs.unmanaged_volumes(store).difference(*(volume.names for volume in found))
    kept = survivors.used_volumes(store, recovery)
    for name in sorted(unmanaged):
        found.append(
            FoundVolume(names=(name,), problem=volumes.NOT_SAVED, survivor=kept.get(name, ""))
        )

    keys = {key for state in opened.states for key in state.images}
    saved = [i for i in needs.missing_images(store) if layout.image_key(i.blobs) in keys]
    lacking = needs.missing_pushed_images(store).difference(image.id for image in saved)
    lacking -= {i.id for i in store.images.ordered() if not hostnames.keys().isdisjoint(i.holders)}
    if chosen is None and store.cluster_backups:
        lacking = set()  # the place that this state names may have them, and was not asked
    blobs = {digest: size for image in saved for digest, size in image.blobs.items()}
    return FoundBackup(
        id=chosen.id if chosen else "",
        cluster_id=cluster.id,
        cluster_name=cluster.spec.name,
        taken=rfc3339(recovery.taken_at),
        nodes=tuple(sorted(node.hostname for node in store.nodes())),
        stacks=tuple(sorted({stack_of(service.spec) for service in store.services()} - {""})),
        services=len(list(store.services())),
        secrets=len(store.secrets.ordered()),
        certificates=len(store.certificates),
        clients=len(cluster.api_clients),
        images=len(saved),
        image_bytes=sum(blobs.values()),
        missing_images=tuple(sorted({ident.partition("@")[0] for ident in lacking})),
        volumes=tuple(found),
        data_port=cluster.data_port,
        is_encrypted=bool(encryption_of(cluster.spec.labels)),
        other_clusters=_other_clusters(opened),
    )


def _require_volumes(repository: str, lists: volumes.BackupLists) -> None:
    """Refuse a backup location whose repository of volumes cannot be read.

    That happens if only half of the location was copied, or the keys open only one folder.
    """
    for (location, _), listed in lists.items():
        if location == repository and isinstance(listed, str):
            raise FailedPrecondition(
                f"{repository} cannot be read: {listed}",
                advice="the place must have both folders, and the keys must read both",
            )


def _other_clusters(opened: OpenedBackup) -> dict[str, str]:
    latest: Mapping[str, SavedState] = {state.cluster_id: state for state in opened.states}
    own = opened.chosen.cluster_id if opened.chosen else ""
    return {state.id: rfc3339(state.taken_at) for key, state in latest.items() if key != own}
