"""Says what a failed deployment has left behind, and follows the rollback of an atomic one."""

from collections.abc import Mapping, Sequence
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.loosening import warn_of_loosened_guards
from swarmlet.cli.common.services import list_stack_services
from swarmlet.cli.errors import DidNotConverge
from swarmlet.cli.stacks import older_history, rollback
from swarmlet.cli.stacks.history import read_history
from swarmlet.display.changes import OPEN_STATES
from swarmlet.errors import SwarmletError
from swarmlet.model import older_texts
from swarmlet.model.api.stacks import DeploymentProgress, RollbackPlan
from swarmlet.model.deployment_states import Action, DeploymentState
from swarmlet.model.paths import name_first
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_dialect import stack_command

#: The maximum number of services that an error names; the others are counted.
_MAX_NAMES: Final = 20


class Aftermath:
    """Explains the state in which a failed deployment has left its stack.

    ``written`` are the deployment's specs, to say which guards a rollback takes away.
    """

    def __init__(self, app: App, stack: str, written: Mapping[str, ServiceSpec]) -> None:
        self._app = app
        self._stack = stack
        self._written = written
        self._specs = list(written.values())

    def explain(self, error: SwarmletError, deployment_id: str) -> None:
        """Add the state of the stack to the error of a deployment."""
        try:
            # A deployment that repeats a failed one has written nothing.
            self._specs = self._specs or [
                member.spec for member in list_stack_services(self._app, self._stack)
            ]
            record = rollback.find_deployment(self._app, self._stack, deployment_id)
            if record is None:
                return
            has_failed = record.state == DeploymentState.FAILED
            if has_failed and record.atomic:
                self._explain_rollback(error, record.version)
            elif has_failed:
                self._explain_leftovers(error, record)
            elif record.atomic:
                add_outcome(error, "nothing was taken back", self._history_advice)
            if has_failed:
                self._name_point(error, record)
        except SwarmletError:
            add_outcome(error, f"the state of {self._stack} is not known", self._history_advice)

    def _command(self, words: str) -> str:
        return stack_command(self._stack, self._specs, words)

    def _name_point(self, error: SwarmletError, failed: DeploymentProgress) -> None:
        point = failed.point
        # A plan that was refused at its point has changed nothing.
        if point and point.is_taken and point.volumes and isinstance(error, DidNotConverge):
            target = failed.proven_before or failed.version - 1
            command = self._command(f"rollback --with-data --to {target}")
            add_outcome(error, error.outcome, f"to return the data too: {command}")

    @property
    def _history_advice(self) -> str:
        return f"see {self._command('history')}"

    def _explain_leftovers(self, error: SwarmletError, failed: DeploymentProgress) -> None:
        version = failed.version
        history = read_history(self._app, self._stack)
        if history and history[0].version > version:
            # A rollback to the version before this one would undo a colleague's work too.
            outcome = f"{self._stack} has changed again since, in version {history[0].version}"
            add_outcome(error, outcome, self._history_advice)
            return
        proven = failed.proven_before
        if proven is None:
            proven = older_history.proven_before(history, version)
        target = proven or version - 1
        plan = rollback.request(self._app, self._stack, target, dry_run=True)
        changed = plan.services(Action.UPDATE, Action.CREATE, Action.REMOVE)
        if not changed:
            add_outcome(error, rollback.describe_jobs(plan))
            return
        undo = f"rollback --to {target}" if target else "rm"
        add_outcome(
            error,
            stays_changed(changed),
            f"to undo the deployment: {self._command(undo)} ({rollback.LIMITS})",
        )

    def _explain_rollback(self, error: SwarmletError, version: int) -> None:
        """Wait for the rollback of a failed atomic deployment, and add its outcome to the error."""
        app = self._app
        stack = self._stack
        app.note(f"{stack}: version {version} failed; taking it back")
        if isinstance(error, DidNotConverge):  # its advice is for a service that stays as it is
            error.advice = "correct the cause, and deploy again"
        undo = rollback.wait_for_successor(app, stack, version)
        target = undo.returns_to
        if target is None:
            add_outcome(
                error, "another deployment began before it was taken back", self._history_advice
            )
            return
        try:
            outcome = rollback.follow(app, stack, undo.id, timeout=None)
        except DidNotConverge as early:
            add_outcome(error, f"{early.message}: {early.why}", self._history_advice)
            return
        if outcome.state in OPEN_STATES:
            result = "it is taken back when its stopped services start"
            add_outcome(error, result, self._command("start"))
            return
        if outcome.state != DeploymentState.SUCCEEDED:
            failure = outcome.message or "another deployment began"
            add_outcome(error, f"taking it back failed too: {failure}", self._history_advice)
            return
        plan = rollback.request(app, stack, target, dry_run=True)
        for warning in _warnings_with_guards_kept(plan):
            app.warn(warning)
        self._warn_of_guards_taken_back()
        if target:
            result = f"{stack} is back at version {target}"
            rest = f"{self._command('ps')} shows the tasks"
        else:
            result = "its services were removed"
            rest = f"{self._command('rm')} removes what is left"
        add_outcome(error, f"{result}; {rollback.describe_jobs(plan) or rollback.LIMITS}", rest)

    def _warn_of_guards_taken_back(self) -> None:
        members = list_stack_services(self._app, self._stack)
        restored = [member.spec for member in members if member.spec.name in self._written]
        written = self._written.values()
        warn_of_loosened_guards(self._app, written, restored, when="after the rollback, ")


def _warnings_with_guards_kept(plan: RollbackPlan) -> list[str]:
    """Reword a rollback's warnings for an automatic one, which keeps access restrictions."""
    if plan.dropped_guards is None:
        return list(map(older_texts.warning_with_guard_kept, plan.warnings))
    kept = {g.warning: f"{g.route} stays guarded by {g.guard}" for g in plan.dropped_guards}
    return [kept.get(warning, warning) for warning in plan.warnings]


def stays_changed(names: Sequence[str]) -> str:
    verb = "stays" if len(names) == 1 else "stay"
    return f"{name_first(names, _MAX_NAMES)} {verb} changed" if names else ""


def add_outcome(error: SwarmletError, outcome: str, advice: str = "") -> None:
    """Add the state of the stack, and advice, to an error."""
    error.outcome = outcome
    error.advice = "; ".join(filter(None, dict.fromkeys((error.advice, advice))))
