"""The common form of long-running operations, such as deployments and moves of volumes.

It is not stored. :mod:`swarmlet.control.work.listing` derives it from the record of each kind.
"""

import enum
import hashlib
from typing import Annotated, Final

from swarmlet.errors import FailedPrecondition
from swarmlet.model.access.roles import Permission
from swarmlet.model.api_parts import documented_as
from swarmlet.model.api_routes import ApiBody, ApiQuery, TypedRoute
from swarmlet.model.json_types import Json
from swarmlet.runtime.clock import Instant


class WorkState(enum.StrEnum):
    RUNNING = "running"
    #: Other work must end first.
    WAITING = "waiting"
    #: It has done a part, and does not go on until somebody acts.
    HALFWAY = "halfway"
    FAILED = "failed"
    SUCCEEDED = "succeeded"


class WorkSubject(enum.StrEnum):
    """The kind of object on which a long-running operation acts."""

    STACK = "stack"
    VOLUME = "volume"
    NODE = "node"
    CLUSTER = "cluster"


class Cancellation(ApiBody, frozen=True):
    """The POST request that cancels a long-running operation.

    Its route checks the caller's permission, and writes the audit log.
    """

    path: str
    #: What is left afterwards.
    effect: str
    body: Json = None


class Work(ApiBody, frozen=True, kw_only=True):
    """A long-running operation, such as a deployment or the move of a volume.

    Its times are in nanoseconds since 1970, and 0 if they are unknown.
    """

    id: str
    #: A noun, such as ``deployment``.
    kind: str
    subject: Annotated[str, documented_as(WorkSubject)]
    name: str
    #: The other volumes of its group.
    other_names: tuple[str, ...] = ()
    state: Annotated[str, documented_as(WorkState)] = WorkState.RUNNING
    #: What it does or waits for, or how it has ended.
    details: str = ""
    #: What a person can do if it has not succeeded, or in place of cancelling it.
    advice: str = ""
    author: str = ""
    began_at: Instant = Instant(0)
    ended_at: Instant = Instant(0)
    #: From this time on, it has lasted far longer than it should.
    overdue_at: Instant = Instant(0)
    #: How to cancel it, or why that is not possible.
    cancellation: Cancellation | None = None
    why_it_goes_on: str = ""
    #: Its record is deleted when it succeeds. Any other work is gone because it was cancelled.
    is_gone_when_done: bool = False
    #: Nothing was wrong with it, but somebody has cancelled or replaced it.
    was_overtaken: bool = False
    #: The name of the service that made it fail.
    failed_service: str = ""
    #: Why that service has failed, while the work goes on with the steps that do not need it.
    early_failure: str = ""
    #: The services that it waits for, and whose tasks keep crashing.
    crashing: tuple[str, ...] = ()

    @property
    def is_open(self) -> bool:
        return self.state in {WorkState.RUNNING, WorkState.WAITING}

    @property
    def title(self) -> str:
        """The operation's name for use in a sentence, such as ``the deployment of shop``."""
        if self.subject == WorkSubject.CLUSTER:
            return f"the {self.kind}"
        return f"the {self.kind} of {self.name}"

    def require_cancellation(self) -> Cancellation:
        """Return the request that cancels this operation.

        If there is none, raises FailedPrecondition with the reason and with what to do instead.
        """
        if not self.is_open:
            ending = "stopped halfway" if self.state == WorkState.HALFWAY else self.state
            message = f"{self.title} has {ending} already"
            raise FailedPrecondition(message, why=self.details, advice=self.advice)
        if self.cancellation is None:
            message = f"{self.title} cannot be cancelled: {self.why_it_goes_on}"
            raise FailedPrecondition(message, advice=self.advice)
        return self.cancellation


def work_id(*parts: object) -> str:
    """A short ID for a long-running operation, hashed from the values that identify it."""
    return hashlib.sha256("/".join(map(str, parts)).encode()).hexdigest()[:12]


class WorkQuery(ApiQuery, frozen=True):
    #: Only the work with this name or ID, however long ago it has ended.
    name: str = ""


class WorkList(ApiBody, frozen=True):
    #: What runs, then what waits, then what has stopped halfway, then the rest, the newest first.
    work: tuple[Work, ...]


LIST_WORK: Final = TypedRoute("GET", "/swarmlet/work", Permission.VIEW, WorkQuery, WorkList, "0.6")
