"""The outcome of a service's present version: the one answer to "has it succeeded?".

:mod:`swarmlet.control.outcomes` decides it, and the cluster stores it.
"""

import enum
from typing import Final

import msgspec

from swarmlet.runtime.clock import Instant


class OutcomeState(enum.StrEnum):
    #: It does not serve as asked, but still may.
    PENDING = "pending"
    #: It serves, but so briefly that a failure would still count against the version.
    SERVING = "serving"
    #: It serves, and has run for its first minute or monitor time. Or it is a job that is done.
    PROVEN = "proven"
    #: To wait for it is of no use.
    FAILED = "failed"


class OutcomeCause(enum.StrEnum):
    """Why an outcome is pending, or has failed."""

    #: It is stopped, so its version is untried until somebody starts it.
    STOPPED = "stopped"
    #: A step of its release runs, or waits for a promotion: that may take any time.
    IN_RELEASE = "in-release"
    #: Its tasks start or are replaced, and none reports an obstacle.
    STARTING = "starting"
    #: A task reports why it does not serve, such as a check that fails.
    HINDERED = "hindered"
    NO_PLACE = "no-place"
    #: Its tasks end and are started again, but that may yet stop.
    CRASHING = "crashing"

    UPDATE_PAUSED = "update-paused"
    #: Its update went on after failures, and has left only the old tasks.
    NOT_UPDATED = "not-updated"
    #: A task has failed, and its restart policy starts no other.
    NOT_RESTARTED = "not-restarted"
    #: The nodes refuse its tasks again and again, as for an image or a command that is missing.
    NEVER_STARTS = "never-starts"
    CRASH_LOOP = "crash-loop"
    #: It ends with status 0 each time, and only the default restart policy starts it again.
    ENDLESS = "endless"


#: The failures that the cluster does not take as final: it goes on starting tasks.
REPEATED_FAILURES: Final = frozenset(
    {OutcomeCause.NEVER_STARTS, OutcomeCause.CRASH_LOOP, OutcomeCause.ENDLESS}
)


class CrashKind(enum.StrEnum):
    #: The process has failed, or was ended for failing its health check.
    FAILED = "failed"
    #: The process has ended with status 0, although it was meant to go on.
    COMPLETED = "completed"
    #: The engine has refused to start the container.
    NOT_STARTED = "not-started"
    #: The node could not prepare the task, as for lack of its image.
    REJECTED = "rejected"


class _Record(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    pass


class Crash(_Record, frozen=True, kw_only=True):
    """What is remembered of a task that has crashed. The task itself is soon deleted."""

    task_id: str
    #: The index of the log entry that ended the task, which no wrong clock changes.
    index: int
    kind: CrashKind
    started_at: Instant
    ended_at: Instant
    #: For how long it has run; 0 if it never came up.
    length_of_run: int = 0
    message: str
    #: ``message`` without Docker's prefix.
    plain_message: str
    #: Another service of the stack, which this one may need, was away.
    is_excused: bool = False


class Incident(_Record, frozen=True, kw_only=True):
    """The crashes of one replica, from the first until it has stayed up.

    It outlasts the service's versions: a correction that does not help begins no new incident.
    """

    #: As in :attr:`.objects.Task.slot_key`.
    slot: int
    node_id: str = ""
    began_at: Instant
    count: int
    #: How many tasks of the present version in a row have crashed within a minute.
    streak: int
    #: The longest time for which a task has run before one of these crashes.
    longest_run: int = 0
    last: Crash


class VersionOutcome(_Record, frozen=True, kw_only=True):
    """How the version ``spec_version`` of a service fares. ``version`` is that of this record."""

    version: int = 0
    spec_version: int
    state: OutcomeState
    #: None if it serves.
    cause: OutcomeCause | None = None
    reason: str = ""
    #: ``reason`` without Docker's phrases and task IDs; "" if it has none.
    plain_reason: str = ""
    #: When the crash happened by which it has failed; 0 unless the failure is a repeated one.
    failed_at: Instant = Instant(0)
    #: The number of the stack's version that the failure counts against; 0 for none.
    blamed_version: int = 0
    #: The version has been proven. It stays so, whatever happens to its tasks later.
    was_proven: bool = False
    #: The version has failed before its proof. This, ``was_proven`` and ``run_to_outlast`` are
    #: kept through scaling, stops and restarts.
    has_failed: bool = False
    #: After a failure or a crash before its proof, even one with an excuse, it is in doubt until a
    #: task has run for this long. Then this is 0 again.
    run_to_outlast: int = 0
    #: Versions of the stack that began after this time cannot have caused its failure; 0 if it has
    #: had no trouble.
    troubled_since: Instant = Instant(0)
    #: Until then, crashes may follow from an outage of the version's nodes.
    grace_until: Instant = Instant(0)
    incidents: tuple[Incident, ...] = ()

    @property
    def serves(self) -> bool:
        return self.state in {OutcomeState.SERVING, OutcomeState.PROVEN}

    @property
    def has_early_crashes(self) -> bool:
        """Whether a replica has crashed in its first minute, and has not run for one since."""
        return any(incident.streak for incident in self.incidents)

    def incident_in(self, slot_key: tuple[str, int, str]) -> Incident | None:
        _, slot, node_id = slot_key
        return next((i for i in self.incidents if (i.slot, i.node_id) == (slot, node_id)), None)
