"""The lifecycle of a group on its node: sidecars start after their main task.

They stop before it, except companions, which stop after it.
These rules need no manager. They wrap those of one task (:mod:`.lifecycle`).
"""

from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.agent.core import lifecycle
from swarmlet.agent.core.lifecycle import LifecycleStep, ObservedTask, TaskAction
from swarmlet.engine.core.convert import Container
from swarmlet.model import host_access, sidecars
from swarmlet.model.objects import TaskState
from swarmlet.rpc.core.messages import Assignment
from swarmlet.runtime.clock import Instant, Seconds

#: The longest grace period of a sidecar whose main task has ended or is unhealthy.
LOST_GRACE: Final = Seconds(2.0)
#: How long a companion that is to stop waits for the same order to reach its main task.
COMPANION_WAIT: Final = Seconds(1.0)

_CHANGES_ROUTES: Final = frozenset({"NET_ADMIN", "ALL"})


class MainTask(NamedTuple):
    """A sidecar's main task on this node. ``halted``: its process was seen to end."""

    task: Assignment
    observed: ObservedTask
    halted: bool = False

    @property
    def live_container(self) -> Container | None:
        """The main task's container, if it runs and has not failed its health check."""
        container = self.observed.container
        if container is None or not container.running:
            return None
        if lifecycle.has_failed_its_check(self.task, container):
            return None
        return None if self.halted or self.observed.state(self.task).ended else container

    @property
    def container_id(self) -> str:
        """The ID of the container that the main task has, or is about to take over; else ""."""
        if self.observed.container is not None:
            return self.observed.container.id
        return self.task.kept_container if self.observed.awaits_container else ""

    @property
    def must_stop(self) -> bool:
        return self.observed.must_stop(self.task)

    def needs(self, sidecar: Assignment) -> bool:
        """Whether ``sidecar`` is a companion and its main task is ending but still running."""
        container = self.observed.container
        if container is None or not container.running or self.halted:
            return False
        is_ending = self.must_stop or self.live_container is None
        return is_ending and sidecars.is_companion(sidecar.service_labels)


def has_lost_namespace(main: MainTask | None, container: Container, joined: Instant) -> bool:
    """Whether the main process whose network namespace a sidecar shares is gone or unhealthy.

    ``joined`` is the start time of that process; 0 if the record is lost.
    """
    live = main.live_container if main else None
    if live is None:
        return True
    return live.started_at != joined if joined else live.started_at > container.started_at


def may_start(task: Assignment, main: MainTask | None) -> bool:
    """Whether a sidecar may start, given the state of its main task.

    A main task that can change IP routes may be a VPN, so its sidecars wait until it is healthy.
    Any other's health check may depend on its sidecars, so they start once the check has used half
    of its retries. Companions start at once.
    """
    live = main.live_container if main else None
    if main is None or live is None or main.must_stop:
        return False
    condition = sidecars.START.read(task.service_labels)
    if live.health not in {"starting", "unhealthy"} or condition == sidecars.STARTED:
        return True
    if condition == sidecars.HEALTHY or _can_change_routes(main.task) or live.check is None:
        return False
    is_companion = sidecars.is_companion(task.service_labels)
    return is_companion or live.failing_streak >= max(1, live.check.retries // 2)


def _can_change_routes(task: Assignment) -> bool:
    container = task.spec.container
    added = {name.upper().removeprefix("CAP_") for name in container.capability_add}
    return (
        bool(added & _CHANGES_ROUTES) or host_access.parse_host_access(container.labels).privileged
    )


def sidecar_step(
    task: Assignment, observed: ObservedTask, main: MainTask | None, joined: Instant, now: Instant
) -> LifecycleStep:
    """Decide the next step of a sidecar's task.

    A sidecar that has lost its namespace is stopped, which is no failure. It starts again in place
    if its main container does; otherwise the leader shuts it down with its main task.
    """
    container = observed.container
    is_running = container is not None and container.running
    if is_running and main is not None and main.needs(task):
        # Even if it was told to stop: the main task would lose its pool or its last log lines.
        return LifecycleStep(TaskAction.WAIT)
    if observed.state(task).ended or task.desired > TaskState.RUNNING:
        return lifecycle.next_step(task, observed, now)  # it ends like any other task
    if container is None:
        if main is None or not main.container_id:
            # It is created inside the main container's namespace, so that must exist first.
            observed = replace(observed, hold=True)
        return lifecycle.next_step(task, observed, now)

    # The main task waits with its own stop until its sidecars have stopped.
    is_leaving = main is not None and main.must_stop
    is_lost = False
    if not container.created:  # one that was never started has joined no namespace
        is_lost = is_leaving or has_lost_namespace(main, container, joined)
    if is_running and is_lost:
        # It would go on in a dead namespace, or send its traffic past a VPN that has failed.
        step = LifecycleStep(TaskAction.STOP)
    else:
        if not observed.hold and not may_start(task, main):
            observed = replace(observed, hold=True)
        if is_lost:
            # Its exit is no fault of its own. As a failure, it would use up restart attempts.
            observed = replace(observed, host_ended=True)
        step = lifecycle.next_step(task, observed, now)

    # Its group would get connections until the stop is over. One that leaves is withdrawn anyway.
    if step.action is TaskAction.STOP and not is_leaving:
        return _reporting_halt(step, observed)
    return step


def _reporting_halt(step: LifecycleStep, observed: ObservedTask) -> LifecycleStep:
    """Mark a step's status as halted, if the task would otherwise be reported as running."""
    status = step.status or observed.status
    if status is None or status.state is not TaskState.RUNNING or status.halted:
        return step
    return replace(step, status=replace(status, halted=True))


def main_step(step: LifecycleStep, *, sidecars_run: bool, sidecars_exist: bool) -> LifecycleStep:
    """Delay a main task's stop or removal until its sidecars have stopped or are removed.

    Sidecar traffic would bypass a stopped VPN, and Podman removes no container that others depend
    on. ``sidecars_run`` does not count companions.
    """
    waits = sidecars_run if step.action is TaskAction.STOP else sidecars_exist
    is_ending = step.action in {TaskAction.STOP, TaskAction.REMOVE}
    return replace(step, action=TaskAction.WAIT) if is_ending and waits else step
