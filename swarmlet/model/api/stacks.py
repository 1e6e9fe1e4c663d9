"""The routes of a stack's deployments, of its history and of its rollbacks."""

from typing import Annotated, Final, Literal

import msgspec

from swarmlet.model.access.roles import Permission
from swarmlet.model.api.return_points import PointReport
from swarmlet.model.api.service_history import AuthorReport
from swarmlet.model.api_parts import documented_as
from swarmlet.model.api_routes import ApiBody, Audit, Nothing, Recording, TypedRoute
from swarmlet.model.deployment_states import Action, DeploymentState
from swarmlet.model.networks import NetworkSpec
from swarmlet.model.origins import Origin
from swarmlet.model.spec_diff import FieldDiff
from swarmlet.model.specs import ContainerSpec, ServiceSpec


class ServiceStep(ApiBody, frozen=True):
    """What a deployment did to a service, or a rollback will do: an :class:`.Action`."""

    service: str
    action: Annotated[str, documented_as(Action)]
    differences: tuple[FieldDiff, ...] = ()


class DeploymentReport(ApiBody, frozen=True, kw_only=True):
    """One deployment of a stack. ``version`` is its number in the stack's history."""

    id: str = ""
    version: int = 0
    state: Annotated[str, documented_as(DeploymentState)] = ""
    message: str = ""
    #: The service that made it fail; "" if no single one did, None from swarmlet 0.4 and older.
    failed_service: str | None = None
    author: AuthorReport | None = None
    started_at: str | None = None
    ended_at: str | None = None
    atomic: bool = False
    returns_to: int | None = None
    #: The point from before it, while there is one.
    point: PointReport | None = None
    #: Of a rollback with data: what has become of each volume, once all have returned.
    returned_data: tuple[str, ...] = ()


class HistoryEntry(DeploymentReport, frozen=True, kw_only=True):
    changes: tuple[ServiceStep, ...] = ()
    origin: Origin | None = None
    #: It is a mix of two releases, even if its own changes have succeeded.
    is_halfway: bool = False


class DeploymentProgress(DeploymentReport, frozen=True, kw_only=True):
    """A deployment of a stack, and what it is waiting for.

    ``in_release`` means that it waits only for the steps of a canary release.
    """

    waits_for: str = ""
    in_release: bool = False
    #: It waits only for the start of a stopped service.
    awaits_start: bool = False
    #: What keeps a rollback from writing its next service.
    next_waits_for: str = ""
    #: Why ``failed_service`` has failed, while a rollback goes on with its other steps.
    early_failure: str = ""
    #: The services whose tasks keep crashing.
    crashing: tuple[str, ...] = ()
    #: The last proven version before it; 0 if there is none, None from swarmlet 0.6 and older.
    proven_before: int | None = None


class DroppedGuard(ApiBody, frozen=True):
    """An access restriction that a rollback would loosen, with the warning about it."""

    #: What it guards: a route, a port or a service.
    route: str
    guard: str
    warning: str


class RollbackPlan(ApiBody, frozen=True, kw_only=True):
    """The steps of a stack's rollback.

    ``id`` is that of the deployment which carries it out, or "" if none has begun.
    """

    id: str = ""
    returns_to: int
    steps: tuple[ServiceStep, ...]
    obstacles: tuple[str, ...]
    warnings: tuple[str, ...]
    #: None from swarmlet 0.4 and older.
    dropped_guards: tuple[DroppedGuard, ...] | None = None
    #: Only for ``WithData``: the volumes that return, and those that do not.
    point: PointReport | None = None
    #: ``ID`` is that of an earlier request's rollback with data, which has not ended.
    was_under_way: bool = False

    def services(self, *actions: str) -> list[str]:
        """The names of the services with one of these actions."""
        return [step.service for step in self.steps if step.action in actions]


#: The states that a client may report of a deployment which it drives itself.
ReportedState = Literal["applying", "converging", "succeeded", "failed"]


class DeploymentBody(ApiBody, frozen=True, kw_only=True):
    """A request to begin a deployment: the services that must run, and a timeout in nanoseconds."""

    services: tuple[str, ...] = ()
    obsolete: tuple[str, ...] = ()
    atomic: bool = False
    timeout: Annotated[int, msgspec.Meta(ge=0, le=2**62)] = 0


class ProgressBody(ApiBody, frozen=True, kw_only=True):
    state: ReportedState
    message: str = ""
    #: With the state failed: the name of the service that caused it.
    failed_service: str = ""


class RollbackBody(ApiBody, frozen=True, kw_only=True):
    """A rollback request. ``to`` defaults to the last good version that was different."""

    to: int | None = None
    dry_run: bool = False
    #: The volumes return too, to the moment before the first deployment that is undone.
    with_data: bool = False
    #: ``Point`` of a dry run. The request is refused if it would now do something else.
    confirmed: PointReport | None = None


class BegunDeployment(ApiBody, frozen=True):
    id: str


class HostPaths(ApiBody, frozen=True):
    paths: Annotated[list[str], msgspec.Meta(max_length=1000)] = msgspec.field(default_factory=list)


class MissingPaths(ApiBody, frozen=True):
    missing: list[str]


class ExportedReplica(ApiBody, frozen=True, kw_only=True):
    """What the container of one replica gets, with all templates filled in."""

    container: ContainerSpec
    #: The data of its secrets and configs, by their paths in the container.
    files: dict[str, bytes]


class ExportedService(ApiBody, frozen=True, kw_only=True):
    spec: ServiceSpec
    #: One for each replica if templates make them differ; else one for all.
    replicas: tuple[ExportedReplica, ...]
    #: The CPU architecture of a node that has run it; "" if none has.
    architecture: str = ""
    #: It is a job that has begun its work, and has failed or was stopped.
    is_unfinished_job: bool = False
    #: It is no job, and its last task has failed, none comes up, or one has lately failed.
    is_failing: bool = False
    #: A container of ``run`` exists with its settings.
    has_one_off: bool = False


class StackExport(ApiBody, frozen=True, kw_only=True):
    services: tuple[ExportedService, ...]
    #: The overlay networks, by the targets of the services' attachments.
    networks: dict[str, NetworkSpec]


_VIEW: Final = Permission.VIEW
_DEPLOY: Final = Permission.DEPLOY
_STACK: Final = "/swarmlet/stacks/{name}"
_HISTORY: Final = f"{_STACK}/deployments"
_DEPLOYMENT: Final = _HISTORY + "/{id}"

STACK_HISTORY: Final = TypedRoute("GET", _HISTORY, _VIEW, Nothing, list[HistoryEntry], "0.3")
DELETE_HISTORY: Final = TypedRoute("DELETE", _HISTORY, _DEPLOY, Nothing, Nothing, "0.3")
BEGIN_DEPLOYMENT: Final = TypedRoute(
    "POST",
    _HISTORY,
    _DEPLOY,
    DeploymentBody,
    BegunDeployment,
    "0.3",
    201,
    audit=Audit("stack.deploy", shows=("Obsolete",)),
)
SHOW_DEPLOYMENT: Final = TypedRoute("GET", _DEPLOYMENT, _VIEW, Nothing, DeploymentProgress, "0.3")
REPORT_PROGRESS: Final = TypedRoute(
    "POST",
    _DEPLOYMENT,
    _DEPLOY,
    ProgressBody,
    Nothing,
    "0.3",
    audit=Audit("stack.progress", keeps=Recording.FAILURES, shows=("State",)),
)
NEEDED_FILES: Final = TypedRoute("GET", f"{_STACK}/files", _DEPLOY, Nothing, list[str], "0.3")
ROLL_BACK: Final = TypedRoute(
    "POST",
    f"{_STACK}/rollback",
    _DEPLOY,
    RollbackBody,
    RollbackPlan,
    "0.3",
    audit=Audit(shows=("To", "WithData")),
)
CHECK_PATHS: Final = TypedRoute(
    "POST",
    "/swarmlet/services/check-paths",
    Permission.ADMIN,
    HostPaths,
    MissingPaths,
    "0.5",
    audit=Audit(keeps=Recording.REFUSALS),
)
EXPORT_STACK: Final = TypedRoute(
    "GET", f"{_STACK}/export", Permission.OPERATE, Nothing, StackExport, "0.6"
)
