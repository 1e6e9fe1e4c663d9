"""Computes a service's health in the client, for managers of version 0.1, which lack it. Pure.

The API's JSON is converted back to model objects and passed to :mod:`swarmlet.control.health`. Only
the fields that health depends on are converted.
"""

import datetime as dt
from collections.abc import Iterable
from typing import Final

import msgspec

from swarmlet.api.core import service_status
from swarmlet.api.core.json_stream import join_fragments
from swarmlet.model.json_types import Json
from swarmlet.model.objects import (
    JobStatus,
    Node,
    NodeDescription,
    NodeState,
    NodeStatus,
    Service,
    Task,
    TaskState,
    TaskStatus,
    UpdateStatus,
)
from swarmlet.model.specs import NodeSpec, Platform, Resources, ServiceSpec, TaskSpec
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.store import Store

#: The API shows no spec versions, only which tasks are up to date.
_OUTDATED: Final = 0
_CURRENT: Final = 1


def health_of(
    service: Json, nodes: Iterable[Json], up_to_date: Iterable[Json], others: Iterable[Json] = ()
) -> Json:
    """Compute a service's ``Health`` from the JSON of nodes and of up-to-date and other tasks."""
    store, owner = Store(), _service(service)
    for node in nodes:
        store.put_node(_node(node))
    for version, tasks in ((_OUTDATED, others), (_CURRENT, up_to_date)):
        for task in tasks:
            store.put_task(_task(task, owner, version))
    return msgspec.json.decode(
        join_fragments(service_status.health_to_json(owner, store, detailed=False))
    )


def _service(service: Json) -> Service:
    update, job = service.get("UpdateStatus"), service.get("JobStatus")
    return Service(
        id=service["ID"],
        spec=msgspec.convert(service["Spec"], ServiceSpec),
        spec_version=_CURRENT,
        previous_spec=msgspec.convert(service.get("PreviousSpec"), ServiceSpec | None),
        update_status=update
        and UpdateStatus(
            state=UpdateState(update["State"]),
            started_at=Instant(0),
            message=update.get("Message", ""),
        ),
        job_status=job and JobStatus(iteration=_CURRENT, began_at=Instant(0)),
    )


def _node(node: Json) -> Node:
    spec, description = msgspec.convert(node["Spec"], NodeSpec), node["Description"]
    return Node(
        id=node["ID"],
        spec=spec,
        role=spec.role,
        description=NodeDescription(
            hostname=description.get("Hostname", ""),
            platform=msgspec.convert(description.get("Platform", {}), Platform),
            resources=Resources(),
            engine_labels=description["Engine"].get("Labels", {}),
        ),
        status=NodeStatus(
            state=NodeState(node["Status"]["State"]), addr=node["Status"].get("Addr", "")
        ),
    )


def _task(task: Json, service: Service, version: int) -> Task:
    status, desired = task["Status"], TaskState[task["DesiredState"].upper()]
    changed_at = _instant(status["Timestamp"])
    # The API counts the slots of a job from 0, and shows COMPLETE as the desired state.
    offset = 0 if service.spec.mode.replicated_job is None else 1
    return Task(
        id=task["ID"],
        created_at=_instant(task["CreatedAt"]),
        service_id=service.id,
        service_name=service.spec.name,
        slot=task.get("Slot", 0) + offset,
        node_id=task.get("NodeID", ""),
        spec=TaskSpec(),
        spec_version=version,
        status=TaskStatus(
            state=TaskState[status["State"].upper()], at=changed_at, err=status.get("Err", "")
        ),
        desired=TaskState.RUNNING if desired is TaskState.COMPLETE else desired,
        running_at=changed_at,
        job_iteration=version if service.spec.is_job else None,
    )


def _instant(timestamp: str) -> Instant:
    return Instant(max(0, round(dt.datetime.fromisoformat(timestamp).timestamp() * SECOND)))
