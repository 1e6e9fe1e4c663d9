"""The leader places, moves, updates and serves a main task and its sidecars as one group."""

import pytest
from msgspec.structs import replace
from swarmlet.control.autoscaling.autoscaler import wake_command
from swarmlet.control.health import evaluate_health
from swarmlet.control.nodeset import NodeSet
from swarmlet.control.orchestrator import Orchestrator
from swarmlet.control.placement.preferences import PolicyIndex
from swarmlet.control.placement.rebalancer import RebalancePlan
from swarmlet.control.service_notes import service_notes
from swarmlet.control.traffic import TrafficTable
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.sidecars import OF
from swarmlet.model.specs import (
    Availability,
    Mount,
    Placement,
    Platform,
    PortConfig,
    RestartPolicy,
    UpdateConfig,
)
from swarmlet.model.update_states import UpdateState
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.state import snapshot
from swarmlet.state.commands import (
    CreateTasks,
    DeleteService,
    NewTask,
    ReplaceVolumeGroups,
)
from swarmlet.state.store import full_change_set

from tests.fakes.deployers import current_node
from tests.fakes.world import World, a_job, a_network, a_node, a_service, counted, named, result_of

START_FIRST = UpdateConfig(parallelism=1, order="start-first")
ON_B = Placement(constraints=("node.id==b",))


def sidecar(ident="log", *, labels=None, **fields):
    return a_service(
        ident,
        **{"replicas": 1, "image": "log:1", **fields},
        labels={OF.name: "name-web", **(labels or {})},
    )


def with_volume(service):
    template = service.spec.task_template
    mounts = (Mount(type="volume", source="data", target="/data"),)
    template = replace(template, container_spec=replace(template.container, mounts=mounts))
    return replace(service, spec=replace(service.spec, task_template=template))


@pytest.fixture
def world():
    world = World()
    world.nodes(current_node("a", cpus=4), current_node("b", cpus=4), current_node("c", cpus=4))
    return world


def start(world, *services):
    for service in services:
        world.service(service)
    world.run()


def serving(world):
    down = world.store.down_nodes()
    return [task for task in world.wanted() if task.serves and task.node_id not in down]


def images(world, ident="log"):
    return [task.spec.container.image for task in world.running(ident)]


def assert_paired(world, count, ident="log"):
    mains = {(task.id, task.node_id, task.slot) for task in serving(world)}
    down = world.store.down_nodes()
    tasks = [task for task in world.running(ident) if task.node_id not in down]
    assert {(task.main_task, task.node_id, task.slot) for task in tasks} == mains
    assert len(tasks) == count
    health = result_of(evaluate_health(world.store, world.found(ident)))
    assert (health.counts.running, health.counts.wanted, health.converged) == (count, count, True)


def fewest_serving(world):
    """Run loops, agents and time to the end; return the lowest number of groups that served."""
    fewest = len(serving(world))
    for _ in range(200):
        before = world.store.index
        for step in (world.settle, world.obey):
            step()
            fewest = min(fewest, len(serving(world)))
        if world.store.index == before:
            if not any(decide().wake_at for decide in world.deciders()):
                return fewest
            world.wait()
    raise AssertionError("the cluster never comes to rest")


@pytest.mark.parametrize("replicas", [2, None])
def test_each_main_task_gets_one_task_of_each_sidecar(world, replicas):
    start(world, sidecar(), a_service(replicas=replicas), sidecar("app", replicas=None))
    assert_paired(world, replicas or 3)
    assert_paired(world, replicas or 3, "app")


def test_sidecar_follows_scaling_and_shows_the_replicas_of_its_main_service(world):
    start(world, a_service(), sidecar())
    for replicas in (5, 0, 2):
        world.update(a_service(replicas=replicas))
        world.run()
        assert_paired(world, replicas)
        assert world.found("log").spec.replicas == replicas


def test_group_is_placed_with_the_sum_of_its_reservations(world):
    start(world, sidecar(cpus=2), a_service(replicas=4, cpus=1))
    assert len(serving(world)) == len(world.running("log")) == 3
    assert {load.cpus for load in NodeSet.from_view(world.store).loads.values()} == {3 * 10**9}
    health = result_of(evaluate_health(world.store, world.found("log")))
    assert (health.state, health.counts.wanted) == ("waiting", 4)
    assert "insufficient resources" in health.main_reason.message


@pytest.mark.parametrize("replicas", [1, None])
def test_constraints_of_a_sidecar_also_apply_to_its_main_task(world, replicas):
    start(world, sidecar(placement=ON_B), a_service(replicas=replicas))
    assert [task.node_id for task in world.wanted()] == ["b"]
    assert_paired(world, 1)


def test_group_needs_a_node_that_fits_every_members_platform_and_supports_sidecars(world):
    arm = Platform(architecture="aarch64", os="linux")
    world.nodes(a_node("old", platform=arm))
    start(world, sidecar(placement=Placement(platforms=(arm,))), a_service(replicas=1))
    (task,) = world.wanted()
    assert "unsupported platform on 3 nodes; swarmlet is too old for sidecars" in task.status.err
    world.nodes(current_node("old", platform=arm))
    world.run()
    assert_paired(world, 1)


def test_group_leaves_a_node_that_no_longer_suits_a_sidecar(world):
    world.nodes(current_node("a", labels={"vpn": "yes"}))
    on_vpn = Placement(constraints=("node.labels.vpn==yes",))
    start(world, sidecar(placement=on_vpn), a_service(replicas=1))
    world.nodes(current_node("a"), current_node("b", labels={"vpn": "yes"}))
    world.run()
    assert [task.node_id for task in serving(world)] == ["b"]


def test_main_task_stays_starting_until_its_sidecars_run(world):
    world.fates["log:1"] = TaskState.STARTING
    start(world, sidecar(), a_service(replicas=1))
    assert (world.wanted()[0].status.state, serving(world)) == (TaskState.STARTING, [])
    world.report(world.wanted("log")[0].id, TaskState.RUNNING)
    assert len(serving(world)) == 1


def test_removal_of_a_broken_sidecar_lets_its_main_task_serve(world):
    world.fates["log:1"] = TaskState.STARTING
    start(world, sidecar(), a_service(replicas=1))
    world.ok(DeleteService(id="log"))
    assert len(serving(world)) == 1


def test_group_gets_no_connections_between_two_tasks_of_a_sidecar(world):
    start(world, sidecar(), a_service(replicas=2))
    mains = [task.id for task in world.wanted()]
    world.report(world.wanted("log")[0].id, TaskState.FAILED, err="boom")
    assert [task.id for task in serving(world)] == mains[1:]
    health = result_of(evaluate_health(world.store, world.found()))
    assert (health.counts.running, health.main_reason.message) == (1, "sidecar name-log: boom")
    assert fewest_serving(world) == 1
    assert [task.id for task in serving(world)] == mains


def test_group_keeps_serving_after_a_sidecar_completes_and_is_not_restarted(world):
    world.fates["log:1"] = TaskState.COMPLETE
    start(world, sidecar(restart=RestartPolicy(condition="on-failure")), a_service(replicas=1))
    assert len(serving(world)) == len(world.store.tasks_of_service("log")) == 1


def test_sidecar_restarts_on_a_paused_node(world):
    start(world, sidecar(placement=ON_B), a_service(replicas=1))
    world.nodes(current_node("b", availability=Availability.PAUSE))
    world.report(world.wanted("log")[0].id, TaskState.FAILED)
    fewest_serving(world)
    assert_paired(world, 1)


def test_new_sidecar_does_not_interrupt_a_running_service(world):
    start(world, a_service())
    mains = [task.id for task in world.wanted()]
    world.service(sidecar(cpus=1))
    assert fewest_serving(world) == 3
    assert [task.id for task in world.wanted()] == mains
    assert_paired(world, 3)


def test_group_moves_if_a_new_sidecar_has_no_room_on_its_node(world):
    world.nodes(current_node("big", cpus=16, availability=Availability.PAUSE))
    start(world, a_service(replicas=2, cpus=1, update=START_FIRST))
    world.service(sidecar(cpus=4))
    world.run()
    assert "name-web.1 fits on no node with its sidecars" in world.wanted("log")[0].status.err
    world.nodes(current_node("big", cpus=16))
    assert fewest_serving(world) == 2
    assert [task.node_id for task in world.wanted()] == ["big", "big"]
    assert_paired(world, 2)


def test_group_with_local_data_stays_and_its_sidecar_names_the_reason(world):
    start(world, with_volume(a_service(replicas=1, cpus=1)))
    world.nodes(current_node("big", cpus=16))
    start(world, sidecar(cpus=4))
    assert world.wanted("log")[0].status.err.endswith("cannot move: its data is local")
    assert len(serving(world)) == 1


def test_sidecar_is_updated_alone_and_one_group_at_a_time(world):
    start(world, sidecar(cpus=2), a_service(cpus=2))  # no room for two versions
    mains = [task.id for task in world.wanted()]
    world.update(sidecar(image="log:2", cpus=2))
    assert fewest_serving(world) == 2
    assert (images(world), [task.id for task in world.wanted()]) == (["log:2"] * 3, mains)
    assert world.found("log").update_status.state is UpdateState.COMPLETED


def test_update_of_a_sidecar_does_not_wait_for_a_group_on_a_down_node(world):
    start(world, sidecar(), a_service())
    world.node_state("a", NodeState.DOWN)
    world.run()
    world.update(sidecar(image="log:2"))
    assert world.finish("log").state is UpdateState.COMPLETED
    assert [task.spec.container.image for task in world.wanted("log") if task.node_id == "a"] == [
        "log:1"
    ]


def test_a_sidecar_update_that_fails_in_one_group_still_reaches_the_other_groups(world):
    update = UpdateConfig(parallelism=1, failure_action="continue")
    options = {"update": update, "restart": RestartPolicy(delay=0)}
    start(world, sidecar(**options), a_service())
    world.fates["log:2"] = TaskState.REJECTED
    world.update(sidecar(image="log:2", **options))
    for _ in range(3):
        world.settle()
        world.obey()
    tasks = world.store.tasks_of_service("log")
    assert sorted(task.slot for task in tasks if task.spec.container.image == "log:2") == [1, 2, 3]


def test_sidecar_passes_its_generic_resource_to_its_successor(world):
    world.nodes(current_node("gpu", generic=named("gpu", "one")))
    start(world, sidecar(generic=counted("gpu", 1)), a_service(replicas=1))
    world.update(sidecar(image="log:2", generic=counted("gpu", 1)))
    fewest_serving(world)
    assert [task.generic_resources for task in world.running("log")] == [named("gpu", "one")]
    assert images(world) == ["log:2"]


def test_updates_of_all_members_never_stop_two_groups_at_once(world):
    start(world, sidecar(), sidecar("app"), a_service())
    world.update(sidecar(image="log:2"))
    world.settle()
    world.obey()
    world.settle()  # the first sidecar stops
    world.update(sidecar("app", image="log:3"))
    world.update(a_service(image="app:2"))
    assert fewest_serving(world) == 2
    assert [images(world, ident) for ident in ("log", "app", "web")] == [
        [image] * 3 for image in ("log:2", "log:3", "app:2")
    ]


@pytest.mark.parametrize(("fate", "fewest"), [(TaskState.REJECTED, 3), (TaskState.FAILED, 2)])
@pytest.mark.parametrize(
    ("action", "state"),
    [("pause", UpdateState.PAUSED), ("rollback", UpdateState.ROLLBACK_COMPLETED)],
)
def test_failed_update_of_a_sidecar_ends_with_the_old_version(world, fate, fewest, action, state):
    update = UpdateConfig(parallelism=1, failure_action=action)
    start(world, sidecar(update=update), a_service())
    world.fates["log:2"] = fate
    world.update(sidecar(image="log:2", update=update))
    assert fewest_serving(world) == fewest
    assert (world.found("log").update_status.state, images(world)) == (state, ["log:1"] * 3)


@pytest.mark.parametrize(
    ("fate", "state", "image"),
    [
        (TaskState.RUNNING, UpdateState.COMPLETED, "log:2"),
        (TaskState.FAILED, UpdateState.PAUSED, "log:1"),
    ],
)
def test_update_of_a_sidecar_wakes_its_sleeping_main_service_to_try_the_new_version(
    world, fate, state, image
):
    def wake():
        return wake_command(world.store, world.found(), TrafficTable(), PolicyIndex(), world.now)

    labels, ports = {"swarmlet.scale.min": "0"}, (PortConfig(target_port=80, published_port=80),)
    world.networks(a_network("ingress"))
    start(world, sidecar(), a_service(replicas=0, labels=labels, ports=ports))
    assert wake() is None
    world.fates["log:2"] = fate
    world.update(sidecar(image="log:2"))
    world.run()
    world.ok(wake())
    fewest_serving(world)
    assert (world.found("log").update_status.state, images(world)) == (state, [image])


def test_start_first_keeps_the_old_group_until_all_new_members_run(world):
    start(world, sidecar(), a_service(replicas=1, update=START_FIRST))
    (old,) = world.wanted()
    world.fates["log:1"] = TaskState.STARTING
    world.update(a_service(replicas=1, image="app:2", update=START_FIRST))
    world.run()
    assert [task.id for task in serving(world)] == [old.id]
    del world.fates["log:1"]
    assert fewest_serving(world) == 1
    assert images(world, "web") == ["app:2"]
    assert_paired(world, 1)


def test_update_of_the_main_service_fails_if_a_sidecar_keeps_failing_beside_it(world):
    start(world, sidecar(), a_service(replicas=1, update=START_FIRST))
    (old,) = world.wanted()
    world.fates["log:1"] = TaskState.FAILED
    world.update(a_service(replicas=1, image="app:2", update=START_FIRST))
    began = world.now
    status = world.finish()
    assert status.message.endswith("its sidecar name-log did not come up")
    assert world.now - began < 60 * 10**9
    assert world.task(old.id).is_active


def test_canary_has_sidecars_of_its_own(world):
    steps = {"swarmlet.update.steps": "50%:1h,100%"}
    start(world, sidecar(), a_service(replicas=2, labels=steps))
    world.update(a_service(replicas=2, image="app:2", labels=steps))
    world.run()
    assert {task.main_task for task in world.running("log")} == {t.id for t in world.running()}
    assert len(world.running("log")) == 3


def test_drain_moves_groups_without_a_gap(world):
    start(world, sidecar(), a_service(update=START_FIRST))
    world.nodes(current_node("a", availability=Availability.DRAIN))
    assert fewest_serving(world) == 3
    assert "a" not in {task.node_id for task in world.running("log")}
    assert_paired(world, 3)


def test_group_on_a_lost_node_is_replaced_and_resumes_whole_when_the_node_returns(world):
    start(world, sidecar(), a_service())
    before = {task.id for task in world.wanted() + world.wanted("log")}
    world.node_state("a", NodeState.DOWN)
    world.run()
    assert_paired(world, 3)
    world.node_state("a", NodeState.READY)
    world.run()
    assert {task.id for task in world.wanted() + world.wanted("log")} == before


def test_rebalance_moves_main_tasks_only_to_nodes_with_room_for_the_group(world):
    start(world, sidecar(cpus=1), a_service(replicas=6, cpus=1))
    world.nodes(current_node("small", cpus=1), current_node("d", cpus=4))
    plan = RebalancePlan(world.store, world.store.services())
    list(plan.compute())
    assert [(task.service_id, target) for task, target in plan.moves] == [("web", "d")]
    world.ok(*plan.commands())
    fewest_serving(world)
    assert_paired(world, 6)


def test_preemption_takes_a_whole_group(world):
    start(world, sidecar(cpus=3), a_service())
    start(world, a_service("db", replicas=1, cpus=4, labels={"swarmlet.placement.priority": "1"}))
    assert (len(world.running("db")), len(world.running()), len(world.running("log"))) == (1, 2, 2)


def test_main_task_goes_to_the_managed_volume_of_its_sidecar(world):
    world.service(with_volume(sidecar(labels={"swarmlet.volumes.policy": "stay"})))
    start(world, a_service(replicas=1, update=START_FIRST))
    assert "asking all nodes for volume data" in world.wanted()[0].status.err
    world.ok(ReplaceVolumeGroups(expect={}, groups=(VolumeGroup(names=("data",), primary="c"),)))
    world.run()
    assert [task.node_id for task in serving(world)] == ["c"]
    world.update(a_service(replicas=1, image="app:2", update=START_FIRST))
    assert fewest_serving(world) == 0  # two sidecars would write the volume
    world.update(with_volume(sidecar(image="log:2", labels={"swarmlet.volumes.policy": "stay"})))
    fewest_serving(world)
    assert (images(world), images(world, "web")) == (["log:2"], ["app:2"])


def test_sidecar_of_a_job_stops_when_the_job_completes(world):
    start(world, sidecar(), a_job(total=1))
    assert_paired(world, 1)
    world.report(world.wanted()[0].id, TaskState.COMPLETE)
    world.run()
    assert_paired(world, 0)


def test_sidecar_joins_a_main_service_that_is_created_again(world):
    start(world, sidecar(), a_service())
    world.ok(DeleteService(id="web"))
    world.run()
    assert not world.store.tasks_of_service("log")
    assert service_notes(world.store, world.found("log")) == (
        ("sidecar", "it has no task until there is a service name-web"),
    )
    start(world, replace(a_service(replicas=2), id="web2"))
    assert len(world.running("log")) == 2


def test_sidecar_never_joins_a_service_of_another_stack(world):
    foreign = a_service(labels={STACK_LABEL: "other"})
    foreign = replace(foreign, spec=replace(foreign.spec, name="shop_name-web"))
    start(world, sidecar(labels={STACK_LABEL: "shop"}), foreign)
    assert (len(serving(world)), world.wanted("log")) == (3, [])


def test_service_that_becomes_a_sidecar_loses_its_tasks_in_the_same_entry(world):
    start(world, a_service(replicas=2), a_service("log", image="log:1"))
    world.update(sidecar())
    assert not world.wanted("log")
    late = (NewTask(id="late", slot=1),)
    world.ok(
        CreateTasks(service_id="log", spec_version=world.found("log").spec_version, tasks=late)
    )
    assert not world.wanted("log")
    world.run()
    assert_paired(world, 2)
    world.update(a_service("log", image="log:1"))
    world.run()
    assert [task.main_task for task in world.running("log")] == [""] * 3


def test_incremental_orchestrator_follows_a_change_of_a_sidecars_constraints(world):
    start(world, sidecar(placement=ON_B), a_service(replicas=None))
    orchestrator = Orchestrator(world.new_id, 100)
    dirty = orchestrator.update(world.store, full_change_set(world.store))
    assert not orchestrator.decide(world.store, dirty, world.now).commands
    world.store.take_change()
    world.update(sidecar())
    dirty = orchestrator.update(world.store, world.store.take_change())
    world.ok(*orchestrator.decide(world.store, dirty, world.now).commands)
    assert len(world.wanted()) == 3


def test_groups_survive_a_snapshot(world):
    start(world, sidecar(cpus=1), a_service())
    world.store = snapshot.restore_store(snapshot.snapshot_store(world.store)())
    world.update(a_service(replicas=1))
    world.run()
    assert_paired(world, 1)
