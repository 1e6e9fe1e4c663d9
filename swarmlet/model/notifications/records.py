"""What the cluster stores for notifications: receivers, silences, reported problems, the outbox."""

import enum
from typing import Final, Literal

import msgspec

from swarmlet.model.problems import ClusterProblem
from swarmlet.runtime.clock import SECOND, Instant

MAX_RECEIVERS: Final = 20
MAX_SILENCES: Final = 100
MAX_SILENCE: Final = 30 * 86_400 * SECOND
#: A receiver that has failed for this long is a problem.
MAX_FAILING: Final = 300 * SECOND
#: The limit of problems in one message; further problems go into the next message.
MAX_ENTRIES: Final = 200
#: The limits of the outbox. Beyond either, its oldest messages are dropped.
OUTBOX_MESSAGES: Final = 200
OUTBOX_ENTRIES: Final = 2_000


class ReceiverForm(enum.StrEnum):
    JSON = "json"
    SLACK = "slack"
    NTFY = "ntfy"
    #: No messages, but a request each minute while the cluster is well.
    HEARTBEAT = "heartbeat"


class NotificationReceiver(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A URL that gets notifications. The URL is a secret."""

    name: str
    url: str
    form: ReceiverForm
    #: The name of the cluster in messages.
    cluster_name: str = ""
    #: The index of the log entry that added the receiver.
    version: int = 0
    #: The number of the last message that the receiver has accepted.
    delivered: int = 0
    #: Why the last request failed, and since when requests fail; "" and 0 after a success.
    error: str = ""
    failing_since: Instant = Instant(0)
    #: Messages that left the full outbox since the last delivery.
    dropped: int = 0

    @property
    def takes_messages(self) -> bool:
        return self.form is not ReceiverForm.HEARTBEAT

    def keeps_failing(self, now: Instant) -> bool:
        return bool(self.error) and abs(now - self.failing_since) >= MAX_FAILING

    def __repr__(self) -> str:
        return f"NotificationReceiver({self.name}, {self.form})"


class SilenceScope(enum.StrEnum):
    CLUSTER = "cluster"
    NODE = "node"
    STACK = "stack"
    SERVICE = "service"


class Silence(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """Defers messages about new problems. ``target`` is a node's ID, or else a name."""

    scope: SilenceScope
    target: str = ""
    until: Instant

    @property
    def key(self) -> str:
        return f"{self.scope}/{self.target}"

    def covers(self, problem: ClusterProblem) -> bool:
        match self.scope:
            case SilenceScope.CLUSTER:
                return True
            case SilenceScope.NODE:
                return self.target in problem.node_ids
            case SilenceScope.STACK:
                return self.target == problem.stack
            case SilenceScope.SERVICE:
                return self.target == problem.service


class ReportedProblem(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A problem that was put into a message. The record outlasts the end, to detect flapping."""

    problem: ClusterProblem
    #: The index of the last write.
    version: int = 0
    #: 0 while the problem is open. An event is never open.
    ended_at: Instant = Instant(0)
    #: Since when an open problem that has returned is gone again, so a new leader waits less.
    gone_at: Instant = Instant(0)
    #: How often in a row the problem has returned soon after its end.
    returns: int = 0
    #: The titles of the first problems that follow from this problem, and the number of all.
    effects: tuple[str, ...] = ()
    effect_count: int = 0
    #: The problem has ended because its object was removed.
    is_removed: bool = False

    @property
    def status(self) -> Literal["problem", "resolved", "event"]:
        """What a message with this record reports."""
        if self.problem.kind.is_event:
            return "event"
        return "resolved" if self.ended_at else "problem"


class Notification(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """One message about problems that began or ended; a test message has no entries."""

    #: The index of the log entry that queued the message.
    number: int = 0
    at: Instant
    entries: tuple[ReportedProblem, ...] = ()
    #: The name of the only receiver; "" for all receivers.
    only_for: str = ""

    def is_due_for(self, receiver: NotificationReceiver) -> bool:
        return (
            receiver.takes_messages
            and receiver.delivered < self.number
            and self.only_for in {"", receiver.name}
        )


class DeliveryResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one request to a receiver. ``retry_after`` is in seconds."""

    ok: bool
    #: The status and the start of the body, or why there is none; without secrets.
    answer: str
    retry_after: int = 0
    #: The HTTP status; 0 if there was no answer.
    status: int = 0
