"""Judges an update by its attempts, and so decides each change of Docker's ``UpdateStatus``.

The reconcilers of services and of sidecars only report what they have found, and obey. They ask in
the decision that takes the next slots: a ruling that came a write later would cost one more task.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from typing import NamedTuple

from swarmlet.control import updater
from swarmlet.control.decision import earlier
from swarmlet.control.outcomes import outage_grace, proof, trial
from swarmlet.model.defaults import UpdatePolicy
from swarmlet.model.objects import Service, Task, WaitCause
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import AnyCommand
from swarmlet.state.store import StoreView


class SlotFindings(NamedTuple):
    """What a reconciler has found in the slots of an update."""

    #: The task by which each slot has failed (:mod:`.attempts`), the latest last.
    failed: Sequence[Task]
    #: The slots that the update has reached, or must.
    total: int
    #: Whether the reconciler is changing tasks, one of which may yet prove the version.
    is_changing_tasks: Callable[[], bool]
    #: A service of the same group whose rollback may still undo this update.
    awaited_member: Callable[[], Service | None]


class Halt(NamedTuple):
    """The ruling that an update replaces no further task."""

    #: None if the status says all already.
    command: AnyCommand | None
    #: The task by which it has failed. None in a grace period, after which it may go on.
    failed_by: Task | None = None


def is_too_many(policy: UpdatePolicy, failed: int, total: int) -> bool:
    """Whether an update stops when ``failed`` of its ``total`` slots have failed."""
    if not failed or policy.failure_action == "continue":
        return False
    return failed / total > policy.max_failure_ratio


class UpdateJudge:
    """Rules on an update or a rollback that runs, or that has completed and is on trial."""

    def __init__(
        self,
        view: StoreView,
        service: Service,
        findings: SlotFindings,
        now: Instant,
        steady_since: Instant,
    ) -> None:
        self._view = view
        self._service = service
        self._findings = findings
        self._now = now
        self._steady_since = steady_since
        self._step = updater.UpdateStep(service, now, view=view)
        #: When time alone may change the rulings that were asked for.
        self.wake_at: Instant | None = None

    def halt(self) -> Halt | None:
        """Pause the update or roll it back, if too many slots have failed without an excuse."""
        failed = self._findings.failed
        if not is_too_many(self._step.policy, len(failed), self._findings.total):
            return None
        news = self._failures_since_completion() if self._service.is_on_trial else failed
        if not news:
            return None
        grace = outage_grace.find(self._view, self._service, failed, self._now, self._steady_since)
        if grace is None:
            return Halt(self._step.fail(news[-1]), failed_by=news[-1])
        self._look_again(grace.due_at)
        if grace.command or self._service.is_on_trial:
            return Halt(grace.command)
        return Halt(self._await_proof())

    def end_trial(self, *, has_lapsed: bool = False) -> AnyCommand | None:
        """Make the success of a completed update final, once nothing can fail it any more.

        ``has_lapsed``: a task has stopped serving, and gets its time to serve again.
        """
        if self._proof.is_given:
            return proof.record(self._service)
        ends_at = trial.ends_at(self._service, self._now)
        if ends_at > self._now:
            self._look_again(ends_at)
            return None
        is_open = has_lapsed or self._awaits_proof() or self._awaited_member()
        return None if is_open else trial.end(self._service)

    def complete(self, skipped: Iterable[Task] = (), count: int = 0) -> AnyCommand | None:
        """Complete an update that has watched all its slots, but for ``count`` skipped ones."""
        # Without ``monitor``, it is the trial that waits for these.
        if not trial.applies_to(self._service.spec):
            if self._awaits_proof():
                return self._await_proof()
            if member := self._awaited_member():
                return self.go_on_after(WaitCause.GROUP, f"the update of {member.spec.name}")
        return self._step.complete(skipped, count)

    def go_on(self, awaited: Task | None) -> AnyCommand | None:
        """Record the progress of an unfinished update, and the task that holds it up."""
        if self._proof.is_given:
            return proof.record(self._service)
        return self._step.report_waiting(awaited)

    def go_on_after(self, cause: WaitCause, subject: str) -> AnyCommand | None:
        """As :meth:`go_on`, for an update that waits for something else than a task."""
        if self._proof.is_given:
            return proof.record(self._service)
        return self._step.report_reason(cause, subject)

    def _failures_since_completion(self) -> list[Task]:
        is_missed = proof.is_missed(self._service, self._proof) and not self._awaits_proof()
        failed = self._findings.failed
        return [t for t in failed if trial.is_news(self._service, t, is_proof_missed=is_missed)]

    @cached_property
    def _proof(self) -> proof.Proof:
        slots = {task.slot_key for task in self._findings.failed}
        found = proof.find(self._view, self._service, slots, self._now, self._steady_since)
        self._look_again(found.due_at)
        return found

    def _awaits_proof(self) -> bool:
        if self._proof.is_given or not proof.is_needed(self._service):
            return False
        return self._proof.due_at is not None or self._findings.is_changing_tasks()

    def _await_proof(self) -> AnyCommand | None:
        return self._step.report_reason(WaitCause.TASK, proof.awaited_run(self._service))

    def _awaited_member(self) -> Service | None:
        member = self._findings.awaited_member()
        if member is not None:
            self._look_again(Instant(self._now + proof.REPORT_TIME))
        return member

    def _look_again(self, at: Instant | None) -> None:
        self.wake_at = earlier(self.wake_at, at)
