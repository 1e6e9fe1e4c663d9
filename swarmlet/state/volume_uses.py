"""Records on which nodes tasks have written to volumes that do not tie them to a node.

The tasks themselves cannot tell that for long: they leave the history, and go with their service.
:mod:`swarmlet.control.volumes.left_data` reads the record.
"""

from swarmlet.model.naming import COPY_OF_LABEL
from swarmlet.model.objects import Task
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.uses import VolumeUse, written_volumes
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats, volumes
from swarmlet.state.commands import STALE, NoteVolumeData, Outcome
from swarmlet.state.store import Store, applies


def record(store: Store, before: Task, task: Task) -> None:
    """Note the node of a task that has begun to run, or that has run and gives up its slot."""
    if not task.spec.container.mounts or not task.running_at:
        return
    has_begun = not before.running_at
    # The end counts too: of two tasks that ran at once, the one that stays has the latest data.
    has_ended = before.is_active and not task.is_active
    if not (has_begun or has_ended) or store.effective_format < formats.V0_5:
        return
    if not task.slot or task.job_iteration is not None:
        return  # a global service's volume belongs to the node, and a job has ever new slots
    if store.effective_format >= formats.V0_7 and COPY_OF_LABEL in task.spec.container.labels:
        return  # a rehearsal throws its volumes away, so none is left behind
    service = store.service(task.service_id)
    if service is not None and labels.is_opted_out(service.spec.labels):
        return
    followed = {name for group in volumes.groups_of(store, task) for name in group.names}
    for name in written_volumes(task.spec, task.service_id, task.service_name, task.slot):
        uses = store.volume_uses.get(name, ())
        if name in followed:
            _write(store, name, _without_slot(uses, task))
        else:
            _write(store, name, _with_latest_use(store, uses, task))


def _with_latest_use(store: Store, uses: tuple[VolumeUse, ...], task: Task) -> list[VolumeUse]:
    latest = VolumeUse(task.node_id, task.service_name, task.slot)
    earlier = [use for use in uses if use not in (latest, VolumeUse(task.node_id))]
    # A task that began before the cluster kept this record may be away with its node.
    others = (other for other in store.tasks_in_slot(task.slot_key) if other.is_active)
    for node_id in sorted({other.node_id for other in others if other.running_at}):
        use = VolumeUse(node_id, task.service_name, task.slot)
        if use != latest and use not in earlier:
            earlier.append(use)
    return [*earlier, latest]


def _without_slot(uses: tuple[VolumeUse, ...], task: Task) -> list[VolumeUse]:
    """Remove a task's slot from a volume's uses, now that a volume group decides its node.

    Data that the slot has left on other nodes stays recorded.
    """
    remaining = []
    for use in uses:
        if use.node_id == task.node_id:
            continue  # that data moves with the group, and would seem to be left behind then
        is_own = (use.service, use.slot) == (task.service_name, task.slot)
        remaining.append(VolumeUse(use.node_id) if is_own else use)
    return remaining


def _write(store: Store, name: str, uses: list[VolumeUse]) -> None:
    kept = tuple(dict.fromkeys(use for use in uses if store.node(use.node_id)))
    if kept == store.volume_uses.get(name, ()):
        return
    if kept:
        store.put(store.volume_uses, name, kept)
    else:
        store.delete(store.volume_uses, name)


@applies
def _note_volume_data(store: Store, command: NoteVolumeData, _now: Instant) -> Outcome:
    if store.effective_format < formats.V0_5:
        return STALE
    uses = store.volume_uses.get(command.name, ())
    known = {use.node_id for use in uses}
    found = [VolumeUse(node_id) for node_id in command.found_on if node_id not in known]
    remaining = [use for use in uses if use.node_id not in command.gone_from]
    _write(store, command.name, [*found, *remaining])
    return None
