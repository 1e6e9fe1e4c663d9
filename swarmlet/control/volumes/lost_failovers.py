"""Warns of a change that takes a failover away, by comparing the forecasts before and after it.

This module knows no kind of change. A route previews its change, and asks :func:`warnings`.
"""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from swarmlet.control.volumes import default_policy, failover, settings
from swarmlet.model.access.roles import Caller
from swarmlet.model.objects import Service
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.model.volumes.records import OperationKind, VolumeCopy, VolumeGroup, slot_volumes
from swarmlet.runtime.clock import Instant
from swarmlet.state import volumes
from swarmlet.state.lookup import node_name
from swarmlet.state.previews import Preview
from swarmlet.state.sidecars import main_of
from swarmlet.state.store import StoreView

#: The limit of groups that one change names. A node may hold the copies of hundreds.
_MAX_NAMED: Final = 5


def warnings(before: StoreView, after: Preview, caller: Caller, now: Instant) -> list[str]:
    """A warning for each of the caller's volume groups that fails over now, but not ``after``.

    ``before`` must be unfiltered: the tasks of other stacks take room too.
    """
    texts = []
    for group in _reached_groups(before, after):
        text = _warning(before, after, group, now)
        if text and _is_seen(before, group, caller):
            texts.append(text)
    if (rest := len(texts) - _MAX_NAMED) > 0:
        return [*texts[:_MAX_NAMED], f"{rest} more lose their failover: see swarmlet status"]
    return texts


def move_warning(
    view: StoreView, group: VolumeGroup, target: str, caller: Caller, now: Instant
) -> str:
    """The warning for a user who takes a group to a node from which it would not fail over."""
    if target == group.primary or not _is_seen(view, group, caller):
        return ""
    if settings.is_lost(view, group.primary):
        return ""  # this is the way out of an outage, which has used the copy up
    if not failover.forecast(view, group, now).is_in_place:
        return ""
    return _after_move(view, group, target, now)


def _is_seen(view: StoreView, group: VolumeGroup, caller: Caller) -> bool:
    return all(caller.sees(service.spec.labels) for service in settings.services_of(view, group))


def _reached_groups(before: StoreView, after: Preview) -> Iterable[VolumeGroup]:
    """The groups with copies that a change can concern. A deployment must not look at all."""
    if not after.changed_services:
        return (group for group in before.volumes.ordered() if group.copies)
    names = set[str]()
    for service_id in after.changed_services:
        names.update(before.volumes.related(service_id))
        service = after.service(service_id)
        if service is None:
            continue
        names.update(_mounted(service, 1))
        main = main_of(after, service) or service
        names.update(before.volumes.related(main.id))
        for task in before.active_tasks(main.id):
            names.update(group.id for group in volumes.groups_of(before, task))
            if after.task(task.id) is not task:  # it takes other room beside that node's copies
                names.update(before.volumes.related(task.node_id))
    groups = {group.id: group for group in map(before.volumes.get, names) if group and group.copies}
    return (groups[ident] for ident in sorted(groups))


def _mounted(service: Service, slot: int) -> set[str]:
    return set(slot_volumes(service.spec.task_template, service.id, service.spec.name, slot))


def _warning(before: StoreView, after: Preview, group: VolumeGroup, now: Instant) -> str:
    changed = _as_mounted(after, group)
    if not changed.owners or not failover.forecast(before, group, now).is_in_place:
        return ""
    if target := _next_primary(after, changed):
        return _after_move(after, changed, target, now)
    forecast = failover.forecast(after, changed, now)
    if forecast.is_in_place:
        return ""
    when = "no longer fails over by itself"
    if successor := _next_copy(after, changed, now):
        if not successor.lasting:
            node = node_name(after, successor.copy.node_id)
            when = f"does not fail over by itself until it has a new copy on {node}"
    return f"{group.title} {when}: {_reason(after, forecast.candidates)}"


def _as_mounted(after: Preview, group: VolumeGroup) -> VolumeGroup:
    """A group with the users and anchors that it gets once the changed services have tasks."""
    slots = dict(group.owners)
    for service in filter(None, map(after.service, after.changed_services)):
        # The tasks of a job end, and the others do not follow the volumes.
        if not (service.spec.is_job or labels.ignores_owners(service.spec)):
            slots.setdefault(service.id, 1)
    owners = []
    names = set(group.names)
    for service in filter(None, map(after.service, sorted(slots))):
        mounted = _mounted(service, slots[service.id])
        if not mounted.isdisjoint(group.names):
            owners.append((service.id, slots[service.id]))
            names.update(filter(is_anchor, mounted))
    return replace(group, owners=tuple(owners), names=tuple(sorted(names)))


def _next_primary(view: StoreView, group: VolumeGroup) -> str:
    """The node to which the leader is going to move a group; "" if it stays."""
    if volumes.moves_with_drain(view, group):
        return settings.choose_target(view, group, OperationKind.MOVE, lambda _: True)
    return default_policy.gathering_target(view, group)


def _after_move(view: StoreView, group: VolumeGroup, target: str, now: Instant) -> str:
    """The warning if a group would have no failover on its next node, even with a new copy."""
    copies = tuple(copy for copy in group.copies if copy.node_id != target)
    moved = replace(group, primary=target, copies=copies)
    candidates = list(failover.forecast(view, moved, now).candidates)
    candidates += filter(None, [_next_copy(view, moved, now)])
    if any(not each.lasting for each in candidates):
        return ""
    if candidates:
        reason = _reason(view, candidates)
    else:
        reason = f"no node can hold its copy{settings.nearest_miss(view, moved, [target])}"
    return f"on {node_name(view, target)}, {group.title} no longer fails over by itself: {reason}"


def _next_copy(view: StoreView, group: VolumeGroup, now: Instant) -> failover.Candidate | None:
    """The copy that the leader would make next, judged as if it were there."""
    node_id = settings.choose_target(view, group, OperationKind.COPY, lambda _: True)
    if not node_id:
        return None
    return failover.judge(view, group, VolumeCopy(node_id, group.names, view.index, now), now)


def _reason(view: StoreView, candidates: Iterable[failover.Candidate]) -> str:
    """What is against the copy that lacks the least."""
    nearest = min(candidates, key=lambda each: len(each.lasting))
    return failover.describe(view, nearest.copy, nearest.lasting)
