"""Where tasks with local volumes run, and what the leader does with the volumes."""

import pytest
from msgspec.structs import replace
from swarmlet.control.service_notes import service_notes
from swarmlet.control.volumes import grouping, node_requests, operations, user_requests
from swarmlet.errors import FailedPrecondition
from swarmlet.model import service_labels
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.specs import Availability, Placement, UpdateConfig
from swarmlet.model.volumes import backup_secrets
from swarmlet.model.volumes import labels as volume_labels
from swarmlet.model.volumes.records import BackupSpec
from swarmlet.model.volumes.requests import NodeVolume
from swarmlet.state.commands import ChangeTasks, DeleteNode, TaskChange

from tests.fakes.placement import policy
from tests.fakes.scaling import autoscaled
from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import a_network, a_secret, a_service


def deployed(*sources, **settings):
    world = VolumeWorld()
    world.disks["n1"].volumes["data"] = ("first",)
    world.service(with_volumes("web", *(sources or ["data"]), **settings))
    world.rest()
    return world


def places(world):
    return [task.node_id or task.status.err for task in world.wanted()]


def notes(world):
    return "\n".join(line for _, line in service_notes(world.store, world.found()))


def chosen(world, group, target, source, listed=(), *, force=False):
    choice = user_requests.DataChoice(source, listed, force)
    return user_requests.move_from(world.store, group, world.store.node(target), choice, "r")


def move(world, name, target, source="", listed=(), *, force=False):
    group = world.group(name) or world.locate(name)
    if source:
        group = chosen(world, group, target, source, listed, force=force)
    else:
        group = user_requests.move(world.store, group, world.store.node(target), "r")
    world.ok(operations.write(group))
    world.rest()


def test_a_task_waits_for_the_down_node_with_its_volume_and_resumes_there():
    world = deployed(volumes_policy="stay")
    (first,) = world.wanted()
    world.node_state("n1", NodeState.DOWN)
    world.rest()
    assert places(world) == ["n1", "volume data is on node host-n1, which is down"]
    world.node_state("n1", NodeState.READY)
    world.do(*world.schedule().commands)
    assert places(world) == ["n1", "another task of the slot still uses volume data"]
    world.rest()
    assert world.wanted() == [first]


@pytest.mark.parametrize("first", ["schedule", "orchestrate"])
@pytest.mark.parametrize("order", ["start-first", "stop-first"])
def test_an_update_while_the_datas_node_is_down_never_gives_the_volume_two_writers(order, first):
    def version(image):
        service = with_volumes("web", "data", volumes_policy="stay")
        template = service.spec.task_template
        template = replace(template, container_spec=replace(template.container, image=image))
        config = UpdateConfig(parallelism=1, order=order)
        return replace(service.spec, task_template=template, update_config=config)

    world = deployed(volumes_policy="stay")
    world.node_state("n1", NodeState.DOWN)
    world.rest()
    world.update(replace(world.found(), spec=version("web:2")))
    world.rest()
    world.node_state("n1", NodeState.READY)
    for step in (first, "schedule", "orchestrate", "schedule"):
        world.do(*getattr(world, step)().commands)
        released = [task for task in world.wanted() if task.desired is TaskState.RUNNING]
        assert [task.node_id for task in released].count("n1") <= 1
    world.rest()
    assert [(t.node_id, t.spec.container.image) for t in world.wanted()] == [("n1", "web:2")]


def test_the_state_machine_refuses_a_placement_away_from_the_data():
    world = deployed(volumes_policy="stay")
    world.service(with_volumes("web", "data", replicas=2, volumes_policy="stay"))
    world.do(*world.orchestrate().commands)
    world.ok(ChangeTasks(changes=(TaskChange(id=world.wanted()[1].id, node_id="n2"),)))
    assert places(world) == ["n1", "its volumes are on node host-n1"]


def test_without_a_volume_policy_tasks_spread_and_the_service_is_warned():
    world = deployed(replicas=3)
    assert sorted(places(world)) == ["n1", "n2", "n3"]
    assert "finds local volume data empty" in notes(world)
    assert grouping.dirty_volumes(world.store, world.store.take_change()) == set()
    assert notes(deployed(volumes_policy="none")) == ""


def test_choosing_one_nodes_volume_sets_aside_same_named_volumes_on_other_nodes():
    world = deployed(replicas=3)
    world.write()
    world.service(with_volumes("web", "data", replicas=3, volumes_policy="stay"))
    world.rest()
    assert "exists on several nodes (host-n1, host-n2, host-n3)" in notes(world)
    move(world, "data", "n2", "n2")
    assert places(world) == ["n2"] * 3
    assert [disk.aside for disk in world.disks.values()] == [[("first", 0)], [], [(2,)]]


def test_a_move_takes_all_volumes_of_a_task_along_even_without_a_label():
    world = deployed("a", "b")
    world.write()
    target = "n3" if places(world) == ["n2"] else "n2"
    move(world, "a", target)
    assert places(world) == [target]
    assert world.disks[target].volumes == {"a": (0,), "b": (0,)}


def test_each_slot_finds_its_own_volume_after_scaling_to_zero():
    world = deployed("d{{.Task.Slot}}", replicas=3, volumes_policy="stay")
    first_node, _, third_node = places(world)
    move(world, "d2", first_node)
    for replicas in (0, 3):
        world.service(
            with_volumes("web", "d{{.Task.Slot}}", replicas=replicas, volumes_policy="stay")
        )
        world.rest()
    assert places(world) == [first_node, first_node, third_node]


def test_scaling_down_a_service_with_slot_volumes_removes_the_highest_slots():
    world = deployed("d{{.Task.Slot}}", replicas=3, volumes_policy="stay")
    move(world, "d2", places(world)[0])
    world.service(with_volumes("web", "d{{.Task.Slot}}", replicas=2, volumes_policy="stay"))
    world.rest()
    assert [task.slot for task in world.wanted()] == [1, 2]


def test_a_task_that_starts_is_not_paused_for_a_copy():
    world = deployed(volumes_copies="2")
    world.fates["app:1"] = TaskState.STARTING
    move(world, "data", "n2")
    assert world.group().copies == ()
    world.fates.clear()
    world.rest()
    assert len(world.group().copies) == 1


def test_a_drain_stops_a_task_with_policy_stay_and_keeps_one_whose_move_waits():
    staying, moving = deployed(volumes_policy="stay"), deployed(volumes_policy="move")
    for world in (staying, moving):
        world.old_nodes = {"n2", "n3"}
        world.availability("n1", Availability.DRAIN)
        world.rest()
    assert places(staying) == ["volume data is on node host-n1, which has availability drain"]
    assert places(moving) == ["n1"]
    assert "waiting for a node that suits its tasks" in notes(moving)


def test_a_copy_takes_over_after_the_failover_delay_and_reports_its_age():
    world = deployed(volumes_copies="2")
    world.write()
    world.node_state("n1", NodeState.DOWN)
    for seconds, primary in ((299, "n1"), (1, "n2")):
        world.pass_time(seconds)
        world.rest()
        assert world.group().primary == primary
    assert "with the data of 2023-11-14 22:13:20 UTC, then 5m old" in notes(world)
    world.node_state("n1", NodeState.READY)
    world.rest()
    assert (places(world), world.disks["n1"].aside) == (["n2"], [("first", 0)])


def test_missed_scheduled_backups_run_once_and_continue_after_the_clock_is_set_back():
    world = deployed(backup_to="/b", backup_secret="key", backup_schedule="@hourly")
    world.pass_time(3600)
    world.rest()
    assert "failed: secret key not found" in notes(world)
    world.secrets(a_secret())
    for seconds, count in ((86400, 1), (60, 1), (-864000, 1), (3600, 2)):
        world.pass_time(seconds)
        world.rest()
        assert len(world.backups) == count


def test_a_machine_that_rejoined_can_supply_the_data_of_its_removed_node():
    world = deployed(volumes_policy="stay")
    world.ok(DeleteNode(id="n1", expect=world.store.node("n1").version))
    world.rest()
    assert places(world) == ["volume data is on node n1, which was removed"]
    with pytest.raises(FailedPrecondition, match="host-n2 has no data"):
        move(world, "data", "n2", "n2")
    move(world, "data", "n2", "n2", [NodeVolume(name="data")])
    assert places(world) == ["n2"]


def test_an_unrecorded_copy_can_take_over_if_it_is_complete():
    world = deployed("data", "wal", volumes_policy="stay")
    world.ok(DeleteNode(id="n1", expect=world.store.node("n1").version))
    world.rest()
    assert "volume move data NODE --from NODE" in notes(world)
    listed = [
        NodeVolume(name="data", is_snapshot=True, snapshots={7: 70, 8: 80, 9: 90}),
        NodeVolume(name="wal", is_snapshot=True, snapshots={7: 70, 8: 80}),
    ]
    with pytest.raises(FailedPrecondition, match="host-n2 has no data"):
        move(world, "data", "n2", "n2", listed[:1])
    op = chosen(world, world.group(), "n2", "n2", listed).operation
    assert (op.kind, op.snapshot, op.data_at) == ("failover", 8, 80)


@pytest.mark.parametrize("was_installing", [False, True])
def test_a_user_can_choose_a_volumes_node_after_all_its_known_nodes_were_removed(was_installing):
    world = deployed(volumes_copies="2")
    view, group = world.store, world.group()
    installing = operations.enter(group, operations.failover_to(group.copies[0]))
    undecided = replace(group, primary="", candidates=("n1", "n2"), copies=())
    world.ok(operations.write(installing if was_installing else undecided))
    world.ok(*(DeleteNode(id=n, expect=view.node(n).version) for n in ("n1", "n2")))
    world.rest()
    move(world, "data", "n3", "n3", [NodeVolume(name="data")])
    assert places(world) == ["n3"]


def test_turning_a_volume_policy_back_on_does_not_move_a_task_to_outdated_data():
    world = deployed(volumes_copies="2")
    world.service(with_volumes("web", "data", volumes_policy="none"))
    for availability in (Availability.DRAIN, Availability.ACTIVE):
        world.availability("n1", availability)
        world.rest()
    (task,) = world.wanted()
    world.service(with_volumes("web", "data", volumes_copies="2"))
    world.rest()
    assert "exists on several nodes" in notes(world)
    move(world, "data", task.node_id, task.node_id)
    assert (world.wanted(), world.disks["n1"].aside) == ([task], [("first",)])


@pytest.mark.parametrize("replicas", [0, 1])
def test_the_volume_of_a_service_that_sleeps_or_waits_is_not_removed(replicas):
    world = deployed(volumes_policy="stay")
    world.service(with_volumes("web", "data", replicas=replicas, volumes_policy="stay"))
    world.availability("n1", Availability.DRAIN)
    world.rest()
    with pytest.raises(FailedPrecondition, match="belongs to service name-web"):
        user_requests.require_unused(world.store, "data", force=False)


def test_a_volume_on_shared_storage_is_not_moved_or_copied():
    world = VolumeWorld()
    world.service(with_volumes("web", "data", replicas=3, volumes_copies="2"))
    world.settle()
    listings = {"n1": [NodeVolume(name="data", storage="nfs")]}
    world.ok(operations.write(grouping.locate(world.store, "data", listings)))
    world.rest()
    assert (sorted(places(world)), world.group().copies) == (["n1", "n2", "n3"], ())
    with pytest.raises(FailedPrecondition, match="leaves its data alone"):
        move(world, "data", "n2")


def test_removing_a_lost_volume_lets_its_task_start_elsewhere():
    world = deployed(volumes_policy="stay")
    with pytest.raises(FailedPrecondition, match="in use by service name-web"):
        user_requests.require_unused(world.store, "data", force=True)
    world.node_state("n1", NodeState.DOWN)
    user_requests.require_unused(world.store, "data", force=True)
    world.ok(*user_requests.forget(world.store, "data", world.new_id))
    world.rest()
    assert places(world) == [world.group().primary] != ["n1"]


@pytest.mark.parametrize(
    ("source", "settings", "reason"),
    [
        ("d{{.Node.ID}}", {"volumes_policy": "stay"}, "no other templates"),
        ("d", {"volumes_policy": "stay", "replicas": None}, "a global service"),
        ("d", {"volumes_policy": "none", "volumes_copies": "2"}, "conflicts with"),
        ("d", {"volumes_copies": "6"}, "from 1 to 5"),
        ("d", {"volumes_every": "1m"}, "needs swarmlet.volumes.copies"),
        ("d", {"backup_to": "/b"}, "needs swarmlet.backup.secret"),
        ("d", {"backup_to": "s3:http://me:pw@127.0.0.1/b"}, "must not hold credentials"),
    ],
)
def test_invalid_volume_labels_are_refused(source, settings, reason):
    ((_, message),) = service_labels.problems(with_volumes("web", source, **settings).spec)
    assert reason in message


def test_a_secret_gives_restic_only_credentials():
    parse = backup_secrets.parse_backup_secret
    assert parse(b"\xef\xbb\xbf# x\r\nRESTIC_PASSWORD=a=b\r\n", "/b") == {"RESTIC_PASSWORD": "a=b"}
    with pytest.raises(ValueError, match="line 1 of the secret has RESTIC_PASSWORD_COMMAND"):
        parse(b"RESTIC_PASSWORD_COMMAND=id", "/b")
    with pytest.raises(ValueError, match="AWS_ACCESS_KEY_ID"):
        parse(b"RESTIC_PASSWORD=a", "s3:http://127.0.0.1/b")


def test_a_backup_that_is_never_due_has_no_date():
    skipped = "CRON_TZ=Europe/Berlin */5 2 * 3 0L"
    world = deployed(backup_to="/b", backup_secret="key", backup_schedule=skipped)
    assert "no next backup: the schedule is never due" in notes(world)


@pytest.mark.parametrize(("replicas", "pause"), [(1, False), (0, True)])
def test_a_backup_pauses_containers_unless_its_command_can_run(replicas, pause, monkeypatch):
    monkeypatch.setattr("swarmlet.model.objects.Task.container_id", "c1")
    world = deployed(volumes_policy="stay")
    world.service(with_volumes("web", "data", replicas=replicas, volumes_policy="stay"))
    world.rest()
    backup = BackupSpec(repository="/a.tar", command="dump", pause=False)
    world.ok(operations.write(user_requests.back_up(world.store, world.group(), backup, "r")))
    world.plan()
    group = world.group()
    [(_, request)] = node_requests.requests(world.store, group, group.background, {})
    assert request.backup.pause is pause


def beside_others(**options):
    """``other`` runs on n2, which has fewer tasks than n3."""
    world = deployed(volumes_policy="move")
    n2, n3 = (Placement(constraints=(f"node.id=={node}",)) for node in ("n2", "n3"))
    world.service(a_service("other", replicas=1, placement=n2, **options))
    world.service(a_service("many", placement=n3))
    world.rest()
    return world


def test_moves_and_copies_respect_an_anti_affinity():
    world = beside_others(labels=policy(anti_affinity="name-web"))
    with pytest.raises(FailedPrecondition, match="anti-affinity with name-other"):
        move(world, "data", "n2")
    world.service(with_volumes("web", "data", volumes_policy="move", volumes_copies="2"))
    world.rest()
    assert [copy.node_id for copy in world.group().copies] == ["n3"]


def test_a_drain_moves_a_volume_to_a_node_that_meets_the_affinity_of_its_service():
    world = beside_others()
    world.service(
        with_volumes("web", "data", volumes_policy="move", placement_affinity="name-many")
    )
    world.availability("n1", Availability.DRAIN)
    world.rest()
    assert places(world) == ["n3"]


def test_a_failover_waits_for_a_node_that_meets_the_affinity_and_moves_there():
    def put_partner(node):
        world.service(a_service("partner", placement=Placement(constraints=(f"node.id=={node}",))))
        world.rest()

    world = deployed(volumes_copies="2")
    put_partner("n1")
    world.service(
        with_volumes("web", "data", volumes_copies="2", placement_affinity="name-partner")
    )
    world.node_state("n1", NodeState.DOWN)
    world.rest()
    world.now += volume_labels.DEFAULT_FAILOVER_AFTER
    world.rest()
    assert (world.group().primary, world.group().copies[0].node_id) == ("n1", "n2")
    assert "waits for a node that meets the affinities" in notes(world)
    put_partner("n3")
    assert places(world) == ["n3"]
    assert world.disks["n3"].volumes["data"][0] == "first"
    assert "the copy on node host-n2 took over" in notes(world)


def test_a_drain_moves_the_volume_of_a_sleeping_service_to_where_it_can_wake():
    world = beside_others(cpus=8)
    world.networks(a_network())
    old, new = world.found().spec, autoscaled(0, min=0, max=1).spec
    template = replace(new.task_template, container_spec=old.task_template.container)
    spec = replace(new, labels=old.labels | new.labels, task_template=template)
    world.service(replace(world.found(), spec=spec))
    world.rest()
    world.availability("n1", Availability.DRAIN)
    world.rest()
    assert world.group().primary == "n3"
