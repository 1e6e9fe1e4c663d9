"""The state machine starts no task without its data, and keeps each volume in one group."""

import pytest
from msgspec.structs import replace
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.specs import Availability
from swarmlet.model.volumes.records import (
    BackupSpec,
    OperationKind,
    OperationPhase,
    StaleData,
    VolumeCopy,
    VolumeGroup,
    VolumeOperation,
    repository_key,
)
from swarmlet.state import formats, fsm, volumes
from swarmlet.state.commands import DeleteNode, DeleteService, DeleteTasks, ReplaceVolumeGroups

from tests.fakes.volumes import with_volumes
from tests.fakes.world import a_node, a_service
from tests.unit.state.checked import CheckedWorld

DATA = VolumeGroup(names=("data",), primary="n1")
MOVE = VolumeOperation(kind=OperationKind.MOVE, target="n2", names=("data",))
USES_OF_A_REPOSITORY = [OperationKind.BACKUP, OperationKind.RESTORE, OperationKind.VERIFY]


def new_world(*groups, level=formats.NEWEST):
    world = CheckedWorld(level)
    world.nodes(a_node("n1"), a_node("n2"))
    world.ok(ReplaceVolumeGroups(expect={}, groups=groups))
    return world


def obstacle(world, node_id, task_id="new"):
    """Try to place a new task; return why it stays pending."""
    world.create(task_id, slot=1)
    task = world.place(task_id, node_id)
    assert bool(task.node_id) != bool(task.status.err)
    return task.status.err


def backup_to(repository):
    return replace(MOVE, kind=OperationKind.BACKUP, backup=BackupSpec(repository=repository))


def over(world, *groups, **fields):
    """The command that writes groups over their present versions."""
    stored = filter(None, (world.store.volumes.get(group.id) for group in groups))
    return ReplaceVolumeGroups(expect={g.id: g.version for g in stored}, groups=groups, **fields)


# --- placements -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"primary": "n2"}, "its volumes are on node host-n2"),
        ({"primary": "", "candidates": ("n2", "n1")}, "on several nodes (host-n1, host-n2)"),
        ({"operation": replace(MOVE, phase=OperationPhase.SNAPSHOT)}, "waiting for the move"),
        ({"incomplete": True}, "did not finish"),
        ({"primary": "gone"}, "on node gone, which was removed"),
    ],
)
def test_a_task_is_not_placed_where_its_data_is_not_ready(fields, reason):
    world = new_world(replace(DATA, **fields))
    world.service(with_volumes("web", "data"))
    assert reason in obstacle(world, "n1")


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"state": NodeState.DOWN}, "which is down"),
        ({"availability": Availability.PAUSE}, "which has availability pause"),
    ],
)
def test_a_task_waits_for_the_node_of_its_data(fields, reason):
    world = new_world(DATA)
    world.nodes(a_node("n1", **fields))
    world.service(with_volumes("web", "data"))
    assert obstacle(world, "n1").endswith(reason)


@pytest.mark.parametrize(("fields", "labels"), [({"shared": True}, {}), ({}, {"policy": "none"})])
def test_shared_storage_and_the_policy_none_let_a_task_run_on_any_node(fields, labels):
    world = new_world(replace(DATA, **fields))
    world.service(with_volumes("web", "data", **{f"volumes_{k}": v for k, v in labels.items()}))
    assert obstacle(world, "n2") == ""
    assert bool(volumes.tasks_of(world.store, "data")) is not bool(labels)


@pytest.mark.parametrize(
    ("level", "advice"), [(formats.V0_2, "volume move"), (formats.V0_3, "move logs host-n1")]
)
def test_a_task_with_volumes_on_two_nodes_waits(level, advice):
    world = new_world(DATA, VolumeGroup(names=("logs",), primary="n2"), level=level)
    world.service(with_volumes("web", "data", "logs"))
    assert obstacle(world, "n1").endswith(advice)


@pytest.mark.parametrize(
    ("level", "service", "waits"),
    [
        (formats.V0_2, with_volumes("web", "logs", volumes_policy="stay"), True),
        (formats.V0_2, with_volumes("web", "logs", "data"), True),
        (formats.V0_2, with_volumes("web", "logs"), False),
        (formats.FIRST, with_volumes("web", "logs", volumes_policy="stay"), False),
    ],
)
def test_a_task_waits_until_each_managed_volume_is_located(level, service, waits):
    world = new_world(*([DATA] if level > formats.FIRST else []), level=level)
    world.service(service)
    assert ("asking all nodes for volume logs" in obstacle(world, "n1")) is waits


@pytest.mark.parametrize("fields", [{"primary": ""}, {"idle_since": 1}])
def test_the_first_placement_binds_a_volume_group_to_the_node_and_raises_its_version(fields):
    world = new_world(replace(DATA, **fields))
    world.service(with_volumes("web", "data"))
    assert obstacle(world, "n1", "first") == ""
    bound = replace(DATA, version=world.store.index)
    assert (world.store.volumes.get("data"), world.change.volumes) == (bound, {"data"})
    assert volumes.related_groups(world.store, "n1") == [bound]
    world.report("first", TaskState.FAILED)
    assert obstacle(world, "n1", "second") == ""
    assert world.store.volumes.get("data") == bound


@pytest.mark.parametrize(
    ("level", "update", "waits"),
    [
        (formats.V0_2, None, True),
        (formats.V0_2, with_volumes("web", "data", "logs"), False),
        (formats.V0_3, with_volumes("web", "data", "logs"), True),
        (formats.V0_3, with_volumes("web", "data", "logs", replicas=2), False),
        (formats.V0_3, with_volumes("web", "logs"), False),
    ],
)
def test_a_slot_has_one_writer_of_a_volume(level, update, waits):
    world = new_world(DATA, replace(DATA, names=("logs",)), level=level)
    world.service(with_volumes("web", "data"))
    world.create("pending", slot=1)
    assert obstacle(world, "n1", "old") == ""
    if update:
        world.service(update)
    assert ("another task of the slot" in obstacle(world, "n1")) is waits
    world.change_task("old", desired=TaskState.SHUTDOWN)
    assert world.place("new", "n1").node_id == "n1"


def test_a_new_volume_is_bound_to_the_node_of_the_tasks_other_volumes():
    world = new_world(DATA, VolumeGroup(names=("logs",)))
    world.service(with_volumes("web", "data", "logs"))
    assert obstacle(world, "n1") == ""
    assert world.store.volumes.get("logs").primary == "n1"


def test_tasks_of_one_slot_may_overlap_if_their_volumes_are_in_no_group():
    world = new_world()
    world.service(with_volumes("web", "data"))
    assert obstacle(world, "n1", "old") == obstacle(world, "n2") == ""


def test_a_task_can_start_while_a_volume_move_makes_its_first_copy():
    world = new_world(replace(DATA, operation=MOVE))
    world.service(with_volumes("web", "data"))
    assert obstacle(world, "n1") == ""


def test_a_placed_task_is_not_held_back_by_a_later_change_of_its_volume_group():
    world = new_world(DATA)
    world.service(with_volumes("web", "data"))
    world.create("t1", slot=1)
    world.change_task("t1", node_id="n1")
    world.ok(over(world, replace(DATA, incomplete=True)))
    assert world.place("t1", "n1").status.state is TaskState.ASSIGNED


def test_a_task_of_a_removed_service_stays_bound_to_its_volumes_until_it_is_deleted():
    world = new_world(DATA)
    world.service(with_volumes("web", "data"))
    world.start("t1", "n1", slot=1)
    world.ok(DeleteService(id="web"))
    assert volumes.tasks_of(world.store, "data") == [world.task("t1")]
    assert volumes.affinity(world.store, world.task("t1")).node_id == "n1"
    world.ok(DeleteTasks(ids=("t1",)))
    assert volumes.tasks_of(world.store, "data") == []


@pytest.mark.parametrize(
    ("policy", "node", "expected"),
    [
        ("move", {"availability": Availability.DRAIN}, True),
        ("stay", {"availability": Availability.DRAIN}, False),
        ("move", {"availability": Availability.DRAIN, "state": NodeState.DOWN}, False),
        ("move", {}, False),
        ("move", None, False),
    ],
)
def test_a_task_waits_for_a_move_only_on_a_draining_node_that_is_up(policy, node, expected):
    owners = ("gone", 1), ("worker", 1), ("web", 1)  # the labels of the first by name count
    world = new_world(replace(DATA, owners=owners), replace(DATA, names=("logs",)))
    world.service(with_volumes("web", "data", "logs", volumes_policy=policy))
    world.service(with_volumes("worker", "data", volumes_policy="stay"))
    task = world.start("t1", "n1", slot=1)
    if node is None:
        world.ok(DeleteNode(id="n1", expect=world.store.node("n1").version))
    else:
        world.nodes(a_node("n1", **node))
    assert volumes.awaits_move(world.store, task) is expected


# --- groups ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "command",
    [
        ReplaceVolumeGroups(expect={"data": 1}, groups=()),
        ReplaceVolumeGroups(expect={"gone": 2}, groups=()),
        ReplaceVolumeGroups(expect={}, groups=(VolumeGroup(names=("logs", "data")),)),
        ReplaceVolumeGroups(expect={}, groups=(VolumeGroup(names=("logs",)),) * 2),
        ReplaceVolumeGroups(expect={}, groups=(VolumeGroup(names=("a",)), VolumeGroup(names=()))),
    ],
)
def test_outdated_overlapping_and_empty_groups_are_refused(command):
    assert "out of sequence" in new_world(DATA).refusal(command)


@pytest.mark.parametrize(("level", "is_exclusive"), [(formats.V0_2, False), (formats.V0_3, True)])
def test_one_group_at_a_time_works_on_a_backup_repository(level, is_exclusive):
    waiting = replace(DATA, names=("cache",), operation=MOVE, requested=backup_to("/other"))
    user = replace(DATA, operation=backup_to("/repo"), background=MOVE)
    world = new_world(user, waiting, level=level)
    world.ok(over(world, user))
    logs = replace(DATA, names=("logs",), operation=backup_to("/other"))
    world.ok(over(world, logs))
    second = replace(user, names=("second",)), replace(user, names=("x",), operation=backup_to("/"))
    assert (world.do(over(world, *second)) != [None]) is is_exclusive


@pytest.mark.parametrize("level", [formats.V0_5, formats.V0_6])
@pytest.mark.parametrize("first", USES_OF_A_REPOSITORY)
@pytest.mark.parametrize("second", USES_OF_A_REPOSITORY)
def test_operations_use_a_repository_at_once_only_if_all_read_and_the_format_is_10(
    level, first, second
):
    def using(name, kind):
        return replace(DATA, names=(name,), background=replace(backup_to("/repo"), kind=kind))

    world = new_world(using("first", first), level=level)
    is_accepted = world.do(over(world, using("second", second))) == [None]
    assert is_accepted == (level == formats.V0_6 and OperationKind.BACKUP not in {first, second})


def test_a_volume_group_is_indexed_by_its_nodes_services_and_repositories_until_removed():
    group = replace(
        DATA,
        owners=(("web", 1),),
        copies=(VolumeCopy("copy", ("data",), 1, 0),),
        stale=(StaleData("stale"),),
        requested=replace(MOVE, target="target"),
        background=backup_to("/repo"),
    )
    world = new_world(group)
    references = "n1", "n2", "web", "copy", "stale", "target", repository_key("/repo")
    assert all(world.store.volumes.related(ident) == {"data"} for ident in references)
    assert not world.store.volumes.related("")
    world.ok(replace(over(world, group), groups=()))
    assert world.change.volumes == {"data"}
    assert not world.store.volumes._related  # empty sets would pile up
    assert world.store.volumes.get("data") is None


def test_a_volume_event_goes_to_the_services_that_own_or_currently_mount_the_volume():
    world = new_world(DATA)
    world.service(a_service("owner"))
    for name in ("user", "former"):
        world.service(with_volumes(name, "data"))
        world.start(f"task-{name}", "n1", name, slot=1)
    world.report("task-former", TaskState.COMPLETE)
    group = replace(DATA, owners=(("gone", 1), ("owner", 1)))
    world.ok(over(world, group))
    assert world.notices == []
    world.ok(over(world, group, event="lost", warning=True))
    assert world.notices == [("owner", "lost", True), ("user", "lost", True)]


def test_a_placed_task_does_not_wait_for_itself():
    world = new_world(DATA)
    world.service(with_volumes("web", "data"))
    assert volumes.affinity(world.store, world.start("only", "n1", slot=1)) == ("n1", "")


def test_a_tasks_volume_affinity_can_be_computed_after_its_service_is_removed(monkeypatch):
    monkeypatch.setattr(fsm, "REMOVED_AT_ONCE", 0)
    world = new_world(DATA)
    world.service(with_volumes("web", "data"))
    world.start("old", "n1", slot=1)
    world.service(with_volumes("web", "data", "logs"))
    world.ok(ReplaceVolumeGroups(expect={}, groups=(replace(DATA, names=("logs",)),)))
    world.create("new", slot=1)
    world.ok(DeleteService(id="web"))
    assert volumes.affinity(world.store, world.task("new")) == ("n1", "")


def test_a_task_without_mounts_need_not_stop_for_a_successor_that_has_some():
    world = new_world(DATA)
    world.service(a_service(replicas=1))
    task = world.start("old", "n1", slot=1)
    world.service(with_volumes("web", "data"))
    assert not volumes.must_stop_first(world.store, world.found(), task)


def test_the_second_write_over_the_same_version_of_a_volume_group_is_refused():
    world = new_world(DATA)
    first, second = (over(world, replace(DATA, primary=node)) for node in ("n2", "n1"))
    world.ok(first)
    assert world.store.volumes.get("data").version == world.store.index
    world.refusal(second)


def test_all_managers_list_groups_and_their_tasks_in_one_order():
    names = list("abcdefgh")
    world = new_world(*(replace(DATA, names=(name,)) for name in names))
    world.service(with_volumes("web", "a"))
    for slot, name in enumerate(names, 1):
        world.create(name, slot=slot)
    assert [group.id for group in volumes.related_groups(world.store, "n1")] == names
    assert [task.id for task in volumes.tasks_of(world.store, "a")] == names


def test_the_first_service_by_name_wins_if_the_owners_of_a_volume_have_different_labels():
    world = new_world()
    for name, policy in (("a", "stay"), ("b", "move")):
        world.service(with_volumes(name, "data", volumes_policy=policy))
    group = replace(DATA, owners=(("a", 1), ("b", 1)))
    assert volumes.group_labels(world.store, group) == {"swarmlet.volumes.policy": "stay"}
