"""The canary tasks of a release: how many run, their share of traffic, and their failures.

A canary is an extra task in the slot of a stable task. Only this module raises the traffic share or
ends the release's steps, and it does neither if a canary has failed.
"""

from itertools import chain, islice
from math import ceil
from typing import Final

from msgspec.structs import replace

from swarmlet.control import restart, updater
from swarmlet.control.base_reconciler import BaseReconciler
from swarmlet.control.releases import status as release
from swarmlet.control.slot_index import SlotPosition
from swarmlet.control.slot_status import SlotCondition, SlotStatus
from swarmlet.model.objects import Task, WaitCause
from swarmlet.state.commands import AnyCommand
from swarmlet.state.task_claims import may_run

#: Slots that are examined for room for a stable task, or for its failures.
_MAX_CANDIDATES: Final = 20


def check_failures(plan: BaseReconciler) -> AnyCommand | None:
    """Roll a canary release back if a canary task has exited, or did not start in time."""
    slot = next(plan.index.slots(SlotCondition.CANARY_FAILED), None)
    if slot is None:
        return None
    return updater.abort_for_canary(plan.view, plan.service, _canary_of(slot), plan.now)


def reconcile(plan: BaseReconciler, cutoff: SlotPosition, new_slots: int) -> AnyCommand | None:
    """Add or remove canary tasks for the release's step. Returns any status update command."""
    service = plan.service
    index = plan.index
    state = service.release
    step = release.current_step(service)
    if state is None or step is None:
        return release.status_command(service, None)
    present = index.count(SlotCondition.CANARY, cutoff)
    slots = present + index.count(SlotCondition.CANARY_VACANT, cutoff) + new_slots
    wanted = min(slots, max(1, ceil(slots * step.share / 100)))
    kept = min(present, wanted)
    surplus = index.positions(SlotCondition.CANARY)[kept : kept + plan.limit]
    for position in surplus:
        plan.remove_task(_canary_of(index.at(position)))
    vacant = index.slots(SlotCondition.CANARY_VACANT, cutoff)
    for slot in islice(vacant, min(wanted - kept, plan.limit)):
        plan.add_canary(slot.key)
    if surplus or (min(state.share, step.share) < 100 and _make_room(plan)):
        return None
    # Healthy canaries are better than refused connections, unless the step gives them no traffic.
    target = 100 if step.share and _old_version_fails(plan) else step.share
    cause, waiting = _waiting_for(plan, wanted, target)
    share = min(state.share, target) if cause else target
    return release.status_command(
        service, replace(state, wait_cause=cause, waiting=waiting, share=share)
    )


def _old_version_fails(plan: BaseReconciler) -> bool:
    """Whether the service's stable version is down because its tasks exit or fail."""
    index = plan.index
    stable = plan.service.stable.spec_version
    if index.count(SlotCondition.RUNNING):
        return False
    slots = chain(index.slots(SlotCondition.STARTING), index.slots(SlotCondition.EMPTY))
    for slot in islice(slots, _MAX_CANDIDATES):
        tasks = plan.view.tasks_in_slot(slot.key)
        ended = (t for t in tasks if t.spec_version <= stable and t.status.state.ended)
        last = restart.newest_attempt(ended)
        if last and restart.ended_by_itself(last):
            return True
    return False


def _make_room(plan: BaseReconciler) -> bool:
    """Remove a canary to free resources for a pending stable task. Returns whether it did.

    Otherwise an extra task would keep a replica of the version that has the clients from running.
    """
    view = plan.view
    pending = next((slot.task for slot in plan.index.slots(SlotCondition.STABLE_PENDING)), None)
    if pending is None:
        return False
    if any(may_run(view, task) for task in view.stopping_tasks(plan.service.id)):
        return False  # room is being freed; each decision meanwhile would remove one more canary
    if pending.node_id:  # a global service: only the canary on that node helps
        candidates = [t for t in view.tasks_in_slot(pending.slot_key) if plan.service.is_canary(t)]
    else:
        slots = islice(plan.index.slots(SlotCondition.CANARY), _MAX_CANDIDATES)
        candidates = [_canary_of(slot) for slot in slots]
    for canary in candidates:
        # If the stable task would not fit in its place, the canary would be removed for nothing.
        if may_run(view, canary) and updater.fits_instead(view, pending, canary):
            plan.remove_task(canary)
            return True
    return False


def _waiting_for(plan: BaseReconciler, wanted: int, share: int) -> tuple[WaitCause | None, str]:
    """What a canary step waits for, as a cause and a text; None and "" if it is running."""
    index = plan.index
    if not wanted and plan.service.spec.is_global:
        return WaitCause.REPLICA, "a node that fits both versions"
    if not wanted:
        return WaitCause.REPLICA, "a replica"
    if slot := next(index.slots(SlotCondition.CANARY_PENDING), None):
        return WaitCause.TASK, f"room for an extra task: {_canary_of(slot).status.err}"
    if index.count(SlotCondition.CANARY_SERVING) < wanted:
        return WaitCause.STARTING, release.STARTING
    if share < 100 and not index.count(SlotCondition.RUNNING):
        # Until then the canaries get no connections.
        return WaitCause.OLD_VERSION, "a task of the old version to run"
    return None, ""


def _canary_of(slot: SlotStatus) -> Task:
    assert slot.canary is not None
    return slot.canary
