"""Has the leader remove services of a stack and what they leave behind, and prints what goes."""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.common.output import count_of
from swarmlet.cli.common.polling import poll
from swarmlet.cli.common.services import advised_command
from swarmlet.cli.errors import DidNotConverge, PartialFailure
from swarmlet.cli.stacks import older_removal
from swarmlet.cli.stacks.data import volume_advice
from swarmlet.cli.stacks.ordered import Waiting
from swarmlet.cli.stacks.turn import Turn, describe
from swarmlet.cli.stacks.watching import going_on_alone
from swarmlet.errors import REFUSALS, FailedPrecondition, SwarmletError
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.plan_routes import FailureReport, PlanProgress
from swarmlet.model.api.wanted_stacks import LifecycleRequest
from swarmlet.model.origins import dotenv_config
from swarmlet.model.quantities import NANOS
from swarmlet.model.stack_plans import (
    Cleanup,
    FailureCause,
    PlanKind,
    PlanState,
    StepEffect,
)


class Removal(NamedTuple):
    """The services to remove, and what to clean up after them."""

    services: Sequence[ApiService]
    cleanup: Cleanup
    #: Each service goes before those that it needs; without any, all go at once.
    depends_on: Mapping[str, tuple[str, ...]] = {}
    #: Even with ``--detach``, the exit status says whether networks and files could be removed.
    has_leftovers: bool = True

    def request(self, waiting: Waiting) -> LifecycleRequest:
        return LifecycleRequest(
            kind=PlanKind.REMOVAL,
            services=tuple(service.spec.name for service in self.services),
            depends_on=dict(self.depends_on),
            cleanup=self.cleanup,
            timeout=0 if waiting.detach else int((waiting.timeout or 0) * NANOS),
        )


def remove(
    app: App, stack: str, asked: Removal, waiting: Waiting, look_again: Callable[[], Removal]
) -> None:
    """Remove services of a stack and what they leave behind.

    If the command had to wait for its turn, ``look_again`` says what to remove by then. Raises
    SwarmletError.
    """
    turn = Turn.ask_for(app, stack, PlanKind.REMOVAL)
    if turn is None:
        older_removal.remove(app, stack, asked.services, asked.request(waiting), waiting)
        return
    # The removal of a part waits, or it would leave half a deployment.
    replaces = asked.cleanup.is_whole and bool(turn.ahead) and not turn.follows_removal

    def wanted() -> LifecycleRequest:
        removal = look_again() if turn.has_waited and not replaces else asked
        return removal.request(waiting)

    first = turn.change_lifecycle(wanted, replaces=replaces, timeout=waiting.timeout)
    for other in turn.ahead if replaces else ():
        app.warn(f"this ends {describe(other)}")
    with going_on_alone(app, turn):
        last = _follow(app, turn, first, asked, detach=waiting.detach)
    if last.failure is not None:
        raise _error_of(app, stack, asked.cleanup, last.failure, last.stopping)
    if asked.cleanup.is_whole and turn.has_stored_dotenv:
        app.note(
            f"the cluster keeps the .env of {stack} for its next deployment; "
            f"an admin removes it with: swarmlet config rm {dotenv_config(stack)}"
        )


def _follow(
    app: App, turn: Turn, progress: PlanProgress, asked: Removal, *, detach: bool
) -> PlanProgress:
    reports = poll(app, turn.progress)
    steps_shown = 0
    cleaned_shown = 0
    stopping = 0
    while True:
        for step in progress.taken[steps_shown:]:
            if step.effect == StepEffect.REMOVED:
                app.note(f"Removing service {step.service}")
        if progress.stopping not in {0, stopping} and not detach:
            app.note(f"stack {turn.stack}: {count_of(progress.stopping, 'task')} still stopping")
        for line in progress.cleaned[cleaned_shown:]:
            app.note(f"Removing {line}")
        may_leave = detach and not (progress.pending or asked.has_leftovers)
        if progress.state != PlanState.RUNNING or may_leave:
            return progress
        steps_shown = len(progress.taken)
        cleaned_shown = len(progress.cleaned)
        stopping = progress.stopping
        progress = next(reports)


def _error_of(
    app: App, stack: str, cleanup: Cleanup, failure: FailureReport, stopping: int
) -> SwarmletError:
    if failure.cause == FailureCause.REFUSED:
        return REFUSALS.get(failure.code, FailedPrecondition)(failure.message)
    if failure.cause == FailureCause.VOLUMES:
        advice = volume_advice(stack, is_all=cleanup.all_volumes)
        return PartialFailure(failure.message, advice=advice)
    if failure.cause == FailureCause.TIMEOUT and stopping:
        return DidNotConverge(f"{stack} still has {stopping} tasks", advice="swarmlet task ls")
    return DidNotConverge(
        f"this removal of {stack} did not run to its end: {failure.message}",
        advice=f"{advised_command(app, stack, 'services')} shows what is left",
    )
