"""The closed tree of errors a user can meet.

Each type has a stable code, an HTTP status for the API, an exit status for the CLI and, where
possible, advice. Exceptions of libraries are converted to these once, where they arise.
"""

from typing import ClassVar, Final, NamedTuple, TypeVar

_E = TypeVar("_E", bound=Exception)

#: What to do about a manager that lost entries of its log. A copy of its files is no help: the
#: other managers rely on what it acknowledged and on how it voted, and an older log has neither.
JOIN_ANEW: Final = (
    "do not restore a copy of the state directory, but join again: swarmlet node add --replace "
    "NODE USER@HOST; if there is no other manager: swarmlet setup --restore PLACE USER@HOST..."
)
RESTORE_FILE: Final = f"restore only this file from a backup; or {JOIN_ANEW}"

UNLOCK: Final = (
    "run swarmlet unlock on your computer, or sudo swarmlet unlock on that manager, with your copy "
    "of the key, or the one that swarmlet unlock-key shows while another manager is not locked"
)

#: What to do about a manager that has stopped because its log and the cluster's do not fit.
AFTER_ROLLBACK: Final = (
    "if other managers have the later state, run swarmlet node demote NODE and swarmlet node "
    "promote NODE on one of them; if they have no quorum, or there are none, run sudo swarmlet "
    "init --force-new-cluster on the manager with the latest state (what it lacks is lost)"
)

#: What to do about a manager that other nodes cannot connect to.
LET_THROUGH: Final = (
    "open the node's port (2377/tcp by default) to all other nodes, in the machine's firewall "
    "and in all firewalls between the nodes; if the machine has another address now, start its "
    "swarmletd with --advertise-addr"
)

#: What to do about an engine whose firewall rules were removed.
ENGINE_RULES_BACK: Final = (
    "sudo systemctl restart docker restores the rules (its containers restart too, unless "
    "live-restore is on)"
)


class About(NamedTuple):
    """The objects that an error is about: those that are missing, or that are in the way.

    ``words`` is the part of the message that names them, if not every client may see them.
    """

    kind: str
    names: tuple[str, ...] = ()
    words: str = ""


#: What a "not found" is about if the daemon has no route for the request.
UNKNOWN_ROUTE: Final = About("api-route")


class SwarmletError(Exception):
    """The base of all errors that are shown to users: a message, and advice on what to do.

    ``advice`` is one sentence, or "" if there is none; ``why`` is the cause, or "". ``outcome``
    describes the state that a command left behind when it failed half-way. Code that must know
    which objects the message names reads ``about``.
    """

    why: str = ""
    outcome: str = ""
    about: About | None = None
    code: ClassVar[str] = "internal"
    http_status: ClassVar[int] = 500
    exit_status: ClassVar[int] = 1

    def __init__(
        self, message: str, *, why: str = "", advice: str = "", about: About | None = None
    ) -> None:
        super().__init__(message)
        self.message = message
        self.why = why or self.why
        self.advice = advice
        self.about = about


class InvalidInput(SwarmletError):
    """The request itself is wrong; nothing was changed."""

    code, http_status, exit_status = "invalid", 400, 8


class NotFound(SwarmletError):
    code, http_status, exit_status = "not-found", 404, 3


class Concealed(NotFound):
    """A refusal that is answered as "not found", to hide that the object exists."""


class AlreadyExists(SwarmletError):
    code, http_status, exit_status = "exists", 409, 4


class Collision(SwarmletError):
    """A conflict that Docker's routes answer with the status 500. swarmlet's own answer 409."""


class OutOfSequence(Collision):
    """The object changed since the version that the update names (Docker's wording)."""

    code, http_status, exit_status = "conflict", 500, 4

    def __init__(self, subject: str = "") -> None:
        super().__init__(
            "rpc error: code = Unknown desc = update out of sequence",
            advice=f"read {subject or 'the object'} again and repeat the change on its new version",
        )
        #: The message on swarmlet's own routes.
        self.plain_message = f"another change of {subject or 'the object'} has come first"


class FailedPrecondition(SwarmletError):
    """The cluster's state forbids the request, such as removing the last manager."""

    code, http_status, exit_status = "precondition", 400, 1


class PartMissing(FailedPrecondition):
    """A request names a part that the manager does not hold. To repeat it alone cannot help."""

    code = "part-missing"


class DataOutOfReach(FailedPrecondition):
    """A request of Docker's client is refused, because the data that it names is elsewhere."""

    code = "data-out-of-reach"


class NotAllowed(SwarmletError):
    """The caller's role or credential does not permit this."""

    code, http_status, exit_status = "not-allowed", 403, 7


class IdentityInUse(NotAllowed):
    """Two machines have the identity of one node: one is a copy of the other's disk."""

    code = "identity-in-use"

    def __init__(self, node_id: str) -> None:
        super().__init__(
            f"another machine is node {node_id} of this cluster, and this machine has a copy of "
            "its state directory (a clone, or a restored disk)",
            advice="if this machine should be a node of its own, run sudo swarmlet leave --force "
            "on it and join again; if the other machine is gone for good, restart swarmletd (a "
            "service: sudo systemctl restart swarmletd)",
        )


class NotSupported(SwarmletError):
    """A feature of Docker that swarmlet does not support."""

    code, http_status, exit_status = "not-supported", 501, 16


class Unavailable(SwarmletError):
    """The cluster or a part of it cannot answer now; trying again may help."""

    code, http_status, exit_status = "unavailable", 503, 6


class NotASwarmManager(Unavailable):
    """A request for a manager reached another node. Clients match Docker's wording of this."""

    code, exit_status = "not-a-manager", 6


class SwarmLocked(NotASwarmManager):
    """Autolock has encrypted this manager's keys; it cannot work until an operator unlocks it."""

    code = "locked"

    def __init__(self, message: str) -> None:
        super().__init__(message, advice=f"{UNLOCK}; containers continue in the meantime")


class NotLocked(SwarmletError):
    """An unlock was requested, but the node is not locked (Docker's wording and status)."""

    code, http_status = "not-locked", 409

    def __init__(self) -> None:
        super().__init__("swarm is not locked")


class AlreadyInSwarm(Unavailable):
    """This node belongs to a cluster; it must leave that before it enters another."""

    code, exit_status = "already-in-swarm", 4


class NoQuorum(Unavailable):
    """Too few managers answer to commit anything.

    ``proposed``: a leader may have received the change, and a later leader may commit it.
    """

    code, exit_status = "no-quorum", 5

    def __init__(self, *, reachable: int, needed: int, proposed: bool = False) -> None:
        if reachable < needed:
            message = f"the swarm has no leader: {reachable} of {needed} needed managers answer"
            advice = (
                "start the missing managers (swarmlet node ls shows them); running tasks "
                "continue, but nothing can be changed until then"
            )
        else:
            message = "the swarm has no leader at this moment: the managers are electing one"
            advice = "try again; an election takes about a second"
        if proposed:
            message += "; the change may have been made"
            advice += "; check whether the change was made before you repeat it"
        super().__init__(message, advice=advice)
        self.reachable = reachable
        self.needed = needed


class RestartNeeded(Unavailable):
    """A module cannot be imported, because the installation has changed since the daemon began."""

    #: Why an import of this process last failed. Only a restart ends that.
    last_reason = ""
    #: Whether the daemon would fail to start again, so that only an upgrade helps.
    cannot_start = False


class LeaderTimeout(Unavailable):
    """A leader is known, and does not answer in time."""

    code = "leader-silent"

    def __init__(self) -> None:
        super().__init__(
            "the leader does not answer",
            advice="try again: if the leader is lost, the managers elect another one in about a "
            "second",
        )


class OlderLeader(Unavailable):
    """A manager sent task assignments that are older than those this node has already applied."""

    code = "older-leader"

    def __init__(self) -> None:
        super().__init__(
            "the manager lacks changes that this node has already obeyed",
            advice="the tasks of this node continue; run sudo swarmlet doctor on the managers, "
            'and see "A manager from an old copy of its disk" in docs/recovery.md',
        )


class ReplicaBehind(Unavailable):
    """This manager has not yet applied all committed Raft entries."""

    code = "replica-behind"

    def __init__(self, *, applied: int, committed: int) -> None:
        super().__init__(
            f"this manager is behind the others: it has applied {applied} of {committed} entries",
            advice="use another manager (swarmlet node ls lists them); the log of this manager "
            "may say why it is behind",
        )


class EngineUnavailable(Unavailable):
    code = "engine-unavailable"


class EngineRulesGone(EngineUnavailable):
    """The local Docker Engine has lost its firewall rules, and can do little before it restarts."""

    code = "engine-rules-gone"


class EngineError(SwarmletError):
    """The local Docker Engine answered with an error of its own."""

    code = "engine-error"

    def __init__(self, message: str, *, status: int) -> None:
        super().__init__(message)
        self.status = status


class PreparationFailed(SwarmletError):
    """A node cannot provide what a task needs, such as its secrets, volumes or image."""

    code = "preparation-failed"


class VolumeInUse(SwarmletError):
    """A task cannot start yet, because another container writes to its volume."""

    code = "volume-in-use"


class PortTaken(Collision):
    """A requested host port is already published by a service (HTTP status as in Docker)."""

    code, exit_status = "port-taken", 4


class ForwardingFailed(Unavailable):
    """The kernel or a network tool refused a change to this node's forwarding."""

    code = "forwarding-failed"

    def __init__(self, operation: str, reason: str) -> None:
        super().__init__(
            f"{operation}: {reason.strip()[:500]}",
            advice="swarmlet tries again by itself; swarmlet network doctor shows what is missing",
        )


class TunnelFailed(ForwardingFailed):
    """A tunnel of encrypted networks cannot be made; other networks do not need it."""

    code = "tunnel-failed"


class Damaged(SwarmletError):
    """Stored state fails its checks; going on would risk the cluster, so the daemon stops."""

    code = "damaged"


class RolledBack(Damaged):
    """This manager's Raft log conflicts with the cluster's, as after restoring an old disk."""

    def __init__(self, message: str) -> None:
        super().__init__(message, advice=AFTER_ROLLBACK)


class DiskFailed(SwarmletError):
    """A write or a sync failed (disk full, I/O error): nothing may be acknowledged any more."""

    code = "disk-failed"


#: The errors of the state machine, by code. All managers return the same ones, unlike errors such
#: as no quorum or lag, for which another manager is worth trying.
REFUSALS: Final[dict[str, type[SwarmletError]]] = {
    error.code: error
    for error in (AlreadyExists, FailedPrecondition, InvalidInput, NotAllowed, NotFound)
}


def first_error(group: BaseExceptionGroup[BaseException]) -> SwarmletError | None:
    return first_of(group, SwarmletError)


def first_of(group: BaseExceptionGroup[BaseException], kind: type[_E]) -> _E | None:
    for exc in group.exceptions:
        match = first_of(exc, kind) if isinstance(exc, BaseExceptionGroup) else exc
        if isinstance(match, kind):
            return match
    return None


class OutcomeUnknown(Unavailable):
    """The proposal may or may not be applied later: repeat it with the same identity."""

    code = "outcome-unknown"
