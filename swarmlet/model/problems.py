"""A present problem of the cluster, as lists and notifications show it."""

import enum
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from swarmlet.model.disks import DiskSpace
from swarmlet.model.node_faults import NodeFault
from swarmlet.model.pressure import Shortage, Supply
from swarmlet.model.publish_addresses import OVERRIDE
from swarmlet.model.since import SwarmletRelease
from swarmlet.runtime.clock import SECOND, Instant

#: How long an event is listed.
EVENT_SHOWN: Final = 3_600 * SECOND


class ProblemKind(enum.StrEnum):
    """The kinds of problems, in the order in which lists show those of one severity."""

    QUORUM_LOST = "quorum-lost"
    NODE_DOWN = "node-down"
    MANAGER_UNREACHABLE = "manager-unreachable"
    QUORUM_AT_RISK = "quorum-at-risk"
    DISK_FULL = "disk-full"
    NETWORK_BROKEN = "network-broken"
    DAEMON_FAULT = "daemon-fault"
    RESTART_NEEDED = "restart-needed"
    POLICY_UNENFORCED = "policy-unenforced"
    PROXY_FAILED = "proxy-failed"
    RECOVERY_UNFINISHED = "recovery-unfinished"
    SERVICE_UNHEALTHY = "service-unhealthy"
    COMMITS_HANG = "commits-hang"
    ROUTE_UNSERVED = "route-unserved"
    ROUTE_FAILING = "route-failing"
    SERVICE_UNREACHABLE = "service-unreachable"
    PORT_TAKEN = "port-taken"
    OUT_OF_MEMORY = "out-of-memory"
    OUT_OF_PROCESSES = "out-of-processes"
    LOG_UNLIMITED = "log-unlimited"
    UPDATE_PAUSED = "update-paused"
    WORK_UNFINISHED = "work-unfinished"
    WORK_WAITING = "work-waiting"
    SERVICE_ROLLBACK = "service-rollback"
    STACK_ROLLBACK = "stack-rollback"
    JOB_FAILED = "job-failed"
    WRITES_LOST = "writes-lost"
    DATA_LEFT_BEHIND = "data-left-behind"
    BACKUP_FAILING = "backup-failing"
    VOLUME_UNPROTECTED = "volume-unprotected"
    VOLUME_DIFFERS = "volume-differs"
    FILES_UNAPPLIED = "files-unapplied"
    IMAGE_LOST = "image-lost"
    NETWORK_FULL = "network-full"
    CERTIFICATE_FAILED = "certificate-failed"
    RECEIVER_FAILING = "receiver-failing"
    CLIENT_EXPIRING = "client-expiring"

    @property
    def is_event(self) -> bool:
        """Whether such a problem happens at one moment, and so has no end."""
        return self in {self.SERVICE_ROLLBACK, self.STACK_ROLLBACK, self.WRITES_LOST}

    @property
    def since(self) -> SwarmletRelease:
        """The first release with this kind. An earlier one cannot read a list that contains it."""
        return _KINDS[self].since

    def id_for(self, key: str) -> str:
        """The ID of the problem of this kind for an object's name, or for a node's ID."""
        return f"{self}/{key}"


#: The kind of a node's problem when it runs short of something.
SHORTAGE_KINDS: Final = {
    Supply.MEMORY: ProblemKind.OUT_OF_MEMORY,
    Supply.DISK: ProblemKind.DISK_FULL,
    Supply.INODES: ProblemKind.DISK_FULL,
    Supply.PROCESSES: ProblemKind.OUT_OF_PROCESSES,
}


class Severity(enum.IntEnum):
    """How badly a problem affects the users of an application."""

    #: Nothing yet, or it is over: a risk, or an event.
    WARNING = 0
    #: Less works than was asked for.
    DEGRADED = 1
    #: Clients are not served, or work does not get done.
    OUTAGE = 2


_WARNING, _DEGRADED, _OUTAGE = Severity
_WHY: Final = "swarmlet service why {}"
_DOCTOR: Final = "on {}: sudo swarmlet doctor"


class _Declared(NamedTuple):
    """The first release of a kind of problem, and its usual severity, title and advice.

    In the texts, ``{}`` stands for the affected object.
    """

    since: SwarmletRelease
    severity: Severity
    title: str
    advice: str


_KINDS: Final = {
    ProblemKind.QUORUM_LOST: _Declared(
        "0.4",
        _OUTAGE,
        "the cluster has lost its quorum",
        "only if lost for good, run on one manager: sudo swarmlet init --force-new-cluster",
    ),
    ProblemKind.NODE_DOWN: _Declared("0.3", _DEGRADED, "node {} is down", _DOCTOR),
    ProblemKind.MANAGER_UNREACHABLE: _Declared(
        "0.3", _DEGRADED, "manager {} is unreachable", _DOCTOR
    ),
    ProblemKind.QUORUM_AT_RISK: _Declared(
        "0.4",
        _WARNING,
        "one more lost manager costs the quorum",
        "if lost for good: swarmlet node add --replace NODE USER@HOST",
    ),
    ProblemKind.DISK_FULL: _Declared(
        "0.3", _WARNING, "node {} is short of disk space", "swarmlet system df {}"
    ),
    ProblemKind.NETWORK_BROKEN: _Declared(
        "0.5", _DEGRADED, "the network of node {} is broken", _DOCTOR
    ),
    ProblemKind.DAEMON_FAULT: _Declared(
        "0.5", _WARNING, "a part of the daemon of node {} does not work", _DOCTOR
    ),
    ProblemKind.RESTART_NEEDED: _Declared(
        "0.4",
        _WARNING,
        "the daemon of node {} needs a restart",
        "on {}: sudo systemctl restart swarmletd",
    ),
    ProblemKind.POLICY_UNENFORCED: _Declared(
        "0.4",
        _WARNING,
        "node {} does not enforce network policies in full",
        "swarmlet network doctor",
    ),
    ProblemKind.PROXY_FAILED: _Declared("0.3", _DEGRADED, "node {} serves no routes", _DOCTOR),
    ProblemKind.RECOVERY_UNFINISHED: _Declared(
        "0.5", _OUTAGE, "{} has not come back from its backup", "swarmlet volume ls"
    ),
    ProblemKind.SERVICE_UNHEALTHY: _Declared(
        "0.3", _DEGRADED, "service {} does not run as asked", _WHY
    ),
    ProblemKind.COMMITS_HANG: _Declared(
        "0.7",
        _OUTAGE,
        "the commits of the database in volume {} hang",
        "mend the setting or the file that is named, and the commits go on",
    ),
    ProblemKind.ROUTE_UNSERVED: _Declared(
        "0.3", _OUTAGE, "a route of service {} is not served", _WHY
    ),
    ProblemKind.ROUTE_FAILING: _Declared(
        "0.4", _DEGRADED, "{} answers with errors", "swarmlet logs {}"
    ),
    ProblemKind.SERVICE_UNREACHABLE: _Declared(
        "0.4", _DEGRADED, "some clients cannot reach {}", "swarmlet network doctor"
    ),
    ProblemKind.PORT_TAKEN: _Declared(
        "0.4",
        _WARNING,
        "{} takes a port from a program of its host",
        f"to keep it: swarmlet service update --label-add {OVERRIDE.name}=true {{}}",
    ),
    ProblemKind.OUT_OF_MEMORY: _Declared(
        "0.4",
        _DEGRADED,
        "processes of {} are killed for lack of memory",
        "swarmlet service update --limit-memory SIZE {}",
    ),
    ProblemKind.OUT_OF_PROCESSES: _Declared(
        "0.7", _DEGRADED, "node {} is short of processes", "swarmlet stats"
    ),
    ProblemKind.LOG_UNLIMITED: _Declared(
        "0.4",
        _WARNING,
        "the log of {} will fill its disk",
        "swarmlet service update --log-driver json-file --log-opt max-size=10m {}",
    ),
    ProblemKind.UPDATE_PAUSED: _Declared(
        "0.3", _WARNING, "the update of service {} is paused", _WHY
    ),
    ProblemKind.WORK_UNFINISHED: _Declared(
        "0.6", _DEGRADED, "work on {} is not finished", "swarmlet work ls"
    ),
    ProblemKind.WORK_WAITING: _Declared(
        "0.4", _WARNING, "planned work on {} waits for its budget", _WHY
    ),
    ProblemKind.SERVICE_ROLLBACK: _Declared("0.3", _WARNING, "service {} was rolled back", _WHY),
    ProblemKind.STACK_ROLLBACK: _Declared(
        "0.3", _WARNING, "stack {} was rolled back", "swarmlet stack history {}"
    ),
    ProblemKind.JOB_FAILED: _Declared("0.3", _OUTAGE, "job {} does not succeed", _WHY),
    ProblemKind.WRITES_LOST: _Declared(
        "0.4",
        _WARNING,
        "volume {} has lost its latest writes",
        "if the old node returns, its data is kept; to find it and use it: swarmlet volume ls",
    ),
    ProblemKind.DATA_LEFT_BEHIND: _Declared(
        "0.5", _DEGRADED, "data of volume {} was left behind", "swarmlet volume ls"
    ),
    ProblemKind.BACKUP_FAILING: _Declared(
        "0.5", _WARNING, "the cluster's {} is not protected", "swarmlet backup ls"
    ),
    ProblemKind.VOLUME_UNPROTECTED: _Declared(
        "0.3", _WARNING, "volume {} is not protected", "swarmlet volume inspect {}"
    ),
    ProblemKind.VOLUME_DIFFERS: _Declared(
        "0.4",
        _WARNING,
        "{} runs with another volume than it asks for",
        "rename the volume in the service, or delete it with its data: docker volume rm VOLUME",
    ),
    ProblemKind.FILES_UNAPPLIED: _Declared(
        "0.5", _WARNING, "{} runs without your version of a file", _WHY
    ),
    ProblemKind.IMAGE_LOST: _Declared(
        "0.4",
        _WARNING,
        "new tasks of {} may find no image",
        "push it again: swarmlet image push IMAGE",
    ),
    ProblemKind.NETWORK_FULL: _Declared(
        "0.4",
        _WARNING,
        "network {} is running out of addresses",
        "move services to a network with a larger --subnet",
    ),
    ProblemKind.CERTIFICATE_FAILED: _Declared(
        "0.3", _DEGRADED, "the certificate of {} is not issued or renewed", "swarmlet route ls"
    ),
    ProblemKind.RECEIVER_FAILING: _Declared(
        "0.4", _WARNING, "receiver {} gets no messages", "swarmlet notify ls"
    ),
    ProblemKind.CLIENT_EXPIRING: _Declared(
        "0.4",
        _WARNING,
        "the certificate of client {} expires soon",
        "swarmlet client renew {0}, or if it is not needed: swarmlet client rm {0}",
    ),
}


class ClusterProblem(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """One problem of one object. ``id`` stays the same while the reason changes."""

    id: str
    kind: ProblemKind
    #: The name of the node, service, stack, volume or host.
    object: str
    #: One line. It may contain users' text, such as the output of a health check.
    reason: str
    #: 0 if the state does not show when the problem began.
    since: Instant = Instant(0)
    #: The names of the stack and the service that the object belongs to, if any.
    stack: str = ""
    service: str = ""
    #: The node that has the problem, or the down and drained nodes that the object depends on.
    node_ids: tuple[str, ...] = ()
    #: The IDs of the listed problems from which this problem follows.
    caused_by: tuple[str, ...] = ()
    severity: Severity = Severity.DEGRADED
    #: What users notice, if the kind alone does not say it: ``shop is down: 0 of 2 tasks serve``.
    headline: str = ""
    #: The command that helps.
    advice: str = ""

    @classmethod
    def of(cls, kind: ProblemKind, name: str, reason: str, since: int = 0) -> "ClusterProblem":
        """A problem of the object with this name, with the usual severity and advice."""
        usual = _KINDS[kind]
        return cls(
            id=kind.id_for(name),
            kind=kind,
            object=name,
            reason=reason,
            since=Instant(since),
            severity=usual.severity,
            advice=usual.advice.format(name),
        )

    @property
    def title(self) -> str:
        """The problem without its reason, such as ``node w1 is down``."""
        return self.headline or _KINDS[self.kind].title.format(self.object)

    def without_task_names(self) -> "ClusterProblem":
        """The problem for a client of some stacks. A node's shortage names tasks of any stack."""
        supply = next((s for s, kind in SHORTAGE_KINDS.items() if kind is self.kind), None)
        is_only_low = self.kind is ProblemKind.DISK_FULL and self.severity is Severity.WARNING
        if supply is None or self.service or is_only_low:
            return self
        return replace(
            self,
            headline=f"node {self.object} is or was short of {supply}",
            reason="only a client that sees all stacks is told which tasks held how much",
            advice="ask an admin to run swarmlet status",
        )


def kind_of(fault: NodeFault) -> ProblemKind:
    return ProblemKind.NETWORK_BROKEN if fault.is_of_network else ProblemKind.DAEMON_FAULT


class UnlimitedLog(msgspec.Struct, frozen=True, kw_only=True):
    """A task's log without a limit that its disk holds, and the free bytes of that disk.

    It has grown by ``size`` bytes in ``age``: since its start, or since a recent measurement.
    """

    task_id: str
    size: int
    age: int
    free: int


class NodeFindings(msgspec.Struct, frozen=True, kw_only=True):
    """What only a node itself can see. ``restart_reason`` is why its daemon needs a restart.

    ``lost_blobs`` are the parts of stored images that it should hold, and could get from no node.
    ``memory_kills`` is how long ago tasks last lost a process for lack of memory.
    """

    restart_reason: str = ""
    policy_problem: str = ""
    logs: tuple[UnlimitedLog, ...] = ()
    lost_blobs: frozenset[str] = frozenset()
    memory_kills: dict[str, int] = {}
    faults: tuple[NodeFault, ...] = ()
    #: Whether the daemon would fail to start again; None from swarmlet 0.4.
    cannot_start: bool | None = None
    #: The space on its disks; None before 0.6, and if the node cannot tell where its data is.
    disks: tuple[DiskSpace, ...] | None = None
    shortages: tuple[Shortage, ...] = ()
