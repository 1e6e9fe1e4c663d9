"""Compares the outcomes of a running plan's services with what the plan waits for."""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from swarmlet.control.filters import is_eligible
from swarmlet.control.health import ServiceHealth, health_of
from swarmlet.control.outcomes.judge import outcome_of
from swarmlet.control.stacks import conditions, repetition, verdict
from swarmlet.control.stacks.verdict import Readiness, Verdict
from swarmlet.model.defaults import MONITOR, longest_monitor
from swarmlet.model.dependencies import Dependency
from swarmlet.model.objects import Service
from swarmlet.model.outcomes import OutcomeCause
from swarmlet.model.service_health import ServiceState, SlotProblemCause
from swarmlet.model.specs import Resources, ServiceSpec
from swarmlet.model.stack_plans import Goal, Plan, PlanKind, StepAction
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.sidecars import main_of
from swarmlet.state.store import StoreView
from swarmlet.state.task_claims import may_run

#: The time in which the leader makes a service's tasks. A global service that has none by then is
#: taken to have no suitable node.
NO_NODE: Final = 5 * SECOND


class PlanJudge:
    """Judges the steps and services of a plan in one state of the cluster.

    A verdict's reason does not name its service.
    """

    def __init__(self, view: StoreView, stack: str, plan: Plan, now: Instant) -> None:
        self._view = view
        self._stack = stack
        self._plan = plan
        self._now = now
        self._health: dict[str, ServiceHealth] = {}
        self.steps = {step.service: step for step in plan.steps}
        self.pending = {step.service: step for step in plan.pending()}
        #: The plan's entry in the history of its stack, if it has one.
        self.version = next((d for d in view.deployments.get(stack, ()) if d.id == plan.id), None)
        self.is_atomic = self.version is not None and self.version.atomic

    def health(self, service: Service) -> ServiceHealth:
        if service.id not in self._health:
            self._health[service.id] = health_of(self._view, service)
        return self._health[service.id]

    def services(self) -> list[Service]:
        """The services that the plan's completed steps have asked to run."""
        names = (name for name, step in self.steps.items() if step.action is StepAction.RUN)
        taken = (name for name in names if name not in self.pending)
        return list(filter(None, map(self._view.service_by_name, taken)))

    def of_dependency(self, need: Dependency) -> Verdict:
        """Judge a dependency: RUNNING once it is met, FAILED if it never will be."""
        step = self.steps.get(need.service)
        if step is None or step.action is StepAction.IDLE:
            return Verdict(Readiness.RUNNING)
        if need.service in self.pending:
            return Verdict(Readiness.STARTING, "its turn has not come")
        if not need.awaited:
            return Verdict(Readiness.RUNNING)
        own = self.of_step(need.service)
        service = self._view.service_by_name(need.service)
        main = main_of(self._view, service) if service else None
        if step.action is StepAction.STOP and main and main.spec.name in self.pending:
            return Verdict(Readiness.RUNNING)  # it ends only with that one, which may wait for this
        if service is None or step.action is not StepAction.RUN:
            return own
        if (self._plan.kind, self._plan.goal) == (PlanKind.RESTART, Goal.SERVING):
            # A service that does not survive its restart must not take the others down too.
            if own.progress is Readiness.RUNNING and not self.has_run_for(service, MONITOR):
                return Verdict(Readiness.STARTING, "it must keep running")
            return own
        health = self.health(service)
        return conditions.judge_condition(self._view, need.condition, service, health, own)

    def of_step(self, name: str) -> Verdict:
        """Judge a step that the plan has carried out: RUNNING once it has taken full effect."""
        step = self.steps[name]
        service = self._view.service_by_name(name)
        if step.action is StepAction.RUN:
            if service is None:
                return Verdict(Readiness.FAILED, "somebody has removed it")
            return self._of_service(service)
        if step.action is StepAction.IDLE or self._plan.kind is PlanKind.DEPLOYMENT:
            return Verdict(Readiness.RUNNING)
        if step.action is StepAction.STOP and service is not None:
            is_followers = main_of(self._view, service) is not None
            if self.health(service).state is not ServiceState.STOPPED and not is_followers:
                return Verdict(Readiness.FAILED, "somebody has started it")
        return self.of_ending(step.service_id)

    def of_ending(self, service_id: str) -> Verdict:
        """Judge a service's stop or removal. RUNNING means done: no task is left on a live node."""
        tasks = self._view.tasks_of_service(service_id)
        if any(task.is_active or may_run(self._view, task) for task in tasks):
            return Verdict(Readiness.STARTING, "it is still stopping")
        return Verdict(Readiness.RUNNING)

    def _of_service(self, service: Service) -> Verdict:
        health = self.health(service)
        if health.state is ServiceState.STOPPED:
            main = main_of(self._view, service)
            if main is not None and main.spec.name in self.pending:
                return Verdict(Readiness.STARTING, "its main service has yet to start")
            # It has converged without any task, and the plan would pass untried.
            return Verdict(Readiness.FAILED, "somebody has stopped it")
        change = self.version.changes.get(service.spec.name) if self.version else None
        own = verdict.judge_service(self._view, service, change, health)
        if health.automatic and service.written > self._plan.began_index:
            return self._of_rollback(service, own)
        if own.cause is OutcomeCause.UPDATE_PAUSED and self._only_starts(service):
            return self._beside_pause(service, health, own)
        if own.progress is Readiness.FAILED:
            return own
        if own.is_monitored and self._plan.goal is Goal.STARTED and not self.is_atomic:
            own = Verdict(Readiness.RUNNING)  # as in Compose; a crash still fails the update
        return self._objection(service, health) or own

    def _only_starts(self, service: Service) -> bool:
        """Whether the plan only makes sure that a service runs, and does not update it."""
        step = self.steps[service.spec.name]
        is_deployed = self._plan.kind is PlanKind.DEPLOYMENT and not step.keeps_settings
        return not (is_deployed or step.writes)

    def _beside_pause(self, service: Service, health: ServiceHealth, paused: Verdict) -> Verdict:
        """Judge the start of a service with a paused update: it fails unless its tasks come up.

        A crash from before the stop must not fail the start, and keep the dependents down.
        """
        assert service.update_status is not None
        first = self._view.task(service.update_status.failed_task)
        failed = filter(None, (first, *(reason.task for reason in health.reasons)))
        if any((task.ended_at or task.late_at) > self._plan.began_at for task in failed):
            return paused
        unplaced = [each for each in health.reasons if each.cause is SlotProblemCause.NO_PLACE]
        # As in any start, replicas without room are not waited for while others run.
        tolerated = len(unplaced) if health.counts.running else 0
        if sum(health.others.values()) <= tolerated:
            return self._objection(service, health) or Verdict(Readiness.RUNNING)
        if unplaced:
            return Verdict(Readiness.HINDERED, unplaced[0].message, is_stuck=True)
        has_coming_task = any(not task.serves for task in self._view.active_tasks(service.id))
        if has_coming_task or abs(self._now - service.updated_at) < NO_NODE:
            return Verdict(Readiness.STARTING, "not all of its tasks run")
        return paused

    def _of_rollback(self, service: Service, own: Verdict) -> Verdict:
        if service.is_updating and not self.is_atomic:
            # Else the command would end before the old version is back.
            return Verdict(Readiness.STARTING, "it is being rolled back")
        if own.progress is Readiness.FAILED:
            return own
        return Verdict(Readiness.FAILED, "the update was rolled back")

    def _objection(self, service: Service, health: ServiceHealth) -> Verdict | None:
        """Apply the extra checks that a plan makes of a service; None if it passes them."""
        if health.state is ServiceState.SCHEDULED:
            return None
        if service.is_stopped and not health.converged and not health.counts.running:
            return Verdict(Readiness.FAILED, "a rollback or a failure has ended the job's tries")
        for problem in health.reasons:
            # Who gives a timeout expects room to appear within it.
            needs_all = self._plan.timeout and not self._plan.is_default_timeout
            if needs_all and problem.cause is SlotProblemCause.NO_PLACE:
                return Verdict(Readiness.HINDERED, problem.message, is_stuck=True)
        # A global service looks converged until the leader has made its first task.
        is_global = not (service.spec.mode.replicated or service.spec.mode.replicated_job)
        has_no_task = not health.counts.wanted and not health.counts.completed
        if is_global and has_no_task and abs(self._now - service.updated_at) < NO_NODE:
            return Verdict(Readiness.STARTING, "it has no task yet")
        return None

    def failures(self) -> Iterator[Verdict]:
        """The failures among the taken steps that no remaining step can end."""
        names = (service.spec.name for service in self.services())
        verdicts = (self.of_step(name).of(name) for name in names)
        # Without a cause it is a change by hand, which may be undone before the plan ends. And a
        # service may keep crashing for lack of one that the plan has yet to write.
        unsure = {None, OutcomeCause.CRASH_LOOP}
        return (v for v in verdicts if v.progress is Readiness.FAILED and v.cause not in unsure)

    def is_tolerated(self, failure: Verdict) -> bool:
        """Whether the plan may succeed although a service has failed."""
        service = self._view.service_by_name(failure.service)
        if service is None or self._plan.goal is not Goal.STARTED:
            return self._plan.goal is Goal.WRITTEN
        # As in Compose, it is enough that the service has started.
        if failure.cause in {OutcomeCause.CRASH_LOOP, OutcomeCause.ENDLESS}:
            return True
        final = {SlotProblemCause.ENDED, SlotProblemCause.FAILED}
        has_ended = any(reason.cause in final for reason in self.health(service).reasons)
        return has_ended and self.has_started(service)

    def has_started(self, service: Service) -> bool:
        """Whether a service has had processes, and has not rolled the plan's write back."""
        health = self.health(service)
        is_undone = health.automatic and service.written > self._plan.began_index
        return conditions.has_had_processes(self._view, service, health) and not is_undone

    def lacks_room(self, name: str) -> bool:
        """Whether a service with reservations finds no node, although one meets its constraints."""
        service = self._view.service_by_name(name)
        if service is None or service.spec.task_template.reservations == Resources():
            return False
        causes = {reason.cause for reason in self.health(service).reasons}
        nodes = (node for node in self._view.nodes() if node.schedulable)
        has_suitable = any(is_eligible(service.spec.template, node) for node in nodes)
        return has_suitable and SlotProblemCause.NO_PLACE in causes

    def has_run_for(self, service: Service, period: int) -> bool:
        """Whether a service that runs has no task which started within this time."""
        return service.spec.is_job or abs(self._now - self.health(service).since) >= period

    def is_known_to_run(self, service: Service) -> bool:
        """Whether the plan restarts a service that was running, and gives it nothing new."""
        step = self.steps[service.spec.name]
        if self._plan.kind is not PlanKind.RESTART or step.starts:
            return False
        # People restart a service so that it reads the files that they have edited on its node.
        if any(mount.type == "bind" for mount in service.spec.template.container.mounts):
            return False
        before = service.previous_spec
        if before is None or _unforced(before) != _unforced(service.spec):
            return False
        return not outcome_of(self._view, service, self.health(service)).incidents

    def monitor_period(self) -> int:
        """How long the services must keep running; 0 if all ran that long before the plan."""
        services = self.services()
        period = longest_monitor(service.spec for service in services)
        for service in services:
            is_written = self.steps[service.spec.name].writes
            has_tasks = self.health(service).counts.wanted and not service.spec.is_job
            if has_tasks and (is_written or not self.has_run_for(service, period)):
                return period
        return 0

    def unproven_recovery(self) -> Verdict | None:
        """The crashing service that a repeated deployment must wait for, although it runs now."""
        if self._plan.kind is not PlanKind.DEPLOYMENT:
            return None
        services = self.services()
        return repetition.unproven_recovery(
            self._view, self._stack, self.version, services, self._now
        )


def _unforced(spec: ServiceSpec) -> ServiceSpec:
    return replace(spec, task_template=replace(spec.task_template, force_update=0))
