"""Adds a service's task and secrets to the requests for which a node starts it as a trial."""

from msgspec.structs import replace

from swarmlet.control import exclusions, fallback
from swarmlet.control.volumes import databases
from swarmlet.errors import NotFound
from swarmlet.features.volumes.messages import RequestRefused, TryDatabase, VerifyBackup
from swarmlet.manager.core.assignments import all_payloads, service_assignment
from swarmlet.model.objects import Service
from swarmlet.model.volumes.records import OperationKind, VolumeGroup, VolumeOperation
from swarmlet.model.volumes.requests import FencedRequest, FetchVolumes, TryCopy, TryVolumes
from swarmlet.rpc.core.messages import Assignment
from swarmlet.state.store import StoreView
from swarmlet.state.volumes import tasks_of


def with_task(
    view: StoreView, group: VolumeGroup, op: VolumeOperation, request: FencedRequest
) -> FencedRequest | VerifyBackup | TryDatabase:
    """The message that carries a request to its node. Raises NotFound or RequestRefused."""
    if isinstance(request, TryVolumes):
        service = view.service(op.backup.service_id) if op.backup else None
        if service is None:
            raise NotFound("its service was removed")
        task = _task_on(view, group, service, op.target)
        return VerifyBackup(request, task, all_payloads(view, task.spec))
    if op.kind is OperationKind.REPLAY and isinstance(request, TryCopy | FetchVolumes):
        return _database_trial(view, group, op.target, request)
    return request


def _database_trial(
    view: StoreView, group: VolumeGroup, node_id: str, request: TryCopy | FetchVolumes
) -> TryDatabase:
    service = databases.service_of(view, group)
    node = view.node(node_id)
    if not (service and node and group.database):
        raise RequestRefused("its service or its node was removed")
    # A trial must not take the service's program and secrets where no task of it may go.
    for exclusion in exclusions.of_service(view, service, node):
        raise RequestRefused(f"node {node.hostname} {exclusion.reason}")
    task = _task_on(view, group, fallback.last_started(view, service), node_id)
    return TryDatabase(request, group.database.path, task, all_payloads(view, task.spec))


def _task_on(view: StoreView, group: VolumeGroup, service: Service, node_id: str) -> Assignment:
    tasks = [task for task in tasks_of(view, *group.names) if task.service_id == service.id]
    slot = dict(group.owners).get(service.id) or next((task.number for task in tasks), 1)
    return assignment_like(view, service, slot, node_id)


def assignment_like(view: StoreView, service: Service, slot: int, node_id: str) -> Assignment:
    """An assignment with a service's spec, for a container that is none of its tasks."""
    task = service_assignment(view, service, slot, node_id)
    # The image store serves a cached image only for an existing task.
    tasks = view.tasks_of_service(service.id)
    same_image = (t.id for t in tasks if t.spec.container.image == task.spec.container.image)
    return replace(task, task_id=next(same_image, ""))
