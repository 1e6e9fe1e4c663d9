"""Decides whether a deployment leaves a point to return to, and how each volume gets into it."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from swarmlet.control import pressure
from swarmlet.control.volumes import databases, saved_log, settings
from swarmlet.model import capabilities
from swarmlet.model.objects import Node
from swarmlet.model.return_points import RETURN_POINT, PointState, PointVolume, ReturnPoint
from swarmlet.model.schedules.labels import is_unscheduled_job
from swarmlet.model.specs import ServiceSpec, decode_spec, stack_of
from swarmlet.model.stack_planning.history import without_incidentals
from swarmlet.model.stack_plans import Plan, PlanKind, StepAction
from swarmlet.model.stacks import Deployment
from swarmlet.model.volumes import labels
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.model.volumes.databases import volume_of
from swarmlet.model.volumes.log_pieces import OVERDUE
from swarmlet.model.volumes.records import VolumeGroup, slot_volumes
from swarmlet.runtime.clock import Instant
from swarmlet.state.stacks.deployments import stack_services
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import group_labels

#: A service's spec before a write, or None for a new service, and its spec after it.
Write = tuple[ServiceSpec | None, ServiceSpec]


def can_change_data(writes: Sequence[Write]) -> bool:
    """Whether a deployment has a changed job, or a new image for a service with a volume."""
    new_images = [new for old, new in writes if old and _image(old) != _image(new)]
    jobs = [(old, new) for old, new in writes if is_unscheduled_job(new)]
    if jobs and new_images:
        return True  # a job that a rollback has kept looks unchanged, and does its work again
    for old, new in jobs:
        if old is None or without_incidentals(old).template != without_incidentals(new).template:
            return True
    return any(map(mounts_data, new_images))


def _image(spec: ServiceSpec) -> str:
    return spec.task_template.container.image


def mounts_data(spec: ServiceSpec) -> bool:
    mounts = (m for m in spec.task_template.container.mounts if not m.read_only)
    return any(m.type == "volume" and m.source and not is_anchor(m.source) for m in mounts)


def written_data(view: StoreView, stack: str) -> dict[str, list[str]]:
    """The named volumes and the nodes' folders that a stack writes, each with its services."""
    found: dict[str, list[str]] = {}
    for service in stack_services(view, stack):
        spec = service.spec
        mounts = spec.task_template.container.mounts
        others = (m for m in mounts if m.type in {"volume", "bind"} and m.source)
        named = {m.source: m for m in others if not labels.is_local_volume(m)}
        for slot in range(1, max(spec.replicas, 1) + 1):
            named |= slot_volumes(spec.task_template, service.id, spec.name, slot)
        for name, mount in named.items():
            if not (mount.read_only or is_anchor(name) or name.endswith(".sock")):
                found.setdefault(name, []).append(spec.name)
    return dict(sorted(found.items()))


def point_of_plan(
    view: StoreView, stack: str, plan: Plan, version: Deployment | None, now: Instant
) -> ReturnPoint | None:
    """The point, stored or not, that must be there before a plan's first write; else None."""
    if version is None or plan.kind is not PlanKind.DEPLOYMENT:
        return None
    pending = list(plan.pending())
    unwritten = {step.service for step in pending}
    if any(step.changes_service and step.service not in unwritten for step in plan.steps):
        return None  # the data may have changed already
    if stored := view.return_points.get(version.point_id):
        return stored
    specs = (decode_spec(step.spec) for step in pending if step.action is StepAction.RUN)
    return draft_point(view, stack, version.point_id, filter(None, specs), now)


def draft_point(
    view: StoreView, stack: str, ident: str, specs: Iterable[ServiceSpec], now: Instant
) -> ReturnPoint | None:
    """The point that is to be taken before a stack's services get these specs, if any is."""
    if not view.supports(capabilities.RETURN_POINTS) or view.rehearsal_in(stack):
        return None
    present = {service.spec.name: service.spec for service in stack_services(view, stack)}
    coming = {spec.name: spec for spec in specs}
    if not can_change_data([(present.get(name), spec) for name, spec in coming.items()]):
        return None
    wishes = {name: RETURN_POINT.read(spec.labels) for name, spec in (present | coming).items()}
    volumes: dict[str, PointVolume] = {}
    missing: dict[str, str] = {}
    required = []
    for name, services in written_data(view, stack).items():
        group = view.volumes.get(name)
        if group and group.empty:
            continue  # it has no data that could be lost
        if any(wishes[service] for service in services):
            required.append(name)
        if group is None or group.shared:
            missing[name] = "swarmlet does not manage it"
        elif reason := _obstacle(view, stack, group):
            missing[name] = reason
        elif _has_log(view, group, now):
            volumes[name] = PointVolume(name=name, node_id=group.primary, is_log=True)
        elif reason := min(_objections_to_copy(view, group, wishes), default=""):
            missing[name] = reason
        else:  # with all of its group, since a restore replaces that as a whole
            volumes |= {own: PointVolume(name=own, node_id=group.primary) for own in group.names}
    if not (volumes or required):
        if all(view.volumes.get(name) is None for name in missing):
            return None
    return ReturnPoint(
        id=ident,
        stack=stack,
        state=PointState.TAKING if volumes else PointState.READY,
        at=now,
        volumes=tuple(volumes.values()),
        missing=missing,
        required=tuple(required),
        nodes=tuple(sorted({each.node_id for each in volumes.values() if not each.is_log})),
    )


def is_shared_with_others(view: StoreView, stack: str, group: VolumeGroup) -> bool:
    """Whether a return of these volumes would take writes from a service outside the stack."""
    return any(stack_of(each.spec) != stack for each in settings.services_of(view, group))


def is_short_of_disk(node: Node | None) -> bool:
    return node is not None and any(supply.is_on_disk for supply in pressure.short_of(node))


def _obstacle(view: StoreView, stack: str, group: VolumeGroup) -> str:
    node = view.node(group.primary)
    if node is None or not settings.is_ready(view, node.id):
        return "its node is down"
    if node.lacks(capabilities.RETURN_POINTS):
        return "its node runs an older release of swarmlet"
    if group.incomplete or group.outdated or (group.operation and group.operation.blocks_tasks):
        return "it is being moved or restored, or has lost its data"
    if is_shared_with_others(view, stack, group):
        return "a service outside the stack mounts it"
    return ""


def _has_log(view: StoreView, group: VolumeGroup, now: Instant) -> bool:
    """Whether backups and a saved log can bring all of a group's data back to this moment."""
    # A replay would leave any further volume as it was at the backup.
    if group.database is None or group.names != (volume_of(group.database.path),):
        return False
    if databases.loses_unlogged_tables(view, group):
        return False
    return saved_log.restorable_until(view, group, None, now) >= now - OVERDUE


def _objections_to_copy(
    view: StoreView, group: VolumeGroup, wishes: Mapping[str, bool | None]
) -> Iterator[str]:
    own = {wishes.get(service.spec.name) for service in settings.services_of(view, group)}
    if is_short_of_disk(view.node(group.primary)):
        yield "its node is short of disk space"
    if True in own:
        return
    if False in own:
        yield f"its service has {RETURN_POINT.name}=false"
    if not labels.PAUSE.get(group_labels(view, group), True):
        yield f"its service must not be paused, and lacks {RETURN_POINT.name}=true"
