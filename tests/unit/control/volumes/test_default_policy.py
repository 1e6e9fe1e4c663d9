"""Services without volume settings, in a cluster whose default policy is ``move``."""

import msgspec
import pytest
from msgspec.structs import replace
from swarmlet.control.problems.listing import find_problems
from swarmlet.control.volumes import default_policy, notes, protection, user_requests
from swarmlet.errors import FailedPrecondition
from swarmlet.model.naming import AS_COMPOSE_LABEL, STACK_LABEL
from swarmlet.model.objects import Cluster, JoinTokens, NodeState, RootCa, StartFindings, TaskState
from swarmlet.model.paths import NETWORK_VERSION
from swarmlet.model.problems import ProblemKind
from swarmlet.model.reboots import PROGRESS, Reboot
from swarmlet.model.specs import Availability, ClusterSpec, Placement, ReplicatedJob, ServiceMode
from swarmlet.model.volumes.default_policy import SETTING
from swarmlet.model.volumes.records import OperationKind
from swarmlet.state import commands, formats, volumes

from tests.fakes.placement import START_FIRST
from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import a_service, result_of
from tests.unit.control.volumes.cluster import wait

NODES = ("n1", "n2", "n3")


def cluster(policy="move"):
    """A world that this release has created, or with "none", an earlier one."""
    world = VolumeWorld()
    founded = Cluster(
        id="c",
        spec=ClusterSpec(),
        root_ca=RootCa(cert="", key=""),
        tokens=JoinTokens(worker="", manager=""),
        volume_policy=policy,
    )
    world.ok(commands.PutCluster(cluster=founded, expect=0))
    return world


def choose(world, policy):
    old = world.store.cluster
    changed = replace(old, spec=ClusterSpec(labels={SETTING.name: policy}))
    world.ok(commands.PutCluster(cluster=changed, expect=old.version))
    world.rest()


def service(ident, *sources, on="", per_node=0, reads=False, **settings):
    made = with_volumes(ident, *(sources or ["data"]), **settings)
    template = made.spec.task_template
    mounts = tuple(replace(mount, read_only=reads) for mount in template.container.mounts)
    template = replace(
        template,
        container_spec=replace(template.container, mounts=mounts),
        placement=Placement(constraints=(f"node.id=={on}",) if on else (), max_replicas=per_node),
    )
    return replace(made, spec=replace(made.spec, task_template=template))


def deploy(world, *services):
    for each in services:
        if world.store.service(each.id):
            world.update(each)
        else:
            world.service(each)
    wait(world, 60)


def with_database(policy="move", **how):
    """A world in which service db has written to its volume, and that volume's node."""
    world = cluster(policy)
    deploy(world, service("db", **how))
    world.write()
    (home,) = nodes_of(world, "db")
    return world, home


def nodes_of(world, ident):
    down = world.store.down_nodes()
    return sorted(task.node_id for task in world.running(ident) if task.node_id not in down)


def data_of(world, ident, name="data"):
    (node,) = set(nodes_of(world, ident))
    return world.disks[node].volumes[name]


def other_than(*nodes):
    return next(node for node in NODES if node not in nodes)


def remove(world, ident):
    world.ok(commands.DeleteService(id=ident))
    wait(world, 60)


def drain(world, node):
    world.availability(node, Availability.DRAIN)
    wait(world, 60)


def lose(world, node):
    world.node_state(node, NodeState.DOWN)
    wait(world, 600)


def problems(world, name="data"):
    return "; ".join(map(str, protection.problems(world.store, world.group(name))))


def warnings(world, ident):
    found = notes.volume_warnings(world.store, world.found(ident).spec)
    return " | ".join(notice.text for notice in found)


@pytest.mark.parametrize(("policy", "is_warned"), [("none", True), ("move", False)])
def test_start_first_warns_of_two_writers_unless_the_default_volume_policy_applies(
    policy, is_warned
):
    world = cluster(policy)
    db = service("db")
    deploy(world, replace(db, spec=replace(db.spec, update_config=START_FIRST)))
    assert ("two tasks write to volume data" in warnings(world, "db")) is is_warned


@pytest.mark.parametrize(
    ("how", "policy"),
    [
        ({}, "move"),
        ({"replicas": 0}, "move"),
        ({"replicas": 2}, ""),
        ({"replicas": None}, ""),
        ({"reads": True}, ""),
        ({"scale_min": "1", "scale_max": "3"}, ""),
        ({"scale_min": "0", "scale_max": "1"}, "move"),
        ({"volumes_policy": "none"}, "none"),
        ({"volumes_policy": "stay"}, "stay"),
        ({"volumes_copies": "2"}, "stay"),
    ],
)
def test_the_default_policy_applies_to_a_single_writing_replica_without_volume_settings(
    how, policy
):
    assert volumes.policy_of(cluster().store, service("db", **how)) == policy


def test_the_default_policy_does_not_manage_a_volume_whose_name_depends_on_the_node():
    world = cluster()
    deploy(world, service("db", "data-{{.Node.ID}}"))
    assert world.running("db")
    assert not world.store.volumes
    assert "has a name that can change" in warnings(world, "db")


def test_the_default_volume_policy_is_off_while_managers_write_an_older_format():
    world = cluster()
    world.store.effective_format = formats.V0_4
    assert volumes.policy_of(world.store, service("db")) == ""


def test_a_drain_takes_the_data_along_and_the_spec_stays_as_it_was():
    world, home = with_database()
    drain(world, home)
    assert nodes_of(world, "db") != [home]
    assert data_of(world, "db") == (0,)
    assert world.found("db").spec.labels == {}
    assert warnings(world, "db") == ""


def test_a_service_waits_for_its_lost_node_and_the_problem_lists_the_remedies():
    world, home = with_database()
    lose(world, home)
    assert nodes_of(world, "db") == []
    assert f"start host-{home} again" in problems(world)
    assert "swarmlet service why name-db" in problems(world)
    assert "swarmlet volume" not in problems(world), "there is no copy, and the node may return"
    assert "swarmlet volume rm -f data" in protection.last_resort(world.store, world.group())
    assert "swarmlet service update --volume-policy none name-db" in problems(world)
    with pytest.raises(FailedPrecondition, match="only node"):
        protection.require_dispensable(world.store, home)


def test_a_service_set_to_volume_policy_none_leaves_its_lost_node_and_does_not_return():
    world, home = with_database()
    lose(world, home)
    deploy(world, service("db", volumes_policy="none"))
    wait(world, 600)
    (there,) = nodes_of(world, "db")
    assert there != home
    assert problems(world) == ""

    world.node_state(home, NodeState.READY)
    deploy(world, service("db"))
    assert nodes_of(world, "db") == [there] == [world.group().primary]


def test_a_service_starts_empty_after_its_node_was_removed_only_if_a_user_says_so():
    world, home = with_database()
    lose(world, home)
    world.ok(commands.DeleteNode(id=home, expect=world.store.node(home).version))
    del world.disks[home]
    wait(world, 600)
    assert not world.running("db")
    assert "was removed" in problems(world)

    world.ok(*user_requests.forget(world.store, "data", world.new_id))
    wait(world, 60)
    assert data_of(world, "db") == ()
    assert world.group().by_default


def test_a_new_constraint_moves_the_volume_together_with_its_service():
    world, home = with_database()
    there = other_than(home)
    deploy(world, service("db", on=there))
    assert nodes_of(world, "db") == [there]
    assert data_of(world, "db") == (0,)


def test_a_service_that_no_other_node_may_run_stops_for_a_drain_and_keeps_its_data():
    world, home = with_database(on="n1")
    drain(world, home)
    assert nodes_of(world, "db") == []
    assert not list(notes.drain_waits(world.store, home))
    world.availability(home, Availability.ACTIVE)
    wait(world, 60)
    assert data_of(world, "db") == (0,)


def begin_reboot(world, node_id):
    node = world.store.node(node_id)
    turn = {PROGRESS.name: msgspec.json.encode(Reboot(availability="active")).decode()}
    world.nodes(replace(node, spec=replace(node.spec, labels=turn)))
    drain(world, node_id)


def test_a_service_waits_for_the_reboot_of_its_node_and_does_not_move():
    world, home = with_database()
    begin_reboot(world, home)
    assert (nodes_of(world, "db"), world.group().primary) == ([], home)
    (waiting,) = world.wanted("db")
    assert f"volume data is on node host-{home}" in waiting.status.err


@pytest.mark.parametrize(
    ("labels", "more", "moves"),
    [
        ({AS_COMPOSE_LABEL: "true"}, {}, False),
        ({AS_COMPOSE_LABEL: "true"}, {"volumes_copies": "2"}, True),
        ({}, {}, True),
    ],
)
def test_the_move_policy_implied_by_as_compose_moves_no_volume_for_a_reboot(labels, more, moves):
    world = cluster("none")
    made = service("db", volumes_policy="move", **more)
    deploy(world, replace(made, spec=replace(made.spec, labels=made.spec.labels | labels)))
    world.write()
    (home,) = nodes_of(world, "db")
    begin_reboot(world, home)
    assert (world.group().primary != home) is moves
    assert len(nodes_of(world, "db")) == moves


def test_an_uploaded_file_that_is_not_applied_is_listed_as_a_problem_of_the_service():
    world, _ = with_database()
    (task,) = world.wanted("db")
    findings = StartFindings(unapplied="your version of /a is not applied")
    world.report(task.id, TaskState.RUNNING, findings=findings)
    (problem,) = result_of(find_problems(world.store, world.now))
    assert (problem.kind, problem.object) == (ProblemKind.FILES_UNAPPLIED, "name-db")


def test_a_move_that_fails_leaves_the_task_running_on_the_drained_node():
    world, home = with_database()
    world.failing.add(OperationKind.MOVE)
    drain(world, home)
    assert nodes_of(world, "db") == [home]
    assert "refused" in problems(world)


def test_the_default_policy_does_not_mark_a_volume_as_managed_before_it_has_to_move():
    world, home = with_database()
    assert not world.group().protected
    assert not world.disks[home].stamps


def test_copies_stay_when_a_deployment_forgets_their_labels():
    world, _ = with_database(volumes_copies="2")
    deploy(world, service("db"))
    assert world.group().copies
    assert "its copies grow old" in problems(world)


# --- scaling, and removing ------------------------------------------------------------------------


def test_a_service_at_zero_keeps_its_data_through_a_drain():
    world, home = with_database()
    deploy(world, service("db", replicas=0))
    drain(world, home)
    deploy(world, service("db"))
    assert data_of(world, "db") == (0,)


def test_the_volume_of_a_service_at_zero_can_be_removed_without_force():
    world, _ = with_database()
    deploy(world, service("db", replicas=0))
    user_requests.require_unused(world.store, "data", force=False)


@pytest.mark.parametrize("home", NODES)
def test_scaling_up_and_down_again_keeps_the_replica_with_the_original_data(home):
    world = cluster()
    world.disks[home].volumes["data"] = ("first",)
    deploy(world, service("db"))
    (first,) = world.running("db")

    deploy(world, service("db", replicas=3))
    assert nodes_of(world, "db") == list(NODES)
    assert "several replicas are not kept with their volumes" in warnings(world, "db")
    assert problems(world) == ""

    world.write()
    deploy(world, service("db"))
    assert [task.id for task in world.running("db")] == [first.id]
    drain(world, home)
    assert data_of(world, "db")[0] == "first"


def test_scaling_down_keeps_the_replica_with_the_first_data_even_while_it_restarts():
    world, home = with_database()
    (first,) = world.running("db")
    deploy(world, service("db", replicas=3))
    world.report(first.id, TaskState.FAILED)
    world.ok(*world.orchestrate().commands)
    deploy(world, service("db"))
    assert nodes_of(world, "db") == [home]


def test_a_service_scaled_from_three_replicas_to_one_is_tied_to_the_node_of_that_one():
    world = cluster()
    deploy(world, service("db", replicas=3))
    assert not world.store.volumes
    deploy(world, service("db"))
    assert nodes_of(world, "db") == [world.group().primary]


@pytest.mark.parametrize("event", [drain, lose])
def test_a_service_that_is_deployed_again_finds_its_data_or_waits(event):
    world, home = with_database()
    remove(world, "db")
    event(world, home)
    deploy(world, service("again"))
    if event is lose:
        assert not world.running("again")
    else:
        assert data_of(world, "again") == (0,)


def test_the_volume_of_a_removed_service_is_no_problem_and_does_not_block_its_nodes_removal():
    world, home = with_database()
    remove(world, "db")
    lose(world, home)
    assert problems(world) == ""
    protection.require_dispensable(world.store, home)

    world.ok(commands.DeleteNode(id=home, expect=world.store.node(home).version))
    del world.disks[home]
    world.rest()
    deploy(world, service("again"))
    assert world.running("again")


def test_a_volume_that_the_engine_has_removed_is_not_waited_for():
    world, home = with_database()
    remove(world, "db")
    del world.disks[home].volumes["data"]
    drain(world, home)
    deploy(world, service("again"))
    assert data_of(world, "again") == ()


# --- sharing --------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", [{}, {"reads": True}, {"replicas": 3}])
def test_services_that_share_a_volume_start_and_move_together(how):
    world = cluster()
    deploy(world, service("web", **how), service("db"))
    world.write()
    (home,) = nodes_of(world, "db")
    assert set(nodes_of(world, "web")) == {home}
    assert ("all replicas of name-web run on one" in warnings(world, "web")) == ("replicas" in how)

    drain(world, home)
    assert data_of(world, "web") == data_of(world, "db") == (0,)
    assert len(nodes_of(world, "web")) == how.get("replicas", 1)


def test_a_volume_moves_to_the_node_that_a_second_service_needs():
    world, home = with_database()
    there = other_than(home)
    deploy(world, service("web", on=there))
    assert nodes_of(world, "web") == nodes_of(world, "db") == [there]
    assert data_of(world, "web") == (0,)


def test_a_deployer_does_not_move_the_volume_of_another_stack(monkeypatch):
    monkeypatch.setattr(default_policy, "is_by_deployer", lambda _, spec: spec.name == "name-web")
    world, home = with_database()
    web = service("web", on=other_than(home))
    deploy(world, replace(web, spec=replace(web.spec, labels={STACK_LABEL: "other"})))
    assert (nodes_of(world, "db"), nodes_of(world, "web")) == ([home], [other_than(home)])


def test_a_second_service_gets_a_separate_volume_if_the_shared_one_cannot_move_to_its_node():
    world, home = with_database()
    world.failing.add(OperationKind.MOVE)
    deploy(world, service("web", on=other_than(home)))
    wait(world, 60)
    assert (nodes_of(world, "db"), nodes_of(world, "web")) == ([home], [other_than(home)])
    assert "do not share volume data" in warnings(world, "web")


def test_a_service_that_has_used_a_shared_volume_waits_while_its_move_fails():
    world = cluster()
    deploy(world, service("cron"))
    deploy(world, service("db"))
    world.write()
    (home,) = nodes_of(world, "db")
    world.failing.add(OperationKind.MOVE)
    deploy(world, service("db", on=other_than(home)))
    wait(world, 60)
    assert nodes_of(world, "db") == [home]

    world.failing.clear()
    wait(world, 900)
    assert nodes_of(world, "db") == nodes_of(world, "cron") == [other_than(home)]
    assert data_of(world, "db") == (0,)


def parted_by_an_update():
    """A world in which web has left the volume that it shared with db, and that volume's node."""
    world, home = with_database()
    deploy(world, service("web"))
    there = other_than(home)
    db = service("db")
    template = replace(
        db.spec.task_template, placement=Placement(constraints=(f"node.id!={there}",))
    )
    deploy(world, replace(db, spec=replace(db.spec, task_template=template)))
    deploy(world, service("web", on=there))
    assert (nodes_of(world, "db"), nodes_of(world, "web")) == ([home], [there])
    return world, home


def test_a_service_that_has_left_a_volume_does_not_keep_it_from_moving():
    world, home = parted_by_an_update()
    drain(world, home)
    assert nodes_of(world, "db") == [other_than(home, *nodes_of(world, "web"))]
    assert data_of(world, "db") == (0,)


def test_volumes_on_two_nodes_are_brought_together_for_a_service_that_reads_both():
    world = cluster()
    world.disks["n1"].volumes["data"] = ("rows",)
    world.disks["n2"].volumes["files"] = ("photos",)
    deploy(world, service("db"), service("web", "files"))
    deploy(world, service("backup", "data", "files", reads=True))
    assert (data_of(world, "backup"), data_of(world, "backup", "files")) == (("rows",), ("photos",))
    assert nodes_of(world, "db") == nodes_of(world, "web") == nodes_of(world, "backup")


def test_a_service_that_reads_volumes_pinned_to_two_nodes_runs_on_one_of_them_with_a_warning():
    world = cluster()
    deploy(world, service("db", on="n1"), service("web", "files", on="n2"))
    deploy(world, service("backup", "data", "files", reads=True))
    assert nodes_of(world, "backup") in (["n1"], ["n2"])
    assert "do not share volume" in warnings(world, "backup")


@pytest.mark.parametrize("is_at_once", [True, False])
def test_two_services_that_constraints_keep_apart_each_get_their_own_volume(is_at_once):
    world = cluster()
    services = (service("db", on="n1"), service("web", on="n2"))
    for batch in [services] if is_at_once else [[each] for each in services]:
        deploy(world, *batch)
    assert (nodes_of(world, "db"), nodes_of(world, "web")) == (["n1"], ["n2"])
    assert "since no node meets the constraints of both" in warnings(world, "web")
    assert problems(world) == ""


def test_services_on_separate_nodes_keep_their_own_data_whichever_is_deployed_again_first():
    world = cluster()
    deploy(world, service("db", on="n1"))
    deploy(world, service("web", on="n2"))
    world.write()
    before = (data_of(world, "db"), data_of(world, "web"))
    remove(world, "db")
    remove(world, "web")
    deploy(world, service("web", on="n2"))
    deploy(world, service("db", on="n1"))
    assert (data_of(world, "db"), data_of(world, "web")) == before


def test_a_volume_with_data_on_two_nodes_needs_a_users_choice_unless_constraints_decide():
    world = cluster()
    for name in ("data", "files"):
        world.disks["n1"].volumes[name] = ("one",)
        world.disks["n2"].volumes[name] = ("two",)
    deploy(world, service("db", on="n2"), service("web", on="n1"), service("free", "files"))
    assert (data_of(world, "db"), data_of(world, "web")) == (("two",), ("one",))
    assert world.group("files").candidates == ("n1", "n2")


def test_a_sidecar_keeps_its_main_service_with_its_volume():
    world = cluster()
    for node in list(world.store.nodes()):
        description = replace(node.description, network_version=NETWORK_VERSION)
        world.nodes(replace(node, description=description))
    sidecar = service("side", sidecar_of="name-main")
    deploy(world, sidecar, a_service("main", replicas=1))
    world.write()
    (home,) = nodes_of(world, "main")
    drain(world, home)
    assert nodes_of(world, "main") == nodes_of(world, "side") != [home]
    assert data_of(world, "side") == (0,)


def test_a_job_runs_on_the_node_of_the_volume_that_it_shares_with_a_service():
    world, home = with_database()
    job = service("dump")
    mode = ServiceMode(replicated_job=ReplicatedJob(max_concurrent=2, total_completions=2))
    deploy(world, replace(job, spec=replace(job.spec, mode=mode)))
    assert {task.node_id for task in world.store.tasks_of_service("dump")} == {home}


def test_a_service_does_not_start_without_its_data_when_a_node_label_moves_elsewhere():
    world = cluster()

    def label(node_id, **labels):
        node = world.store.node(node_id)
        world.nodes(replace(node, spec=replace(node.spec, labels=labels)))

    label("n1", db="yes")
    db = service("db")
    template = replace(
        db.spec.task_template, placement=Placement(constraints=("node.labels.db==yes",))
    )
    deploy(
        world, service("web", on="n1"), replace(db, spec=replace(db.spec, task_template=template))
    )
    label("n2", db="yes")
    label("n1")
    wait(world, 60)
    assert not world.running("db")


def test_replicas_that_need_several_nodes_spread_while_the_database_stays_with_the_volume():
    world, home = with_database()
    deploy(world, service("web", replicas=2, per_node=1))
    assert len(set(nodes_of(world, "web"))) == 2
    assert nodes_of(world, "db") == [home] == [world.group().primary]
    assert "the tasks of name-web need several nodes" in warnings(world, "web")


@pytest.mark.parametrize("replicas", [3, None], ids=["three", "global"])
def test_a_new_service_does_not_stop_replicas_that_use_its_volume_on_several_nodes(replicas):
    world = cluster()
    deploy(world, service("web", replicas=replicas))
    before = {task.id for task in world.running("web")}
    deploy(world, service("db"))
    assert nodes_of(world, "db") == [world.group().primary]
    assert {task.id for task in world.running("web")} == before
    assert "do not share volume data" in warnings(world, "db")
    assert problems(world) == ""


def test_a_drain_moves_no_volume_to_a_node_on_which_another_service_writes_its_own():
    world = cluster()
    deploy(world, service("db"))
    (home,) = nodes_of(world, "db")
    world.write()
    taken = other_than(home)
    deploy(world, service("web", on=taken, volumes_policy="none"))
    world.availability(other_than(home, taken), Availability.PAUSE)
    drain(world, home)
    assert nodes_of(world, "db") == [home]
    (line,) = notes.drain_waits(world.store, home)
    assert "has no other data of this name" in line.message


def test_a_volume_that_is_only_read_may_be_on_every_node():
    world = cluster()
    for disk in world.disks.values():
        disk.volumes["certs"] = ("key",)
    db = service("db", "data", "certs")
    data, certs = db.spec.task_template.container.mounts
    container = replace(
        db.spec.task_template.container, mounts=(data, replace(certs, read_only=True))
    )
    template = replace(db.spec.task_template, container_spec=container)
    deploy(world, replace(db, spec=replace(db.spec, task_template=template)))
    assert world.running("db")
    assert world.group("certs") is None


def test_a_policy_for_a_service_with_its_own_copy_of_a_volume_makes_a_user_choose_the_data():
    world = cluster()
    deploy(world, service("db", on="n1"))
    deploy(world, service("web", on="n2"))
    deploy(world, service("web", on="n2", volumes_policy="stay"))
    assert world.group().candidates == ("n1", "n2")
    assert nodes_of(world, "web") == ["n2"]


# --- the cluster's setting ------------------------------------------------------------------------


def test_an_upgraded_cluster_names_the_services_at_risk_until_its_admin_chooses():
    world, _ = with_database("none")
    deploy(
        world,
        service("pinned", "a", on="n1"),
        service("cache", "b", volumes_policy="none"),
        service("kept", "c", volumes_policy="stay"),
        service("many", "d", replicas=2),
    )
    assert world.group() is None
    assert default_policy.services_at_risk(world.store) == ["name-db"]
    choose(world, "none")
    assert default_policy.services_at_risk(world.store) == []


def test_turning_the_default_policy_on_restarts_nothing_even_if_sharers_run_on_different_nodes():
    world = cluster("none")
    deploy(world, service("db"), service("web"), service("many", replicas=3), service("own", "x"))
    assert nodes_of(world, "db") != nodes_of(world, "web")
    before = {task.id for task in world.store.tasks()}
    world.write()

    choose(world, "move")
    wait(world, 600)
    assert {task.id for task in world.store.tasks() if task.is_active} == before
    assert default_policy.services_at_risk(world.store) == []
    assert world.group().primary
    (home,) = nodes_of(world, "own")
    written = data_of(world, "own", "x")
    drain(world, home)
    assert data_of(world, "own", "x") == written


def test_an_empty_volume_is_not_moved_over_data_that_was_left_behind():
    world, home = with_database("none")
    drain(world, home)
    world.availability(home, Availability.ACTIVE)
    choose(world, "move")
    deploy(world, service("db", on=home))
    assert world.group().primary != home
    assert world.disks[home].volumes["data"] == (0,)


def test_turning_the_default_policy_off_lets_a_service_with_a_lost_node_start_elsewhere():
    world, home = with_database()
    lose(world, home)
    choose(world, "none")
    wait(world, 600)
    assert len(nodes_of(world, "db")) == 1
    assert home not in nodes_of(world, "db")
    assert not world.store.volumes


@pytest.mark.parametrize("policy", ["move", "none"])
def test_no_task_is_placed_while_a_removed_service_may_write_to_its_volume(policy):
    world, home = with_database(policy)
    world.ok(commands.DeleteService(id="db"))
    world.service(service("pg"))
    world.settle()
    (new,) = world.wanted("pg")
    assert (new.node_id, "a removed service" in new.status.err) == ("", True)
    wait(world, 10)
    assert nodes_of(world, "pg") == [home]
