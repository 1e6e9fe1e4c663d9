"""Finds the services that have taken a volume over from another service.

That service must not be rolled back to the volume, or both would write to the same files. Services
that had the volume at the same time, such as an application and its worker, are left out.
"""

from collections.abc import Iterator
from typing import NamedTuple

from swarmlet.control.volumes.handover import writes
from swarmlet.model.objects import Service, TaskState
from swarmlet.model.specs import ServiceSpec, decode_spec, stack_of
from swarmlet.model.volumes import rivals
from swarmlet.model.volumes.default_policy import most_replicas
from swarmlet.state.history import spec_changes
from swarmlet.state.stopping import is_stopped
from swarmlet.state.store import StoreView


class Taker(NamedTuple):
    service: Service
    volume: str

    @property
    def message(self) -> str:
        return f"{self.service.spec.name} has taken over volume {self.volume}"


class _Place(NamedTuple):
    """A volume, and the path at which a service writes to it."""

    volume: str
    path: str

    def is_held_by(self, spec: ServiceSpec | None) -> bool:
        """Whether a spec is known, may run, and writes here."""
        if spec is None or not most_replicas(spec):
            return False
        return self in rivals.written_places(spec)


def takers(view: StoreView, service: Service | None, earlier: ServiceSpec) -> Iterator[Taker]:
    """The services that have taken over a volume which a service had in its ``earlier`` spec.

    ``service`` is None if it has been removed.
    """
    if not most_replicas(earlier):
        return
    image = earlier.task_template.container.image
    kept = rivals.written_places(service.spec) if service else set()
    for place in map(_Place._make, sorted(rivals.written_places(earlier) - kept)):
        for other in view.services():  # also those without a task, which may wake
            is_alike = rivals.is_same_software(image, other.spec.task_template.container.image)
            if not (is_alike and place.is_held_by(other.spec)):
                continue
            if service:
                left_at = _left_at(view, service, place)
            else:
                left_at = _deployed_away_at(view, earlier, place) or 0
            came_later = (
                _joined_at(view, other, place) >= left_at
                or (service is not None and _stood_by(view, other, service, place, left_at))
                or _is_successor_elsewhere(view, other, earlier, left_at)
            )
            if came_later and rivals.volume_of_both(earlier, other.spec):
                yield Taker(other, place.volume)


def first_taker(view: StoreView, service: Service, earlier: ServiceSpec) -> Taker | None:
    return next(takers(view, service, earlier), None)


def _stood_by(
    view: StoreView, other: Service, service: Service, place: _Place, left_at: int
) -> bool:
    """Whether ``other`` was a stopped standby for all the time that ``service`` had the volume."""
    before = (task for task in view.tasks_of_service(other.id) if task.created_at < left_at)
    last = max(before, key=lambda task: (task.created_at, task.id), default=None)
    if last is None or last.status.state is not TaskState.SHUTDOWN or is_stopped(view, other):
        return False
    return last.ended_at <= _joined_at(view, service, place)


def _is_successor_elsewhere(
    view: StoreView, other: Service, earlier: ServiceSpec, left_at: int
) -> bool:
    """Whether a service of another stack has started the same program since the volume was left.

    Its tasks decide, not its history: it may have been created long before it was started.
    """
    if stack_of(other.spec) == stack_of(earlier) or is_stopped(view, other):
        return False
    containers = (spec.task_template.container for spec in (earlier, other.spec))
    return rivals.is_same_program(*containers) and not any(
        0 < task.running_at < left_at and (not task.ended_at or task.ended_at > left_at)
        for task in view.tasks_of_service(other.id)
    )


def _joined_at(view: StoreView, service: Service, place: _Place) -> int:
    """When a service last got a volume at this path; 0 if its history does not go back so far."""
    for revision, before, after in spec_changes(view, service):
        # A spec that the history has dropped may have had the place.
        if (after is None or place.is_held_by(after)) and not place.is_held_by(before):
            return revision.at
    return 0


def _left_at(view: StoreView, service: Service, place: _Place) -> int:
    """When a service began to give a volume up: by an update, a deployment, or an earlier stop."""
    changes = spec_changes(view, service)
    times = [next((each.revision.at for each in changes if place.is_held_by(each.before)), 0)]
    # A deployment may have written the other service first.
    if deployed_at := _deployed_away_at(view, service.spec, place):
        times.append(deployed_at)
    ran = [task for task in view.tasks_of_service(service.id) if writes(task, place.volume)]
    if ran and all(task.ended_at for task in ran):
        times.append(max(task.ended_at for task in ran))
    return min(times)


def _deployed_away_at(view: StoreView, spec: ServiceSpec, place: _Place) -> int | None:
    """When a deployment took a service off a volume, by the stack's history; None if unknown.

    If the service was stopped already, its stop counts, since the volume was free from then on.
    """
    for deployment in reversed(view.deployments.get(stack_of(spec), ())):
        change = deployment.changes.get(spec.name)
        if change and place.is_held_by(decode_spec(change.before)):
            return min(deployment.started_at, change.stopped_at or deployment.started_at)
    return None
