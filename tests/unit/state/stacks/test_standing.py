"""A stack's wanted and proven versions: as they are stored, and as older formats imply them."""

import msgspec
import pytest
from swarmlet.control.stacks.conditions import abandoned_migrations
from swarmlet.control.stacks.rollback_target import default_target
from swarmlet.control.work.remainders import find_remainder
from swarmlet.model.dependencies import Dependency, DependencyCondition
from swarmlet.model.deployment_states import Action, DeploymentState
from swarmlet.model.objects import TaskState
from swarmlet.model.stack_plans import (
    FailureCause,
    Plan,
    PlanFailure,
    PlanKind,
    PlanStep,
    StepAction,
    StepEffect,
    TakenStep,
)
from swarmlet.model.stack_standing import ProvenSettings
from swarmlet.model.stacks import Deployment
from swarmlet.state import formats, fsm
from swarmlet.state.commands import Batch, BeginPlan, EndPlan, SetStopped, TakeSteps, decode, encode
from swarmlet.state.plans import KEPT, find_plan
from swarmlet.state.stacks.standing import standing_of
from swarmlet.state.store import Store

from tests.fakes.stacks import ANN, StackWorld, member
from tests.golden.test_formats import recorded

WITH_PLANS = (formats.V0_6, formats.V0_7)


class FormatWorld(StackWorld):
    """Its managers write the format ``level``."""

    level = formats.FIRST

    def __init__(self, level):
        self.level = level
        super().__init__()
        self.store.format = self.store.effective_format = level

    def do(self, *commands):
        batch = decode(encode(commands, self.now, self.level))
        return fsm.apply(self.store, batch, self.store.index + 1)

    def upgrade(self):
        self.level = formats.V0_7
        self.do()
        self.elect()

    @property
    def stored(self):
        return self.store.standings["shop"]

    def begin_plan(self, ident, image):
        """Give ``db`` this image, and then ``web``, which waits until ``db`` has started."""
        steps = tuple(
            PlanStep(
                service=name,
                service_id=self.named(name).id,
                writes=True,
                spec=msgspec.msgpack.encode(member(name, image).spec),
                after=(Dependency("db"),) if name == "web" else (),
            )
            for name in ("db", "web")
        )
        plan = Plan(id=ident, kind=PlanKind.DEPLOYMENT, author=ANN, steps=steps)
        version = Deployment(id=ident, author=ANN, services=("db", "web"))
        after = self.history[-1].id
        self.ok(BeginPlan(stack="shop", plan=plan, deployment=version, after_deployment=after))

    def cancel(self, ident):
        failure = PlanFailure(FailureCause.CANCELLED, "ann has cancelled it")
        state = DeploymentState.FAILED
        self.ok(EndPlan(stack="shop", id=ident, failure=failure, version_state=state))

    def run_plan(self, ident, kind, *steps, taken=1, writes=()):
        """Take the first steps of a plan without a version, and cancel it if some are left."""
        plan = Plan(id=ident, kind=kind, author=ANN, steps=steps)
        self.ok(BeginPlan(stack="shop", plan=plan, after_deployment=self.history[-1].id))
        done = tuple(TakenStep(step.service, StepEffect.UPDATED) for step in steps[:taken])
        self.ok(TakeSteps(stack="shop", id=ident, expect=0, taken=done, writes=writes))
        if steps[taken:]:
            self.cancel(ident)
        else:
            self.ok(EndPlan(stack="shop", id=ident))

    def restart_often(self, name):
        for count in range(KEPT + 1):
            self.run_plan(f"restart-{count}", PlanKind.RESTART, PlanStep(service=name))


def waiting_for_db(level):
    world = FormatWorld(level)
    world.deploy(member("db"), member("web"))
    world.fates["app:2"] = TaskState.PREPARING
    world.begin_plan("p2", "app:2")
    world.tick(3)
    assert world.images() == {"db": "app:2", "web": "app:1"}
    return world


@pytest.mark.parametrize("level", [formats.V0_5, *WITH_PLANS])
def test_a_stack_has_the_same_proven_versions_whichever_format_has_recorded_them(level):
    world = FormatWorld(level)
    for image in ("app:1", "app:2", "bad"):
        world.deploy(member("web", image))
    assert ("shop" in world.store.standings) == (level == formats.V0_7)
    assert default_target(world.store, "shop") == 2
    world.upgrade()
    assert world.stored.last_proven == 2
    world.roll_back_stack()
    assert world.stored.proven == (ProvenSettings(1, 1), ProvenSettings(2, 4))
    assert default_target(world.store, "shop") == 1


@pytest.mark.parametrize("level", WITH_PLANS)
def test_a_plan_that_runs_during_the_upgrade_is_wanted_until_it_is_proven(level):
    world = waiting_for_db(level)
    world.upgrade()
    assert world.stored.wanted_in(2).left == {"web": Action.UPDATE}
    del world.fates["app:2"]
    world.conclude()
    assert world.images() == {"db": "app:2", "web": "app:2"}
    assert (world.stored.wanted, world.stored.last_proven) == ((), 2)


@pytest.mark.parametrize("level", WITH_PLANS)
def test_a_deployment_that_has_stopped_halfway_stays_wanted_without_its_plan(level):
    world = waiting_for_db(level)
    world.cancel("p2")
    assert find_remainder(world.store, "shop").left == ["web"]
    world.upgrade()
    world.store.delete(world.store.plans, "shop")
    assert find_remainder(world.store, "shop").left == ["web"]
    world.begin_plan("p3", "app:3")
    world.conclude()
    assert find_remainder(world.store, "shop") is None
    assert (world.stored.mixed, default_target(world.store, "shop")) == ((2,), 1)


@pytest.mark.parametrize("level", WITH_PLANS)
def test_half_a_stop_is_reported_until_a_later_plan_decides_on_its_services(level):
    world = FormatWorld(level)
    world.deploy(member("db"), member("web"))
    web, db = (
        PlanStep(service=name, service_id=world.named(name).id, action=StepAction.STOP)
        for name in ("web", "db")
    )
    stop = SetStopped(id=web.service_id, is_stopped=True)
    world.run_plan("stop", PlanKind.STOP, web, db, writes=(stop,))
    assert find_remainder(world.store, "shop").summary == "it has stopped web, but not db"
    world.upgrade()
    world.restart_often("db")
    assert find_remainder(world.store, "shop").summary == "it has stopped web, but not db"
    world.run_plan("start", PlanKind.START, PlanStep(service="db"))
    assert find_remainder(world.store, "shop") is None
    assert find_plan(world.store, "shop", "stop") is None


@pytest.mark.parametrize("level", WITH_PLANS)
def test_a_migration_stays_abandoned_until_its_program_is_deployed_or_rolled_back(level):
    world = FormatWorld(level)
    for image in ("app:1", "app:2"):
        world.deploy(member("web", image), member("api", image), member("cron", image))
    for name in ("web", "api", "cron"):
        job = PlanStep(service=f"migrate-{name}", writes=True)
        after = (Dependency(job.service, DependencyCondition.COMPLETED),)
        program = PlanStep(service=name, writes=True, after=after)
        world.run_plan(name, PlanKind.DEPLOYMENT, job, program)
    assert abandoned_migrations(world.store, "shop", {"web"}) == {"migrate-web"}
    world.upgrade()
    world.restart_often("cron")
    world.run_plan("again", PlanKind.DEPLOYMENT, PlanStep(service="api"))
    assert abandoned_migrations(world.store, "shop", {"web", "api"}) == {"migrate-web"}
    world.roll_back_stack()
    assert not abandoned_migrations(world.store, "shop", {"web", "api", "cron"})


def test_a_stack_of_the_same_name_inherits_no_proven_version():
    world = FormatWorld(formats.V0_7)
    for image in ("app:1", "app:2"):
        world.deploy(member("web", image))
    world.remove("web")
    world.deploy(member("web", "bad"))
    assert world.stored.proven == ()


@pytest.mark.parametrize("level", [formats.V0_5, formats.V0_6])
def test_each_stack_in_the_logs_of_a_release_gets_its_standing_with_the_first_new_entry(level):
    stacks = 0
    for log in recorded(level)["logs"]:
        store = Store()
        for index, (data, _) in enumerate(log, start=1):
            fsm.apply(store, decode(data), index)
        implied = {stack: standing_of(store, stack) for stack in store.deployments}
        assert not store.standings
        fsm.apply(store, Batch(formats.V0_7, store.at, ()), store.index + 1)
        assert dict(store.standings) == implied
        stacks += len(implied)
    assert stacks
