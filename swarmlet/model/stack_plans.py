"""A plan: the steps that a command asks the leader to apply to a stack, and their progress.

A stack has at most one running plan. A command that finds one takes a place in line, as a plan
without steps. Its steps are computed only when its turn has come, so they never rest on a state
that the plan before it has changed.
"""

import enum
from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from swarmlet.model.dependencies import Dependency, DependencyCondition
from swarmlet.model.objects import Author
from swarmlet.model.origins import Origin
from swarmlet.runtime.clock import Instant


class PlanKind(enum.StrEnum):
    """The operation that a plan carries out on a stack. Messages use the value as a noun."""

    DEPLOYMENT = "deployment"
    RESTART = "restart"
    START = "start"
    STOP = "stop"
    REMOVAL = "removal"


class PlanState(enum.StrEnum):
    #: Its command has a place in line, and has not handed its steps over.
    WAITING = "waiting"
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"


class Goal(enum.StrEnum):
    """The state that the services of a plan must reach for the plan to succeed.

    Until then, the stack's next plan waits.
    """

    #: All steps are taken.
    WRITTEN = "written"
    #: All services have started. An application may be unhealthy, or crash, until its user runs the
    #: next command of its guide.
    STARTED = "started"
    #: All services serve, and keep running.
    SERVING = "serving"


class StepAction(enum.StrEnum):
    #: The service gets the step's spec, if there is one, and must run.
    RUN = "run"
    #: A new service is created, and stays stopped. An existing one is left alone.
    IDLE = "idle"
    STOP = "stop"
    REMOVE = "remove"


class StepEffect(enum.StrEnum):
    CREATED = "created"
    UPDATED = "updated"
    UNCHANGED = "unchanged"
    STOPPED = "stopped"
    REMOVED = "removed"
    #: Somebody else has given the service a later version, which stays.
    SKIPPED = "skipped"
    #: The service was stopped for a job that it waits for. Its own step comes later.
    HELD = "held"


class FailureCause(enum.StrEnum):
    #: A service does not run, and will not without a change.
    SERVICE = "service"
    #: A service ends with status 0, and is started again for ever.
    ENDLESS = "endless"
    TIMEOUT = "timeout"
    #: The cluster has refused a step.
    REFUSED = "refused"
    CANCELLED = "cancelled"
    #: A removal may have left volumes on some nodes.
    VOLUMES = "volumes"
    #: Somebody else has changed the stack, or has replaced the plan.
    OVERTAKEN = "overtaken"


class _Record(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    pass


class PlanStep(_Record, frozen=True, kw_only=True):
    """What a plan does to one service, once the conditions in ``after`` hold.

    A service that the plan stops or removes meets any condition when its tasks have ended.
    """

    service: str
    action: StepAction = StepAction.RUN
    #: The ID of the service when the plan began; "" if it is new.
    service_id: str = ""
    after: tuple[Dependency, ...] = ()
    #: The jobs before whose steps this service is stopped.
    stops_for: tuple[str, ...] = ()
    #: Whether the service is created or updated. Without a ``spec``, its tasks are replaced.
    writes: bool = False
    #: The admitted spec as msgpack, and a new registry login. An ended plan has neither.
    spec: bytes = b""
    registry_auth: str = ""
    #: It was stopped when the plan began. A later stop is somebody's wish, and is not undone.
    starts: bool = False
    #: That start runs it again if it had ended before its stop, as in Compose.
    reruns_if_ended: bool = False
    #: The service keeps its version whatever the files say, as with ``up --no-recreate``.
    keeps_settings: bool = False

    @property
    def changes_service(self) -> bool:
        """Whether the step creates, updates or removes its service."""
        return self.writes or self.action is StepAction.REMOVE

    def awaited_completions(self) -> set[str]:
        """The names of the services that must have completed before this step."""
        completed = DependencyCondition.COMPLETED
        return {need.service for need in self.after if need.condition is completed}


class PlanPart(_Record, frozen=True):
    """Some steps of a plan that is too large for one entry of the log, with their origins."""

    steps: tuple[PlanStep, ...]
    service_origins: dict[str, Origin] = {}


class TakenStep(_Record, frozen=True):
    service: str
    effect: StepEffect
    #: The dependencies that have failed, and were not required.
    without: tuple[str, ...] = ()


class PlanFailure(_Record, frozen=True):
    cause: FailureCause
    message: str
    #: The name of the service that caused it; "" if no single one did.
    service: str = ""
    #: ``message`` without Docker's phrases and task IDs; "" if it has none.
    plain_message: str = ""
    #: For a refusal, the code of its type in :mod:`swarmlet.errors`.
    code: str = ""


class Cleanup(_Record, frozen=True, kw_only=True, rename="pascal"):
    """What the removal of a stack deletes after the tasks of its services have ended."""

    #: All services of the stack go, also those without a step; then history, files and networks.
    is_whole: bool = False
    kept_configs: tuple[str, ...] = ()
    #: They go if the stack has created them, or if they were restored for it.
    volumes: tuple[str, ...] = ()
    #: So do all others that the stack has created.
    all_volumes: bool = False

    @property
    def has_volumes(self) -> bool:
        return self.all_volumes or bool(self.volumes)


class Plan(_Record, frozen=True, kw_only=True):
    """The steps that the leader applies to a stack for one command, and their progress.

    If the plan creates a version of its stack, that :class:`.stacks.Deployment` has the same
    ``id``.
    """

    id: str
    kind: PlanKind
    state: PlanState = PlanState.WAITING
    author: Author = Author()
    #: The leader's writes for a deployer must follow the stack's policy.
    by_deployer: bool = False
    goal: Goal = Goal.SERVING
    #: In nanoseconds; 0 for none.
    timeout: int = 0
    is_default_timeout: bool = True
    steps: tuple[PlanStep, ...] = ()
    #: In the order in which they were taken.
    taken: tuple[TakenStep, ...] = ()
    #: When its command began, by the cluster's clock; 0 if that is not known.
    asked_at: Instant = Instant(0)
    #: When it took its place in line or, if it has, began; and the index of that log entry.
    began_at: Instant = Instant(0)
    began_index: int = 0
    ended_at: Instant = Instant(0)
    failure: PlanFailure | None = None
    #: The services that had started when it succeeded, but did not serve.
    unsettled: tuple[str, ...] = ()
    #: One of those was unhealthy or had crashed, or a release was yet to reach all clients.
    is_unproven: bool = False
    #: What it has removed besides services, such as ``secret shop_key.1a2b``.
    cleaned: tuple[str, ...] = ()
    #: Of a removal; and the managed volumes whose data it has begun to delete.
    cleanup: Cleanup | None = None
    begun_volumes: tuple[str, ...] = ()
    #: Of a removal with volumes: the generation of its first leader (:mod:`.lineage`).
    generation: int | None = None
    #: A hash of the request that has begun it; "" while a manager is older than 0.7.
    request_digest: str = ""
    #: While it waits: its steps, as far as they are stored.
    parts: tuple[PlanPart, ...] = ()
    #: While it waits: it asks for nothing new, so the plan that runs does not give way to it.
    #: None if that is not known, as of a command of 0.6.
    changes_nothing: bool | None = None

    @property
    def is_open(self) -> bool:
        return self.state in {PlanState.WAITING, PlanState.RUNNING}

    def pending(self) -> Iterator[PlanStep]:
        """The steps that have not been taken."""
        taken = {each.service for each in self.taken if each.effect is not StepEffect.HELD}
        return (step for step in self.steps if step.service not in taken)

    def reached(self) -> set[str]:
        """The services whose steps have been taken."""
        # An idle service only gets a one-off, and keeps its version.
        acted_on = {step.service for step in self.steps if step.action is not StepAction.IDLE}
        return acted_on - {step.service for step in self.pending()}

    def deployed(self) -> set[str]:
        """The services that match the files after this plan, whether it changed them or not."""
        if self.kind is not PlanKind.DEPLOYMENT:
            return set()
        return self.reached() - {step.service for step in self.steps if step.keeps_settings}

    def without_specs(self) -> "Plan":
        """The plan without its specs and registry logins, which are large or secret."""
        steps = tuple(replace(step, spec=b"", registry_auth="") for step in self.steps)
        return replace(self, steps=steps, parts=())
