"""Keeps the repetition of a failed deployment from succeeding between two crashes of a service.

A repetition starts no new version, so a crash after its end would not fail it. The pipeline would
pass, and a rollback would take the crashing version for one that has worked.
"""

from collections.abc import Iterable, Sequence

from swarmlet.control import trial
from swarmlet.control.health import SlotProblem
from swarmlet.control.stacks.verdict import Readiness, Verdict, is_new_version
from swarmlet.model.defaults import MONITOR
from swarmlet.model.objects import Service, Task
from swarmlet.model.service_health import CRASH_LOOP, SlotProblemCause
from swarmlet.model.stacks import DeploymentState
from swarmlet.runtime.clock import Instant
from swarmlet.state.store import StoreView


def unproven_recovery(
    view: StoreView, stack: str, services: Iterable[Service], began_at: Instant, now: Instant
) -> Verdict | None:
    """Find a service that has crashed, and has not run long enough since to count as stable."""
    failing_since = _failing_since(view, stack)
    if failing_since is None:
        return None
    for service in services:
        if not trial.applies_to(service.spec):
            continue
        # Not only steady slots: a task's successor shares its slot for minutes after a node's loss.
        for task in (task for task in view.active_tasks(service.id) if task.serves):
            # One crash is enough: the tasks that an outage leaves behind push the others out of
            # the slot's short history.
            recent = (t for t in view.tasks_in_slot(task.slot_key) if t.ended_at >= failing_since)
            crashes = [t for t in recent if _is_slow_crash(service, t)]
            longest_run = max((crash.ended_at - crash.running_at for crash in crashes), default=0)
            if abs(now - task.up_since) < min(2 * longest_run, trial.FIRST_MINUTE):
                return _verdict_on(crashes, began_at).of(service.spec.name)
    return None


def _verdict_on(crashes: Sequence[Task], began_at: Instant) -> Verdict:
    # Fail before the timeout: an atomic deployment blocks the next one, which may bring the fix.
    has_failed_again = sum(crash.ended_at >= began_at for crash in crashes) >= CRASH_LOOP
    progress = Readiness.FAILED if has_failed_again else Readiness.HINDERED
    problem = SlotProblem(SlotProblemCause.FAILING, max(crashes, key=lambda crash: crash.ended_at))
    return Verdict(progress, problem.message, problem.plain_message, is_stuck=True)


def _failing_since(view: StoreView, stack: str) -> Instant | None:
    """The start of the first failed deployment since the stack last changed; None if none failed.

    Failures from before the change do not count, or one crashing service would block the releases
    of all others.
    """
    since = None
    for version in reversed(view.deployments.get(stack, ())):
        if version.state is DeploymentState.FAILED:
            since = version.began_at
        if any(map(is_new_version, version.changes.values())):
            break
    return since


def _is_slow_crash(service: Service, task: Task) -> bool:
    """Whether a task of the service's current version crashed after running for a few seconds.

    There is no upper limit: a crash during a node's outage is reported late, so the task seems to
    have run for long.
    """
    is_slow = task.ended_at - task.up_since >= MONITOR
    is_present = task.spec.container == service.spec.template.container
    return is_slow and is_present and trial.has_crashed(service.spec, task)
