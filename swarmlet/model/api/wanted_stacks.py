"""The routes that take what a stack is to be. The manager computes the plan, and begins it."""

import enum
from typing import Annotated, Final

import msgspec

from swarmlet.model.access.roles import Permission
from swarmlet.model.api.plan_routes import PlanProgress
from swarmlet.model.api.return_points import PointReport
from swarmlet.model.api_parts import documented_as
from swarmlet.model.api_routes import ApiBody, Audit, Recording, TypedRoute
from swarmlet.model.dependencies import Dependency
from swarmlet.model.json_types import Json
from swarmlet.model.networks import NetworkSpec
from swarmlet.model.origins import Origin
from swarmlet.model.spec_diff import FieldDiff
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_plans import Cleanup, Goal, PlanKind, StepAction
from swarmlet.model.stacks import DEFAULT_TIMEOUT

#: The largest request with specs of a stack. Further ones are sent ahead, in parts.
MAX_WANTED_BYTES: Final = 32 * 1024 * 1024

_Spec = Annotated[Json, documented_as(ServiceSpec)]
_Nanoseconds = Annotated[int, msgspec.Meta(ge=0, le=2**62)]


class Treatment(enum.StrEnum):
    """What a deployment does to an existing service.

    A service that does not exist yet is created from its spec in any case.
    """

    #: It gets the spec.
    UPDATE = "update"
    #: It gets the spec, and new containers even if nothing has changed.
    REPLACE = "replace"
    #: It keeps its spec, and is started if it is stopped.
    KEEP = "keep"
    #: As KEEP, but it gets the number of replicas that was asked for.
    SCALE = "scale"
    #: As KEEP, but the files that it mounts get their present contents.
    RELOAD = "reload"
    #: As RELOAD, and it gets new tasks even if nothing has changed.
    RESTART = "restart"
    #: It is left alone. A new one stays stopped.
    IDLE = "idle"

    @property
    def keeps_settings(self) -> bool:
        """Whether an existing service keeps its settings, whatever the spec says."""
        return self not in {Treatment.UPDATE, Treatment.REPLACE}


class WantedService(ApiBody, frozen=True, kw_only=True, omit_defaults=True):
    #: As for ``POST /services/create``, with the stack's name in ``com.docker.stack.namespace``.
    spec: _Spec
    registry_auth: str = ""
    treatment: Treatment = Treatment.UPDATE
    #: The services of this request that it waits for; it waits for no others. Default: those in its
    #: label ``swarmlet.depends-on``.
    after: tuple[Dependency, ...] | None = None
    #: Only for a preview: its image has yet to be built, and counts as a new one.
    is_unbuilt: bool = False
    #: Only for a preview: it asks for no particular digest of its image, and takes the service's.
    keeps_image: bool = False


class WantedPart(ApiBody, frozen=True, kw_only=True, omit_defaults=True):
    """Further ``Services`` and ``LeftOut`` of a request that would be too large with them."""

    services: tuple[WantedService, ...] = ()
    left_out: Annotated[tuple[Json, ...], documented_as(list[ServiceSpec])] = ()


class HeldPart(ApiBody, frozen=True):
    id: str


class WantedStack(ApiBody, frozen=True, kw_only=True, omit_defaults=True):
    """The services that a stack is to have."""

    services: tuple[WantedService, ...]
    #: ``deployment``; or ``start`` or ``restart``, which create no service.
    kind: PlanKind = PlanKind.DEPLOYMENT
    #: Whether the stack's other services are removed, except the ``spared`` ones.
    prune: bool = False
    spared: tuple[str, ...] = ()
    #: The specs of the file's services that are not deployed this time, and may share a volume.
    left_out: Annotated[tuple[Json, ...], documented_as(list[ServiceSpec])] = ()
    #: Whether all services are rolled back if one fails.
    atomic: bool = False
    #: The IDs of the parts that were sent ahead. Their services follow those of this request.
    parts: tuple[str, ...] = ()


class DeployRequest(WantedStack, frozen=True, kw_only=True, omit_defaults=True):
    #: The plan's ID: up to 64 lower-case letters and digits. With it, a repetition is harmless.
    id: str = ""
    goal: Goal = Goal.SERVING
    #: In nanoseconds; 0 for none. Default: ten minutes, not counting jobs and releases in steps.
    timeout: _Nanoseconds = DEFAULT_TIMEOUT
    #: Default: whether ``Timeout`` has its default.
    is_default_timeout: bool | None = None
    #: It ends the plans that run or wait, in place of being refused for them.
    replaces: bool = False
    #: The version of each service of the stack that the client has read. Any other is a conflict.
    seen: dict[str, int] | None = None
    #: ``Now`` of ``GET …/plans`` when the command began. It does not undo a later command's work.
    asked_at: _Nanoseconds = 0
    #: What it is made from; and that of each service whose origin it replaces.
    origin: Origin | None = None
    service_origins: dict[str, Origin] = msgspec.field(default_factory=dict)
    #: Whether the history gets a version even if no service changes.
    is_always_recorded: bool = False


class PreviewRequest(WantedStack, frozen=True, kw_only=True, omit_defaults=True):
    #: The networks that the client would create first.
    new_networks: tuple[NetworkSpec, ...] = ()


class LifecycleRequest(ApiBody, frozen=True, kw_only=True, omit_defaults=True):
    """Services of a stack that are to be stopped, started, restarted or removed."""

    #: Any but ``deployment``. A restart starts stopped services, and runs no job again.
    kind: PlanKind
    #: Their full names.
    services: tuple[str, ...]
    #: What each of them needs. Default: the services in its label ``swarmlet.depends-on``.
    depends_on: dict[str, tuple[str, ...]] | None = None
    #: The plan's ID: up to 64 lower-case letters and digits. With it, a repetition is harmless.
    id: str = ""
    #: In nanoseconds; 0 for none.
    timeout: _Nanoseconds = 0
    #: It ends the plans that run or wait, in place of being refused for them.
    replaces: bool = False
    #: ``Now`` of ``GET …/plans`` when the command began. It does not undo a later command's work.
    asked_at: _Nanoseconds = 0
    #: Only for a removal.
    cleanup: Cleanup | None = None
    #: Services start also without the data that a recovery could not bring back.
    starts_without_data: bool = False


class ServiceEffect(enum.StrEnum):
    CREATE = "create"
    UPDATE = "update"
    #: It is a job, or has ended, and runs again.
    RERUN = "rerun"
    KEEP = "keep"
    REMOVE = "remove"


class PlannedStep(ApiBody, frozen=True, kw_only=True, omit_defaults=True):
    """What a plan does to one service, once the conditions in ``after`` hold."""

    service: str
    effect: Annotated[str, documented_as(ServiceEffect)]
    action: Annotated[str, documented_as(StepAction)] = StepAction.RUN
    after: tuple[Dependency, ...] = ()
    replaces_tasks: bool = False
    #: It is stopped now, and is started.
    starts: bool = False
    #: The new or changed jobs that it waits for. Without a reason to serve, it stops for them.
    migrations: tuple[str, ...] = ()
    reason_to_serve: str = ""
    #: Only in a preview.
    differences: tuple[FieldDiff, ...] = ()


class StackPlan(ApiBody, frozen=True, kw_only=True):
    #: Of the steps that may be taken, the first one is.
    steps: tuple[PlannedStep, ...]
    #: The services that are removed when the steps have succeeded.
    obsolete: tuple[str, ...] = ()
    #: The services that would be removed with ``Prune``.
    orphans: tuple[str, ...] = ()

    @property
    def writes_nothing(self) -> bool:
        """Whether all its services are to run, and are as wanted already."""
        return not self.obsolete and all(
            (step.effect, step.action, step.starts) == (ServiceEffect.KEEP, StepAction.RUN, False)
            for step in self.steps
        )


class PlanPreview(StackPlan, frozen=True, kw_only=True):
    #: Each service has its wanted spec, or gets it from the plan that runs.
    changes_nothing: bool = False
    #: The point to return to that the deployment would take.
    point: PointReport | None = None


class BegunPlan(StackPlan, frozen=True, kw_only=True):
    #: Follow it with ``GET /swarmlet/stacks/{name}/plans/{id}``.
    progress: PlanProgress


DEPLOY_STACK: Final = TypedRoute(
    "POST",
    "/swarmlet/stacks/{name}/deploy",
    Permission.DEPLOY,
    DeployRequest,
    BegunPlan,
    "0.7",
    audit=Audit("stack.deploy", shows=("Kind", "Prune", "Replaces")),
    max_bytes=MAX_WANTED_BYTES,
)
PREVIEW_STACK: Final = TypedRoute(
    "POST",
    "/swarmlet/stacks/{name}/preview",
    Permission.DEPLOY,
    PreviewRequest,
    PlanPreview,
    "0.7",
    audit=Audit("stack.preview", keeps=Recording.REFUSALS),
    max_bytes=MAX_WANTED_BYTES,
)
SEND_PART: Final = TypedRoute(
    "POST",
    "/swarmlet/stacks/{name}/parts",
    Permission.DEPLOY,
    WantedPart,
    HeldPart,
    "0.7",
    audit=Audit("stack.upload", keeps=Recording.REFUSALS),
    max_bytes=MAX_WANTED_BYTES,
)
CHANGE_LIFECYCLE: Final = TypedRoute(
    "POST",
    "/swarmlet/stacks/{name}/lifecycle",
    Permission.DEPLOY,
    LifecycleRequest,
    PlanProgress,
    "0.7",
    audit=Audit("stack.deploy", shows=("Kind", "Replaces")),
)
