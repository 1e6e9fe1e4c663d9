"""Hands a deployment over to the leader, and prints each step that the leader takes."""

import msgspec

from swarmlet.cli.app import App
from swarmlet.cli.service.wait import name_promotions
from swarmlet.cli.stacks.aftermath import Aftermath
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stacks.effects import Effects, find_effects
from swarmlet.cli.stacks.planning import Planner
from swarmlet.cli.stacks.steps import StackChange, describe_migrations, plan_request
from swarmlet.cli.stacks.turn import Turn, describe
from swarmlet.cli.stacks.watching import Outcome, PlanWatcher
from swarmlet.errors import SwarmletError
from swarmlet.model.api.plan_routes import (
    MAX_PLAN_BYTES,
    FailureReport,
    PlanProgress,
    PlanRequest,
    StepReport,
)
from swarmlet.model.stack_plans import FailureCause, PlanKind, StepEffect


class PlanTooLarge(Exception):
    """The changed specs of a stack do not fit into one entry of the managers' log."""


class Handover:
    """Submits one deployment to the leader, and follows it.

    ``change`` is set only after the wait for earlier deployments of the stack.
    """

    change: StackChange
    _request: PlanRequest

    def __init__(self, app: App, turn: Turn, planner: Planner, options: DeployOptions) -> None:
        self._app = app
        self._turn = turn
        self._planner = planner
        self._options = options
        self._effects: dict[str, Effects] = {}
        self._held: set[str] = set()

    def run(self) -> Outcome:
        """Hand the deployment over to the leader, and follow it to its end.

        Raises SwarmletError, or PlanTooLarge before any service has changed.
        """
        app, turn, options = self._app, self._turn, self._options
        turn.check_again = options.check_again
        first = self._hand_over()
        for other in turn.ahead if options.replaces else ():
            app.warn(f"this replaces {describe(other)}")
        for line in describe_migrations(self.change) if turn.kind is PlanKind.DEPLOYMENT else ():
            app.note(line)
        watcher = PlanWatcher(app, turn, self._request, self._show, is_brief=options.is_brief)
        try:
            outcome = watcher.watch(first)
        except SwarmletError as error:
            if watcher.progress is not None and watcher.progress.failure is not None:
                self._explain(error, watcher.progress.failure, watcher)
            raise
        left = {service.spec.name for service in outcome.deployed}
        for name in self._request.obsolete:
            if name not in left:
                app.note(f"service {name}  removed")
        name_promotions(app, outcome.statuses)
        return outcome

    def _hand_over(self) -> PlanProgress:
        options = self._options
        try:
            return self._turn.hand_over(
                self._work_out, replaces=options.replaces, timeout=options.timeout
            )
        except (SwarmletError, KeyboardInterrupt):
            # Else a colleague would deploy this build unawares, perhaps over a newer one.
            if tags := ", ".join(self._planner.built):
                self._app.warn(
                    f"this command's build stays as {tags}, and the next deployment takes it; "
                    "for another version, deploy with --build"
                )
            raise

    def _work_out(self) -> PlanRequest:
        if self._turn.has_waited:
            self._planner.read_again()
        self.change = self._planner.work_out(stores_needs=True, jobs_run=self._turn.jobs_run)
        self._request = plan_request(self.change, self._options)
        if len(msgspec.json.encode(self._request)) > MAX_PLAN_BYTES:
            raise PlanTooLarge
        self._effects = {}
        for step in self._request.steps:
            service = self.change.desired.get(step.service)
            # For a rerun, the counter of forced updates would be named as a change.
            if service and service.existing and step.spec and not service.reruns:
                effects = find_effects(self._app, service.existing, step.spec, service.wording)
                self._effects[step.service] = effects
        return self._request

    def _show(self, step: StepReport) -> None:
        app = self._app
        name = step.service
        service = self.change.desired.get(name)
        self._held.discard(name)
        if step.effect == StepEffect.HELD:
            self._held.add(name)
        elif step.effect == StepEffect.SKIPPED:
            app.warn(f"service {name} keeps what somebody else has written meanwhile")
        elif step.effect == StepEffect.UPDATED and service:
            app.note(f"service {name}  {'runs again' if service.runs_again else 'updated'}")
            self._effects.get(name, Effects()).show(app)
        elif step.effect != StepEffect.UNCHANGED:
            app.note(f"service {name}  {step.effect}")
        elif service and not service.is_idle and not self._options.is_brief:
            app.note(f"service {name}  unchanged{', login renewed' if service.headers else ''}")
        if step.was_started and service and service.is_start_wanted:
            app.note(f"service {name}  started")
        elif step.was_started:
            app.warn(f"service {name} was stopped by hand, and is started")

    def _explain(self, error: SwarmletError, failure: FailureReport, watcher: PlanWatcher) -> None:
        # What has replaced the plan, such as a stop, decides on the services that it has held.
        for name in () if failure.cause == FailureCause.OVERTAKEN else sorted(self._held):
            self._app.warn(f"{name} starts again when no job that it waits for runs any more")
        desired = self.change.desired
        written = {name: desired[name].spec for name in desired if watcher.has_changed(name)}
        Aftermath(self._app, self._turn.stack, written).explain(error, self._turn.id)
