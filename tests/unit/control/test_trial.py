"""A version that fails within its first minute has failed, also after its update has completed."""

import pytest
from msgspec.structs import replace
from swarmlet.api.core.shapes import api_service
from swarmlet.control.autoscaling.autoscaler import trial_reason, wake_command
from swarmlet.control.placement.preferences import PolicyIndex
from swarmlet.control.stacks.rollback_target import default_target
from swarmlet.control.traffic import TrafficTable
from swarmlet.control.updater import with_new_spec
from swarmlet.model.objects import TaskState
from swarmlet.model.sidecars import OF
from swarmlet.model.specs import Availability, PortConfig, RestartPolicy, UpdateConfig
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import SECOND
from swarmlet.state import formats
from swarmlet.state.commands import DeleteSecret, PutService

from tests.fakes.deployers import current_node
from tests.fakes.stacks import ANN, StackWorld, member
from tests.fakes.wire import wire
from tests.fakes.world import World, a_network, a_node, a_secret, a_service
from tests.unit.control.sidecars.test_groups import with_volume

WEB, LOG = "shop_web", "shop_log"
OLD, NEW = "app:1", "app:2"
ROLLS_BACK = UpdateConfig(parallelism=1, failure_action="rollback")
START_FIRST = UpdateConfig(parallelism=1, order="start-first")
PORTS = (PortConfig(target_port=80, published_port=80),)


@pytest.fixture
def world():
    world = StackWorld()
    world.nodes(current_node("n1"))
    world.networks(a_network("ingress"))
    return world


def web(image=OLD, **how):
    return member(WEB, image, **({"replicas": 1} | how))


def log(image="log:1", **how):
    return member(LOG, image, labels={OF.name: WEB}, **how)


def release(world, *, atomic=False, **how):
    """Deploy the old and then the new version, until the latter has succeeded."""
    world.deploy(web(**how))
    world.deploy(web(NEW, **how), atomic=atomic)
    assert world.states() == ["succeeded", "succeeded"]
    assert state(world) is UpdateState.COMPLETED


def state(world, name=WEB):
    return world.named(name).update_status.state


def end_task(world, name=WEB, how=TaskState.FAILED, **details):
    world.report(world.running(name)[0].id, how, err="exit 3", **details)
    world.tick(25)


def test_a_late_crash_pauses_the_update_of_a_service_without_settings(world):
    release(world)
    world.tick(30)
    end_task(world)
    assert state(world) is UpdateState.PAUSED
    assert world.states() == ["succeeded", "failed"]
    assert "exit 3" in world.history[1].message


@pytest.mark.parametrize("how", [{"update": ROLLS_BACK}, {"update": START_FIRST}, {"atomic": True}])
@pytest.mark.parametrize("history_limit", [0, 5])
def test_the_old_version_comes_back_after_a_late_crash(world, how, history_limit):
    world.history_limit(history_limit)
    release(world, **how)
    world.elect()
    end_task(world)
    assert world.running_images(WEB) == [OLD]
    assert world.states()[1] == "failed"


def test_the_old_version_does_not_return_to_a_volume_that_the_crashed_new_one_has_used(world):
    world.deploy(with_volume(web(update=START_FIRST)))
    world.deploy(with_volume(web(NEW, update=START_FIRST)))
    end_task(world)
    assert (state(world), world.running_images(WEB)) == (UpdateState.PAUSED, [NEW])


def test_a_crash_after_the_first_minute_is_left_to_the_restart_policy(world):
    release(world, update=ROLLS_BACK, atomic=True)
    world.tick(60)
    assert not world.named(WEB).is_on_trial
    assert world.named(WEB).update_status.fallback is None
    for _ in range(4):
        end_task(world)
    assert (world.states(), world.running_images(WEB)) == (["succeeded"] * 2, [NEW])


def test_a_crash_after_an_explicit_monitor_period_does_not_fail_the_update(world):
    release(world, update=replace(ROLLS_BACK, monitor=5 * SECOND), atomic=True)
    for _ in range(3):
        end_task(world)
    assert (world.states(), world.running_images(WEB)) == (["succeeded"] * 2, [NEW])


def test_a_crash_in_the_first_minute_stops_an_update_that_still_runs(world):
    update = replace(ROLLS_BACK, delay=40 * SECOND)
    world.deploy(web(replicas=2, update=update))
    world.send(web(NEW, replicas=2, update=update))
    world.tick(30)
    (new,) = (t for t in world.running(WEB) if t.spec.container.image == NEW)
    world.report(new.id, TaskState.FAILED)
    world.tick(20)
    assert world.running_images(WEB) == [OLD, OLD]


@pytest.mark.parametrize(
    ("how", "ending", "fails"),
    [
        ({}, {"stopped_by_hand": True}, False),
        ({}, {"how": TaskState.COMPLETE}, False),
        ({"ports": PORTS}, {"how": TaskState.COMPLETE}, True),
        ({"ports": PORTS}, {"how": TaskState.COMPLETE, "stopped_by_hand": True}, False),
    ],
)
def test_a_stop_by_hand_and_the_end_of_a_one_shot_program_are_no_failures(
    world, how, ending, fails
):
    release(world, update=ROLLS_BACK, **how)
    end_task(world, **ending)
    assert world.images() == {WEB: OLD if fails else NEW}


def test_a_drain_does_not_fail_a_new_version_but_a_crash_after_the_drain_does(world):
    release(world, update=ROLLS_BACK)
    node = world.store.node("n1")
    drained = replace(node, spec=replace(node.spec, availability=Availability.DRAIN))
    world.nodes(current_node("n2"), drained)
    world.tick(20)
    assert (state(world), world.running(WEB)[0].node_id) == (UpdateState.COMPLETED, "n2")
    end_task(world)
    assert world.running_images(WEB) == [OLD]


def test_a_crash_in_the_first_minute_rolls_an_update_back_even_after_scaling(world):
    release(world, update=ROLLS_BACK, replicas=2)
    for replicas in (1, 3):
        world.write(web(NEW, update=ROLLS_BACK, replicas=replicas))
        world.tick(5)
    assert state(world) is UpdateState.COMPLETED
    assert "UpdateStatus" not in wire(api_service(world.named(WEB), world.store))
    end_task(world)
    assert world.running_images(WEB) == [OLD] * 3
    assert "UpdateStatus" in wire(api_service(world.named(WEB), world.store))


def test_a_rollback_after_a_late_crash_undoes_the_version_and_not_only_a_later_scaling(world):
    release(world)
    world.update(replace(world.named(WEB), spec=world.named(WEB).spec.with_replicas(2)))
    world.tick(5)
    end_task(world)
    assert state(world) is UpdateState.PAUSED
    world.roll_back(world.named(WEB).id)
    world.tick(25)
    assert set(world.running_images(WEB)) == {OLD}


@pytest.mark.parametrize("replicas", [1, 2], ids=["unchanged", "scaled"])
def test_a_late_crash_does_not_roll_back_to_a_version_whose_secret_was_removed(replicas):
    world = World()
    world.nodes(a_node("n1"))
    world.secrets(a_secret("old"), a_secret("new"))
    world.service(a_service(replicas=1, secrets=("old",), update=ROLLS_BACK))
    world.run()
    world.update(a_service(replicas=1, secrets=("new",), update=ROLLS_BACK))
    world.finish()
    if replicas > 1:
        world.update(a_service(replicas=replicas, secrets=("new",), update=ROLLS_BACK))
    world.ok(DeleteSecret(id="id-old"))
    world.report(world.running()[0].id, TaskState.FAILED)
    world.run()
    world.pass_time(10)
    world.run()
    status = world.found().update_status
    assert (status.state, len(world.running())) == (UpdateState.PAUSED, replicas)
    assert "cannot be rolled back: a secret or config" in status.message


def test_a_new_replica_that_cannot_start_does_not_fail_the_version(world):
    release(world, update=ROLLS_BACK)
    world.fates[NEW] = TaskState.REJECTED
    world.write(web(NEW, update=ROLLS_BACK, replicas=2))
    world.tick(20)
    assert world.images() == {WEB: NEW}


@pytest.mark.parametrize("recovers", [True, False])
def test_a_task_that_stops_serving_in_its_first_minute_is_rolled_back_unless_it_recovers(
    world, recovers
):
    release(world, update=ROLLS_BACK)
    (task,) = world.running(WEB)
    world.report(task.id, TaskState.RUNNING, unready="it does not listen")
    world.tick(100)
    if recovers:
        world.report(task.id, TaskState.RUNNING)
    world.tick(230)
    assert world.running_images(WEB) == [NEW if recovers else OLD]
    assert world.states()[1] == ("succeeded" if recovers else "failed")
    assert not world.named(WEB).is_on_trial


def test_while_a_manager_is_older_a_completed_update_is_final(world):
    world.deploy(web())
    world.send(web(NEW))
    world.tick(3)
    world.store.format = formats.V0_4
    world.pass_time(10)
    world.run()
    status = world.named(WEB).update_status
    assert (status.state, status.wait, status.fallback) == (UpdateState.COMPLETED, None, None)


@pytest.mark.parametrize(("crashes", "outcome"), [(2, "succeeded"), (3, "failed")])
def test_a_new_service_fails_its_deployment_at_its_third_early_crash(world, crashes, outcome):
    world.deploy(web())
    world.tick(60)
    world.deploy(web(), member("api", replicas=1), atomic=True)
    for _ in range(crashes):
        end_task(world, "api")
    assert world.states()[1] == outcome
    assert ("api" in world.images()) == (outcome == "succeeded")


def test_a_new_service_that_is_not_restarted_fails_its_deployment_at_once(world):
    world.deploy(web(restart=RestartPolicy(condition="none")))
    end_task(world)
    assert world.history[0].message == "shop_web: exit 3, in its first minute"


def test_a_late_crash_fails_its_own_deployment_and_leaves_a_later_deployment_in_place(world):
    release(world, atomic=True)
    world.deploy(web(NEW), member("api"))
    end_task(world)
    assert world.states() == ["succeeded", "failed", "succeeded"]
    assert default_target(world.store, "shop") == 1
    assert "api" in world.images()


def test_a_later_deployment_that_only_scales_is_not_blamed(world):
    release(world)
    world.deploy(web(NEW, replicas=2), atomic=True)
    end_task(world)
    assert world.states() == ["succeeded", "failed", "succeeded"]


def test_a_late_crash_also_fails_a_stack_version_that_a_plain_service_update_has_made(world):
    world.deploy(web())
    old = world.named(WEB)
    new = with_new_spec(old, web(NEW).spec, world.store, world.now)
    world.pass_time(0.01)  # the version begins with the write, a moment after the update
    world.ok(PutService(service=new, expect=old.version, author=ANN))
    world.conclude()
    end_task(world)
    assert world.states() == ["succeeded", "failed"]


def test_a_crash_after_an_atomic_rollback_does_not_bring_the_failed_version_back(world):
    world.deploy(web(update=ROLLS_BACK))
    world.deploy(web(NEW, update=ROLLS_BACK), member("api", "bad"), atomic=True)
    end_task(world)
    assert world.running_images(WEB) == [OLD]


def test_the_end_of_a_task_wakes_the_supervisor_of_its_stack(world):
    release(world)
    world.report(world.running(WEB)[0].id, TaskState.FAILED)
    assert world.supervisor.dirty(world.store, world.store.change) == {"shop"}


@pytest.mark.parametrize("crashing", [WEB, LOG])
def test_a_service_and_its_sidecar_are_rolled_back_together_after_a_late_crash(world, crashing):
    world.deploy(web(update=ROLLS_BACK), log(update=ROLLS_BACK))
    world.deploy(log("log:2", update=ROLLS_BACK), web(NEW, update=ROLLS_BACK))
    assert world.states() == ["succeeded", "succeeded"]
    end_task(world, crashing)
    assert world.images() == {WEB: OLD, LOG: "log:1"}


def test_a_just_updated_sidecar_is_not_rolled_back_with_a_later_update_of_its_main_service(world):
    world.deploy(web(update=ROLLS_BACK), log())
    world.deploy(log("log:2"), web(NEW, update=ROLLS_BACK))
    world.deploy(log("log:2"), web("bad", update=ROLLS_BACK))
    world.tick(20)
    assert world.images() == {WEB: NEW, LOG: "log:2"}


@pytest.mark.parametrize("image", ["bad", "log:1"])
def test_adding_a_sidecar_wakes_a_sleeping_service_so_that_the_sidecar_is_tested(world, image):
    sleeper = web(replicas=0, labels={"swarmlet.scale.min": "0"}, ports=PORTS)
    world.deploy(sleeper)
    world.send(sleeper, log(image), atomic=True)
    world.ok(wake_command(world.store, world.named(WEB), TrafficTable(), PolicyIndex(), world.now))
    world.conclude()
    if image != "bad":
        assert world.states() == ["succeeded", "succeeded"]
        assert LOG in trial_reason(world.store, world.named(WEB))
        end_task(world, LOG)
    assert (world.states()[1], world.images()) == ("failed", {WEB: OLD})
