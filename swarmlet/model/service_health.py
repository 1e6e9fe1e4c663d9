"""The health of a service as a manager sends it to clients: ``Health`` in the service's JSON."""

import enum
from typing import Annotated, Final

import msgspec

from swarmlet.model.api_parts import Part, always, documented_as
from swarmlet.model.outcomes import OutcomeCause, OutcomeState

#: An update that goes on after failures may end with only the old tasks.
NOT_UPDATED: Final = "no task runs the new version"

#: This many exits of one slot's tasks are a crash loop.
CRASH_LOOP: Final = 3


class ServiceState(enum.StrEnum):
    """The overall state of a service. The first member that applies is reported."""

    #: A user has stopped it. It has converged when its last task has ended.
    STOPPED = "stopped"
    #: A job with a schedule; no client waits for its tasks.
    SCHEDULED = "scheduled"
    PAUSED = "paused"
    UPDATING = "updating"
    FAILED = "failed"
    RUNNING = "running"
    #: Each task runs, or has exited with success and is not restarted.
    ENDED = "ended"
    #: All tasks of a job have completed.
    COMPLETE = "complete"
    #: The only missing tasks are those that no node has room for.
    WAITING = "waiting"
    STARTING = "starting"


class SlotProblemCause(enum.StrEnum):
    #: No node has room for the task.
    NO_PLACE = "no-place"
    #: The task is starting, and its status has an error.
    STARTING = "starting"
    #: The task failed, and is restarted.
    FAILING = "failing"
    #: The task exited with success, and is restarted.
    RESTARTING = "restarting"
    #: The task failed, and its restart policy does not restart it.
    FAILED = "failed"
    #: The task exited with success, and its restart policy does not restart it.
    ENDED = "ended"
    #: The task starts or runs, and its health check fails.
    CHECK_FAILS = "check-fails"
    #: The same, but the check has used up its retries, and the task of the present version runs on.
    UNHEALTHY = "unhealthy"
    #: The task starts or runs, and does not listen or fails its readiness check.
    UNREADY = "unready"


#: The causes of a slot whose task has exited and is started again. They count for a crash loop.
RESTART_CAUSES: Final = frozenset({SlotProblemCause.FAILING, SlotProblemCause.RESTARTING})


class SlotReport(msgspec.Struct, frozen=True, rename="pascal"):
    """Why a slot does not run. ``cause`` is a :class:`SlotProblemCause`, or a newer manager's."""

    cause: str
    task: str
    task_id: str = msgspec.field(name="TaskID")
    task_state: str
    node: str
    message: str
    times: int
    #: The constraints and resources that no node offers; only for ``health=why``.
    lacking: tuple[str, ...] = ()
    #: Whether a node was refused because of the tasks that run there; None up to swarmlet 0.4.
    lacks_room: bool | None = None
    #: The errors of health and readiness checks that ``message`` includes; None up to swarmlet 0.4.
    check_errors: tuple[str, ...] | None = None
    #: The engine has refused to start the task's container, as for a command that does not exist.
    never_started: bool = False


class ReleaseReport(msgspec.Struct, frozen=True, rename="pascal"):
    """The progress of a canary release. ``share`` is the canaries' percentage of connections."""

    step: int = 0
    share: int = 0
    blocked: bool = False
    awaits_promotion: bool = False


class Remark(msgspec.Struct, frozen=True, rename="pascal"):
    """A warning about a running service, with the host name of the node that reported it."""

    node: str
    message: str


class Note(msgspec.Struct, frozen=True, rename="pascal"):
    """A line that a feature adds to ``service why``."""

    topic: str
    message: str


class ServiceVerdict(msgspec.Struct, frozen=True, rename="pascal"):
    """Sentences on why a service has failed, was rolled back or waits; "" if it has not."""

    #: Why the service will not converge unless somebody changes it.
    failure: str = ""
    #: That the cluster has rolled the last update back by itself, and why.
    rollback: str = ""
    #: Why the current update or rollback runs or has paused.
    update_reason: str = ""
    #: The budget that holds up the update.
    budget_wait: str = ""


class OutcomeReport(msgspec.Struct, frozen=True, rename="pascal", omit_defaults=True):
    """Whether the present version of a service is pending, serves, is proven or has failed."""

    state: Annotated[str, documented_as(OutcomeState)]
    #: Why it is pending or has failed; left out if it serves.
    cause: Annotated[str, documented_as(OutcomeCause)] = ""
    reason: str = ""
    #: How often in a row a replica has crashed within a minute, even if it runs at the moment.
    crashes: int = 0


class HealthReport(Part, frozen=True):
    """A :class:`swarmlet.control.health.ServiceHealth` as sent. Older managers omit some fields."""

    state: Annotated[str, documented_as(ServiceState)] = ""
    running_tasks: int = always(0)
    desired_tasks: int = always(0)
    completed_tasks: int = always(0)
    converged: bool = always(default=False)
    updated_tasks: int = always(0)
    ended_tasks: int = always(0)
    other_tasks: dict[str, int] = always({})
    reasons: tuple[SlotReport, ...] = always(())
    rolled_back_by_itself: bool = always(default=False)
    #: Whether the last rollback ended a canary release; None from swarmlet 0.2.
    release_aborted: bool | None = None
    since: str = always("")
    remarks: tuple[Remark, ...] = always(())
    #: None up to swarmlet 0.4.
    verdict: ServiceVerdict | None = None
    #: None up to swarmlet 0.6.
    outcome: OutcomeReport | None = None
    #: The number of tasks that may still run on each node that is down, by host name.
    unheard_nodes: dict[str, int] = always({})
    failing_checks: tuple[SlotReport, ...] = ()
    release: ReleaseReport | None = None
    notes: tuple[Note, ...] = ()
