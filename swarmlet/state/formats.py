"""The formats of the log, and which one a cluster writes while its managers' versions differ.

The managers write the highest format that all of them read, and never a lower one than the log
holds. So all of them always hold the same bytes, in whatever order they are upgraded.
"""

from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any, Final

import msgspec

from swarmlet.errors import FailedPrecondition
from swarmlet.model.cluster_backups.settings import BackupProgress, ClusterBackups
from swarmlet.model.field_errors import api_name
from swarmlet.model.https.certificates import IssuedCertificate
from swarmlet.model.https.routes import RouteRecord
from swarmlet.model.objects import (
    ApiClient,
    AttachedContainer,
    Author,
    Cluster,
    JobStatus,
    Node,
    NodeDescription,
    NodeStatus,
    OneOff,
    Release,
    Revision,
    ScalingStatus,
    Service,
    StoredImage,
    Task,
    TaskStatus,
    UpdateStatus,
)
from swarmlet.model.problems import ClusterProblem
from swarmlet.model.recovery import VolumeGap
from swarmlet.model.schedules.runs import JobRun
from swarmlet.model.since import FORMATS, NEWEST_FORMAT
from swarmlet.model.specs import ResourceRequirements, Role
from swarmlet.model.stack_plans import Plan
from swarmlet.model.stacks import Deployment, ServiceChange
from swarmlet.model.volumes import records as volumes

#: The format of swarmlet 0.1, of an empty log, and of a manager that reports no format.
FIRST: Final = FORMATS["0.1"]
#: The format of swarmlet 0.2. It adds autoscaling, canary releases, scheduled jobs, evictions,
#: images, volume groups and further ingress networks. Any update of a job runs it again; names that
#: differ only in letter case conflict; a removed service leaves its labels while it has tasks, and
#: leaves a large number of tasks to the reaper.
V0_2: Final = FORMATS["0.2"]
#: The format of swarmlet 0.3. It adds epochs, the deployments of stacks, tunnel capabilities of
#: nodes, IPv6 publish addresses and client limits. Volume groups have stamps and a background
#: operation, and only one group at a time uses a backup repository.
V0_3: Final = FORMATS["0.3"]
#: The format of swarmlet 0.4. A standby copy names a plain container that would block its takeover.
#: Every address that counts as free is allocated, also if the clocks of managers differ.
#: A service that keeps some of its routes gets no spec that rules routes out.
#: Routes have options. A volume group names the node that has the data of its lost primary.
#: Tasks say whether they serve, and a planned stop is refused if too few members would be left.
#: The cluster remembers which stacks have used a name. A deployer's service is confined without
#: additions to its spec, and gets a network of its stack in place of the ingress network.
#: A client can have several certificates, and a deployer can be limited to deployments.
V0_4: Final = FORMATS["0.4"]
#: The format of swarmlet 0.5. The status of a node says whether its host shuts down.
#: Reported problems may have the kinds network-broken and daemon-fault.
#: A failed deployment names the service that caused it, and a service's history keeps the cause of
#: a rollback.
#: The statuses of tasks, nodes and updates have their cause as a value.
#: A failed run of a scheduled job says whether its message only repeats the exit code.
#: The status of a down node says whether it is still awaited.
#: The cluster remembers the nodes on which volumes without a group were written.
#: A cluster has a default volume policy, which keeps services without settings with their volumes.
#: A completed update is on trial, and a deployment that has succeeded can fail after a later one.
#: The cluster remembers the ports at which only one replica of a service listens.
#: A stored image names the stacks that built it or may use it, and a copy its architectures.
#: A service can be stopped, and its history says which changes were made by hand.
#: An attached container may be a one-off of a service.
#: Routes can redirect paths and have an error page. Their headers and pages may be in any script.
#: A published port may have addresses of its own.
#: The stacks of clients and grants may be patterns.
#: A name's certificate may be a copy of a wildcard's.
#: A restored cluster may be a rehearsal.
#: A cluster can back up its state, and gives volumes a place for their backups.
#: A restore may delete the data that it replaces.
#: A volume group knows which of its volumes are new, where its data is found when its primary is
#: lost, and which request it has refused.
#: A cluster remembers its recovery on new machines.
V0_5: Final = FORMATS["0.5"]
#: The format of swarmlet 0.6. A volume group knows how long its last backup has paused its tasks.
#: Several volume groups may read one backup repository at the same time.
#: Repositories are checked, and the cluster remembers their backups and their damage.
#: A volume group may owe a backup, and knows which one has failed its verification.
#: The cluster's backups know whether somebody has set ``keep``.
#: The versions of a stack have their origins, and an author may name a person.
#: A version knows since when the services that it changes had been stopped.
#: The host names of removed nodes are remembered, for their locks in repositories.
#: Stacks have plans, which may stop a service for a job. What a plan needs cannot be removed, and a
#: deployment that has ended cannot write the services of a later one.
#: A volume group may have a database, whose copies receive its log and whose restores replay it.
#: A node says whether it runs the hooks of containers.
#: A volume that a recovery has left out names the node whose data its advice offers.
#: A new node gets no address that a host relies on.
#: A task knows when it was resumed, and an update whether a task has proven its version.
V0_6: Final = FORMATS["0.6"]
#: The format of swarmlet 0.7. The description of a node names the newest format that it reads.
#: A volume group knows the processor architecture of its data.
#: A task has its slot's host name, and says whether it was killed at its stop. A start of a
#: service spares the failed task that has its container.
#: A database's record has its system ID, a warning about its settings, and why its commits hang.
#: The record of a backup says whether it was made without a pause.
#: The present version of a service has an outcome, with the incidents of its replicas.
#: A database knows its setup, the results of its trial replays, and whether it has unlogged tables.
#: Two services of a stack may have one port, if only one of them runs.
#: The mounts of a stack's removed services are kept.
#: A stack has a standing: its wanted and its proven versions, and what its plans have left
#: undone. A start, stop or removal that is half done keeps its plan.
#: A plan has a hash of its request. One that waits may have parts, and may change nothing.
#: A one-off may run without a client, and may take its service's connections.
#: A node says how much memory it keeps for itself, and a new service cannot reserve that.
#: A node says how much memory its tasks use, and how much they can use.
#: A deployment may be rehearsed on a copy of its stack, whose names nobody claims.
#: A deployment may leave a point to return to, and a rollback may bring volumes back to it.
V0_7: Final = FORMATS["0.7"]
#: The newest format that this version reads.
NEWEST: Final = NEWEST_FORMAT

#: The format that added each field of a stored object, if that is not the first format.
SINCE: Final[dict[type[msgspec.Struct], dict[str, int]]] = {
    ApiClient: {"role": V0_3, "stacks": V0_3, "deploy_only": V0_4, "earlier": V0_4},
    AttachedContainer: {"one_off": V0_5},
    Author: {"process": V0_3, "person": V0_6},
    BackupProgress: {"kept": V0_6, "is_password_unseen": V0_6},
    ClusterBackups: {"is_keep_set": V0_6},
    Cluster: {"volume_policy": V0_5, "is_rehearsal": V0_5},
    ClusterProblem: dict.fromkeys(("severity", "headline", "advice"), V0_4),
    Deployment: {"failed_service": V0_5, "plain_message": V0_5}
    | dict.fromkeys(("origin", "service_origins"), V0_6)
    | {"data": V0_7},
    IssuedCertificate: {"is_copy": V0_5},
    JobStatus: {"is_stopped": V0_3},
    Revision: {"replicas": V0_2}
    | dict.fromkeys(("cause", "failed_task", "plain_reason", "by_hand"), V0_5),
    RouteRecord: dict.fromkeys(("options", "passwords", "guarded_port"), V0_4)
    | {"newer_options": V0_5},
    Service: {"scaling": V0_2, "spares_machines": V0_7},
    ServiceChange: {"stopped_at": V0_6}
    | dict.fromkeys(("run_to_outlast", "stable", "stable_auth"), V0_7),
    StoredImage: dict.fromkeys(("architectures", "open_to", "built_for"), V0_5),
    UpdateStatus: {
        "release": V0_2,
        "aborted": V0_2,
        "starts_first": V0_3,
        "fallback": V0_3,
        "untested_steps": V0_3,
        "budget": V0_4,
        "with_main": V0_4,
        "cause": V0_5,
        "failed_task": V0_5,
        "reason": V0_5,
        "wait": V0_5,
        "is_unproven": V0_6,
        "grace_until": V0_6,
    },
    Release: {"wait_cause": V0_5},
    ScalingStatus: {"busy": V0_3, "data_nodes": V0_3},
    NodeDescription: {
        "network_version": V0_3,
        "unreached": V0_3,
        "unreached_tunnels": V0_3,
        "behind_nat": V0_3,
        "checks_readiness": V0_4,
        "runs_hooks": V0_6,
        "newest_format": V0_7,
        "short_of": V0_7,
        "kept_memory": V0_7,
        "memory_use": V0_7,
    },
    NodeStatus: {"shutdown": V0_5, "cause": V0_5, "awaited": V0_5},
    Plan: dict.fromkeys(("request_digest", "parts", "changes_nothing"), V0_7),
    OneOff: {"detached_as": V0_7, "takes_clients": V0_7, "is_expendable": V0_7},
    JobRun: {"timed_out": V0_3, "only_exit_code": V0_5},
    ResourceRequirements: {"swap_bytes": V0_2, "memory_swappiness": V0_2},
    Task: {
        "eviction": V0_2,
        "nominated_node": V0_2,
        "usage": V0_2,
        "main_task": V0_3,
        "group": V0_3,
        "unready_since": V0_4,
        "overridden_at": V0_4,
        "resumed_at": V0_6,
        "hostname": V0_7,
    },
    TaskStatus: {
        "failed_check": V0_3,
        "unready": V0_4,
        "listens": V0_4,
        "cause": V0_5,
        "lacks_room": V0_5,
        "spared_service": V0_5,
        "findings": V0_5,
        "stopped_by_hand": V0_5,
        "stands_by": V0_5,
        "no_anonymous_volumes": V0_6,
        "was_resumed": V0_6,
        "killed_after": V0_7,
        "ended_for": V0_7,
    },
    VolumeGap: {"offered_node": V0_6},
    volumes.BackupSpec: {"retention": V0_3, "sources": V0_3, "is_new": V0_3, "discards": V0_5}
    | {"until": V0_6, "point": V0_7},
    volumes.BackupRecord: {"data_at": V0_5, "names": V0_6, "kept": V0_6, "rank": V0_6}
    | {"unpaused": V0_7},
    volumes.VolumeSource: {"unpaused": V0_7},
    volumes.OperationResult: {"output": V0_4, "data_at": V0_5}
    | dict.fromkeys(("was_saved", "attempt"), V0_6),
    volumes.VolumeCopy: {"image_error": V0_3, "writer": V0_4}
    | dict.fromkeys(("term", "is_complete", "may_take_over"), V0_6)
    | {"trial": V0_7},
    volumes.DatabaseRecord: dict.fromkeys(
        ("warning", "hang", "system", "setup", "setup_since", "trial"), V0_7
    )
    | dict.fromkeys(("saved_until", "has_unlogged", "outdated_backup"), V0_7),
    volumes.StaleData: {"is_superseded": V0_6},
    volumes.VolumeOperation: {"is_background": V0_3, "warnings": V0_3, "has_all_commits": V0_6},
    volumes.VolumeGroup: dict.fromkeys(
        (
            *("background", "stamp", "outdated", "empty", "idle_since", "lost_at"),
            *("lost_in_service", "backups", "verified_id", "verified_at", "refuted_id"),
        ),
        V0_3,
    )
    | dict.fromkeys(("found_on", "awaited_since", "loss"), V0_4)
    | dict.fromkeys(
        ("by_default", "apart", "refusal", "found", "new_since", "earlier_backup"), V0_5
    )
    | dict.fromkeys(("backup_pause", "owed_since", "failed_id", "replaced_backups"), V0_6)
    | {"database": V0_6, "architecture": V0_7},
}

#: msgspec evaluates the annotations at each call, which costs more than all else here.
_fields: Final = cache(msgspec.structs.fields)


def common_format(nodes: Iterable[Node], reads: Mapping[str, int]) -> int:
    """The highest format that all managers read; ``reads`` has the formats of connected nodes.

    A disconnected manager counts as the first format: it may return with an older version.
    """
    managers = [node.id for node in nodes if Role.MANAGER in (node.spec.role, node.role)]
    return min((reads.get(ident, FIRST) for ident in managers), default=FIRST)


def older_manager(effect: str, *, subject: str = "") -> FailedPrecondition:
    """The error for a request that needs a newer format than the managers write."""
    reason = f"a manager with an older release of swarmlet {effect}"
    return FailedPrecondition(
        f"{subject}: {reason}" if subject else reason,
        advice="upgrade swarmlet on all managers, then try again",
    )


def fields_in(kind: type[msgspec.Struct], level: int) -> list[msgspec.structs.FieldInfo]:
    """The fields that a stored type had in a format."""
    since = SINCE.get(kind, {})
    return [field for field in _fields(kind) if since.get(field.name, FIRST) <= level]


def has_newer_fields(value: msgspec.Struct, level: int) -> bool:
    """Whether a value sets a field of its own that a format lacks."""
    since = SINCE.get(type(value), {})
    newer = (field for field in _fields(type(value)) if since.get(field.name, FIRST) > level)
    return any(getattr(value, field.name) != _default(field) for field in newer)


def downgrade(value: Any, level: int) -> Any:  # noqa: ANN401 - whatever commands hold
    """A copy of a value in which fields newer than log format ``level`` have their defaults.

    Older managers skip these fields when they read a command, so newer ones must not store them.
    """
    if isinstance(value, tuple):
        return tuple(downgrade(element, level) for element in value)
    if isinstance(value, dict):
        return {key: downgrade(element, level) for key, element in value.items()}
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
    """The API names of the fields that :func:`downgrade` would reset in a value."""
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
