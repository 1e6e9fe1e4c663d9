"""The API routes that submit a stack's plan to the leader, and follow its progress.

:mod:`..stack_plans` explains plans.
"""

from typing import Annotated, Final

import msgspec

from swarmlet.model.access.roles import Permission
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.return_points import PointReport
from swarmlet.model.api.service_history import AuthorReport
from swarmlet.model.api_parts import documented_as
from swarmlet.model.api_routes import ApiBody, ApiQuery, Audit, Nothing, Recording, TypedRoute
from swarmlet.model.dependencies import Dependency
from swarmlet.model.json_types import Json
from swarmlet.model.notices import SpecNotice
from swarmlet.model.origins import Origin
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_plans import (
    Cleanup,
    FailureCause,
    Goal,
    PlanKind,
    PlanState,
    StepAction,
    StepEffect,
)
from swarmlet.model.volumes.service_mounts import ServiceMounts

#: The largest request with a plan. Stored, the plan must fit into one entry of the Raft log.
MAX_PLAN_BYTES: Final = 900 * 1024


class PlanSummary(ApiBody, frozen=True, kw_only=True):
    """An operation on a stack: a plan, a rollback, or a deployment by an older client."""

    id: str
    #: A kind of plan, or ``rollback``.
    kind: Annotated[str, documented_as(PlanKind | str)]
    author: AuthorReport | None
    began_at: str


class StackTurns(ApiBody, frozen=True, kw_only=True):
    #: What each service was last deployed from.
    origins: dict[str, Origin] = msgspec.field(default_factory=dict)
    #: The ``.env`` that the cluster keeps for the stack; None without one, and for a viewer.
    dotenv: bytes | None = None
    #: What a new plan would have to wait for, the first one first.
    ahead: tuple[PlanSummary, ...]
    #: An ID for that plan. With it, a request whose answer was lost can be repeated.
    next_id: str
    #: The cluster's time, in nanoseconds.
    now: int = 0
    #: Whether the caller may leave the planning to the manager (:mod:`.wanted_stacks`).
    computes_plans: bool = False
    #: Where the services that the stack no longer has have had their data.
    removed: tuple[ServiceMounts, ...] = ()


class TurnRequest(ApiBody, frozen=True, kw_only=True, omit_defaults=True):
    kind: PlanKind
    #: As its preview says. A plan that waits for a task's health gives way only if this is false.
    #: Send it again, with a new preview, whenever other work has begun.
    changes_nothing: bool | None = None


class StepRequest(ApiBody, frozen=True, kw_only=True, omit_defaults=True):
    """One step of a plan as the client sends it (see :class:`..stack_plans.PlanStep`).

    ``spec`` is as for ``POST /services/create``.
    """

    service: str
    action: StepAction = StepAction.RUN
    after: tuple[Dependency, ...] = ()
    stops_for: tuple[str, ...] = ()
    spec: Annotated[Json, documented_as(ServiceSpec | None)] = None
    #: Without a spec: the service gets new tasks.
    restarts: bool = False
    reruns_if_ended: bool = False
    keeps_settings: bool = False
    registry_auth: str = ""


class PlanRequest(ApiBody, frozen=True, kw_only=True):
    kind: PlanKind
    #: Of the steps that may be taken, the first one is. In a deployment, a removal also waits for
    #: all steps before it.
    steps: tuple[StepRequest, ...]
    #: The version of each service of the stack on which the steps rest; None if they rest on none.
    seen: dict[str, int] | None = None
    #: :attr:`StackTurns.now` when the command began. It does not undo a later command's work.
    asked_at: Annotated[int, msgspec.Meta(ge=0, le=2**62)] = 0
    goal: Goal = Goal.SERVING
    #: In nanoseconds; 0 for none.
    timeout: Annotated[int, msgspec.Meta(ge=0, le=2**62)] = 0
    is_default_timeout: bool = True
    atomic: bool = False
    #: What it is made from; and that of each service whose origin it replaces.
    origin: Origin | None = None
    service_origins: dict[str, Origin] = msgspec.field(default_factory=dict)
    #: Services that are removed when the deployment has succeeded.
    obsolete: tuple[str, ...] = ()
    #: Only for a removal.
    cleanup: Cleanup | None = None
    #: Whether the history gets a version even if no service changes.
    is_always_recorded: bool = False
    #: It ends the plans that run or wait, in place of being refused for them.
    replaces: bool = False
    #: Services start also without the data that a recovery could not bring back.
    starts_without_data: bool = False


class ProgressQuery(ApiQuery, frozen=True):
    #: The number of taken steps that the client knows already.
    known: Annotated[int, msgspec.Meta(ge=0)] = 0


class StepReport(ApiBody, frozen=True, kw_only=True):
    """A step that a plan has taken, as the API reports it (:class:`..stack_plans.TakenStep`)."""

    service: str
    effect: Annotated[str, documented_as(StepEffect)]
    was_started: bool = False
    without: tuple[str, ...] = ()
    warnings: tuple[SpecNotice, ...] = ()


class FailureReport(ApiBody, frozen=True, kw_only=True):
    """Why a plan has failed, as the API reports it (:class:`..stack_plans.PlanFailure`)."""

    cause: Annotated[str, documented_as(FailureCause | str)]
    message: str
    service: str = ""
    code: str = ""


class PlanProgress(PlanSummary, frozen=True, kw_only=True):
    #: It has ended when this is ``succeeded`` or ``failed``.
    state: Annotated[str, documented_as(PlanState)]
    #: While it waits: what comes before it. Without any, its turn has come.
    ahead: tuple[PlanSummary, ...] = ()
    #: The jobs that other plans have run, or waited for, while this one was in line.
    jobs_run: tuple[str, ...] = ()
    #: The steps that were taken after the known ones, and the services of those that are left.
    taken: tuple[StepReport, ...] = ()
    pending: tuple[str, ...] = ()
    #: The jobs of an earlier deployment that must end before it takes a step.
    awaited_jobs: tuple[str, ...] = ()
    #: The jobs whose one-offs must end first.
    awaited_one_offs: tuple[str, ...] = ()
    #: The services whose images the nodes pull before its first step.
    awaited_pulls: tuple[str, ...] = ()
    #: The point to return to from before its first write.
    point: PointReport | None = None
    #: A service that has crashed, and has not yet run for long enough since.
    awaited_recovery: str = ""
    #: Nanoseconds for which all services must keep running, once they run; else 0.
    monitor: int = 0
    failure: FailureReport | None = None
    #: A service has failed, while the plan goes on with the steps that do not need it.
    early_failure: FailureReport | None = None
    unsettled: tuple[str, ...] = ()
    cleaned: tuple[str, ...] = ()
    #: The number of tasks that are left of the services that it has removed.
    stopping: int = 0
    #: The newest later deployment or rollback of the stack, if there is one.
    successor: PlanSummary | None = None
    #: The services of the stack, as from ``GET /services?health=true``.
    services: Annotated[tuple[Json, ...], documented_as(list[ApiService])] = ()
    #: Only in the answer to the handover: the warnings about its specs.
    warnings: tuple[SpecNotice, ...] = ()


_PLANS: Final = "/swarmlet/stacks/{name}/plans"
_PLAN: Final = _PLANS + "/{id}"

TURNS: Final = TypedRoute("GET", _PLANS, Permission.VIEW, Nothing, StackTurns, "0.6")
JOIN_LINE: Final = TypedRoute(
    "POST",
    f"{_PLAN}/wait",
    Permission.DEPLOY,
    TurnRequest,
    PlanProgress,
    "0.6",
    audit=Audit("stack.wait", keeps=Recording.FAILURES),
)
HAND_OVER: Final = TypedRoute(
    "POST",
    _PLAN,
    Permission.DEPLOY,
    PlanRequest,
    PlanProgress,
    "0.6",
    audit=Audit("stack.deploy", shows=("Kind", "Obsolete", "Replaces")),
)
PROGRESS: Final = TypedRoute("GET", _PLAN, Permission.VIEW, ProgressQuery, PlanProgress, "0.6")
CANCEL: Final = TypedRoute(
    "POST",
    f"{_PLAN}/cancel",
    Permission.DEPLOY,
    Nothing,
    Nothing,
    "0.6",
    audit=Audit("stack.cancel"),
)
