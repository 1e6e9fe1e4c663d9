"""Has the leader stop, start or restart a stack's services in the order of ``depends_on``."""

from collections.abc import Container
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.cli.app import App
from swarmlet.cli.common.services import list_stack_services
from swarmlet.cli.service.convergence import ServiceProgress
from swarmlet.cli.stacks.turn import Turn, describe
from swarmlet.cli.stacks.watching import PlanWatcher
from swarmlet.errors import SwarmletError
from swarmlet.model.api.plan_routes import PlanRequest, StepReport, StepRequest
from swarmlet.model.api.wanted_stacks import LifecycleRequest
from swarmlet.model.quantities import NANOS
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.stack_plans import PlanKind, StepAction

_DONE: Final = {
    PlanKind.RESTART: "restarted",
    PlanKind.START: "started",
    PlanKind.STOP: "stopped",
}


class Waiting(NamedTuple):
    """The options ``--detach`` and ``--timeout`` (in seconds) of a command that waits."""

    detach: bool = False
    timeout: float | None = None


def _ends_all(app: App, turn: Turn, names: Container[str]) -> bool:
    """Whether a stop covers all running services of a stack that somebody else is changing.

    Such a stop does not wait for its turn. A stop of some services does, or it would leave half a
    deployment. Nor does it end another stop, whose command would fail although all has stopped.
    """
    if all(other.kind == PlanKind.STOP for other in turn.ahead) or turn.follows_removal:
        return False
    members = list_stack_services(app, turn.stack)
    return all(s.spec.name in names or s.stopped or is_sidecar(s.spec) for s in members)


def carry_out(
    app: App, turn: Turn, wanted: LifecycleRequest, waiting: Waiting
) -> list[ServiceProgress]:
    """Send a request, and print each service that its plan reaches. Raises SwarmletError."""
    request = replace(wanted, timeout=int((waiting.timeout or 0) * NANOS))
    replaces = turn.kind is PlanKind.STOP and _ends_all(app, turn, request.services)
    first = turn.change_lifecycle(lambda: request, replaces=replaces, timeout=waiting.timeout)
    for other in turn.ahead if replaces else ():
        app.warn(f"this ends {describe(other)}")
    names = [*(step.service for step in first.taken), *first.pending]
    if waiting.detach and first.failure is None:
        for name in names:
            app.out(name)
        return []

    def show(step: StepReport) -> None:
        app.out(step.service)

    action = StepAction.STOP if turn.kind is PlanKind.STOP else StepAction.RUN
    steps = tuple(StepRequest(service=name, action=action) for name in names)
    watched = PlanRequest(kind=turn.kind, steps=steps, timeout=request.timeout)
    watcher = PlanWatcher(app, turn, watched, show)
    try:
        return watcher.watch(first).statuses
    except SwarmletError:
        last = watcher.progress
        if last is not None and last.failure is not None and last.pending:
            app.warn(f"not {_DONE[turn.kind]}: {', '.join(last.pending)}")
        raise
