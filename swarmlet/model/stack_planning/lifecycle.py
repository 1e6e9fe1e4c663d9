"""Plans a stop, start, restart or removal, in which services keep their specs or lose them.

The manager calls this. Only for a manager that is too old to do so does the command call it.
"""

from collections.abc import Iterator, Mapping, Sequence
from graphlib import CycleError
from itertools import pairwise

from msgspec.structs import replace

from swarmlet.model.api.plan_routes import PlanRequest, StepRequest
from swarmlet.model.api.wanted_stacks import LifecycleRequest
from swarmlet.model.dependencies import Dependency, dependencies_in, deployment_stages
from swarmlet.model.sidecars import main_name
from swarmlet.model.stack_planning.running import RunningStack
from swarmlet.model.stack_plans import PlanKind, StepAction

_Needs = Mapping[str, Sequence[Dependency]]


def plan_lifecycle(wanted: LifecycleRequest, running: RunningStack) -> PlanRequest:
    """The plan for a request, in the form in which it is admitted and begun."""
    needs = _needs_of(wanted, running)
    if wanted.kind is PlanKind.START:
        steps = tuple(_start(name, own) for name, own in needs.items())
    elif wanted.kind is PlanKind.RESTART:
        steps = tuple(_restarts(needs, running))
    else:
        action = StepAction.STOP if wanted.kind is PlanKind.STOP else StepAction.REMOVE
        steps = tuple(
            StepRequest(service=name, action=action, after=tuple(map(Dependency, earlier)))
            for earlier, stage in pairwise([(), *ending_stages(wanted, running)])
            for name in stage
        )
    return PlanRequest(
        kind=wanted.kind,
        steps=steps,
        asked_at=wanted.asked_at,
        timeout=wanted.timeout,
        is_default_timeout=not wanted.timeout,
        cleanup=wanted.cleanup,
        replaces=wanted.replaces,
        starts_without_data=wanted.starts_without_data,
    )


def ending_stages(wanted: LifecycleRequest, running: RunningStack) -> list[list[str]]:
    """Group services so that each ends before those that it needs, and can save its work there."""
    needs = _needs_of(wanted, running)
    return deployment_stages([*needs], needs)[::-1]


def _needs_of(wanted: LifecycleRequest, running: RunningStack) -> _Needs:
    """The dependencies of each service; none if they form a cycle, as labels set by hand may."""
    needs: dict[str, Sequence[Dependency]] = dict.fromkeys(wanted.services, ())
    for name in wanted.services:
        if wanted.depends_on is not None:
            needs[name] = tuple(map(Dependency, wanted.depends_on.get(name, ())))
        elif service := running.services.get(name):
            needs[name] = dependencies_in(service.spec.labels)
    try:
        deployment_stages([*needs], needs)
    except CycleError:
        return dict.fromkeys(needs, ())
    return needs


def _start(name: str, needs: Sequence[Dependency]) -> StepRequest:
    # A migration that failed last week must not keep down what has served since.
    return StepRequest(service=name, after=tuple(replace(need, required=False) for need in needs))


def _restarts(needs: _Needs, running: RunningStack) -> Iterator[StepRequest]:
    """Start the stopped services, and restart the others one by one.

    Otherwise a new task might crash because its database is restarting too.
    """
    earlier: list[Dependency] = []
    for stage in deployment_stages([*needs], needs):
        for name in stage:
            service = running.services.get(name)
            if service and service.is_stopped:
                yield _start(name, needs[name])
            elif service and (service.spec.is_job or main_name(service.spec) in needs):
                continue  # a job does not run again, and each new main task gets new sidecars
            else:
                yield StepRequest(service=name, after=tuple(earlier), restarts=True)
            earlier.append(Dependency(name))
