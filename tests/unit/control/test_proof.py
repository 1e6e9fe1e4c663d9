"""An outage does not use up the time for which a new version is watched."""

import pytest
from msgspec.structs import replace
from swarmlet.control import lost_nodes
from swarmlet.control.service_notes import timed_notes
from swarmlet.model.objects import ContainerStatus, NodeState, TaskState
from swarmlet.model.sidecars import OF
from swarmlet.model.specs import Availability, Placement, RestartPolicy
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import SECOND
from swarmlet.state import formats
from swarmlet.state.commands import ChangeTasks, ReportTasks, TaskReport

from tests.cases import few_of
from tests.fakes.deployers import current_node
from tests.fakes.stacks import StackWorld, member
from tests.fakes.world import a_network
from tests.unit.control.test_trial import LOG, NEW, OLD, ROLLS_BACK, WEB, end_task, log, state, web

MONITORED = replace(ROLLS_BACK, monitor=40 * SECOND)
HOUR = 3600
with_and_without_monitor = pytest.mark.parametrize("update", [ROLLS_BACK, MONITORED])


@pytest.fixture
def world():
    world = StackWorld()
    world.nodes(current_node("n1"))
    world.networks(a_network("ingress"))
    return world


def start_update(world, **how):
    """Deploy the old version, and let the new one run for a few seconds."""
    world.deploy(web(**how))
    world.send(web(NEW, **how), timeout=0)
    world.tick(15)
    assert NEW in world.running_images(WEB)


def lose(world, node_id="n1"):
    world.node_state(node_id, NodeState.DOWN)
    world.tick(3)
    world.pass_time(HOUR)
    world.tick(3)


def reconnect(world, node_id="n1"):
    changes = lost_nodes.stop_ended(world.store, node_id, running=())
    world.ok(ChangeTasks(changes=tuple(changes)))
    world.node_state(node_id, NodeState.READY)


def lose_briefly(world, node_id="n1"):
    world.node_state(node_id, NodeState.DOWN)
    world.pass_time(1)
    world.node_state(node_id, NodeState.READY)


def start_containers_again(world, node_id="n1"):
    for task in list(world.store.tasks_on_node(node_id)):
        if task.is_active and task.running_at:
            world.report(task.id, TaskState.RUNNING, container=ContainerStatus("c", pid=77))


def boot(world, node_id="n1"):
    reconnect(world, node_id)
    world.tick(20)
    start_containers_again(world, node_id)


def keep_crashing(world, name=WEB, *, seconds=720, after=8):
    """Let each task of the present version crash ``after`` some seconds of running."""
    version = world.named(name).spec_version
    until = world.now + seconds * SECOND
    while world.now < until and world.named(name).spec_version == version:
        for task in world.running(name):
            is_due = world.now - task.up_since >= after * SECOND
            if is_due and task.node_id not in world.store.down_nodes():
                world.report(task.id, TaskState.FAILED, err="exit 3")
        world.tick()
    world.tick(15)


def move_and_fail_to_start(world, image, seconds):
    """Lose n1, and let the tasks of an image die on n2 before they serve, for some seconds."""
    world.nodes(current_node("n2"))
    world.fates[image] = TaskState.FAILED
    world.node_state("n1", NodeState.DOWN)
    world.tick(seconds)
    del world.fates[image]
    world.tick(120)
    reconnect(world)
    world.tick(5)


def is_any_update_open(world):
    return any(service.is_on_trial or service.is_updating for service in world.store.services())


@with_and_without_monitor
@pytest.mark.parametrize("history_limit", [0, 5])
def test_crashes_after_a_power_cut_roll_the_update_back(world, update, history_limit):
    world.history_limit(history_limit)
    start_update(world, update=update)
    lose(world)
    boot(world)
    world.tick(25)
    keep_crashing(world)
    assert world.running_images(WEB) == [OLD]
    assert world.states()[1] == "failed"


def test_an_atomic_deployment_is_rolled_back_by_crashes_after_a_power_cut(world):
    world.deploy(web())
    world.deploy(web(NEW), atomic=True)
    lose(world)
    boot(world)
    keep_crashing(world)
    assert world.running_images(WEB) == [OLD]


def test_late_crashes_of_a_new_service_do_not_fail_a_deployment_that_is_still_watched(world):
    world.history_limit(20)
    world.deploy(web())
    world.deploy(web(NEW), member("api", replicas=1), atomic=True)
    end_task(world, "api")
    lose(world)
    boot(world)
    for _ in range(3):
        world.report(world.running("api")[0].id, TaskState.FAILED)
        world.tick(12)
    assert world.named(WEB).is_unproven
    assert world.states() == ["succeeded"] * 2


@with_and_without_monitor
def test_crashes_still_roll_an_update_back_after_a_power_cut_of_all_machines(world, update):
    start_update(world, update=update)
    world.jump(HOUR)
    world.elect()
    world.tick(5)
    start_containers_again(world)
    world.tick(25)
    keep_crashing(world)
    assert world.running_images(WEB) == [OLD]


@with_and_without_monitor
def test_crashes_that_are_reported_after_a_network_cut_do_not_fail_an_update(world, update):
    start_update(world, update=update)
    for _ in range(3):
        lose(world)
        reconnect(world)
        end_task(world)
    assert world.running_images(WEB) == [NEW]
    keep_crashing(world)
    assert world.running_images(WEB) == [OLD]


@with_and_without_monitor
@pytest.mark.parametrize("history_limit", [0, 5])
def test_the_successor_on_another_node_is_watched_for_the_whole_time(world, update, history_limit):
    world.history_limit(history_limit)
    start_update(world, update=update)
    lose(world)
    world.nodes(current_node("n2"))
    keep_crashing(world)
    assert world.images() == {WEB: OLD}


@with_and_without_monitor
def test_a_version_that_lasts_after_the_outage_is_final(world, update):
    start_update(world, update=update)
    lose(world)
    boot(world)
    world.tick(65)
    service = world.named(WEB)
    assert (state(world), service.is_on_trial) == (UpdateState.COMPLETED, False)
    world.conclude()
    keep_crashing(world)
    assert (world.states(), world.running_images(WEB)) == (["succeeded"] * 2, [NEW])


@with_and_without_monitor
@pytest.mark.parametrize("history_limit", [0, 5])
@pytest.mark.parametrize("is_back_soon", [False, True])
@pytest.mark.parametrize("gives_up_after", [0, 12])
def test_a_version_that_crashes_only_until_its_database_is_up_is_kept(
    world, update, history_limit, is_back_soon, gives_up_after
):
    world.history_limit(history_limit)
    start_update(world, update=update)
    if not is_back_soon:
        lose(world)
        reconnect(world)
    start_containers_again(world)
    keep_crashing(world, seconds=300, after=gives_up_after)
    world.tick(90)
    assert (state(world), world.running_images(WEB)) == (UpdateState.COMPLETED, [NEW])
    assert not world.named(WEB).is_unproven


@pytest.mark.parametrize(("seconds", "image"), [(120, NEW), (720, OLD)])
def test_an_atomic_deployment_gives_its_database_time_after_a_quick_reboot(world, seconds, image):
    world.history_limit(100)
    world.deploy(web())
    world.deploy(web(NEW), atomic=True)
    start_containers_again(world)
    keep_crashing(world, seconds=seconds, after=1)
    world.tick(90)
    assert world.running_images(WEB) == [image]


@pytest.mark.parametrize(("was_resumed", "image"), [(True, NEW), (False, OLD)])
def test_a_crash_does_not_fail_an_update_if_its_node_reports_a_boot_with_it(
    world, was_resumed, image
):
    start_update(world, update=ROLLS_BACK)
    end_task(world, was_resumed=was_resumed)
    assert world.running_images(WEB) == [image]


@pytest.mark.parametrize("history_limit", [0, 5])
def test_a_second_reboot_gives_the_database_its_whole_time_again(world, history_limit):
    world.history_limit(history_limit)
    start_update(world, update=ROLLS_BACK)
    for _ in range(2):
        start_containers_again(world)
        keep_crashing(world, seconds=400)
    assert world.images() == {WEB: NEW}
    keep_crashing(world, seconds=300)
    assert world.images() == {WEB: OLD}


def test_a_task_that_is_reported_as_running_just_before_its_crash_gets_no_grace_period(world):
    start_update(world, update=ROLLS_BACK)
    (task,) = world.running(WEB)
    for halted in (True, False):
        world.report(task.id, TaskState.RUNNING, halted=halted, container=task.status.container)
    end_task(world)
    assert world.running_images(WEB) == [OLD]


@with_and_without_monitor
def test_a_replica_that_moves_in_its_first_minute_gives_its_database_time(world, update):
    start_update(world, update=update)
    world.nodes(current_node("n2"))
    world.node_state("n1", NodeState.DOWN)
    keep_crashing(world, seconds=120, after=1)
    world.tick(90)
    assert (state(world), world.images()) == (UpdateState.COMPLETED, {WEB: NEW})
    assert world.states()[1] != "failed"


@pytest.mark.parametrize(("seconds", "image"), [(120, NEW), (720, OLD)])
def test_an_update_takes_no_further_replica_while_an_outage_may_explain_crashes(
    world, seconds, image
):
    def crash_new_tasks(seconds):
        for _ in range(seconds):
            for task in world.running(WEB):
                if task.spec.container.image == NEW:
                    world.report(task.id, TaskState.FAILED)
            world.tick()
            assert world.running_images(WEB).count(OLD) >= 2

    start_update(world, replicas=3, update=replace(ROLLS_BACK, delay=20 * SECOND))
    start_containers_again(world)
    crash_new_tasks(min(seconds, 590))
    if seconds > 590:
        world.fates[NEW] = TaskState.FAILED
        crash_new_tasks(15)
    world.tick(200)
    assert world.running_images(WEB) == [image] * 3


def test_a_replica_that_is_updated_after_the_boot_gives_its_database_time(world):
    start_update(world, replicas=2, update=replace(ROLLS_BACK, delay=20 * SECOND))
    start_containers_again(world)
    world.tick(15)
    assert world.running_images(WEB) == [NEW, NEW]
    keep_crashing(world, seconds=120, after=10)
    world.tick(90)
    assert (state(world), world.running_images(WEB)) == (UpdateState.COMPLETED, [NEW, NEW])


@pytest.mark.parametrize("minutes_off", [6, 60])
@pytest.mark.parametrize("history_limit", [0, 5])
def test_a_power_cut_between_two_attempts_starts_the_grace_period_again(
    world, minutes_off, history_limit
):
    world.history_limit(history_limit)
    start_update(world, update=ROLLS_BACK)
    start_containers_again(world)
    keep_crashing(world, seconds=200, after=1)
    world.report(world.running(WEB)[0].id, TaskState.FAILED)
    world.node_state("n1", NodeState.DOWN)
    world.tick(3)
    world.pass_time(minutes_off * 60)
    world.tick(3)
    reconnect(world)
    keep_crashing(world, seconds=400, after=1)
    world.tick(90)
    assert (state(world), world.running_images(WEB)) == (UpdateState.COMPLETED, [NEW])


def test_an_outage_of_a_node_without_new_tasks_excuses_no_crash(world):
    start_update(world, update=ROLLS_BACK)
    world.nodes(current_node("n2"))
    world.node_state("n2", NodeState.DOWN)
    end_task(world)
    assert world.running_images(WEB) == [OLD]


def test_an_outage_before_the_update_excuses_no_crash(world):
    world.deploy(web(update=ROLLS_BACK))
    lose(world)
    boot(world)
    start_update(world, update=ROLLS_BACK)
    end_task(world)
    assert world.running_images(WEB) == [OLD]


@pytest.mark.parametrize(("level", "image"), [(formats.V0_5, OLD), (formats.V0_6, NEW)])
def test_a_grace_period_needs_managers_that_can_store_it(world, level, image):
    start_update(world, update=ROLLS_BACK)
    lose_briefly(world)
    world.report(world.running(WEB)[0].id, TaskState.FAILED)
    world.store.format = level
    world.tick(25)
    assert world.running_images(WEB) == [image]


def test_an_outage_gives_no_more_time_to_a_task_that_hangs_at_its_start(world):
    world.fates[NEW] = TaskState.STARTING
    world.deploy(web(update=ROLLS_BACK))
    world.send(web(NEW, update=ROLLS_BACK), timeout=0)
    world.tick(300)
    lose_briefly(world)
    world.tick(400)
    assert world.running_images(WEB) == [OLD]


def test_a_task_that_starts_just_before_the_grace_period_ends_gets_its_whole_minute(world):
    start_update(world, update=ROLLS_BACK)
    start_containers_again(world)
    keep_crashing(world, seconds=575, after=1)
    world.tick(90)
    assert (state(world), world.running_images(WEB)) == (UpdateState.COMPLETED, [NEW])


@pytest.mark.parametrize(("order", "image"), [("stop-first", NEW), ("start-first", OLD)])
def test_a_failed_start_after_an_outage_is_tried_again_only_if_no_old_task_serves(
    world, order, image
):
    update = replace(ROLLS_BACK, order=order)
    world.fates[NEW] = TaskState.STARTING
    world.deploy(web(update=update))
    world.send(web(NEW, update=update), timeout=0)
    world.tick(15)
    lose_briefly(world)
    world.fates[NEW] = TaskState.FAILED
    world.tick(120)
    del world.fates[NEW]
    world.tick(120)
    assert (world.named(WEB).is_updating, world.running_images(WEB)) == (False, [image])


def test_a_replica_that_never_starts_fails_the_update_even_if_another_proves_the_version(world):
    def fate(task):
        is_broken = task.spec.container.image == NEW and task.slot == 2
        return TaskState.FAILED if is_broken else TaskState.RUNNING

    slow = RestartPolicy(condition="any", delay=HOUR * SECOND)
    world.fate = fate
    start_update(world, replicas=2, update=replace(ROLLS_BACK, delay=20 * SECOND), restart=slow)
    start_containers_again(world)
    world.tick(120)
    assert world.images() == {WEB: OLD}


def test_a_sidecar_gives_its_database_time_after_a_reboot(world):
    world.deploy(web(), log(update=ROLLS_BACK))
    world.send(web(), log("log:2", update=ROLLS_BACK), timeout=0)
    world.tick(15)
    start_containers_again(world)
    keep_crashing(world, LOG, seconds=120, after=1)
    world.tick(90)
    assert (world.images()[LOG], world.named(LOG).is_on_trial) == ("log:2", False)


def test_crashes_after_a_boot_do_not_fail_a_slow_update_once_its_version_is_proven(world):
    def end_new_task(**details):
        (new,) = (t for t in world.running(WEB) if t.spec.container.image == NEW)
        world.report(new.id, TaskState.FAILED, **details)
        world.tick(12)

    world.history_limit(2)
    start_update(world, replicas=2, update=replace(ROLLS_BACK, delay=HOUR * SECOND))
    end_new_task(stopped_by_hand=True)  # the update retains the first task in any case
    end_new_task(was_resumed=True)
    end_new_task()
    world.tick(200)
    assert not world.named(WEB).is_unproven
    assert (state(world), world.images()) == (UpdateState.UPDATING, {WEB: NEW})


@with_and_without_monitor
@pytest.mark.parametrize("history_limit", [0, 5])
@pytest.mark.parametrize("name", [WEB, LOG])
def test_a_drain_does_not_use_up_the_time_of_a_global_service_or_a_sidecar(
    world, update, history_limit, name
):
    world.history_limit(history_limit)
    if name == WEB:
        start_update(world, replicas=None, update=update)
    else:
        world.deploy(web(), log(update=update))
        world.send(web(), log("log:2", update=update), timeout=0)
        world.tick(15)
    for availability in (Availability.DRAIN, Availability.ACTIVE):
        node = world.store.node("n1")
        world.nodes(replace(node, spec=replace(node.spec, availability=availability)))
        world.tick(90 if availability is Availability.DRAIN else 5)
    keep_crashing(world, name)
    assert world.images()[name] == (OLD if name == WEB else "log:1")


@with_and_without_monitor
def test_one_crash_after_an_outage_fails_a_version_that_is_not_restarted(world, update):
    start_update(world, update=update, restart=RestartPolicy(condition="none"))
    lose(world)
    boot(world)
    world.tick(25)
    end_task(world)
    assert world.images() == {WEB: OLD}


@pytest.mark.parametrize("history_limit", [0, 5])
@pytest.mark.parametrize(("action", "image"), [("rollback", OLD), ("continue", NEW)])
def test_a_version_that_never_starts_again_does_not_hold_its_update_for_ever(
    world, history_limit, action, image
):
    world.history_limit(history_limit)
    start_update(world, update=replace(MONITORED, failure_action=action))
    lose(world)
    boot(world)
    world.fates[NEW] = TaskState.FAILED
    end_task(world)
    world.tick(500)
    assert world.images() == {WEB: NEW}
    world.tick(200)
    assert not world.named(WEB).is_updating
    assert world.images() == {WEB: image}


@pytest.mark.parametrize("history_limit", [0, 5])
def test_a_completed_update_is_rolled_back_if_its_version_never_starts_again(world, history_limit):
    world.history_limit(history_limit)
    start_update(world, update=ROLLS_BACK)
    lose(world)
    boot(world)
    world.fates[NEW] = TaskState.FAILED
    end_task(world)
    world.tick(700)
    assert world.images() == {WEB: OLD}


@with_and_without_monitor
@pytest.mark.parametrize("history_limit", [0, 5])
@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize(("seconds", "image"), [(120, NEW), (720, OLD)])
def test_a_moved_replica_that_dies_before_it_serves_fails_only_after_the_grace_period(
    world, update, history_limit, replicas, seconds, image
):
    world.history_limit(history_limit)
    start_update(world, replicas=replicas, update=replace(update, parallelism=replicas))
    move_and_fail_to_start(world, NEW, seconds)
    assert world.running_images(WEB) == [image] * replicas
    assert not is_any_update_open(world)


@with_and_without_monitor
@pytest.mark.parametrize(("seconds", "image"), [(120, "log:2"), (720, "log:1")])
def test_a_moved_sidecar_that_dies_before_it_serves_fails_only_after_the_grace_period(
    world, update, seconds, image
):
    world.deploy(web(), log(update=update))
    world.send(web(), log("log:2", update=update), timeout=0)
    world.tick(15)
    move_and_fail_to_start(world, "log:2", seconds)
    assert world.running_images(LOG) == [image]


def test_a_drained_replica_that_cannot_start_does_not_fail_a_version_that_runs_elsewhere(world):
    world.nodes(current_node("n2"))
    start_update(world, replicas=2, update=ROLLS_BACK)
    world.fates[NEW] = TaskState.REJECTED
    node = world.store.node("n2")
    world.nodes(replace(node, spec=replace(node.spec, availability=Availability.DRAIN)))
    world.tick(720)
    assert (world.images(), world.named(WEB).is_on_trial) == ({WEB: NEW}, False)


@pytest.mark.parametrize("main_update", few_of([ROLLS_BACK, MONITORED], always=[ROLLS_BACK]))
@pytest.mark.parametrize("sidecar_update", few_of([ROLLS_BACK, MONITORED], always=[MONITORED]))
@pytest.mark.parametrize("crashing", [WEB, LOG])
@pytest.mark.parametrize("moves", [False, True])
@pytest.mark.parametrize(("seconds", "images"), [(120, [NEW, "log:2"]), (720, [OLD, "log:1"])])
def test_a_service_and_its_sidecar_stay_or_go_back_together_after_an_outage(
    world, *, main_update, sidecar_update, crashing, moves, seconds, images
):
    world.deploy(web(update=main_update), log(update=sidecar_update))
    world.send(log("log:2", update=sidecar_update), web(NEW, update=main_update), timeout=0)
    world.tick(15)
    if moves:
        move_and_fail_to_start(world, world.images()[crashing], seconds)
    else:
        start_containers_again(world)
        keep_crashing(world, crashing, seconds=seconds)
        world.tick(200)
    assert world.running_images(WEB) + world.running_images(LOG) == images
    assert not is_any_update_open(world)


@with_and_without_monitor
@pytest.mark.parametrize("name", ["shop_a", "shop_z"], ids=["sidecar first", "main first"])
def test_a_service_follows_the_rollback_of_its_sidecar_whichever_is_reconciled_first(
    world, update, name
):
    def sidecar(image):
        return member(name, image, labels={OF.name: WEB}, update=ROLLS_BACK)

    world.deploy(web(update=update), sidecar("log:1"))
    world.send(sidecar("log:2"), web(NEW, update=update), timeout=0)
    world.tick(15)
    start_containers_again(world)
    keep_crashing(world, name)
    assert world.images() == {WEB: OLD, name: "log:1"}


@with_and_without_monitor
@pytest.mark.parametrize(("seconds", "is_kept"), [(120, True), (720, False)])
@pytest.mark.parametrize("name", ["shop_a", "shop_z"], ids=["good first", "bad first"])
def test_a_good_sidecar_stays_or_goes_back_with_a_crashing_one_after_an_outage(
    world, update, seconds, is_kept, name
):
    def group(number):
        good = member(name, f"good:{number}", labels={OF.name: WEB}, update=update)
        bad = log(f"log:{number}", update=ROLLS_BACK)
        return good, bad, web(f"app:{number}", update=ROLLS_BACK)

    world.deploy(*reversed(group(1)))
    world.send(*group(2), timeout=0)
    world.tick(15)
    start_containers_again(world)
    keep_crashing(world, LOG, seconds=seconds)
    world.tick(200)
    number = 2 if is_kept else 1
    assert world.images() == {WEB: f"app:{number}", LOG: f"log:{number}", name: f"good:{number}"}
    assert not is_any_update_open(world)


def test_a_stack_rollback_after_an_outage_restores_a_service_and_its_crashing_sidecar(world):
    world.deploy(web(update=ROLLS_BACK), log(update=ROLLS_BACK))
    world.deploy(log("log:2", update=ROLLS_BACK), web(NEW, update=ROLLS_BACK))
    start_containers_again(world)
    keep_crashing(world, LOG, seconds=120)
    world.roll_back_stack()
    assert world.running_images(WEB) + world.running_images(LOG) == [OLD, "log:1"]


@with_and_without_monitor
def test_a_service_says_how_much_of_its_grace_period_is_left(world, update):
    def notes():
        return dict(timed_notes(world.store, world.named(WEB), world.now))

    start_update(world, update=update)
    start_containers_again(world)
    assert "update" not in notes()
    keep_crashing(world, seconds=130, after=1)
    assert "it waits up to 8m more for a new task to run" in notes()["update"]
    world.tick(90)
    assert "update" not in notes()


def test_an_update_with_a_monitor_period_says_that_it_waits_for_an_unbroken_run(world):
    start_update(world, update=MONITORED)
    lose(world)
    boot(world)
    world.tick(5)
    status = world.named(WEB).update_status
    assert status.state is UpdateState.UPDATING
    assert status.message.endswith("waiting for a new task to run for 40s without a break")


@with_and_without_monitor
def test_an_update_does_not_wait_for_a_lost_node_if_another_replica_keeps_running(world, update):
    world.nodes(current_node("n2"))
    how = {"replicas": 2, "placement": Placement(max_replicas=1)}
    start_update(world, update=update, **how)
    world.node_state("n2", NodeState.DOWN)
    world.tick(70)
    assert (state(world), world.named(WEB).is_on_trial) == (UpdateState.COMPLETED, False)


def test_crashes_after_a_reboot_do_not_undo_a_slow_update_that_has_run_for_a_minute(world):
    start_update(world, replicas=2, update=replace(ROLLS_BACK, delay=2 * HOUR * SECOND))
    world.tick(60)
    lose(world)
    boot(world)
    for _ in range(3):
        world.tick(20)
        (new,) = (t for t in world.running(WEB) if t.spec.container.image == NEW)
        world.report(new.id, TaskState.FAILED)
    assert (state(world), world.images()) == (UpdateState.UPDATING, {WEB: NEW})


@pytest.mark.parametrize("ending", [TaskState.FAILED, TaskState.COMPLETE])
def test_tasks_that_end_early_and_are_tolerated_do_not_hold_the_update_for_ever(world, ending):
    start_update(world, update=replace(MONITORED, failure_action="continue"))
    for _ in range(3):
        end_task(world, how=ending)
    assert state(world) is UpdateState.COMPLETED


def test_scaling_to_zero_ends_the_wait_for_a_lost_node(world):
    start_update(world, update=MONITORED)
    lose(world)
    world.write(web(NEW, replicas=0, update=MONITORED))
    world.tick(3)
    assert state(world) is UpdateState.COMPLETED


@with_and_without_monitor
def test_a_sidecar_is_watched_again_after_a_power_cut(world, update):
    world.deploy(web(), log(update=update))
    world.send(web(), log("log:2", update=update), timeout=0)
    world.tick(15)
    lose(world)
    boot(world)
    world.tick(25)
    keep_crashing(world, LOG)
    assert world.images() == {WEB: OLD, LOG: "log:1"}


@pytest.mark.parametrize(("level", "is_stored"), [(formats.V0_5, False), (formats.V0_6, True)])
def test_the_time_of_a_new_process_is_stored_only_if_all_managers_know_it(world, level, is_stored):
    world.deploy(web())
    (task,) = world.running(WEB)
    status = replace(task.status, container=ContainerStatus("c", pid=77))
    world.ok_in_format(level, ReportTasks(node_id="n1", reports=(TaskReport(task.id, status),)))
    assert world.task(task.id).up_since == (world.now if is_stored else task.running_at)
