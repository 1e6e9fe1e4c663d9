"""Hands a deployment over to the leader, and prints each step that the leader takes."""

import msgspec

from swarmlet.cli.app import App
from swarmlet.cli.service.wait import name_promotions
from swarmlet.cli.stacks.aftermath import Aftermath
from swarmlet.cli.stacks.changes import effects_of
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stacks.effects import Effects
from swarmlet.cli.stacks.preparation import Preparation
from swarmlet.cli.stacks.turn import Turn, describe
from swarmlet.cli.stacks.wanted import PreparedStack, describe_migrations
from swarmlet.cli.stacks.watching import Outcome, PlanWatcher
from swarmlet.client.api import RemoteError
from swarmlet.errors import NotSupported, SwarmletError
from swarmlet.model.api.plan_routes import (
    MAX_PLAN_BYTES,
    FailureReport,
    PlanProgress,
    PlanRequest,
    StepReport,
    StepRequest,
)
from swarmlet.model.api.wanted_stacks import DeployRequest, ServiceEffect, StackPlan, Treatment
from swarmlet.model.stack_plans import FailureCause, PlanKind, StepAction, StepEffect


class PlanTooLarge(Exception):
    """An older manager cannot store the plan, which does not fit into one entry of the log."""


class Handover:
    """Submits one deployment to the leader, and follows it.

    ``change`` is set only after the wait for earlier deployments of the stack, and ``plan`` once
    that has begun.
    """

    change: PreparedStack
    plan: StackPlan

    def __init__(
        self, app: App, turn: Turn, preparation: Preparation, options: DeployOptions
    ) -> None:
        self._app = app
        self._turn = turn
        self._preparation = preparation
        self._options = options
        self._effects: dict[str, Effects] = {}
        self._held: set[str] = set()

    def run(self) -> Outcome:
        """Hand the deployment over to the leader, and follow it to its end.

        Raises SwarmletError, or PlanTooLarge before any service has changed.
        """
        app, turn, options = self._app, self._turn, self._options
        turn.check_again = options.check_again
        if turn.kind is PlanKind.DEPLOYMENT:
            turn.preview = self._preparation.quiet_preview
        first = self._hand_over()
        for other in turn.ahead if options.replaces else ():
            app.warn(f"this replaces {describe(other)}")
        for line in describe_migrations(self.plan):
            app.note(line)
        watcher = PlanWatcher(app, turn, self._watched(), self._show, is_brief=options.is_brief)
        try:
            outcome = watcher.watch(first)
        except SwarmletError as error:
            if watcher.progress is not None and watcher.progress.failure is not None:
                self._explain(error, watcher.progress.failure, watcher)
            raise
        left = {service.spec.name for service in outcome.deployed}
        for name in self.plan.obsolete:
            if name not in left:
                app.note(f"service {name}  removed")
        name_promotions(app, outcome.statuses)
        return outcome

    def _hand_over(self) -> PlanProgress:
        options = self._options
        try:
            if options.manager_plans:
                return self._send_specs()
            return self._turn.hand_over(
                self._plan_here, replaces=options.replaces, timeout=options.timeout
            )
        except (SwarmletError, KeyboardInterrupt):
            # Else a colleague would deploy this build unawares, perhaps over a newer one.
            if tags := ", ".join(self._preparation.built):
                self._app.warn(
                    f"this command's build stays as {tags}, and the next deployment takes it; "
                    "for another version, deploy with --build"
                )
            raise

    def _send_specs(self) -> PlanProgress:
        options = self._options
        try:
            begun = self._turn.deploy(
                self._prepare, replaces=options.replaces, timeout=options.timeout
            )
        except RemoteError as error:
            if error.status == NotSupported.http_status:
                raise PlanTooLarge from error
            raise
        self.plan = begun
        return begun.progress

    def _prepare(self) -> DeployRequest:
        if self._turn.has_waited:
            self._preparation.read_again()
        self.change = self._preparation.prepare(stores_needs=True)
        desired = self.change.desired
        self._effects = {name: effects_of(self._app, each) for name, each in desired.items()}
        return self.change.request(self._options)

    def _plan_here(self) -> PlanRequest:
        from swarmlet.cli.stacks import older_planning  # noqa: PLC0415 - few deployments need it

        turn = self._turn
        asked = self._prepare()
        existing = self.change.existing
        planned = older_planning.plan_here(self._app, turn.stack, asked, existing, turn.jobs_run)
        self.plan = planned.report
        request = planned.as_request(asked)
        if len(msgspec.json.encode(request)) > MAX_PLAN_BYTES:
            raise PlanTooLarge
        return request

    def _watched(self) -> PlanRequest:
        """The plan as far as its watcher needs it."""
        request = self.change.request(self._options)
        steps = tuple(
            StepRequest(service=step.service, action=StepAction(step.action), after=step.after)
            for step in self.plan.steps
        )
        return PlanRequest(
            kind=request.kind, steps=steps, timeout=request.timeout, atomic=request.atomic
        )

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
            reruns = any(
                s.service == name and s.effect == ServiceEffect.RERUN for s in self.plan.steps
            )
            app.note(f"service {name}  {'runs again' if reruns else 'updated'}")
            self._effects.get(name, Effects()).show(app)
        elif step.effect != StepEffect.UNCHANGED:
            app.note(f"service {name}  {step.effect}")
        elif service and service.treatment is not Treatment.IDLE and not self._options.is_brief:
            app.note(f"service {name}  unchanged{', login renewed' if service.headers else ''}")
        if step.was_started and name in self._options.treatments:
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
