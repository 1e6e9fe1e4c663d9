"""What a recovery restores, where, and what it leaves stopped. Nothing may start empty."""

import pytest
from msgspec.structs import replace
from swarmlet.control.problems.listing import find_problems
from swarmlet.control.recovery import beginning, needs, progress
from swarmlet.control.volumes import operations, user_requests
from swarmlet.errors import FailedPrecondition
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import NodeState, StoredImage, TaskState
from swarmlet.model.recovery import VolumeGap
from swarmlet.model.specs import Mount, Placement, Role
from swarmlet.model.volumes.records import OperationKind, OperationPhase, VolumeGroup
from swarmlet.state import commands

from tests.fakes.volumes import with_volumes
from tests.fakes.world import a_job, a_network, a_node, a_secret, a_service, result_of
from tests.unit.control.recovery.lost_cluster import PLACE, LostCluster

IMAGE = f"app@sha256:{'a' * 64}"


def changed(service, *, stack="", constraints=(), mounts=(), **container):
    template = service.spec.task_template
    spec = replace(template.container, mounts=(*template.container.mounts, *mounts), **container)
    placement = Placement(constraints=constraints)
    template = replace(template, container_spec=spec, placement=placement)
    labels = service.spec.labels | ({STACK_LABEL: stack} if stack else {})
    return replace(service, spec=replace(service.spec, task_template=template, labels=labels))


def backed_up(*services):
    world = LostCluster()
    world.deploy(*(services or [with_volumes("db", "data")]))
    world.back_up()
    return world


def problems(world):
    found = result_of(find_problems(world.store, world.now))
    own = (problem for problem in found if problem.kind == "recovery-unfinished")
    return {problem.object.removeprefix("name-"): problem for problem in own}


def test_a_recovery_restores_the_latest_backup_and_starts_its_service():
    world = backed_up()
    world.write()
    world.back_up()
    world.write()  # lost with the machine
    world.recover()
    assert world.data() == {"x": (0, 1)}
    assert (world.runs(), world.chores(), world.is_busy()) == ({"db"}, [], False)
    assert result_of(find_problems(world.store, world.now)) == []


def test_a_recovery_starts_no_service_until_all_machines_have_joined():
    world = backed_up(a_service("web", replicas=2))
    world.lose_all(a_node("x"))
    assert not progress.startable(world.store)
    assert not world.runs()
    assert "setup --restore /place" in problems(world)["cluster"].advice
    world.join(a_node("y"))
    world.load()
    assert {task.node_id for task in world.running("web")} == {"x", "y"}


def test_a_stack_waits_for_the_restore_of_its_own_volumes_only():
    db = changed(with_volumes("db", "data"), stack="shop")
    web = changed(a_service("web"), stack="shop")
    world = backed_up(db, web, changed(a_service("blog"), stack="blog"))
    world.hanging.add(OperationKind.RESTORE)
    world.recover()
    assert (world.runs(), world.is_busy(), world.chores()) == ({"blog"}, True, [])
    assert problems(world).keys() == {"db", "web"}
    world.hanging.clear()
    world.go_on()
    assert (world.runs(), problems(world)) == ({"blog", "db", "web"}, {})


def test_a_service_that_a_user_had_stopped_stays_stopped_but_gets_its_data_back():
    world = backed_up()
    world.ok(commands.SetStopped(id="db", is_stopped=True))
    world.recover()
    assert (world.runs(), world.chores(), world.data()) == (set(), [], {"x": (0,)})


def test_a_recovery_does_not_run_a_completed_job_again():
    world = LostCluster()
    world.service(changed(a_job("migrate", total=1), mounts=[Mount("bind", "/srv", "/s")]))
    world.settle()
    world.report(world.wanted("migrate")[0].id, TaskState.COMPLETE)
    tasks = {task.id for task in world.store.tasks()}
    world.recover()
    assert {task.id for task in world.store.tasks()} <= tasks
    assert world.chores() == []


# --- nothing starts empty -------------------------------------------------------------------------

GLOBAL = changed(a_service("db", replicas=None), mounts=[Mount("volume", "data", "/d")])
BY_NODE = with_volumes("db", "data-{{.Node.ID}}")
FOLDER = changed(a_service("db", replicas=1), mounts=[Mount("bind", "/srv/db", "/d")])


@pytest.mark.parametrize(
    ("policy", "service", "reason"),
    [
        ("move", with_volumes("db", "data"), "/place/volumes has no backup of it"),
        ("move", with_volumes("db", "data", backup_to="none"), "no backup"),
        ("move", with_volumes("db", "data", replicas=2), "each node had its own"),
        ("none", with_volumes("db", "data"), "each node had its own"),
        ("move", GLOBAL, "each node had its own"),
        ("move", BY_NODE, "each node had its own"),
        ("move", FOLDER, "no backup has its folder /srv/db"),
    ],
)
def test_a_service_whose_data_has_no_backup_stays_stopped(policy, service, reason):
    world = LostCluster(policy)
    world.deploy(service, a_service("web"))
    world.recover()
    (chore,) = world.chores()
    assert reason in chore
    assert chore.endswith("swarmlet start --force name-db")
    assert (world.runs(), world.is_busy(), world.data()) == ({"web"}, False, {})
    assert reason in problems(world)["db"].reason


@pytest.mark.parametrize("stopped", ["by the recovery", "before the loss", "after the loss"])
@pytest.mark.parametrize("service", [GLOBAL, FOLDER, with_volumes("db", "data")])
def test_starting_a_recovered_service_without_its_data_is_refused_until_it_has_run_once(
    service, stopped
):
    world = LostCluster()
    stop = commands.SetStopped(id="db", is_stopped=True)
    world.deploy(service)
    if stopped == "before the loss":
        world.ok(stop)
    world.recover()
    world.pass_time(1)
    if stopped == "after the loss":
        world.ok(stop, stop)
    with pytest.raises(FailedPrecondition, match="stays stopped") as refusal:
        progress.require_data(world.store, world.store.service("db"))
    assert "swarmlet start --force name-db" in refusal.value.advice
    world.ok(replace(stop, is_stopped=False), stop)
    progress.require_data(world.store, world.store.service("db"))


def test_a_start_waits_for_a_volume_that_is_being_restored():
    world = backed_up()
    world.ok(commands.SetStopped(id="db", is_stopped=True))
    world.hanging.add(OperationKind.RESTORE)
    world.recover()
    with pytest.raises(FailedPrecondition, match="not back yet"):
        progress.require_data(world.store, world.store.service("db"))
    world.hanging.clear()
    world.go_on()
    progress.require_data(world.store, world.store.service("db"))


def test_a_volume_that_is_not_back_is_listed_below_its_service_with_the_lost_nodes_name():
    world = LostCluster()
    world.deploy(with_volumes("db", "data"))
    world.recover()
    (volume,) = (p for p in result_of(find_problems(world.store, world.now)) if p.object == "data")
    assert volume.caused_by == (problems(world)["db"].id,)
    assert f"host-{world.group().primary} (lost)" in volume.reason


def test_data_on_a_machine_that_has_returned_is_advised_before_an_empty_start():
    world = LostCluster()
    world.deploy(with_volumes("db", "data"))
    world.recover()
    world.ok(operations.write(replace(world.group(), found_on="x")))
    advice = problems(world)["db"].advice
    assert advice.index("volume move data host-x --from host-x") < advice.index("start it empty")
    command = "swarmlet volume move data host-x --from host-x"
    choice = VolumeGap("it may be a rehearsal's", command, offered_node="x")
    world.note(gaps={"data": choice})
    assert problems(world)["db"].advice.count("volume move") == 1


def test_the_advised_commands_start_a_service_with_an_empty_volume_after_a_recovery():
    world = LostCluster()
    world.deploy(with_volumes("db", "data"))
    world.recover()
    assert "swarmlet volume rm -f data && swarmlet start --force name-db" in world.chores()[0]
    world.ok(*user_requests.forget(world.store, "data", world.new_id))
    world.go_on()
    assert world.chores()[0].endswith("to start it empty: swarmlet start --force name-db")
    world.ok(commands.SetStopped(id="db", is_stopped=False))
    world.go_on()
    assert (world.runs(), world.chores(), problems(world)) == ({"db"}, [], {})


@pytest.mark.parametrize(
    "service",
    [
        with_volumes("db", "data", volumes_policy="none"),
        changed(a_service("db"), mounts=[Mount("bind", "/var/run/docker.sock", "/s")]),
        changed(a_service("db"), mounts=[Mount("bind", "/var/log/", "/l")]),
        changed(a_service("db"), mounts=[Mount("bind", "/srv/conf", "/c", read_only=True)]),
        changed(a_service("db"), mounts=[Mount("volume", "", "/anonymous")]),
    ],
)
def test_a_recovery_starts_a_service_that_had_no_data_to_lose(service):
    world = LostCluster()
    world.deploy(service)
    world.recover()
    assert (world.runs(), world.chores()) == ({"db"}, [])


def test_a_service_that_was_scaled_up_since_its_backup_stays_stopped():
    world = backed_up()
    world.deploy(with_volumes("db", "data", replicas=3))
    world.recover()
    assert not world.runs()


def test_a_service_with_a_separate_volume_of_the_same_name_does_not_get_anothers_backup():
    first = changed(with_volumes("db", "data"), constraints=("node.labels.disk!=slow",))
    world = LostCluster()
    world.nodes(a_node("n2", labels={"disk": "slow"}))
    world.deploy(first)
    world.deploy(changed(with_volumes("other", "data"), constraints=("node.labels.disk==slow",)))
    world.back_up()
    world.recover(a_node("x"), a_node("y", labels={"disk": "slow"}))
    assert (world.runs(), list(world.data())) == ({"db"}, ["x"])


def test_a_volume_that_was_made_by_hand_on_a_file_server_is_not_made_anew_on_the_disk():
    world = LostCluster()
    world.ok(operations.write(VolumeGroup(names=("data",), shared=True)))
    world.deploy(with_volumes("db", "data", volumes_policy="stay"))
    world.recover()
    assert not world.runs()
    assert "it was made by hand" in world.chores()[0]


def test_a_service_stays_stopped_if_one_of_its_volumes_was_added_after_the_backup():
    world = backed_up()
    world.deploy(with_volumes("db", "data", "files"))
    assert world.group().names == ("data", "files")
    world.recover()
    assert (world.runs(), world.data(), world.data("files")) == (set(), {"x": (0,)}, {})
    (chore,) = world.chores()
    assert "volume files is not back" in chore


def test_a_recovery_does_not_restore_the_backup_of_an_earlier_volume_with_the_same_name():
    world = backed_up()
    world.ok(commands.DeleteService(id="db"))
    world.rest()
    world.ok(*user_requests.forget(world.store, "data", world.new_id))
    world.pass_time(60)
    world.deploy(with_volumes("other", "data"))
    world.recover()
    assert (world.runs(), world.data()) == (set(), {})
    assert "of an earlier volume with this name" in world.chores()[0]


def test_a_recovery_skips_the_backup_of_a_volume_that_was_recreated_empty():
    world = backed_up()
    world.backups.append({"data": ()})
    world.saved.append(("/place/volumes", world.now))
    world.marked.add("2")
    world.recover()
    assert world.data() == {"x": (0,)}


def test_a_volume_is_restored_even_if_the_saved_state_has_no_record_of_it():
    world = backed_up()
    group = world.group()
    world.ok(commands.ReplaceVolumeGroups(expect={group.id: group.version}, groups=()))
    world.recover()
    assert (world.runs(), world.data()) == ({"db"}, {"x": (0,)})


def test_an_unreadable_repository_is_not_replaced_by_an_older_backup_elsewhere():
    world = backed_up()
    world.secrets(a_secret("key", data=b"RESTIC_PASSWORD=x"))
    world.deploy(with_volumes("db", "data", backup_to="/own", backup_secret="key"))
    world.back_up()
    world.unreadable.add("/own")
    world.recover()
    assert (world.runs(), world.data()) == (set(), {})
    assert "/own cannot be read: it is unreachable" in world.chores()[0]
    world.unreadable.clear()
    world.load()
    assert (world.runs(), world.data()) == ({"db"}, {"x": (0, 1)})


def test_a_volume_is_restored_from_the_clusters_repository_if_its_new_one_has_no_backup():
    world = backed_up()
    world.secrets(a_secret("key", data=b"RESTIC_PASSWORD=x"))
    world.deploy(with_volumes("db", "data", backup_to="/own", backup_secret="key"))
    world.recover()
    assert (world.runs(), world.data()) == ({"db"}, {"x": (0,)})


# --- failures, and the day after ------------------------------------------------------------------


def test_a_failing_restore_tries_other_nodes_and_then_waits_for_the_user_to_try_again():
    world = backed_up()
    world.failing.add(OperationKind.RESTORE)
    world.recover()
    targets = [world.group().result(OperationKind.RESTORE).target]
    for _ in range(5):
        world.pass_time(60)
        world.go_on()
        targets.append(world.group().result(OperationKind.RESTORE).target)
    assert targets == ["x", "y", "x", "x", "x", "x"]
    assert (world.runs(), world.is_busy()) == (set(), False)
    assert "failed: refused" in world.chores()[0]
    assert "swarmlet volume restore data --backup ID" in world.chores()[0]
    world.failing.clear()
    world.load()
    assert (world.runs(), world.data()) == ({"db"}, {"y": (0,)})


def test_a_failed_last_step_of_a_restore_is_reported_and_the_service_starts_after_a_retry():
    world = backed_up()
    world.failing.add(OperationPhase.INSTALL)
    world.recover()
    assert (world.runs(), world.is_busy(), len(world.chores())) == (set(), False, 1)
    world.failing.clear()
    world.pass_time(60)
    world.go_on()
    assert (world.runs(), world.chores()) == ({"db"}, [])


def test_repeating_a_recovery_replaces_no_data_even_if_a_node_was_lost_since():
    world = backed_up()
    world.recover()
    world.write()
    world.load()
    assert world.data() == {"x": (0, 1)}
    world.node_state("x", NodeState.DOWN)
    world.ok(commands.DeleteNode(id="x", expect=world.store.node("x").version))
    world.load()
    assert world.data() == {"x": (0, 1)}


def test_a_second_recovery_restores_the_volumes_that_the_first_has_not_restored():
    world = backed_up(changed(with_volumes("db", "data"), constraints=("node.id==n2",)))
    world.recover()
    assert not world.runs()
    world.recover(a_node("z", labels={"swarmlet.former.id": "n2"}))
    assert (world.runs(), world.data()) == ({"db"}, {"z": (0,)})


def test_a_recovery_starts_no_overdue_backup_and_reports_no_failure_of_the_lost_nodes_work():
    world = backed_up()
    world.hanging.add(OperationKind.BACKUP)
    world.back_up()
    world.pass_time(7 * 86400)
    world.hanging.clear()
    world.recover()
    assert len(world.backups) == 1
    assert not any(result.failures for result in world.group().results)


def test_a_recovery_from_a_copy_of_the_bucket_points_the_backup_records_at_that_copy():
    world = backed_up()
    world.saved = [("/copy/volumes", at) for _, at in world.saved]
    world.lose_all(place=replace(PLACE, place="/copy"))
    assert [record.repository for record in world.group().backups] == ["/copy/volumes"]
    world.load()
    assert world.data() == {"x": (0,)}


# --- nodes ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("rule", "advice"),
    [
        ("node.labels.disk==fast", "--label-add disk=fast NODE (it was on host-n2)"),
        ("node.hostname==host-n2", "--label-add swarmlet.former.hostname=host-n2 NODE"),
        ("node.id==n2", "--label-add swarmlet.former.id=n2 NODE"),
    ],
)
def test_an_unmet_constraint_is_named_and_its_advice_lets_the_recovery_go_on(rule, advice):
    world = LostCluster()
    world.nodes(a_node("n2", labels={"disk": "fast"}))
    world.deploy(changed(with_volumes("db", "data"), constraints=(rule,)))
    world.back_up()
    world.recover()
    assert (world.runs(), world.is_busy()) == (set(), False)
    assert advice in world.chores()[0]
    label, value = advice.split()[1].split("=")
    world.nodes(a_node("y", labels={label: value}))
    world.go_on()
    assert (world.runs(), world.data(), world.chores()) == ({"db"}, {"y": (0,)}, [])


def test_a_recovery_reports_a_service_that_needs_a_worker_if_all_new_nodes_are_managers():
    world = backed_up(changed(with_volumes("db", "data"), constraints=("node.role == worker",)))
    world.recover(a_node("x", role=Role.MANAGER))
    assert "swarmlet node add USER@HOST" in world.chores()[0]
    assert "--constraint-rm 'node.role == worker' name-db" in world.chores()[0]


def test_a_recovery_waits_for_a_node_that_has_yet_to_connect():
    world = backed_up()
    world.recover(a_node("x", state=NodeState.DISCONNECTED))
    assert (world.is_busy(), world.chores()) == (True, [])
    world.node_state("x", NodeState.DOWN)
    assert (world.is_busy(), len(world.chores())) == (False, 1)


def test_a_recovery_reports_a_global_service_whose_constraints_no_node_meets():
    world = LostCluster()
    world.deploy(changed(a_service("edge", replicas=None), constraints=("node.labels.edge==1",)))
    world.recover()
    assert "no node meets the constraint node.labels.edge==1" in world.chores()[0]


def test_a_machine_with_a_lost_nodes_host_name_inherits_its_labels_and_constraints():
    world = LostCluster()
    world.nodes(a_node("n2", labels={"disk": "fast"}))
    world.deploy(changed(with_volumes("db", "data"), constraints=("node.id==n2",)))
    world.back_up()
    heir = a_node("y")
    heir = replace(heir, description=replace(heir.description, hostname="host-n2"))
    world.recover(a_node("x"), heir)
    assert (world.runs(), world.data()) == ({"db"}, {"y": (0,)})
    assert world.store.node("y").spec.labels["disk"] == "fast"
    assert world.store.node("x").spec.labels == {}


def test_volumes_that_shared_a_node_share_one_again_and_the_others_stay_apart():
    world = LostCluster()
    for name, node in (("a", "n1"), ("b", "n2"), ("c", "n1"), ("d", "n3")):
        world.disks[node].volumes[name] = (name,)
        world.deploy(with_volumes(f"db{name}", name))
    world.back_up()
    world.recover(a_node("x"), a_node("y"), a_node("z"))
    assert [world.group(name).primary for name in "abcd"] == ["x", "y", "x", "z"]


def test_replicas_with_a_volume_each_are_spread_over_fewer_nodes():
    world = backed_up(with_volumes("db", "data-{{.Task.Slot}}", replicas=3, volumes_policy="stay"))
    world.recover()
    assert [world.group(f"data-{slot}").primary for slot in (1, 2, 3)] == ["x", "y", "x"]
    assert len(world.running("db")) == 3


def test_the_volumes_of_one_task_come_to_one_node_from_separate_backups():
    world = backed_up(with_volumes("db", "data"), with_volumes("old", "files"))
    assert world.group().primary != world.group("files").primary
    world.ok(commands.DeleteService(id="old"))
    world.service(with_volumes("db", "data", "files"))
    group = world.group("files")
    world.ok(operations.write(replace(group, owners=(("db", 1),))))
    world.hanging.add(OperationKind.RESTORE)
    world.recover()
    assert [world.group(name).requested.target for name in ("data", "files")] == ["x", "x"]


def test_machines_in_a_subnet_of_the_cluster_are_refused():
    world = LostCluster()
    world.networks(a_network("shop", subnet="10.0.1.0/24"))
    beginning.require_free_subnets(world.store, ["10.1.0.0/16"])
    with pytest.raises(FailedPrecondition, match=r"10.0.0.0/16, which overlaps .* network shop"):
        beginning.require_free_subnets(world.store, ["10.1.0.0/16", "10.0.0.0/16"])


# --- images ---------------------------------------------------------------------------------------


def with_image():
    world = LostCluster()
    image = StoredImage(id=IMAGE, blobs={IMAGE.partition("@")[2]: 1}, holders=("n1",))
    world.ok(commands.PutImage(image=image))
    world.deploy(a_service("web", image=IMAGE))
    world.lose_all()
    world.note(request_id="1")
    return world


def test_a_recovery_stays_unfinished_and_starts_no_service_while_its_image_is_missing():
    world = with_image()
    assert [image.id for image in needs.missing_images(world.store)] == [IMAGE]
    assert not progress.startable(world.store)
    assert world.store.is_recovering
    world.ok(commands.ChangeImages(changes=(commands.ImageChange(id=IMAGE, add_holders=("x",)),)))
    assert [service.id for service in progress.startable(world.store)] == ["web"]


def test_a_recovery_reports_an_image_that_is_in_no_backup():
    world = with_image()
    world.note(has_tried_images=True)
    assert "the image app of service name-web is not back: it is in no backup" in world.chores()[0]
    assert not world.store.is_recovering


def test_a_cluster_that_saves_no_state_for_lack_of_an_image_has_a_problem():
    world = with_image()
    world.note(has_tried_images=True, image_error="the bucket is silent")
    assert "the bucket is silent" in world.chores()[0]
    assert "state is not backed up" in problems(world)["images"].reason


def test_a_backup_that_has_failed_its_verification_waits_for_a_persons_choice():
    world = LostCluster()
    world.deploy(with_volumes("db", "data"))
    world.back_up()
    world.back_up()
    world.ok(operations.write(replace(world.group(), failed_id="2")))
    world.recover()
    (chore,) = world.chores()
    assert "has failed its verification" in chore
    assert "--node NODE --backup 1; to take it anyway" in chore
    assert (world.data(), world.runs()) == ({}, set())
