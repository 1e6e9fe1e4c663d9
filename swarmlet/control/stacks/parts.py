"""Splits a plan that is too large for one entry of the log."""

from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from swarmlet.model.api.plan_routes import MAX_PLAN_BYTES
from swarmlet.model.stack_plans import PlanPart, PlanStep
from swarmlet.state.commands import AddPlanPart, BeginPlan, JoinLine


def fits_into_one(command: BeginPlan) -> bool:
    return len(msgspec.msgpack.encode(command)) <= MAX_PLAN_BYTES


def in_parts(command: BeginPlan) -> list[JoinLine | AddPlanPart | BeginPlan]:
    """The commands that store a plan's steps at its place in line, and then begin it.

    Nothing changes before the last one, so a handover that breaks off leaves no half of a plan.
    """
    stack = command.stack
    outline = replace(command.plan, steps=())
    parts = [
        AddPlanPart(stack=stack, id=outline.id, position=position, part=part)
        for position, part in enumerate(_parts(command))
    ]
    rest = replace(command, plan=outline, service_origins={}, part_count=len(parts))
    return [JoinLine(stack=stack, plan=outline), *parts, rest]


def _parts(command: BeginPlan) -> Iterator[PlanPart]:
    origins = command.service_origins

    def part_of(steps: list[PlanStep]) -> PlanPart:
        names = (step.service for step in steps if step.service in origins)
        return PlanPart(tuple(steps), {name: origins[name] for name in names})

    steps: list[PlanStep] = []
    size = 0
    for step in command.plan.steps:
        own_size = len(msgspec.msgpack.encode(part_of([step])))
        if steps and size + own_size > MAX_PLAN_BYTES:
            yield part_of(steps)
            steps = []
            size = 0
        steps.append(step)
        size += own_size
    yield part_of(steps)
