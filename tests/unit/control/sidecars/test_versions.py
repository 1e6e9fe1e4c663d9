"""A main service and its sidecars are updated, released and rolled back as one version."""

import pytest
from msgspec.structs import replace
from swarmlet.control.sidecars import versions
from swarmlet.control.stacks import verdict
from swarmlet.control.updater import MANUAL_ROLLBACK, with_previous_spec
from swarmlet.control.volumes.notes import volume_warnings
from swarmlet.model.budgets import MIN_AVAILABLE
from swarmlet.model.deployment_states import DeploymentState
from swarmlet.model.objects import TaskState
from swarmlet.model.releases import PROMOTE, STEPS
from swarmlet.model.sidecars import KIND, OF
from swarmlet.model.specs import UpdateConfig
from swarmlet.model.stacks import Deployment
from swarmlet.model.update_states import UpdateState
from swarmlet.state import formats
from swarmlet.state.commands import BeginDeployment, PutService

from tests.fakes.deployers import current_node
from tests.fakes.stacks import ANN, StackWorld, member
from tests.unit.control.sidecars.test_groups import with_volume

IN_STEPS = {STEPS.name: "10%:manual,100%"}
COMPANION = {KIND.name: "companion"}
OLD, NEW = ("web:1", "log:1"), ("web:2", "log:2")


def web(image="web:1", action="pause", **how):
    return member(
        "shop_web", image, update=UpdateConfig(parallelism=1, failure_action=action), **how
    )


def log(image="log:1", action="pause", labels=None, name="shop_log"):
    update = UpdateConfig(parallelism=1, failure_action=action)
    return member(name, image, update=update, labels={OF.name: "shop_web", **(labels or {})})


@pytest.fixture
def world():
    world = StackWorld()
    world.nodes(current_node("n1"))
    world.fates["stuck"] = TaskState.STARTING
    return world


def groups(world):
    """The images of each group that serves."""
    return sorted(
        tuple(
            task.spec.container.image
            for task in (main, *world.store.sidecar_tasks(main.id))
            if task.is_active and task.is_up
        )
        for main in world.wanted("shop_web")
        if main.serves
    )


def roll_back(world, name):
    old = world.named(name)
    new = with_previous_spec(old, world.now)
    world.ok(PutService(service=new, expect=old.version, author=ANN, reason=MANUAL_ROLLBACK))


def promote(world):
    old = world.named("shop_web")
    labels = old.spec.labels | {PROMOTE.name: "full"}
    assert world.write(replace(old, spec=replace(old.spec, labels=labels))) is None


def is_at_rest(world):
    return not any(service.has_open_update for service in world.store.services())


@pytest.fixture(params=["sidecar first", "main first", "sidecar alone"])
def canary(request, world):
    """A release at its first step; the images of its new group."""
    world.deploy(log(), web(labels=IN_STEPS))
    main = web("web:1" if request.param == "sidecar alone" else "web:2", labels=IN_STEPS)
    ident = world.begin("shop_log", "shop_web")
    for service in (main, log("log:2"))[:: 1 if request.param == "main first" else -1]:
        if service.spec != world.named(service.spec.name).spec:
            world.write(service, ident)
        world.tick(4)
    world.tell(ident, DeploymentState.CONVERGING)
    world.tick(30)
    return (main.spec.template.container.image, "log:2")


def test_only_the_canary_gets_a_new_sidecar_until_the_promotion(world, canary):
    assert groups(world) == [OLD, OLD, canary]
    progress = verdict.judge(world.store, "shop", world.history[-1]).progress
    assert progress is verdict.Readiness.IN_RELEASE
    promote(world)
    world.conclude()
    assert (groups(world), world.states()[-1]) == ([canary] * 2, "succeeded")


def test_stable_group_restarts_its_old_sidecar_during_a_release(world, canary):
    old = next(t for t in world.running("shop_log") if t.spec.container.image == "log:1")
    world.report(old.id, TaskState.FAILED)
    world.tick(20)
    assert groups(world) == [OLD, OLD, canary]


@pytest.mark.parametrize("how", ["shop_web", "shop_log", "stack", "crash"])
def test_a_rollback_of_a_release_restores_the_main_service_and_its_sidecar(world, canary, how):
    if how == "stack":
        world.start_rollback()
    elif how == "crash":
        new = next(t for t in world.running("shop_log") if t.spec.container.image == "log:2")
        world.report(new.id, TaskState.FAILED)
    else:
        roll_back(world, how)
    world.tick(40)
    assert (groups(world), is_at_rest(world)) == ([OLD, OLD], True)
    assert tuple(world.images()[name] for name in ("shop_web", "shop_log")) == OLD


def test_after_a_sidecars_rollback_the_leader_waits_a_while_before_rolling_back_its_main(world):
    world.deploy(log(), web(labels=IN_STEPS))
    world.write(log("log:2"))
    world.write(web("web:2", labels=IN_STEPS))
    world.tick(30)
    roll_back(world, "shop_log")
    world.tick(4)
    assert world.images()["shop_web"] == "web:2"
    world.tick(40)  # it does not, so the leader does
    assert (groups(world), is_at_rest(world)) == ([OLD, OLD], True)


def test_a_sidecar_that_fails_at_once_takes_its_main_service_back_without_delay(world):
    world.deploy(log(action="rollback"), web())
    world.write(log("bad", action="rollback"))
    world.write(web("web:2"))
    for _ in range(60):
        world.tick(1)
        if world.images()["shop_log"] == "log:1":
            break
    world.tick(1)
    assert (world.images()["shop_web"], world.images()["shop_log"]) == OLD


@pytest.mark.parametrize("images", [("bad", "log:2"), ("web:2", "bad")])
@pytest.mark.parametrize("actions", [("rollback", "pause"), ("rollback", "rollback")])
def test_a_failure_of_the_main_service_or_its_sidecar_rolls_both_back(world, images, actions):
    world.deploy(log(action=actions[1]), web(action=actions[0]))
    world.deploy(log(images[1], actions[1]), web(images[0], actions[0]))
    world.tick(60)
    assert (groups(world), is_at_rest(world)) == ([OLD, OLD], True)


def test_old_groups_keep_their_sidecar_while_the_main_service_is_paused(world):
    world.deploy(log(), web())
    world.deploy(log("log:2"), web("bad"))
    world.tick(60)
    assert groups(world) == [OLD, OLD]
    world.deploy(log("log:2"), web("web:2"))
    assert groups(world) == [NEW, NEW]


@pytest.mark.parametrize("labels", [{}, IN_STEPS])
@pytest.mark.parametrize("image", ["bad", "stuck"])
@pytest.mark.parametrize("is_added", [True, False])
def test_a_broken_sidecar_rolls_back_an_atomic_deployment(world, labels, image, is_added):
    world.deploy(*[log()] * (not is_added), web(labels=labels))
    before = groups(world), world.images()
    world.deploy(log(image), web("web:2", labels=labels), atomic=True, timeout=90)
    assert world.states() == ["succeeded", "failed", "succeeded"]
    assert (groups(world), world.images()) == before


def test_main_service_that_waits_for_a_crashing_sidecar_does_not_hide_the_crash_loop(world):
    world.deploy(log("bad"), log(name="shop_other"), web(), atomic=True)
    assert world.history[0].message.startswith("shop_log: ")
    assert "keep ending" in world.history[0].message


def test_automatic_rollback_of_a_service_removes_the_broken_sidecar_that_came_with_it(world):
    world.deploy(web(action="rollback"))
    world.deploy(log("bad"), web("web:2", "rollback"))
    world.tick(60)
    assert (groups(world), world.images()) == ([("web:1",)] * 2, {"shop_web": "web:1"})


def test_rollback_of_a_service_keeps_an_older_sidecar_that_is_broken(world):
    world.deploy(log(), web())
    world.deploy(log(), web("bad"))
    world.report(world.running("shop_log")[0].id, TaskState.FAILED)
    roll_back(world, "shop_web")
    world.tick(60)
    assert groups(world) == [OLD, OLD]


@pytest.mark.parametrize("has_crashed_once", [False, True])
def test_stack_rollback_removes_a_working_sidecar_last(world, has_crashed_once):
    world.deploy(web())
    world.deploy(log(), web("web:2"))
    if has_crashed_once:
        world.tick(70)
        world.report(world.running("shop_log")[0].id, TaskState.FAILED)
        world.tick(200)
    world.start_rollback()
    assert "web:2" in world.running_images("shop_web")
    while "web:2" in world.running_images("shop_web"):
        assert "shop_log" in world.images()
        world.tick()
    world.conclude()
    assert groups(world) == [("web:1",)] * 2


def test_atomic_deployment_prunes_a_broken_sidecar_first(world):
    world.deploy(log("stuck"), web(), timeout=20)
    deployment = Deployment(
        id="d", author=ANN, atomic=True, services=("shop_web",), obsolete=("shop_log",)
    )
    world.ok(BeginDeployment(stack="shop", deployment=deployment))
    world.tell("d", DeploymentState.CONVERGING)
    world.conclude()
    assert (groups(world), world.states()[-1]) == ([("web:1",)] * 2, "succeeded")


def test_a_stack_rollback_restores_the_sidecar_of_a_service_with_0_replicas(world):
    world.deploy(log(), web(replicas=0))
    world.deploy(log("log:2"), web("web:2", replicas=0))
    world.roll_back_stack()
    world.write(web())
    world.tick(20)
    assert (groups(world), world.states()) == ([OLD, OLD], ["succeeded"] * 3)


@pytest.mark.parametrize(("image", "result"), [("log:2", "log:2"), ("bad", "log:1")])
def test_update_of_a_companion_replaces_whole_groups(world, image, result):
    world.deploy(log(labels=COMPANION), web())
    first = world.wanted("shop_web")[0]
    world.deploy(log(image, labels=COMPANION), web())
    world.tick(60)
    assert (groups(world), is_at_rest(world)) == ([("web:1", result)] * 2, True)
    # A group stops only for one whose containers could be created.
    assert (first.id in {task.id for task in world.wanted("shop_web")}) == (image == "bad")


def test_a_sidecar_is_updated_independently_while_a_manager_is_older(world):
    world.deploy(log(), web(labels=IN_STEPS))
    world.send(log("log:2"), web("web:2", labels=IN_STEPS))
    world.store.format = formats.V0_3
    members = world.store, world.named("shop_log"), world.named("shop_web")
    assert not versions.needs_new_groups(*members)
    assert versions.follow(*members, world.now) is None


def test_update_of_a_sidecar_waits_for_the_budget_of_its_main_service(world):
    world.deploy(log(), web(labels={MIN_AVAILABLE.name: "2"}))
    world.write(log("log:2"))
    world.tick(30)
    assert groups(world) == [OLD, OLD]
    assert "2 of 2 must serve" in world.named("shop_log").update_status.message
    world.write(web(labels={MIN_AVAILABLE.name: "1"}))
    world.tick(30)
    assert world.named("shop_log").update_status.state is UpdateState.COMPLETED


@pytest.mark.parametrize(
    ("labels", "warns"), [({}, True), ({"swarmlet.volumes.policy": "move"}, False)]
)
def test_the_volume_of_a_sidecar_has_the_volume_policy_of_its_main_service(world, labels, warns):
    world.nodes(current_node("n2"))
    world.write(web(labels=labels))
    assert bool(list(volume_warnings(world.store, with_volume(log()).spec))) is warns
