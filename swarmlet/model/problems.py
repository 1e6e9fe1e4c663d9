"""A present problem of the cluster, as lists and notifications show it."""

import enum
from typing import Final

import msgspec

from swarmlet.runtime.clock import Instant


class ProblemKind(enum.StrEnum):
    """The kinds of problems, in the order in which lists show them."""

    NODE_DOWN = "node-down"
    MANAGER_UNREACHABLE = "manager-unreachable"
    DISK_FULL = "disk-full"
    PROXY_FAILED = "proxy-failed"
    SERVICE_UNHEALTHY = "service-unhealthy"
    ROUTE_UNSERVED = "route-unserved"
    UPDATE_PAUSED = "update-paused"
    SERVICE_ROLLBACK = "service-rollback"
    STACK_ROLLBACK = "stack-rollback"
    JOB_FAILED = "job-failed"
    VOLUME_UNPROTECTED = "volume-unprotected"
    CERTIFICATE_FAILED = "certificate-failed"

    @property
    def is_event(self) -> bool:
        """Whether such a problem happens at one moment, and so has no end."""
        return self in {ProblemKind.SERVICE_ROLLBACK, ProblemKind.STACK_ROLLBACK}

    def id_for(self, key: str) -> str:
        """The ID of the problem of this kind for an object's name, or for a node's ID."""
        return f"{self}/{key}"


class Severity(enum.IntEnum):
    """What a problem does to the users of an application."""

    #: Nothing yet, or it is over: a risk, or an event.
    WARNING = 0
    #: Less works than was asked for.
    DEGRADED = 1
    #: Clients are not served, or work does not get done.
    OUTAGE = 2


_TITLES: Final = {
    ProblemKind.NODE_DOWN: "node {} is down",
    ProblemKind.MANAGER_UNREACHABLE: "manager {} is unreachable",
    ProblemKind.DISK_FULL: "node {} is short of disk space",
    ProblemKind.PROXY_FAILED: "node {} serves no routes",
    ProblemKind.SERVICE_UNHEALTHY: "service {} does not run as asked",
    ProblemKind.ROUTE_UNSERVED: "a route of service {} is not served",
    ProblemKind.UPDATE_PAUSED: "the update of service {} is paused",
    ProblemKind.SERVICE_ROLLBACK: "service {} was rolled back",
    ProblemKind.STACK_ROLLBACK: "stack {} was rolled back",
    ProblemKind.JOB_FAILED: "job {} does not succeed",
    ProblemKind.VOLUME_UNPROTECTED: "volume {} is not protected",
    ProblemKind.CERTIFICATE_FAILED: "the certificate of {} is not issued or renewed",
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

    @property
    def title(self) -> str:
        """The problem without its reason, such as ``node w1 is down``."""
        return self.headline or _TITLES[self.kind].format(self.object)


class DiskSpace(msgspec.Struct, frozen=True, kw_only=True):
    """The bytes and inodes of a file system. ``inodes`` is 0 if their number is not fixed."""

    path: str
    size: int
    free: int
    inodes: int = 0
    free_inodes: int = 0
    read_only: bool = False
