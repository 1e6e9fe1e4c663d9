"""A step of a plan whose service somebody has changed since the plan was accepted."""

import msgspec
import pytest
from swarmlet.control.stacks.plan_steps import writes_of
from swarmlet.errors import AlreadyExists, NotFound
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.stack_plans import Plan, PlanKind, PlanStep

from tests.fakes.stacks import StackWorld, member


def writes_for_web(world, **fields):
    spec = msgspec.msgpack.encode(member("web", "app:2").spec)
    step = PlanStep(service="web", writes=True, spec=spec, **fields)
    plan = Plan(id="plan", kind=PlanKind.DEPLOYMENT, steps=(step,))
    return writes_of(world.store, plan, step, "new", world.now)


def test_an_update_does_not_bring_back_a_service_that_somebody_has_removed():
    world = StackWorld()
    world.deploy(member("web"))
    ident = world.named("web").id
    world.remove("web")
    with pytest.raises(NotFound, match="somebody has removed service web"):
        writes_for_web(world, service_id=ident)


def test_a_creation_does_not_overwrite_another_stacks_service_that_has_taken_its_name():
    world = StackWorld()
    world.write(member("web", labels={STACK_LABEL: "bank"}))
    with pytest.raises(AlreadyExists, match="a service outside the stack has the name web"):
        writes_for_web(world)
