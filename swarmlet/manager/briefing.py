"""What agents are told, made from the state: pure."""

from collections.abc import Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.model import defaults
from swarmlet.model.objects import Service, Task, TaskState
from swarmlet.model.specs import ClusterSpec, Role, TaskSpec
from swarmlet.rpc.core.messages import Assignment, Peer, SessionSettings
from swarmlet.security import ca_rotation
from swarmlet.state.store import StoreView

#: Bytes of tasks in one message: far below a frame's limit, and a heartbeat fits in between.
MAX_ASSIGNMENTS: Final = 4 << 20


def manager_peers(view: StoreView) -> tuple[Peer, ...]:
    """The managers that agents may turn to."""
    peers = [Peer(node.id, node.manager_addr) for node in view.nodes() if node.manager_addr]
    return tuple(sorted(peers, key=lambda peer: peer.id))


def session_settings(view: StoreView) -> dict[Role, SessionSettings]:
    """What agents are told, by the role that their node shall act in."""
    spec = view.cluster.spec if view.cluster else ClusterSpec()
    size = defaults.cluster_size(len(view.nodes()))
    heartbeat = defaults.heartbeat_period(spec, size)
    peers = manager_peers(view)
    due = ca_rotation.desired_credentials(view.cluster) if view.cluster else None
    return {
        role: SessionSettings(
            heartbeat=heartbeat, managers=peers, role=role, credentials=due, cluster_size=size
        )
        for role in Role
    }


def is_dispatchable(task: Task) -> bool:
    """A task that the scheduler has placed. One that is only preassigned still waits for it."""
    return task.status.state >= TaskState.ASSIGNED


def build_assignment(view: StoreView, task: Task) -> Assignment:
    """What an agent needs to know of a task."""
    service = view.service(task.service_id)
    spec = (
        task.spec if task.is_active or service is None else _with_time_to_stop(task.spec, service)
    )
    return Assignment(
        task_id=task.id,
        service_id=task.service_id,
        service_name=task.service_name,
        slot=task.slot,
        node_id=task.node_id,
        spec=_with_defaults(view, spec),
        desired=task.desired,
        state=task.status.state,
        ports=task.ports,
        attachments=task.attachments,
        generic_resources=task.generic_resources,
        registry_auth=service.registry_auth if service and task.is_active else "",
        service_labels=service.spec.labels if service else {},
        job=task.job_iteration is not None,
    )


def _with_time_to_stop(spec: TaskSpec, service: Service) -> TaskSpec:
    """The spec of a task that is to stop, with the longer grace period: its own or its service's.

    Who gives a service more time to stop means the tasks that this very change replaces as well.
    """
    task_container, current = spec.container, service.spec.template.container
    if defaults.stop_grace(current) <= defaults.stop_grace(task_container):
        return spec
    return replace(
        spec, container_spec=replace(task_container, stop_grace_period=defaults.stop_grace(current))
    )


def _with_defaults(view: StoreView, spec: TaskSpec) -> TaskSpec:
    """A task's spec with what the cluster says of all tasks."""
    defaults = view.cluster.spec.task_defaults if view.cluster else None
    if spec.log_driver is not None or defaults is None or defaults.log_driver is None:
        return spec
    return replace(spec, log_driver=defaults.log_driver)


def chunk_assignments(tasks: Sequence[Assignment]) -> Iterator[tuple[Assignment, ...]]:
    """Tasks cut into messages that fit in a frame; one empty piece when there are none."""
    piece: list[Assignment] = []
    capacity = MAX_ASSIGNMENTS
    for task in tasks:
        size = len(msgspec.msgpack.encode(task))
        if piece and size > capacity:
            yield tuple(piece)
            piece, capacity = [], MAX_ASSIGNMENTS
        piece.append(task)
        capacity -= size
    yield tuple(piece)
