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
        if container is None or not container.running or container.health == "unhealthy":
            return None
        return None if self.halted or self.observed.state(self.task).ended else container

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
    if live.health != "starting" or condition == sidecars.STARTED:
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
    if container is not None and container.running and main is not None and main.needs(task):
        return LifecycleStep(TaskAction.WAIT)
    if observed.state(task).ended or task.desired > TaskState.RUNNING:
        return lifecycle.next_step(task, observed, now)
    if container is None:
        is_absent = main is None or main.observed.container is None
        return lifecycle.next_step(task, replace(observed, hold=observed.hold or is_absent), now)
    is_leaving = main is not None and main.must_stop
    is_lost = not container.created and (is_leaving or has_lost_namespace(main, container, joined))
    if container.running and is_lost:
        step = LifecycleStep(TaskAction.STOP)
    else:
        hold = observed.hold or not may_start(task, main)
        observed = replace(observed, hold=hold, host_ended=observed.host_ended or is_lost)
        step = lifecycle.next_step(task, observed, now)
    status = step.status or observed.status
    is_up = status is not None and status.state is TaskState.RUNNING and not status.halted
    if status is not None and is_up and step.action is TaskAction.STOP and not is_leaving:
        return replace(step, status=replace(status, halted=True))  # its group gets no connections
    return step


def main_step(step: LifecycleStep, *, sidecars_run: bool, sidecars_exist: bool) -> LifecycleStep:
    """Delay a main task's stop or removal until its sidecars have stopped or are removed.

    Sidecar traffic would bypass a stopped VPN, and Podman removes no container that others depend
    on. ``sidecars_run`` does not count companions.
    """
    waits = sidecars_run if step.action is TaskAction.STOP else sidecars_exist
    is_ending = step.action in {TaskAction.STOP, TaskAction.REMOVE}
    return replace(step, action=TaskAction.WAIT) if is_ending and waits else step
