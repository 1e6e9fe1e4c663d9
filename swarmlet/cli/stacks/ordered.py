"""Has the leader stop, start or restart a stack's services in the order of ``depends_on``."""

from collections.abc import Callable, Container, Mapping, Sequence
from graphlib import CycleError
from itertools import pairwise
from typing import Final, NamedTuple

from msgspec.structs import replace

from swarmlet.cli.app import App
from swarmlet.cli.common.services import list_stack_services
from swarmlet.cli.service.convergence import ServiceProgress
from swarmlet.cli.stacks.turn import Turn, describe
from swarmlet.cli.stacks.watching import PlanWatcher
from swarmlet.errors import SwarmletError
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.plan_routes import PlanRequest, StepReport, StepRequest
from swarmlet.model.dependencies import Dependency, dependencies_in, deployment_stages
from swarmlet.model.quantities import NANOS
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.stack_plans import PlanKind, StepAction

Needs = Mapping[str, Sequence[Dependency]]

_DONE: Final = {
    PlanKind.RESTART: "restarted",
    PlanKind.START: "started",
    PlanKind.STOP: "stopped",
}


class Waiting(NamedTuple):
    """The options ``--detach`` and ``--timeout`` (in seconds) of a command that waits."""

    detach: bool = False
    timeout: float | None = None


def stored_needs(services: Sequence[ApiService]) -> Needs:
    """The dependencies of each of these services; none if labels set by hand form a cycle."""
    needs = {service.spec.name: dependencies_in(service.spec.labels) for service in services}
    try:
        deployment_stages([*needs], needs)
    except CycleError:
        return dict.fromkeys(needs, ())
    return needs


def ending_steps(stages: Sequence[Sequence[str]], action: StepAction) -> list[StepRequest]:
    """The steps that stop or remove services, one stage after the other.

    A service can so save its work to those of later stages.
    """
    return [
        StepRequest(service=name, action=action, after=tuple(map(Dependency, earlier)))
        for earlier, stage in pairwise([(), *stages])
        for name in stage
    ]


def starting_steps(needs: Needs) -> list[StepRequest]:
    """The steps that start services in order, with every dependency made optional.

    A migration that failed last week must not keep down what has served since.
    """
    return [
        StepRequest(service=name, after=tuple(replace(need, required=False) for need in own))
        for name, own in needs.items()
    ]


def restarting_steps(
    stopped: Sequence[ApiService], running: Sequence[ApiService]
) -> list[StepRequest]:
    """The steps that start the stopped services, and restart the running ones one by one.

    Otherwise a new task might crash because its database is restarting too.
    """
    needs = stored_needs([*stopped, *running])
    to_replace = {service.spec.name for service in running}
    steps: list[StepRequest] = []
    for stage in deployment_stages([*needs], needs):
        for name in stage:
            if name in to_replace:
                after = tuple(Dependency(earlier.service) for earlier in steps)
                steps.append(StepRequest(service=name, after=after, restarts=True))
            else:
                steps += starting_steps({name: needs[name]})
    return steps


def ends_all(app: App, turn: Turn, names: Container[str]) -> bool:
    """Whether a stop covers all running services of a stack that somebody else is changing.

    Such a stop does not wait for its turn. A stop of some services does, or it would leave half a
    deployment.
    """
    if not turn.ahead or turn.follows_removal:
        return False
    members = list_stack_services(app, turn.stack)
    return all(s.spec.name in names or s.stopped or is_sidecar(s.spec) for s in members)


def carry_out(
    app: App, turn: Turn, plan: PlanRequest, waiting: Waiting, announce: Callable[[str], None]
) -> list[ServiceProgress]:
    """Hand a plan over, and ``announce`` each of its services. Raises SwarmletError."""
    timeout = int((waiting.timeout or 0) * NANOS)
    request = replace(plan, timeout=timeout, is_default_timeout=not timeout)
    first = turn.hand_over(lambda: request, replaces=request.replaces, timeout=waiting.timeout)
    for other in turn.ahead if request.replaces else ():
        app.warn(f"this ends {describe(other)}")
    if waiting.detach and first.failure is None:
        for step in request.steps:
            announce(step.service)
        return []

    def show(step: StepReport) -> None:
        announce(step.service)

    watcher = PlanWatcher(app, turn, request, show)
    try:
        return watcher.watch(first).statuses
    except SwarmletError:
        last = watcher.progress
        if last is not None and last.failure is not None and last.pending:
            app.warn(f"not {_DONE[turn.kind]}: {', '.join(last.pending)}")
        raise
