"""In which format a cluster writes its log, while its managers run different releases.

The managers write the highest format that all of them read, and never again a lower one than the
log holds. So at any moment all of them hold the same bytes, in whatever order they are upgraded.
"""

from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any, Final

import msgspec

from swarmlet.model.job_runs import JobRun
from swarmlet.model.objects import (
    Author,
    JobStatus,
    Node,
    NodeDescription,
    Revision,
    ScalingStatus,
    Service,
    Task,
    TaskStatus,
    UpdateStatus,
)
from swarmlet.model.problems import api_name
from swarmlet.model.specs import ResourceRequirements, Role
from swarmlet.model.volumes import BackupSpec, VolumeCopy, VolumeGroup, VolumeOperation

#: Format of the first release: that of an empty log, and what a manager reads that says nothing.
FIRST: Final = 5

#: Fields of stored objects that are not in the first release: the format that each came with.
SINCE: Final[dict[type[msgspec.Struct], dict[str, int]]] = {
    Author: {"process": 7},
    JobStatus: {"is_stopped": 7},
    Revision: {"replicas": 6},
    Service: {"scaling": 6},
    UpdateStatus: {
        "release": 6,
        "aborted": 6,
        "starts_first": 7,
        "fallback": 7,
        "untested_steps": 7,
    },
    ScalingStatus: {"busy": 7, "data_nodes": 7},
    NodeDescription: {
        "network_version": 7,
        "unreached": 7,
        "unreached_tunnels": 7,
        "behind_nat": 7,
    },
    JobRun: {"timed_out": 7},
    ResourceRequirements: {"swap_bytes": 6, "memory_swappiness": 6},
    Task: {"eviction": 6, "nominated_node": 6, "usage": 6},
    TaskStatus: {"failed_check": 7},
    BackupSpec: {"retention": 7, "sources": 7, "is_new": 7},
    VolumeCopy: {"image_error": 7},
    VolumeOperation: {"is_background": 7, "warnings": 7},
    VolumeGroup: dict.fromkeys(
        (
            *("background", "stamp", "outdated", "empty", "idle_since", "lost_at"),
            *("lost_in_service", "backups", "verified_id", "verified_at", "refuted_id"),
        ),
        7,
    ),
}

#: msgspec evaluates the annotations at each call, which costs more than all else here.
_fields: Final = cache(msgspec.structs.fields)


def common_format(nodes: Iterable[Node], reads: Mapping[str, int]) -> int:
    """The highest format that all managers read, by what those that are connected say.

    One that is away may come back with any release that could read the log when it left.
    """
    managers = [node.id for node in nodes if Role.MANAGER in (node.spec.role, node.role)]
    return min((reads.get(ident, FIRST) for ident in managers), default=FIRST)


def downgrade(value: Any, level: int) -> Any:  # noqa: ANN401 - whatever commands hold
    """A value without the fields that a format does not know.

    Older managers skip them when they read a command; newer ones must not store them either.
    """
    if isinstance(value, tuple):
        return tuple(downgrade(element, level) for element in value)
    if not isinstance(value, msgspec.Struct):
        return value
    since = SINCE.get(type(value), {})
    fields = {
        field.name: _default(field)
        if since.get(field.name, FIRST) > level
        else downgrade(getattr(value, field.name), level)
        for field in _fields(type(value))
    }
    return type(value)(**fields)


def dropped_fields(value: Any, level: int) -> list[str]:  # noqa: ANN401 - whatever commands hold
    """The fields, as the API spells them, that :func:`downgrade` would take out of a value."""
    if isinstance(value, tuple):
        return [name for element in value for name in dropped_fields(element, level)]
    if not isinstance(value, msgspec.Struct):
        return []
    lost_fields: list[str] = []
    for field in _fields(type(value)):
        field_value = getattr(value, field.name)
        if SINCE.get(type(value), {}).get(field.name, FIRST) <= level:
            lost_fields += dropped_fields(field_value, level)
        elif field_value != _default(field):
            lost_fields.append(api_name(value, field.name))
    return lost_fields


def _default(field: msgspec.structs.FieldInfo) -> object:
    factory = field.default_factory
    return field.default if factory is msgspec.NODEFAULT else factory()
