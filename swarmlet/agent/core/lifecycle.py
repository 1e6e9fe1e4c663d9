"""The life of a task on a node: what to do next, also after a restart of its host or engine.

``next_step`` takes a task's observed state, and returns the next action and any new status to
report. It keeps no state, so a restarted daemon continues from what the engine shows. Observed
states only advance; a restart by policy is a new task, created by a manager. The one exception
restarts a container *within* its task: if it was stopped for the host's shutdown, or went down with
the host or the engine (:mod:`.host_exits`). A new task may take over its predecessor's container,
which then counts as one that it has created (:class:`ContainerTakeover`).
"""

import enum
from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.agent.core.serving import Serving
from swarmlet.engine.core.convert import Container
from swarmlet.model.defaults import restart_policy
from swarmlet.model.hooks import POST_START, hooks_of
from swarmlet.model.objects import StartFindings, TaskCause, TaskState, TaskStatus
from swarmlet.model.pressure import Supply
from swarmlet.model.quantities import format_bytes
from swarmlet.model.serving import is_optional
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime.clock import Instant

# --- the next step ------------------------------------------------------------------------------

UNHEALTHY: Final = "dockerexec: unhealthy container"

#: Why a task takes no clients while its host shuts down.
HOST_SHUTS_DOWN: Final = "its node shuts down"

#: Why a task whose readiness is optional does not serve.
RUNS_UNHEALTHY: Final = "it is unhealthy, and keeps running"
STARTS_AGAIN: Final = "it was started again, and is not healthy yet"


class TaskAction(enum.Enum):
    """The worker's next action for a task. Each is safe to repeat."""

    WAIT = enum.auto()  # nothing, until something changes
    PULL = enum.auto()
    CREATE = enum.auto()
    START = enum.auto()
    POST_START = enum.auto()  # its hooks; they run again if the daemon ends meanwhile
    STOP = enum.auto()  # stop signal, grace period, SIGKILL
    REMOVE = enum.auto()


class ShutdownPhase(enum.IntEnum):
    """The phase that one task has reached during the shutdown of its host."""

    NONE = enum.auto()
    QUEUED = enum.auto()  # it serves until its turn
    WITHDRAWN = enum.auto()  # it leaves the load balancers
    STOPPING = enum.auto()


class ActionFailure(msgspec.Struct, frozen=True):
    """An action that failed permanently, with the engine's error message."""

    action: TaskAction
    message: str


class ContainerTakeover(msgspec.Struct, frozen=True, kw_only=True):
    """The record that a task has taken over the container of an earlier one. It is kept on disk."""

    container_id: str
    #: The task that created the container. The sources of its mounts are named after that one.
    first_task: str
    #: When the last process of the earlier tasks had started.
    earlier_start: Instant
    #: From then on, the lines of the container's log are this task's.
    at: Instant

    def applied_to(self, container: Container) -> Container:
        """The container as new, until this task has started it. The last exit was not its own."""
        is_unstarted = not container.running and container.started_at == self.earlier_start
        if container.id != self.container_id or not is_unstarted:
            return container
        return replace(
            container,
            state="created",
            exit_code=0,
            oom_killed=False,
            error="",
            health="",
            last_check=None,
            failed_checks=(),
            failing_streak=0,
        )


class ForcedEnd(msgspec.Struct, frozen=True):
    """The node has killed a task, because the task held this amount of a supply that ran out."""

    supply: Supply
    amount: int

    @property
    def message(self) -> str:
        held = self.supply.format_amount(self.amount)
        return f"ended by its node, which was running out of {self.supply}: it had grown to {held}"


class ObservedTask(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one task as this node has observed it.

    ``hold``: create and start nothing until a manager answers. ``slot_busy``: another task of the
    slot must stop first. ``host_ended``: the container went down with its host or engine.
    ``interrupted``: the host began to shut down while the task ran; this is kept on disk until the
    task runs again. ``remark``: a warning for the user about a running task. ``failed_check``: the
    report of its failing health check (:mod:`.check_report`). ``serving``: its ports and its
    readiness.
    """

    status: TaskStatus | None = None
    container: Container | None = None
    image_missing: bool = False
    failure: ActionFailure | None = None
    host_ended: bool = False
    interrupted: bool = False
    shutdown: ShutdownPhase = ShutdownPhase.NONE
    hold: bool = False
    slot_busy: bool = False
    remark: str = ""
    #: A plain container that could write to the task's volumes at its last start.
    other_writer: str = ""
    #: The warning about the sent files that were left out at its last start.
    unapplied: str = ""
    failed_check: str = ""
    serving: Serving = Serving()
    #: The engine has sent the process a signal to stop, as for ``docker stop``.
    was_signalled: bool = False
    #: The container was started again after it had gone down with its host or engine.
    was_resumed: bool = False
    #: The start time of the last process in which the ``post_start`` hooks have succeeded.
    prepared: Instant = Instant(0)
    #: Why the ``pre_stop`` hooks have failed.
    unprepared_stop: str = ""
    #: The grace period in seconds, if the engine had to kill the process at its end.
    killed_after: int | None = None
    #: It is prepared, but the container that it will take over still belongs to its predecessor.
    awaits_container: bool = False
    takeover: ContainerTakeover | None = None
    forced_end: ForcedEnd | None = None
    #: Its container is removed as soon as the task has ended, since the disk is full.
    is_discarded: bool = False

    def state(self, task: Assignment) -> TaskState:
        """The task's state on this node or in the manager's assignment, whichever is further."""
        return max(self.status.state, task.state) if self.status else task.state

    def must_stop(self, task: Assignment) -> bool:
        """Whether the task's container is to stop now: for good, or for the host's shutdown."""
        return task.desired > TaskState.RUNNING or self.shutdown is ShutdownPhase.STOPPING


class LifecycleStep(msgspec.Struct, frozen=True):
    """One step of a task's lifecycle: report ``status`` unless it is None, then run ``action``."""

    action: TaskAction
    status: TaskStatus | None = None


def next_step(task: Assignment, observed: ObservedTask, now: Instant) -> LifecycleStep:
    if observed.state(task).ended:
        return _step_ended(task, observed)
    if task.desired > TaskState.RUNNING:
        return _step_stopping(observed, now)
    container = observed.container
    if container is None:
        return _step_absent(task, observed, now)
    if container.running:
        return _step_running(task, observed, now)
    if container.created or (
        observed.failure is not None and observed.failure.action is TaskAction.START
    ):
        return _step_created(task, observed, now)
    return _step_exited(task, observed, container, now)


def runs_once(task: Assignment) -> bool:
    """Whether a task is meant to run only once: a job, or restart condition none."""
    return task.job or restart_policy(task.spec).condition == "none"


def has_failed_its_check(task: Assignment, container: Container) -> bool:
    """Whether a container is unhealthy by a health check whose failure ends its task."""
    return container.health == "unhealthy" and not is_optional(task.spec)


def is_cleaned_up(task: Assignment, observed: ObservedTask) -> bool:
    """Whether a task has ended and its container is removed."""
    return observed.container is None and observed.state(task).ended


def _step_ended(task: Assignment, observed: ObservedTask) -> LifecycleStep:
    container = observed.container
    if container is None:
        return LifecycleStep(TaskAction.WAIT)
    if container.running:
        return LifecycleStep(TaskAction.STOP)
    if observed.is_discarded:
        return LifecycleStep(TaskAction.REMOVE)
    # Ended containers stay while their task is kept: its logs can still be read.
    return LifecycleStep(TaskAction.REMOVE if task.desired >= TaskState.REMOVE else TaskAction.WAIT)


def _step_stopping(observed: ObservedTask, now: Instant) -> LifecycleStep:
    if observed.container is not None and observed.container.running:
        return LifecycleStep(TaskAction.STOP)
    err = observed.unprepared_stop
    return _report(observed, now, TaskState.SHUTDOWN, "shutdown", TaskAction.WAIT, err=err)


def _step_absent(task: Assignment, observed: ObservedTask, now: Instant) -> LifecycleStep:
    state = observed.state(task)
    if state >= TaskState.STARTING:
        return _by_hand(_fail(observed, now, "the container was removed, but not by swarmlet"))
    if state < TaskState.ACCEPTED:
        return _report(observed, now, TaskState.ACCEPTED, "accepted", TaskAction.WAIT)
    if state < TaskState.PREPARING:
        return _report(observed, now, TaskState.PREPARING, "preparing", TaskAction.WAIT)
    if observed.failure is not None:
        return _report(
            observed,
            now,
            TaskState.REJECTED,
            "preparing",
            TaskAction.WAIT,
            err=observed.failure.message,
            cause=TaskCause.FAILED,
        )
    if observed.awaits_container:
        # An update stops the predecessor only after this report.
        return _report(observed, now, TaskState.READY, "prepared", TaskAction.WAIT)
    if observed.hold:
        return LifecycleStep(TaskAction.WAIT)
    return LifecycleStep(TaskAction.PULL if observed.image_missing else TaskAction.CREATE)


def _step_created(task: Assignment, observed: ObservedTask, now: Instant) -> LifecycleStep:
    state = observed.state(task)
    if observed.failure is not None:
        err = f"starting container failed: {observed.failure.message}"
        is_unused = observed.container is not None and observed.container.created
        return _report(
            observed,
            now,
            TaskState.FAILED,
            "starting",
            TaskAction.WAIT,
            err=err,
            cause=TaskCause.NOT_STARTED if is_unused else TaskCause.FAILED,
        )
    lacks_container = observed.status is not None and observed.status.container is None
    if state < TaskState.READY or (state is TaskState.READY and lacks_container):
        return _report(observed, now, TaskState.READY, "prepared", TaskAction.WAIT)
    if task.desired <= TaskState.READY or observed.hold or observed.slot_busy:
        return LifecycleStep(TaskAction.WAIT)
    if state < TaskState.STARTING:
        return _report(observed, now, TaskState.STARTING, "starting", TaskAction.START)
    return LifecycleStep(TaskAction.START)


def _step_running(task: Assignment, observed: ObservedTask, now: Instant) -> LifecycleStep:
    """The next step of a task whose container runs. It is starting until it first serves."""
    container = observed.container
    assert container is not None
    health = container.health
    serving = observed.serving
    if has_failed_its_check(task, container) or _failed_hook(observed) or observed.must_stop(task):
        return _report_check(observed, TaskAction.STOP)
    if observed.prepared != container.started_at and hooks_of(task.spec, POST_START):
        # No status comes before their end, since one with a process would bring clients.
        return LifecycleStep(TaskAction.POST_START)
    if observed.shutdown is ShutdownPhase.WITHDRAWN:
        # It reports itself unready before it stops, or other nodes would still send it clients.
        withdrawn = Serving(serving.listens, HOST_SHUTS_DOWN)
        return _with_serving(LifecycleStep(TaskAction.WAIT), observed, withdrawn)
    is_starting = observed.state(task) <= TaskState.STARTING
    if health == "unhealthy":
        serving = Serving(serving.listens, RUNS_UNHEALTHY, is_unhealthy=True)
    if task.serving and container.state == "paused":
        # Its ports stay open, so clients would connect and hang.
        serving = Serving(serving.listens, "its container is paused; to go on: docker unpause")
        if not is_starting:
            health = ""  # no check runs in a pause, so the report must not wait for one
    is_undecided = health == "starting" or serving.is_pending
    if is_starting and (is_undecided or serving.unready):
        # RUNNING would tell an update to stop the next old task.
        step = _report(observed, now, TaskState.STARTING, "starting", TaskAction.WAIT)
        if health == "starting":
            return _with_serving(step, observed, Serving())  # its time to serve has not begun
        reason = serving._replace(listens=None, is_pending=False, stands_by=False)
        return _with_serving(step, observed, reason)
    if health == "starting" and is_optional(task.spec) and _has_new_process(observed, container):
        # While it counts as halted nobody reaches it, and its health may depend on that.
        serving = Serving(serving.listens, STARTS_AGAIN)
    elif is_undecided:
        # It was started again in place. A new status would bring clients before it is ready.
        return _report_check(observed, TaskAction.WAIT)
    step = _report(
        observed, now, TaskState.RUNNING, "started", TaskAction.WAIT, err=observed.remark
    )
    return _with_serving(step, observed, serving)


def _failed_hook(observed: ObservedTask) -> str:
    failure = observed.failure
    return failure.message if failure and failure.action is TaskAction.POST_START else ""


def _has_new_process(observed: ObservedTask, container: Container) -> bool:
    status = observed.status
    return status is not None and (status.halted or status.container != container.status)


def _with_serving(step: LifecycleStep, observed: ObservedTask, serving: Serving) -> LifecycleStep:
    """The step, with a new status if the task's ports or its readiness have changed."""
    status = step.status or observed.status
    if status is None or Serving.reported_in(status) == serving:
        return step
    status = replace(status, listens=serving.listens, unready=serving.unready, cause=serving.cause)
    status = replace(status, stands_by=serving.stands_by)
    return replace(step, status=status)


def _step_exited(
    task: Assignment, observed: ObservedTask, container: Container, now: Instant
) -> LifecycleStep:
    if observed.forced_end is not None:
        return _fail(observed, now, observed.forced_end.message)
    if hook := _failed_hook(observed):
        return _fail(observed, now, hook)  # also if it has obeyed the stop signal with exit code 0
    succeeded = container.exit_code == 0 and not container.error and not container.oom_killed
    if _starts_again(task, observed, container, succeeded=succeeded):
        should_run = task.desired is TaskState.RUNNING and not (observed.hold or observed.slot_busy)
        return LifecycleStep(TaskAction.START if should_run else TaskAction.WAIT)
    if has_failed_its_check(task, container):
        # Swarm calls the task complete if it obeys the stop signal with exit code 0.
        exit_status = (
            f"task: non-zero exit ({container.exit_code}): " if container.exit_code else ""
        )
        return _fail(observed, now, exit_status + UNHEALTHY)
    if succeeded:
        step = _report(observed, now, TaskState.COMPLETE, "finished", TaskAction.WAIT)
    else:
        is_plain_exit = not (container.error or container.oom_killed)
        cause = TaskCause.EXIT_CODE if is_plain_exit else TaskCause.FAILED
        if observed.was_resumed and restart_policy(task.spec).after_first_run:
            cause = TaskCause.FAILED_AFTER_BOOT  # no manager can see that this was a second run
        step = _fail(observed, now, _exit_message(container), cause)
    return _by_hand(step) if observed.was_signalled else step


def _by_hand(step: LifecycleStep) -> LifecycleStep:
    """Mark a step's status as stopped by hand, so that no update counts it as a failure."""
    if step.status is None:
        return step
    return replace(step, status=replace(step.status, stopped_by_hand=True))


def _starts_again(
    task: Assignment, observed: ObservedTask, container: Container, *, succeeded: bool
) -> bool:
    """Whether a container that has ended starts again within its task."""
    if observed.interrupted:
        # Only a task that got no signal can have finished its work. After a signal, the exit code
        # 0 means that it has obeyed. A service that ends early may have lost a task that it needs.
        is_unsignalled = observed.shutdown in {ShutdownPhase.QUEUED, ShutdownPhase.WITHDRAWN}
        return not (is_unsignalled and succeeded and runs_once(task))
    # A completed job is never started again, even if its engine stopped at that moment.
    if task.job and succeeded:
        return False
    return observed.host_ended and not has_failed_its_check(task, container)


def _exit_message(container: Container) -> str:
    """The error message of a failed container: Docker's wording, plus any out-of-memory kill."""
    message = f"task: non-zero exit ({container.exit_code})"
    if container.error:
        message += f": {container.error}"
    if container.oom_killed and container.memory_limit:
        message += (
            f": out of memory, its limit of {format_bytes(container.memory_limit)} was reached"
        )
    elif container.oom_killed:
        message += ": its node ran out of memory"
    return message


def _fail(
    observed: ObservedTask, now: Instant, err: str, cause: TaskCause = TaskCause.FAILED
) -> LifecycleStep:
    return _report(
        observed, now, TaskState.FAILED, "started", TaskAction.WAIT, err=err, cause=cause
    )


def _report(  # noqa: PLR0913 - the fields of a status
    observed: ObservedTask,
    now: Instant,
    state: TaskState,
    message: str,
    action: TaskAction,
    *,
    err: str = "",
    cause: TaskCause | None = None,
) -> LifecycleStep:
    """Build a step that runs ``action``, with a new task status if there is a change to report."""
    last_status = observed.status
    container = observed.container
    container_status = container.status if container is not None else None
    if last_status is not None and last_status.state > state:
        return LifecycleStep(action)
    if (
        last_status is not None
        and last_status.state is state
        and last_status.container == container_status
        and not last_status.halted
    ):
        return _report_check(observed, action)
    forced_end = observed.forced_end
    status = TaskStatus(
        state=state,
        at=now,
        message=message,
        err=err,
        cause=cause,
        container=container_status,
        findings=_findings(observed),
        failed_check="" if state is TaskState.SHUTDOWN else observed.failed_check,
        no_anonymous_volumes=container is not None and container.no_anonymous_volumes,
        was_resumed=state.ended and observed.was_resumed,
        killed_after=observed.killed_after if state is TaskState.SHUTDOWN else None,
        ended_for=forced_end.supply if forced_end and state is TaskState.FAILED else None,
    )
    return LifecycleStep(action, status)


def _findings(observed: ObservedTask) -> StartFindings | None:
    findings = StartFindings(other_writer=observed.other_writer, unapplied=observed.unapplied)
    return None if findings == StartFindings() else findings


def _report_check(observed: ObservedTask, action: TaskAction) -> LifecycleStep:
    """Build a step that runs ``action``, and resends the status if ``failed_check`` changed."""
    status = observed.status
    if status is None or status.failed_check == observed.failed_check:
        return LifecycleStep(action)
    return LifecycleStep(action, replace(status, failed_check=observed.failed_check))
