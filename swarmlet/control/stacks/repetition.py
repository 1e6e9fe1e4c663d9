"""Keeps the repetition of a failed deployment from succeeding between two crashes of a service.

A repetition starts no new version, so a crash after its end would not fail it. The pipeline would
pass, and a rollback would take the crashing version for one that has worked.
"""

from swarmlet.control import trial
from swarmlet.control.health import SlotProblem
from swarmlet.control.stacks.verdict import Readiness, Verdict, is_new_version
from swarmlet.model.defaults import MONITOR
from swarmlet.model.objects import Service, Task
from swarmlet.model.service_health import CRASH_LOOP, SlotProblemCause
from swarmlet.model.stacks import Deployment, DeploymentState
from swarmlet.runtime.clock import Instant
from swarmlet.state.store import StoreView


def unproven_recovery(
    view: StoreView, stack: str, deployment: Deployment, now: Instant
) -> Verdict | None:
    """The verdict on a service that runs, but has not yet outlasted its crashes; else None."""
    if not _repeats_failure(view, stack, deployment):
        return None
    for service in filter(None, map(view.service_by_name, deployment.services)):
        if not trial.applies_to(service.spec):
            continue
        for task in view.steady_slots(service.id).values():
            crashes = [t for t in view.tasks_in_slot(task.slot_key) if _is_slow_crash(service, t)]
            if len(crashes) < CRASH_LOOP:
                continue
            longest_run = max(crash.ended_at - crash.running_at for crash in crashes)
            if abs(now - task.running_at) < min(2 * longest_run, trial.FIRST_MINUTE):
                last = max(crashes, key=lambda crash: crash.ended_at)
                problem = SlotProblem(SlotProblemCause.FAILING, last)
                verdict = Verdict(
                    Readiness.HINDERED, problem.message, problem.plain_message, is_stuck=True
                )
                return verdict.of(service.spec.name)
    return None


def _repeats_failure(view: StoreView, stack: str, deployment: Deployment) -> bool:
    """Whether no service has got a new version between a failed deployment and this one's end.

    With a new version, a service that was crashing before would block the others' releases.
    """
    for version in reversed(view.deployments[stack]):
        if version.number > deployment.number:
            continue
        if version.state is DeploymentState.FAILED:
            return True
        if version.is_rollback or any(map(is_new_version, version.changes.values())):
            return False
    return False


def _is_slow_crash(service: Service, task: Task) -> bool:
    """Whether a task of the present version has crashed in its first minute, but not at once."""
    is_slow = MONITOR <= task.ended_at - task.running_at <= trial.FIRST_MINUTE
    is_present = task.spec.container == service.spec.template.container
    return is_slow and is_present and trial.has_crashed(service.spec, task)
