"""The state machine keeps a main task's group in step with its sidecars, in the same entry."""

import pytest
from msgspec.structs import replace
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import (
    Author,
    Fallback,
    ScalingStatus,
    TaskState,
    TaskStatus,
    UpdateStatus,
)
from swarmlet.model.sidecars import OF
from swarmlet.model.specs import PortConfig, RestartPolicy
from swarmlet.model.update_states import UpdateState
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.state import formats, sidecars, volumes
from swarmlet.state.commands import (
    DeleteService,
    DeleteTasks,
    ReplaceVolumeGroups,
    ReportTasks,
    ScaleService,
    SetUpdateStatus,
    TaskReport,
)

from tests.fakes.volumes import with_volumes
from tests.fakes.world import a_job, a_network, a_node, a_service
from tests.unit.state.checked import CheckedWorld, with_spec


def beside(service, main="web"):
    return with_spec(service, labels={**service.spec.labels, OF.name: f"name-{main}"})


def new_world(*services, level=formats.NEWEST):
    world = CheckedWorld(level)
    world.nodes(a_node("n1"), a_node("n2"))
    world.networks(a_network("ingress"))
    for service in services:
        world.service(service)
    return world


def start_sidecar(world, task_id="side", service_id="log"):
    return world.start(task_id, "n1", service_id, slot=1, node_id="n1", main_task="main")


@pytest.fixture
def world():
    """The task ``main`` of the service web, and beside it the task ``side`` of the service log."""
    world = new_world(a_service(), beside(a_service("log", memory=5, cpus=1)))
    world.start("main", "n1", slot=1)
    start_sidecar(world)
    return world


def missing(world):
    return [member.service_id for member in world.task("main").missing_members]


@pytest.mark.parametrize(
    ("service_id", "fields"),
    [
        ("log", {}),
        ("log", {"main_task": "gone"}),
        ("log", {"main_task": "foreign"}),
        ("log", {"main_task": "stopping"}),
        ("log", {"main_task": "main"}),
        ("log", {"main_task": "free", "node_id": "n2"}),
        ("stray", {"main_task": "free"}),
        ("other", {"main_task": "free"}),
    ],
)
def test_a_sidecar_task_needs_an_active_main_task_on_its_node_that_has_none_yet(
    world, service_id, fields
):
    world.service(a_service("other"))
    world.service(beside(a_service("stray"), "gone"))
    world.start("foreign", "n1", "other", slot=1)
    world.start("free", "n1", slot=2)
    world.start("stopping", "n1", slot=3)
    world.change_task("stopping", desired=TaskState.SHUTDOWN)
    assert world.create("new", service_id, **{"node_id": "n1", **fields}) is None
    assert world.create("new", "log", node_id="n1", main_task="free") is not None


def test_a_sidecar_task_has_no_address_and_no_port():
    world = new_world(a_service(), beside(a_service("log", ports=(PortConfig(target_port=80),))))
    world.start("main", "n1", slot=1)
    side = start_sidecar(world)
    assert side.ports == side.attachments == ()


def test_the_sidecar_label_has_no_effect_in_an_older_log_format():
    world = new_world(a_service(), a_service("log", replicas=7), level=formats.V0_2)
    world.start("side", "n1", "log", slot=1)
    world.service(beside(a_service("log", replicas=7)))
    assert world.start("main", "n1", slot=1).group is None
    assert world.create("second", "log", slot=2) is not None
    assert sidecars.main_of(world.store, world.found("log")) is None
    world.ok(DeleteService(id="web"))
    assert (world.found("log").spec.replicas, len(world.wanted("log"))) == (7, 2)


@pytest.mark.parametrize(
    ("main", "replicas"),
    [
        (a_service(replicas=4), 4),
        (a_service(replicas=None), 1),
        (a_job(), 0),
        (a_job(total=None), 0),
        (a_service(labels={STACK_LABEL: "other"}), 0),
        (beside(a_service(labels={STACK_LABEL: "shop"}), "third"), 0),
    ],
)
def test_a_sidecar_has_the_replica_count_of_its_main_service_if_that_is_valid(main, replicas):
    main = with_spec(main, name="shop_name-web", labels={STACK_LABEL: "shop"} | main.spec.labels)
    world = new_world(main, beside(a_service("log", labels={STACK_LABEL: "shop"})))
    assert world.found("log").spec.replicas == replicas
    assert bool(sidecars.sidecars_of(world.store, world.found())) is (
        replicas > 0 or main.spec.is_job
    )
    world.ok(DeleteService(id="web"))
    assert world.found("log").spec.replicas == 0


@pytest.mark.parametrize("sidecar", [a_service("log", replicas=None), a_job("log")])
def test_a_global_sidecar_or_a_job_keeps_its_mode(sidecar):
    world = new_world(a_service(), beside(sidecar))
    assert world.found("log").spec.mode == sidecar.spec.mode


def test_the_history_of_a_sidecar_does_not_show_the_scaling_of_its_main_service():
    world = new_world(a_service(replicas=3))
    world.ok(world.put(beside(a_service("log", replicas=9)), author=Author(user="ann")))
    assert world.change.services == {"web", "log"}
    expect = world.found().version
    world.ok(ScaleService(id="web", expect=expect, replicas=5, status=ScalingStatus()))
    assert (world.found("log").spec.replicas, world.store.history("log")[-1].replicas) == (5, 3)
    world.service(a_service(replicas=5, image="app:2"))
    assert world.change.services == {"web"}


def test_removing_the_sidecar_label_removes_the_sidecars_tasks_and_dissolves_the_group(world):
    world.service(a_service("log", memory=5, cpus=1))
    assert world.found("log").spec_version == world.store.index
    assert world.task("side").desired is TaskState.REMOVE
    assert world.task("main").group is None


@pytest.mark.parametrize("desired", [TaskState.SHUTDOWN, TaskState.REMOVE])
def test_sidecars_stop_with_their_main_task_and_not_before(world, desired):
    world.change_task("main", late_at=world.now)
    assert world.task("side").is_active
    world.change_task("main", desired=desired)
    assert world.task("side").desired is desired
    main = world.task("main")
    world.report("side", TaskState.SHUTDOWN)
    assert world.task("main") == main


def test_a_removed_sidecar_task_stays_removed_when_its_main_task_stops(world):
    world.change_task("side", desired=TaskState.REMOVE)
    world.change_task("main", desired=TaskState.SHUTDOWN)
    assert world.task("side").desired is TaskState.REMOVE


def test_deleting_a_main_task_removes_its_sidecar_tasks(world):
    world.ok(DeleteTasks(ids=("main",)))
    assert world.task("side").desired is TaskState.REMOVE
    world.ok(DeleteTasks(ids=("side",)))


def test_a_deleted_sidecar_task_counts_as_missing_and_its_resources_stay_reserved(world):
    world.ok(DeleteTasks(ids=("side",)))
    assert (missing(world), world.task("main").reservations.memory_bytes) == (["log"], 5)


def test_the_larger_resources_are_reserved_while_two_versions_of_a_sidecar_run(world):
    world.service(beside(a_service("log", memory=3, cpus=2)))
    world.create("next", "log", slot=1, node_id="n1", main_task="main")
    assert world.task("main").reservations == world.task("side").spec.reservations
    world.place("next", "n1")
    room = world.task("main").reservations
    assert (room.memory_bytes, room.nano_cpus, missing(world)) == (5, 2 * 10**9, [])
    world.report("side", TaskState.SHUTDOWN)
    assert world.task("main").reservations == world.task("next").spec.reservations


@pytest.mark.parametrize(
    ("condition", "state", "is_missed"),
    [
        ("none", TaskState.COMPLETE, False),
        ("none", TaskState.FAILED, True),
        ("any", TaskState.COMPLETE, True),
    ],
)
def test_a_completed_sidecar_that_is_not_restarted_does_not_count_as_missing(
    condition, state, is_missed
):
    restart = RestartPolicy(condition=condition)
    world = new_world(a_service(), beside(a_service("log", restart=restart)))
    world.start("main", "n1", slot=1)
    for task_id, end in (("z-first", TaskState.FAILED), ("a-last", state)):
        start_sidecar(world, task_id)
        world.report(task_id, end)
    world.report("z-first", TaskState.FAILED, err="a late report")
    assert bool(missing(world)) is is_missed


def test_a_main_task_that_is_stopped_while_it_waits_for_sidecars_never_becomes_running():
    world = new_world(a_service(), beside(a_service("log")))
    held = world.start("main", "n1", slot=1)
    assert held.status.state is TaskState.STARTING
    world.report("main", TaskState.RUNNING)
    held = world.task("main")
    world.now = held.status.at
    world.report("main", TaskState.RUNNING)
    assert not world.change
    world.change_task("main", desired=TaskState.SHUTDOWN)
    world.ok(DeleteService(id="log"))
    world.report("main", TaskState.RUNNING)
    assert world.task("main").status.state is TaskState.STARTING


def test_a_sidecars_managed_volume_decides_the_node_of_a_main_task_with_policy_none():
    world = new_world(with_volumes("web", volumes_policy="none"))
    world.create("main", slot=1)
    world.service(beside(with_volumes("cache", "cache", volumes_policy="none")))
    world.service(beside(with_volumes("log", "logs", volumes_policy="stay")))
    assert "asking all nodes for volume logs" in world.place("main", "n1").status.err
    world.ok(ReplaceVolumeGroups(expect={}, groups=(VolumeGroup(names=("logs",), primary="n1"),)))
    assert world.place("main", "n2").node_id == ""
    assert world.place("main", "n1").node_id == "n1"
    start_sidecar(world, "cached", "cache")
    start_sidecar(world)
    assert volumes.must_stop_first(world.store, world.found(), world.task("main"))
    mounts = sidecars.group_spec(world.store, world.found()).task_template.container.mounts
    assert [mount.source for mount in mounts] == ["logs"]
    world.ok(DeleteService(id="log"))
    assert [task.id for task in volumes.tasks_of(world.store, "logs")] == ["side"]


@pytest.mark.parametrize("fault", [{"halted": True}, {"unready": "readiness check failed"}])
def test_a_group_gets_no_connections_while_a_sidecar_is_halted_or_unready(world, fault):
    status = TaskStatus(state=TaskState.RUNNING, at=world.now, **fault)
    world.ok(ReportTasks(node_id="n1", reports=(TaskReport("side", status),)))
    assert missing(world) == ["log"]


def test_a_new_sidecar_reserves_nothing_and_is_not_missing_before_its_first_task(world):
    world.service(beside(a_service("new", memory=7)))
    world.report("main", TaskState.RUNNING, err="a warning")
    assert (missing(world), world.task("main").reservations.memory_bytes) == ([], 5)


def test_a_pending_main_task_reserves_for_the_old_spec_of_a_sidecar_whose_update_is_paused(world):
    old = world.found("log")
    fallback = Fallback(old.spec, old.spec_version)
    status = UpdateStatus(state=UpdateState.UPDATING, started_at=world.now, fallback=fallback)
    world.ok(world.put(replace(beside(a_service("log", memory=9)), update_status=status)))
    assert world.create("waiting", slot=2).reservations.memory_bytes == 9
    paused = replace(status, state=UpdateState.PAUSED)
    world.ok(SetUpdateStatus(id="log", expect=world.found("log").version, update_status=paused))
    assert world.task("waiting").reservations.memory_bytes == 5


def test_an_ended_main_task_keeps_the_group_that_it_had(world):
    group = world.task("main").group
    world.report("main", TaskState.FAILED)
    world.report("main", TaskState.FAILED, err="a late report")
    assert world.task("main").group == group


def test_the_volumes_of_a_global_group_belong_to_its_node():
    world = new_world(a_service(replicas=None), beside(with_volumes("log", "logs")))
    assert world.create("main", node_id="n1").sidecar_volumes == ()


def test_a_sidecars_replacement_task_is_placed_while_the_old_one_still_uses_the_volume():
    world = new_world(a_service(), beside(with_volumes("log", "logs")))
    world.ok(ReplaceVolumeGroups(expect={}, groups=(VolumeGroup(names=("logs",), primary="n1"),)))
    world.start("main", "n1", slot=1)
    start_sidecar(world)
    world.service(beside(with_volumes("log", "logs", "more")))
    world.ok(ReplaceVolumeGroups(expect={}, groups=(VolumeGroup(names=("more",), primary="n1"),)))
    world.create("next", "log", slot=1, node_id="n1", main_task="main")
    assert volumes.affinity(world.store, world.task("next")) == ("n1", "")


def test_a_sidecar_without_volume_labels_does_not_make_its_volumes_managed():
    world = new_world(a_service(), beside(with_volumes("log", "logs")))
    assert world.start("main", "n1", slot=1).node_id == "n1"
    start_sidecar(world)
    assert not volumes.must_stop_first(world.store, world.found(), world.task("main"))


def test_the_spec_of_a_group_includes_the_reservations_of_its_sidecars(world):
    spec = sidecars.group_spec(world.store, world.found())
    assert spec.task_template.reservations.memory_bytes == 5


def test_a_group_gets_no_connections_once_a_sidecar_should_stop(world):
    world.change_task("side", desired=TaskState.SHUTDOWN)
    assert missing(world) == ["log"]


@pytest.mark.parametrize("leaves", ["label", "removal"])
def test_a_pending_main_task_reserves_nothing_for_a_former_sidecar(leaves):
    world = new_world(a_service(), beside(a_service("log", memory=5)))
    assert world.create("main", slot=1).reservations.memory_bytes == 5
    if leaves == "label":
        world.service(a_service("log", memory=5))
    else:
        world.ok(DeleteService(id="log"))
    assert world.task("main").group is None


def test_a_main_service_that_moves_to_another_stack_leaves_its_sidecars():
    main = with_spec(a_service(labels={STACK_LABEL: "shop"}), name="shop_name-web")
    world = new_world(main, beside(a_service("log", labels={STACK_LABEL: "shop"})))
    assert world.create("main", slot=1).group is not None
    world.service(with_spec(main, labels={STACK_LABEL: "other"}))
    assert world.task("main").group is None


def test_a_write_of_a_sidecar_does_not_change_its_earlier_revision():
    world = new_world(a_service(replicas=3))
    for image in ("log:1", "log:2"):
        sidecar = beside(a_service("log", replicas=9, image=image))
        world.ok(world.put(sidecar, author=Author(user="ann")))
    assert [revision.replicas for revision in world.store.history("log")] == [None, None]


def test_a_completed_sidecar_does_not_count_as_missing_after_its_task_is_deleted():
    restart = RestartPolicy(condition="none")
    world = new_world(a_service(), beside(a_service("log", restart=restart)))
    world.start("main", "n1", slot=1)
    start_sidecar(world)
    world.report("side", TaskState.COMPLETE)
    world.ok(DeleteTasks(ids=("side",)))
    assert missing(world) == []


def test_a_warning_from_a_running_sidecar_does_not_change_its_main_task(world):
    main = world.task("main")
    world.report("side", TaskState.RUNNING, err="a warning")
    assert world.task("main") == main


def test_a_stopping_main_task_keeps_the_group_that_it_had(world):
    main = world.change_task("main", desired=TaskState.SHUTDOWN)
    world.ok(DeleteService(id="log"))
    assert world.task("main") == main


def test_a_stopping_task_gets_no_group_from_a_later_sidecar():
    world = new_world(a_service())
    world.start("main", "n1", slot=1)
    world.change_task("main", desired=TaskState.SHUTDOWN)
    world.service(beside(a_service("log")))
    assert world.change_task("main", desired=TaskState.REMOVE).group is None


def test_the_start_of_a_main_task_does_not_start_a_sidecar_task_that_should_wait():
    world = new_world(a_service(), beside(a_service("log")))
    world.create("main", slot=1, desired=TaskState.READY)
    world.place("main", "n1")
    world.create("side", "log", slot=1, node_id="n1", main_task="main", desired=TaskState.READY)
    world.change_task("main", desired=TaskState.RUNNING)
    assert world.task("side").desired is TaskState.READY


def test_a_main_task_runs_only_once_it_and_all_its_sidecars_do():
    world = new_world(a_service(), beside(a_service("z")), beside(a_service("log")))
    world.create("main", slot=1)
    assert world.place("main", "n1").status.state is TaskState.ASSIGNED
    members = world.task("main").group.members
    assert [(m.service_id, m.planned_version) for m in members] == [("log", 0), ("z", 0)]
    world.report("main", TaskState.RUNNING)
    start_sidecar(world)
    world.create("last", "z", slot=1, node_id="n1", main_task="main")
    world.place("last", "n1")
    assert world.task("main").status.state is TaskState.STARTING
    world.report("last", TaskState.RUNNING)
    assert world.task("main").status.state is TaskState.RUNNING


def test_a_main_task_stays_running_when_an_added_sidecar_fails_and_lists_it_as_missing(world):
    world.service(beside(a_service("new")))
    start_sidecar(world, "added", "new")
    world.report("added", TaskState.FAILED)
    world.report("main", TaskState.RUNNING, err="a warning")
    assert (world.task("main").status.state, missing(world)) == (TaskState.RUNNING, ["new"])


def test_a_stopping_main_task_is_not_released_to_run_by_the_removal_of_its_sidecar():
    world = new_world(a_service(), beside(a_service("log")))
    world.start("main", "n1", slot=1)
    world.change_task("main", desired=TaskState.SHUTDOWN)
    world.ok(DeleteService(id="log"))
    assert world.change_task("main", desired=TaskState.REMOVE).group.is_held


def test_a_task_of_a_removed_service_has_no_sidecars(world):
    world.ok(DeleteService(id="web"))
    world.report("main", TaskState.RUNNING, err="a warning")
    assert world.task("main").group is None


def test_a_sidecar_from_another_stack_does_not_join_a_main_task():
    world = new_world(a_service(), beside(a_service("log", labels={STACK_LABEL: "other"})))
    assert world.create("main", slot=1).group is None
    assert sidecars.group_spec(world.store, world.found()) == world.found().spec


def test_the_placement_of_a_sidecar_task_does_not_claim_data_that_is_on_another_node():
    world = new_world(a_service())
    world.start("main", "n1", slot=1)
    group = VolumeGroup(names=("logs",), primary="n2", idle_since=1)
    world.ok(ReplaceVolumeGroups(expect={}, groups=(group,)))
    world.service(beside(with_volumes("log", "logs")))
    world.create("side", "log", slot=1, node_id="n1", main_task="main")
    world.place("side", "n1")
    assert world.store.volumes.get("logs").primary == "n2"


def test_the_task_of_a_removed_sidecar_does_not_make_its_main_task_stop_first():
    world = new_world(a_service(), beside(with_volumes("log", "logs")))
    world.start("main", "n1", slot=1)
    start_sidecar(world)
    main = world.task("main")
    world.ok(DeleteService(id="log"))
    assert not volumes.must_stop_first(world.store, world.found(), main)


def test_a_sidecar_task_does_not_wait_for_its_predecessor_to_release_the_volume():
    world = new_world(a_service(), beside(with_volumes("log", "logs")))
    world.ok(ReplaceVolumeGroups(expect={}, groups=(VolumeGroup(names=("logs",), primary="n1"),)))
    world.start("main", "n1", slot=1)
    successor = replace(start_sidecar(world), id="next")
    assert volumes.affinity(world.store, successor) == ("n1", "")


def test_a_placed_task_that_has_not_run_yet_waits_for_a_new_sidecar():
    world = new_world(a_service())
    world.create("main", slot=1)
    world.place("main", "n1")
    world.service(beside(a_service("log")))
    world.report("main", TaskState.RUNNING)
    assert world.task("main").status.state is TaskState.STARTING


def test_a_main_task_without_mounts_need_not_stop_first_for_a_volume_that_its_sidecar_reads():
    reader = with_volumes("log", "data")
    template = reader.spec.task_template
    mounts = tuple(replace(mount, read_only=True) for mount in template.container.mounts)
    template = replace(template, container_spec=replace(template.container, mounts=mounts))
    world = new_world(a_service(replicas=1), beside(with_spec(reader, task_template=template)))
    world.ok(ReplaceVolumeGroups(expect={}, groups=(VolumeGroup(names=("data",), primary="n1"),)))
    world.start("main", "n1", slot=1)
    start_sidecar(world)
    world.service(with_volumes("web", "data"))
    assert not volumes.must_stop_first(world.store, world.found(), world.task("main"))
