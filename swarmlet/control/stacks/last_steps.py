"""The steps that a version's plan leaves for last: the removal of the services that it lacks.

They wait for the verdict on the version, which may come long after its command has returned. So,
like the steps of a rollback, they follow from the version, and the executor takes them.
"""

from collections.abc import Sequence

from swarmlet.control.access import verdict as access
from swarmlet.control.access.denials import describe
from swarmlet.control.sidecars.versions import is_broken
from swarmlet.control.stacks import rollback
from swarmlet.control.stacks.executor import StepExecutor
from swarmlet.control.stacks.plan_steps import writes_of
from swarmlet.control.stacks.plan_verdict import PlanJudge
from swarmlet.model.deployment_states import Action
from swarmlet.model.objects import Service
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import stack_of
from swarmlet.model.stack_plans import (
    FailureCause,
    Plan,
    PlanFailure,
    PlanKind,
    PlanStep,
    StepAction,
)
from swarmlet.model.stacks import Deployment
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import ServiceWrite
from swarmlet.state.store import StoreView


class LastSteps:
    """The removals that are left of a version, in one state of the cluster."""

    def __init__(self, view: StoreView, stack: str, version: Deployment, now: Instant) -> None:
        self._view = view
        self._stack = stack
        self._version = version
        self._now = now
        steps = rollback.remaining_steps(view, stack, version)
        removed = [step.service for step in steps if step.action is Action.REMOVE]
        obsolete = map(view.service_by_name, version.obsolete)
        #: The services that go once the others have come up.
        self.leaving = [s for s in (*removed, *obsolete) if s and stack_of(s.spec) == stack]

    def in_the_way(self) -> list[Service]:
        """The broken sidecars among them. They go first, since new main tasks wait for them."""
        return [s for s in self.leaving if is_sidecar(s.spec) and is_broken(self._view, s)]

    def take(self, services: Sequence[Service]) -> ServiceWrite | PlanFailure | None:
        """The write that removes the next of these services."""
        view = self._view
        version = self._version
        # All are judged first, or a refusal would come when some services are gone already.
        if version.by_deployer and (denials := access.judge_removals(view, services)):
            return PlanFailure(FailureCause.REFUSED, describe(denials[:1]), denials[0].subject)
        steps = tuple(
            PlanStep(service=s.spec.name, action=StepAction.REMOVE, service_id=s.id)
            for s in services
        )
        plan = Plan(id=version.id, kind=PlanKind.REMOVAL, author=version.author, steps=steps)
        executor = StepExecutor(view, plan, PlanJudge(view, self._stack, plan, self._now))
        progress = executor.take_due_steps(lambda step: writes_of(view, plan, step, "", self._now))
        return progress if isinstance(progress, PlanFailure) else next(iter(progress.writes), None)
