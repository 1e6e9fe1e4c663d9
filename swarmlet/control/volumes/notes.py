"""What ``service why``, the dashboard and ``volume inspect`` say about volumes."""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from swarmlet.clock import format_time
from swarmlet.control.volumes.planner import is_lost
from swarmlet.control.volumes.settings import has_partners
from swarmlet.model import volume_labels as labels
from swarmlet.model.cron import NEVER
from swarmlet.model.objects import Service
from swarmlet.model.quantities import format_duration
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes import OperationKind, OperationPhase, VolumeGroup
from swarmlet.state import volumes
from swarmlet.state.lookup import node_name
from swarmlet.state.store import StoreView

#: A service with a volume for each slot may have thousands.
MAX_GROUPS: Final = 10

NEEDS_UPGRADE: Final = "volumes are managed only when all managers run this release of swarmlet"

_PHASES: Final = {
    OperationPhase.PREPARE: "copying data",
    OperationPhase.SNAPSHOT: "copying the last changes",
    OperationPhase.INSTALL: "switching over",
}


def volume_warnings(view: StoreView, spec: ServiceSpec) -> Iterator[str]:
    """Why the data of a service is less safe in this cluster than its owner may think."""
    if labels.is_managed(spec) and view.format < 6:
        yield NEEDS_UPGRADE
    secret = labels.SECRET.get(spec.labels, "")
    if secret and not (view.secrets.by_name(secret) or view.secrets.get(secret)):
        yield f"backups fail until the secret that {labels.SECRET.name} names is created"
    mounts = spec.task_template.container.mounts
    if len(view.nodes()) > 1 and not any(view.volumes.get(mount.source) for mount in mounts):
        yield from labels.unmanaged_warnings(spec)


def service_lines(view: StoreView, service: Service) -> Iterator[str]:
    """Where the data of a service is."""
    if not service.spec.task_template.container.mounts:
        return
    yield from volume_warnings(view, service.spec)
    idents = set(view.volumes.related(service.id))
    for task in islice(view.active_tasks(service.id), MAX_GROUPS):
        idents.update(group.id for group in volumes.groups_of(view, task))
    for group in filter(None, map(view.volumes.get, sorted(idents)[:MAX_GROUPS])):
        yield from (f"{' + '.join(group.names)}: {line}" for line in group_lines(view, group))
    if len(idents) > MAX_GROUPS:
        yield "swarmlet volume ls shows the others"


def group_lines(view: StoreView, group: VolumeGroup) -> Iterator[str]:
    """The state of a group, and how its last operations ended."""
    if group.shared:
        yield "has a driver or mount options, so it is not moved, copied or backed up"
        return
    place = f"on node {node_name(view, group.primary)}" if group.primary else "no data yet"
    yield volumes.unavailable_reason(view, group).removeprefix(f"{group.title} ") or place
    if group.primary and view.node(group.primary) is None:
        yield (
            "to use data that swarmlet volume ls shows: "
            f"swarmlet volume move {group.id} NODE --from NODE"
        )
    if line := progress(view, group):
        yield line
    yield from _copy_lines(view, group)
    yield from (f"{r.message} ({format_time(r.at)})" for r in group.results if r.message)
    schedule = labels.SCHEDULE.read(volumes.group_labels(view, group))
    if schedule and group.scheduled_at:
        due = schedule.next_after(group.scheduled_at)
        if due == NEVER:
            yield "no next backup: the schedule is never due"
        else:
            yield f"next backup at {schedule.format_time(due)}"


def progress(view: StoreView, group: VolumeGroup) -> str:
    """What is being done with a group; "" for nothing."""
    op = group.operation
    if op and op.kind not in {OperationKind.PROTECT, OperationKind.CLEANUP}:
        return f"{op.kind}, node {node_name(view, op.target)}: {_PHASES[op.phase]}"
    if op := group.requested:
        return f"{op.kind}, node {node_name(view, op.target)}: waiting"
    if not volumes.moves_with_drain(view, group):
        return ""
    last = group.result(OperationKind.MOVE)
    return last.message if last and last.failures else "waiting for a node that suits its tasks"


def drain_lines(view: StoreView, node_id: str) -> Iterator[str]:
    """The groups that have yet to leave a drained node."""
    for group in filter(None, map(view.volumes.get, sorted(view.volumes.related(node_id)))):
        if group.primary == node_id and volumes.moves_with_drain(view, group):
            yield f"{group.title}: {progress(view, group)}"


def _copy_lines(view: StoreView, group: VolumeGroup) -> Iterator[str]:
    settings = volumes.group_labels(view, group)
    wanted = labels.COPIES.get(settings, 1) - 1
    copies = [copy for copy in group.copies if copy.names == group.names]
    for copy in copies:
        node = node_name(view, copy.node_id)
        state = " (down)" if is_lost(view, copy.node_id) else ""
        yield f"copy on node {node}{state} with the data of {format_time(copy.data_at)}"
    if len(copies) < wanted:
        yield f"{len(copies) + 1} of {wanted + 1} copies; each needs a node that suits the service"
    if wanted and copies and is_lost(view, group.primary):
        after = labels.FAILOVER_AFTER.get(settings, labels.DEFAULT_FAILOVER_AFTER)
        yield f"a copy on an active node takes over after {format_duration(after)}"
        if not any(has_partners(view, group, copy.node_id) for copy in copies):
            yield "the failover also waits for a node that meets the affinities of the service"
