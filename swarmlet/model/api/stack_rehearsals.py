"""The routes that try a deployment on a copy of a stack and of its data."""

from typing import Annotated, Final

from swarmlet.model.access.roles import Permission
from swarmlet.model.api.plan_routes import FailureReport
from swarmlet.model.api.wanted_stacks import MAX_WANTED_BYTES, DeployRequest
from swarmlet.model.api_parts import documented_as
from swarmlet.model.api_routes import ApiBody, Audit, Nothing, TypedRoute
from swarmlet.model.stack_rehearsals import RehearsalPhase, RehearsedJob


class RehearseRequest(ApiBody, frozen=True, kw_only=True, omit_defaults=True):
    #: What would be sent to ``…/deploy``. The copy's services must serve, whatever its ``Goal``.
    deployment: DeployRequest
    #: The copy stays for an hour after the outcome.
    keeps: bool = False


class RehearsalReport(ApiBody, frozen=True, kw_only=True):
    id: str
    #: The name of the copy's stack. While it exists, the stack's clients may see it.
    copy: str
    author: str
    phase: Annotated[str, documented_as(RehearsalPhase)]
    #: Once it has one, it has passed unless there is a ``Failure``.
    has_outcome: bool
    keeps: bool = False
    #: The volumes that are copied, and how long that has taken, in nanoseconds.
    volumes: tuple[str, ...] = ()
    copying_took: int = 0
    #: What the copy lacks.
    left_out: tuple[str, ...] = ()
    #: The services that first run their present image, which then shuts down on the copied files.
    run_first: tuple[str, ...] = ()
    #: The services that the copy's plan has started, by their names in production.
    started: tuple[str, ...] = ()
    jobs: tuple[RehearsedJob, ...] = ()
    #: In words: the service for which it waits after the copy's plan has succeeded.
    waits_for: str = ""
    #: The services that have passed their ``verify-command``.
    verified: tuple[str, ...] = ()
    #: What those commands may have overlooked.
    warnings: tuple[str, ...] = ()
    #: Its ``Service`` is one of the copy.
    failure: FailureReport | None = None
    failed_task: str = ""
    #: The end of a failed ``verify-command``'s output; not for a client that may only deploy.
    output: str = ""
    #: Nanoseconds until the removal of a copy that has its outcome.
    stays_for: int = 0
    #: The nodes that are away, and for which the rest of the removal waits.
    absent_nodes: tuple[str, ...] = ()


class RehearsalList(ApiBody, frozen=True, kw_only=True):
    #: The oldest first. Those that were removed are listed for at least an hour.
    rehearsals: tuple[RehearsalReport, ...]


REHEARSE: Final = TypedRoute(
    "POST",
    "/swarmlet/stacks/{name}/rehearsals",
    Permission.DEPLOY,
    RehearseRequest,
    RehearsalReport,
    "0.7",
    audit=Audit("stack.rehearse", shows=("Keeps",)),
    max_bytes=MAX_WANTED_BYTES,
)
LIST_REHEARSALS: Final = TypedRoute(
    "GET", "/swarmlet/stacks/{name}/rehearsals", Permission.DEPLOY, Nothing, RehearsalList, "0.7"
)
END_REHEARSAL: Final = TypedRoute(
    "DELETE",
    "/swarmlet/stacks/{name}/rehearsals/{id}",
    Permission.DEPLOY,
    Nothing,
    Nothing,
    "0.7",
    audit=Audit("stack.end-rehearsal"),
)
