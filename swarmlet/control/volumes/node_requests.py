"""Builds the requests to nodes for the current phase of a volume operation."""

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from swarmlet.control.volumes import architectures, checks, databases
from swarmlet.control.volumes.operations import is_by_hand
from swarmlet.control.volumes.settings import keeps_by_default, services_of
from swarmlet.model import capabilities, rehearsal
from swarmlet.model.objects import Service, TaskState
from swarmlet.model.volumes import labels
from swarmlet.model.volumes import requests as rpc
from swarmlet.model.volumes.backup_secrets import exact
from swarmlet.model.volumes.databases import DatabaseAccess, volume_of
from swarmlet.model.volumes.records import (
    CLUSTER_KEY,
    BackupSpec,
    VolumeGroup,
    VolumeOperation,
    slot_volumes,
)
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.model.volumes.records import OperationPhase as Phase
from swarmlet.model.volumes.retention import DEFAULT
from swarmlet.runtime.clock import SECOND
from swarmlet.state.repositories import check_of
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import group_labels, tasks_of


def requests(
    view: StoreView, group: VolumeGroup, op: VolumeOperation, addrs: Mapping[str, str]
) -> list[tuple[str, rpc.FencedRequest]]:
    """The requests for an operation's current phase, each with its node, in the order to send."""
    if op.phase is Phase.PREPARE and op.kind is Kind.FAILOVER:
        return []  # the target only pulls images
    if op.phase is Phase.INSTALL or op.kind not in {Kind.MOVE, Kind.COPY}:
        request = replace(_single_request(view, group, op), database=_database(view, group, op))
        return [(op.target, replace(request, is_background=op.is_background, stamp=group.stamp))]
    is_move = op.kind is Kind.MOVE
    receive = rpc.ReceiveVolumes(
        names=op.names,
        attempt=op.attempt,
        source=group.primary,
        keep=_copies_on(group, op.target),
        installs=is_move,
        database=_database(view, group, op),
    )
    send = rpc.SendVolumes(
        names=op.names,
        attempt=op.attempt,
        stamp=group.stamp,
        target=op.target,
        addr=addrs.get(op.target, ""),
        final=op.phase is Phase.SNAPSHOT,
        max_pause=0 if is_move else max_pause_of(view, group),
        database=_database(view, group, op),
    )
    return [(op.target, receive), (group.primary, send)]


def source_groups(view: StoreView, group: VolumeGroup, op: VolumeOperation) -> list[VolumeGroup]:
    """The groups whose backup an operation fetches from a repository."""
    if op.backup is None or not op.backup.repository or labels.is_archive(op.backup.repository):
        return []
    if not op.backup.sources:
        return [group]
    originals = filter(None, map(view.volumes.get, op.backup.sources.values()))
    return list({original.id: original for original in originals}.values())


def replaying_service(view: StoreView, group: VolumeGroup, op: VolumeOperation) -> Service | None:
    """The service whose image an operation's target needs to receive or replay a database's log."""
    if op.kind in {Kind.COPY, Kind.FAILOVER, Kind.REPLAY}:
        return databases.service_of(view, group)
    if op.backup is None or not _fetches_log(op):
        return None
    # The original's first: it has the version of PostgreSQL that has written the log.
    groups = [*source_groups(view, group, op), group]
    owner = next(filter(None, (databases.service_of(view, each) for each in groups)), None)
    return owner or _declared_database(view, [*op.backup.sources.values(), *op.names])


def _fetches_log(op: VolumeOperation) -> bool:
    """Whether a restore or a verification replays the log, if its backup has a database."""
    if op.kind not in {Kind.RESTORE, Kind.VERIFY} or op.phase is not Phase.PREPARE:
        return False
    if op.backup is None or not op.backup.repository:
        return False
    # A restore of a named backup must work without the image, too.
    return op.kind is Kind.VERIFY or not op.backup.is_without_log


def _declared_database(view: StoreView, names: list[str]) -> Service | None:
    """A database's service that mounts one of these volumes, the first if possible.

    After the removal of a volume, a service without replicas has no task by which it would own it.
    """
    services = [each for each in view.services() if labels.DATABASE.read(each.spec.labels)]
    for name in names:
        for service in services:
            if name in slot_volumes(service.spec.task_template, service.id, service.spec.name, 1):
                return service
    return None


def _database(view: StoreView, group: VolumeGroup, op: VolumeOperation) -> DatabaseAccess | None:
    if _fetches_log(op):
        return _for_replay(*source_groups(view, group, op), group)
    if op.kind is Kind.REPLAY:
        return replace(_for_replay(group), must_be_complete=True)
    if op.kind is Kind.FAILOVER and (group.database or op.has_all_commits):
        return replace(_for_replay(group), must_be_complete=op.has_all_commits)
    access = databases.access(view, group) if op.kind in {Kind.COPY, Kind.BACKUP} else None
    if access and op.backup:
        access = replace(access, reference=_last_image(view, group, access.service_id))
    if access and op.backup and not op.backup.pause:
        return replace(access, is_live=True)  # no other service's files need a pause either
    return access


def _for_replay(*groups: VolumeGroup) -> DatabaseAccess:
    """What a replay needs of the first group with a database. The copy or backup knows the rest."""
    setups = filter(None, (group.database.setup for group in groups if group.database))
    return DatabaseAccess(extension_settings=next((s.extension_settings for s in setups), {}))


def _last_image(view: StoreView, group: VolumeGroup, service_id: str) -> str:
    """The image of a service's last task that has run on a group's volumes; "" if none has.

    The service itself may already name a newer one, which could not read the data.
    """
    tasks = (task for task in tasks_of(view, *group.names) if task.service_id == service_id)
    ran = [task for task in tasks if task.running_at]
    return max(ran, key=lambda task: task.running_at).spec.container.image if ran else ""


def secret_of(view: StoreView, backup: BackupSpec) -> bytes:
    """The password and keys of a backup repository; empty if their secret was removed."""
    cluster = view.cluster_backups
    # Only for its own repository: the place may have changed since the operation began.
    if backup.secret_id == CLUSTER_KEY and cluster and cluster.is_for_volumes(backup.repository):
        return exact(cluster.volumes_secret)
    stored = view.secrets.get(backup.secret_id)
    return stored.data if stored else b""


def _copies_on(group: VolumeGroup, node_id: str) -> tuple[int, ...]:
    return tuple(copy.snapshot for copy in group.copies if copy.node_id == node_id)


def max_pause_of(view: StoreView, group: VolumeGroup) -> float:
    return labels.MAX_PAUSE.get(group_labels(view, group), labels.DEFAULT_MAX_PAUSE) / SECOND


def reading_of(
    view: StoreView, group: VolumeGroup | None, names: Collection[str]
) -> tuple[float, DatabaseAccess | None]:
    """How a node reads volumes at one instant: its longest pause, and the database among them."""
    if group is None:
        return labels.DEFAULT_MAX_PAUSE / SECOND, None
    database = None
    if group.database and volume_of(group.database.path) in names:
        live = databases.access(view, group) if set(names) <= set(group.names) else None
        database = live or DatabaseAccess(path=group.database.path, is_live=False)
    return max_pause_of(view, group), database


def _single_request(view: StoreView, group: VolumeGroup, op: VolumeOperation) -> rpc.FencedRequest:
    names = op.names
    attempt = op.attempt
    if op.phase is Phase.INSTALL:
        by_name = {name: _volume_labels(view, group, name) for name in names}
        if op.backup and op.backup.repository:
            for name, source in op.backup.sources.items():
                by_name[name] = by_name.get(name, {}) | {
                    rpc.RESTORED_LABEL: source,
                    rpc.RESTORE_ID_LABEL: op.request_id,
                }
        return rpc.InstallVolumes(
            names=names,
            attempt=attempt,
            snapshot=op.snapshot,
            labels=by_name,
            discards=bool(op.backup and op.backup.discards),
        )
    if op.kind is Kind.CLEANUP:
        stale = next(s for s in group.stale if s.node_id == op.target)
        keep = _copies_on(group, op.target)
        return rpc.CleanVolumes(
            names=names,
            attempt=attempt,
            volumes=stale.volumes,
            moved_as=stale.moved_as,
            keep=keep,
            is_superseded=stale.is_superseded,
        )
    if op.backup is None and op.kind is Kind.REPLAY:
        return rpc.TryCopy(names=names, attempt=attempt, snapshot=op.snapshot)
    if op.backup is None:
        return rpc.ProtectVolumes(names=names, attempt=attempt)
    if op.kind is Kind.BACKUP:
        return _backup_request(view, group, op, op.backup)
    if op.kind is Kind.CHECK:
        return _check_request(view, group, op, op.backup)
    if op.phase is Phase.TRIAL:
        command = op.backup.command
        return rpc.TryVolumes(names=names, attempt=attempt, snapshot=op.snapshot, command=command)
    secret = secret_of(view, op.backup)
    installs = op.kind is Kind.RESTORE
    originals = list(filter(None, map(view.volumes.get, op.backup.sources.values() or names)))
    known = (checks.check_for(view, original, op.backup.repository) for original in originals)
    return rpc.FetchVolumes(
        names=names,
        attempt=attempt,
        backup=op.backup,
        secret=secret,
        installs=installs,
        is_trial=op.kind is Kind.REPLAY,
        refuted=tuple(sorted({original.failed_id for original in originals} - {""})),
        damaged=tuple(sorted({ident for check in known for ident in check.damaged_ids})),
    )


def _check_request(
    view: StoreView, group: VolumeGroup, op: VolumeOperation, backup: BackupSpec
) -> rpc.CheckRepository:
    check = checks.check_for(view, group, backup.repository)
    return rpc.CheckRepository(
        names=op.names,
        attempt=op.attempt,
        backup=backup,
        secret=secret_of(view, backup),
        order=checks.volumes_order(view, check, op.data_at),
        lost_hosts=checks.lost_hosts(view, op.data_at),
    )


def _backup_request(
    view: StoreView, group: VolumeGroup, op: VolumeOperation, backup: BackupSpec
) -> rpc.BackUpVolumes:
    if view.is_rehearsal:  # the restored state may hold a backup that was under way
        raise rehearsal.refusal("saves no backups")
    containers = (
        task.container_id
        for task in tasks_of(view, *op.names)
        if task.status.state is TaskState.RUNNING
        and task.node_id == op.target
        and backup.service_id in {"", task.service_id}
    )
    container = next(containers, "")
    last = group.backup_record(backup.repository)
    repository_id = ""
    if view.cluster_backups and backup.secret_id == CLUSTER_KEY:
        repository_id = view.cluster_backups.volumes_repository_id
        if last and last.repository_id not in {"", repository_id}:
            last = None  # an admin has begun the cluster's backups anew
    check = check_of(view, backup.repository, last.repository_id if last else repository_id)
    if last:
        last = replace(last, kept=checks.without_given_up(check, last.kept))
    # A backup by hand comes without a retention, and must not get the default one here.
    has_default = backup.retention == DEFAULT and keeps_by_default(view, group)
    if has_default or check.damage:  # what a damaged repository has may be the last that is whole
        backup = replace(backup, retention=None, keep=0)
    # A task may start meanwhile. Without the command or the backup mode of a database, only the
    # pause gives consistent data.
    if (backup.command and not container) or databases.access(view, group):
        backup = replace(backup, pause=True)
    return rpc.BackUpVolumes(
        names=op.names,
        attempt=op.attempt,
        backup=backup,
        secret=secret_of(view, backup),
        container=container,
        max_pause=max_pause_of(view, group),
        last=last,
        repository_id=repository_id,
        inherits=not view.supports(capabilities.BACKUP_RECORDS),
        is_first=not (group.backups or group.replaced_backups),
        is_scheduled=not is_by_hand(group, op),
        verified_id=group.verified_id,
        new_since=group.new_since,
        cluster_id=view.cluster.id if view.cluster else "",
        architecture=architectures.of_data(view, group),
        is_by_hand=is_by_hand(group, op),
        keeps_by_default=has_default and not check.damage,
        unexpired=checks.unexpired(view, group, check, op.data_at),
        common=checks.remembered_by_others(
            view, group, check.repository, last.kept if last else ()
        ),
        altered=check.altered if check.repository_id or last else _altered_elsewhere(view, group),
        lost_hosts=checks.lost_hosts(view, op.data_at),
    )


def _altered_elsewhere(view: StoreView, group: VolumeGroup) -> tuple[str, ...]:
    """The files that are known to be corrupted in any of a group's repositories.

    A new place may be a copy of one of them.
    """
    known = (check_of(view, record.repository, record.repository_id) for record in group.backups)
    return tuple(path for check in known for path in check.altered)


def _volume_labels(view: StoreView, group: VolumeGroup, name: str) -> dict[str, str]:
    """The labels for a restored volume. Backups lack them, so they come from a service's mount."""
    for service in services_of(view, group):
        spec = service.spec
        slot = dict(group.owners).get(service.id, 0)
        mount = slot_volumes(spec.task_template, service.id, spec.name, slot).get(name)
        if mount and mount.volume_options:
            return mount.volume_options.labels
    return {}
