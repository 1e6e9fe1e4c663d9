"""Which data of services has backups, and which has none."""

import shlex
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from swarmlet.control.cluster_backups import contents
from swarmlet.control.volumes import protection
from swarmlet.control.volumes.checks import usual_check, usual_record
from swarmlet.control.volumes.settings import is_lost, services_of
from swarmlet.control.volumes.unmanaged import unmanaged_mounts
from swarmlet.model.objects import Service
from swarmlet.model.paths import name_first
from swarmlet.model.specs import Mount
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.model.volumes.checks import SHORT_ID
from swarmlet.model.volumes.default_policy import SETTING
from swarmlet.model.volumes.records import (
    OperationKind,
    OperationPhase,
    OperationResult,
    Unpaused,
    VolumeGroup,
)
from swarmlet.runtime.clock import Instant
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import group_labels, is_default_on, suits_default


class VolumeCoverage(NamedTuple):
    names: tuple[str, ...]
    #: Where it is backed up, or was last; "" if nowhere.
    repository: str
    backed_up_at: Instant
    #: Whether its settings or the cluster's name a place now, so that ``backup now`` includes it.
    has_place: bool
    #: Why its next scheduled backup will not come; "" if it will.
    status: str
    #: A request is under way that will end by itself, and until then a backup would be refused.
    is_busy: bool
    #: It owes a backup, and the cluster is about to try that.
    is_awaited: bool
    last_backup: OperationResult | None
    #: For how long its last backup has paused its tasks, in nanoseconds.
    pause: int
    unpaused: Unpaused | None
    #: The backup that a restore would take is damaged, or gone.
    has_lost_latest: bool
    #: That backup is gone, and nobody misses it any more.
    is_given_up: bool
    #: It has backups, but the latest is in a place that no setting names, and no check covers.
    is_unchecked: bool


def volume_coverage(view: StoreView, now: Instant) -> Iterator[VolumeCoverage]:
    for group in contents.volumes_with_data(view):
        repository = contents.repository_of(view, group)
        record = group.backup_record(repository)
        yield VolumeCoverage(
            names=group.names,
            repository=repository,
            # Its last backup may have gone to a file, or to a place that was given up.
            backed_up_at=(record.data_at or group.backed_up_at) if record else Instant(0),
            has_place=labels.REPOSITORY.name in group_labels(view, group),
            status=_status(view, group, now),
            is_busy=_is_busy(view, group),
            is_awaited=awaits_backup(view, group),
            last_backup=group.result(OperationKind.BACKUP),
            pause=group.backup_pause,
            unpaused=record.unpaused if record else None,
            has_lost_latest=protection.has_lost_latest(view, group),
            is_given_up=_has_given_up_latest(view, group),
            is_unchecked=_is_unchecked(view, group),
        )


def _is_unchecked(view: StoreView, group: VolumeGroup) -> bool:
    return bool(group.backups) and usual_record(view, group) is None


def _has_given_up_latest(view: StoreView, group: VolumeGroup) -> bool:
    record = usual_record(view, group)
    check = usual_check(view, group)
    return bool(record and check and record.backup_id[:SHORT_ID] in check.given_up)


def awaits_backup(view: StoreView, group: VolumeGroup) -> bool:
    """Whether a volume group has a backup due that can begin and has not failed yet."""
    if not group.owed_since or _lacks_data(view, group):
        return False
    last = group.result(OperationKind.BACKUP)
    return not (last and last.failures and last.attempt >= group.owed_since)


def _lacks_data(view: StoreView, group: VolumeGroup) -> bool:
    return bool(group.candidates) or group.incomplete or is_lost(view, group.primary)


def _is_busy(view: StoreView, group: VolumeGroup) -> bool:
    if group.operation and group.operation.phase is OperationPhase.INSTALL:
        return not group.operation.failed
    if group.requested is None or is_lost(view, group.primary):
        return False
    last = group.result(group.requested.kind)
    # A move that fails stays queued, perhaps for ever.
    return not (last and last.failures and last.request_id == group.requested.request_id)


def _status(view: StoreView, group: VolumeGroup, now: Instant) -> str:
    settings = group_labels(view, group)
    if labels.REPOSITORY.name not in settings:
        if protection.has_lost_latest(view, group):
            return "damaged"
        if _is_unchecked(view, group):
            return "no longer checked"
        if not services_of(view, group):
            return "no service is kept with it"
        return "opted out" if view.cluster_backups else "no place"
    if _lacks_data(view, group):
        return "its data is not available"
    last = group.result(OperationKind.BACKUP)
    if last and last.failures:
        return "failing"
    if protection.has_lost_latest(view, group):
        return "damaged"
    if _lacks_schedule(settings):
        return "no schedule"
    schedule = labels.SCHEDULE.read(settings)
    if schedule and protection.missed_backup(schedule, group.scheduled_at, now):
        return "overdue"
    added = [name for name in group.unsaved_names if not is_anchor(name)]
    if group.backed_up_at and added:
        return f"lacks {name_first(added)}"
    return ""


def left_out(view: StoreView) -> Iterator[str]:
    """Says which data has no backups although nobody has opted out, and what to do about it."""
    by_remedy = defaultdict[str, list[str]](list)
    for service in sorted(view.services(), key=lambda service: service.spec.name):
        if labels.wants_no_backup(service.spec.labels):
            continue
        for mount in unmanaged_mounts(view, service):
            by_remedy[_remedy(view, service, mount)].append(
                f"{mount.source} of {service.spec.name}"
            )
        image = service.spec.task_template.container.image
        # An image that a registry was found to have is pinned to its digest.
        if "@" not in image and view.images.resolve(image) is None:
            remedy = "unless a registry has it, run swarmlet image push IMAGE"
            by_remedy[remedy].append(f"image {image} of {service.spec.name}")
    for remedy, names in by_remedy.items():
        yield f"not backed up: {name_first(names)}; {remedy}"
    unscheduled = [
        name
        for group in contents.volumes_with_data(view)
        if _lacks_schedule(group_labels(view, group))
        for name in group.names
    ]
    if unscheduled:
        yield (
            f"not on a schedule: {name_first(unscheduled)}; its service names a place of its "
            f"own, so set {labels.SCHEDULE.name} too, or remove {labels.REPOSITORY.name}"
        )
    yield from _left_behind(view)


def _left_behind(view: StoreView) -> Iterator[str]:
    """Yield lines about volumes without a service whose latest backup a recovery would miss."""
    if view.cluster_backups is None:
        return
    repository = view.cluster_backups.volumes_repository
    lacking = [
        group
        for group in contents.volumes_with_data(view)
        if not _has_latest_in(group, repository) and not services_of(view, group)
    ]
    elsewhere = [group.id for group in lacking if group.backups]
    nowhere = [g.id for g in lacking if g.result(OperationKind.BACKUP) and not g.backed_up_at]
    remedy = f"if you still need it, run swarmlet volume backup --to {shlex.quote(repository)}"
    if elsewhere:
        yield (
            f"latest backup only in another place: {name_first(elsewhere)}; no service uses it, "
            f"and that place is no longer checked; {remedy} {elsewhere[0]}"
        )
    if nowhere:
        yield f"not backed up: {name_first(nowhere)}; no service uses it; {remedy} {nowhere[0]}"


def _has_latest_in(group: VolumeGroup, repository: str) -> bool:
    """Whether a repository has a backup of a group, and no other one has a later backup."""
    record = group.backup_record(repository)
    # A repository that has come back has older data than the one that stood in for it.
    others = group.backups + group.replaced_backups
    return record is not None and all(other.data_at <= record.data_at for other in others)


def _lacks_schedule(settings: Mapping[str, str]) -> bool:
    return labels.REPOSITORY.name in settings and labels.SCHEDULE.name not in settings


def _remedy(view: StoreView, service: Service, mount: Mount) -> str:
    opt_out = f"if it needs none, set {labels.REPOSITORY.name}={labels.NO_BACKUP} on the service"
    if not labels.is_local_volume(mount):
        return f"only named volumes without options are backed up; {opt_out}"
    if not is_default_on(view) and suits_default(view, service):
        return f"this cluster does not manage it until: swarmlet update {SETTING.flag} move"
    return f"each node has its own volume of that name, and none of them is managed; {opt_out}"
