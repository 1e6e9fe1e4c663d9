"""What a write of a service does to its versions, its tasks and its events."""

import pytest
from msgspec.structs import replace
from swarmlet.model import causes
from swarmlet.model.objects import (
    Author,
    Eviction,
    EvictionReason,
    EvictionState,
    Fallback,
    JobStatus,
    NodeState,
    Release,
    ScalingStatus,
    TaskCause,
    TaskState,
    TaskStatus,
    UpdateStatus,
)
from swarmlet.model.specs import Resources
from swarmlet.model.update_states import UpdateState
from swarmlet.state import formats, fsm
from swarmlet.state.commands import (
    AnnotateTasks,
    ChangeTasks,
    CreateTasks,
    DeleteNode,
    DeleteService,
    NewTask,
    ScaleService,
    SetUpdateStatus,
    TaskAnnotation,
    TaskChange,
)

from tests.fakes.routes import route_labels
from tests.fakes.world import START, a_job, a_network, a_node, a_service, counted
from tests.unit.state.checked import CheckedWorld, with_spec

POLICY = {"swarmlet.policy.from": "none"}
ON_CHANGE = {"swarmlet.job.rerun": "on-change"}
UPDATING = UpdateStatus(state=UpdateState.UPDATING, started_at=START)


def new_world(level=formats.NEWEST):
    world = CheckedWorld(level)
    world.nodes(a_node("n1", generic=counted("gpu", 1)))
    world.networks(a_network("ingress"), a_network("tiny", subnet="10.9.0.0/30"))
    return world


@pytest.fixture
def world():
    return new_world()


def replaces_tasks(world, service, **fields):
    world.ok(world.put(service, **fields))
    return world.found().spec_version == world.store.index


# --- spec versions --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("level", "labels", "expected"),
    [
        (formats.V0_3, POLICY, True),
        (formats.V0_3, route_labels("shop.test"), True),
        (formats.V0_3, {"a": "b"}, False),
        (formats.V0_2, POLICY, False),
        (formats.V0_2, route_labels("shop.test"), False),
    ],
)
def test_a_route_or_policy_label_replaces_tasks_once_to_attach_them_to_a_network(
    level, labels, expected
):
    world = new_world(level)
    world.service(a_service())
    assert replaces_tasks(world, a_service(labels=labels)) is expected
    assert bool(world.found().attachments) is expected
    assert not replaces_tasks(world, a_service(labels=labels, replicas=9))


@pytest.mark.parametrize(
    ("level", "change", "expected"),
    [
        (formats.FIRST, {"labels": {"a": "b"}}, False),
        (formats.FIRST, {"total": 9}, True),
        (formats.V0_2, {"labels": {"a": "b"}}, True),
        (formats.V0_2, {"labels": ON_CHANGE}, False),
        (formats.V0_3, {"labels": ON_CHANGE | POLICY}, False),
    ],
)
def test_whether_an_update_runs_a_job_again_depends_on_the_log_format(level, change, expected):
    world = new_world(level)
    world.service(a_job())
    assert replaces_tasks(world, a_job(**change)) is expected
    assert world.create("t1", slot=1).job_iteration == expected


def test_an_update_with_keeps_execution_does_not_run_a_job_again(world):
    world.service(a_job())
    assert not replaces_tasks(world, with_spec(world.found(), labels={}), keeps_execution=True)


def test_a_service_cannot_take_the_name_of_another(world):
    world.service(a_service())
    world.service(a_service("other"))
    assert "already exists" in world.refusal(world.put(with_spec(a_service(), name="name-other")))


@pytest.mark.parametrize(
    ("total", "states", "runs_again"),
    [
        (2, [TaskState.COMPLETE, TaskState.COMPLETE], False),
        (2, [TaskState.COMPLETE], True),
        (None, [TaskState.COMPLETE], False),
        (None, [TaskState.COMPLETE, TaskState.FAILED], True),
        (None, [], True),
    ],
)
def test_a_stopped_job_runs_again_unless_it_had_completed(world, total, states, runs_again):
    world.service(a_job(total=total, image="earlier"))
    world.start("earlier", "n1", slot=9)
    world.report("earlier", TaskState.COMPLETE)
    job = a_job(total=total, labels=ON_CHANGE)
    world.service(job)
    for slot, state in enumerate(states, 1):
        world.start(f"t{slot}", "n1", slot=slot)
        world.report(f"t{slot}", state)
    stopped = replace(job, job_status=JobStatus(began_at=START, is_stopped=True))
    assert not replaces_tasks(world, stopped, keeps_execution=True)
    assert world.found().is_stopped
    assert replaces_tasks(world, job) is runs_again


def test_only_a_status_that_starts_an_update_changes_the_spec_version(world):
    world.service(a_service())
    assert replaces_tasks(world, replace(a_service(), update_status=UPDATING))
    done = replace(UPDATING, state=UpdateState.COMPLETED)
    assert not replaces_tasks(world, replace(a_service(), update_status=done))
    assert replaces_tasks(world, replace(a_service(), update_status=UPDATING))


def test_tasks_can_be_created_with_the_fallback_version_but_no_other_old_version(world):
    def create(version):
        return CreateTasks(service_id="web", spec_version=version, tasks=(NewTask(id="t", slot=1),))

    world.service(a_service())
    old = world.found()
    status = replace(UPDATING, fallback=Fallback(old.spec, old.spec_version))
    world.ok(world.put(replace(a_service(image="app:2"), update_status=status)))
    world.refusal(create(old.spec_version - 1))
    world.refusal(replace(create(old.spec_version), service_id="gone"))
    world.ok(create(old.spec_version))
    assert world.task("t").spec.container.image == "app:1"


# --- releases -------------------------------------------------------------------------------------


def begin_release(world):
    world.service(a_service())
    world.start("stable", "n1", slot=1)
    old = world.found()
    status = replace(UPDATING, message="step 1", release=Release(stable_version=old.spec_version))
    new = replace(a_service(image="app:2"), update_status=status, previous_spec=old.spec)
    world.ok(world.put(new))
    assert world.notices == [("web", "step 1", False)]
    world.start("canary", "n1", slot=1)


def test_tasks_of_the_stable_version_can_be_created_during_a_release(world):
    begin_release(world)
    version, tasks = world.task("stable").spec_version, (NewTask(id="t", slot=2),)
    world.ok(CreateTasks(service_id="web", spec_version=version, tasks=tasks))
    assert world.task("t").spec.container.image == "app:1"


def test_canaries_stay_through_a_write_that_keeps_their_release(world):
    begin_release(world)
    assert not replaces_tasks(world, world.found())
    assert (len(world.wanted()), world.notices) == (2, [])


@pytest.mark.parametrize("next_release", [None, Release(stable_version=1)])
def test_canaries_stop_with_their_release(world, next_release):
    begin_release(world)
    status = replace(UPDATING, message="aborted", aborted=True, release=next_release)
    assert replaces_tasks(world, replace(world.found(), update_status=status)) is bool(next_release)
    assert [task.id for task in world.wanted()] == ["stable"]
    assert world.notices == [("web", "aborted", True)]


def test_the_progress_of_an_update_is_announced_only_for_a_release(world):
    def progress(**fields):
        status = replace(world.found().update_status, **fields)
        world.ok(SetUpdateStatus(id="web", expect=world.found().version, update_status=status))
        return [message for _, message, _ in world.notices]

    begin_release(world)
    assert progress(message="step 2") == ["step 2"]
    assert progress(message="promoted", release=None) == ["promoted"]
    assert progress(message="update completed") == []


# --- scaling and removal --------------------------------------------------------------------------


def scale(world, replicas, problem=""):
    status = ScalingStatus(message=f"to {replicas}", problem=problem)
    return ScaleService(id="web", expect=world.found().version, replicas=replicas, status=status)


def test_the_autoscaler_announces_each_change_and_each_problem_once(world):
    world.ok(world.put(a_service(replicas=3), author=Author(user="ann")))
    for replicas, problem, notices in (
        (3, "", []),
        (4, "", [("web", "scaled to 4", False)]),
        (5, "", [("web", "scaled to 5", False)]),
        (5, "no metrics", [("web", "autoscaler: no metrics", True)]),
        (5, "no metrics", []),
        (5, "", [("web", "autoscaler: the problem is over", False)]),
    ):
        world.ok(scale(world, replicas, problem))
        assert (world.found().spec.replicas, world.notices) == (replicas, notices)
    assert world.store.history("web")[-1].replicas == 3


def test_the_autoscaler_scales_neither_a_job_nor_a_removed_service(world):
    world.service(a_job())
    world.refusal(scale(world, 9))
    world.refusal(replace(scale(world, 9), id="gone", expect=0))


@pytest.mark.parametrize(
    ("level", "tasks", "marked", "keeps_labels"),
    [(5, 3, 3, False), (6, 0, 0, False), (6, 2, 2, True), (6, 3, 0, True)],
)
def test_removing_a_service_marks_only_a_limited_number_of_its_tasks_in_one_entry(
    monkeypatch, level, tasks, marked, keeps_labels
):
    monkeypatch.setattr(fsm, "REMOVED_AT_ONCE", 2)
    world = new_world(level)
    world.service(a_service())
    for slot in range(1, tasks + 1):
        world.create(f"t{slot}", slot=slot)
    world.ok(DeleteService(id="web"))
    assert len(world.change.tasks) == marked
    assert (world.store.removed_labels("web") is not None) is keeps_labels


@pytest.mark.parametrize(("level", "order"), [(5, ["t2", "t1"]), (6, ["t1", "t2"])])
def test_the_order_in_which_a_removed_nodes_tasks_end_depends_on_the_log_format(level, order):
    world = new_world(level)
    world.service(a_service())
    world.start("t2", "n1", slot=2)
    world.start("t1", "n1", slot=1)
    world.ok(DeleteNode(id="n1", expect=world.store.node("n1").version))
    assert list(world.change.tasks) == order


# --- tasks ----------------------------------------------------------------------------------------


def test_a_job_gets_one_task_for_a_slot_and_no_more_than_may_run_at_once(world):
    def create(*slots):
        tasks = tuple(NewTask(id=world.new_id(), slot=slot) for slot in slots)
        world.ok(
            CreateTasks(service_id="web", spec_version=world.found().spec_version, tasks=tasks)
        )
        return [task.slot for task in world.wanted()]

    world.service(a_job(total=9, at_a_time=3))
    world.create("stopping", slot=1)
    world.place("stopping", "n1")
    world.change_task("stopping", desired=TaskState.SHUTDOWN)
    assert create(1, 2, 2, 3, 4) == [2, 3]
    world.report("stopping", TaskState.COMPLETE)
    assert create(1, 2, 4) == [2, 3, 4]


def test_a_job_slot_gets_a_new_task_after_a_failure_a_lost_node_or_an_update(world):
    world.service(a_job())
    for slot, state in enumerate((TaskState.FAILED, TaskState.COMPLETE, TaskState.RUNNING), 1):
        world.start(f"t{slot}", "n1", slot=slot)
        world.report(f"t{slot}", state)
    world.change_task("t3", desired=TaskState.SHUTDOWN)
    world.node_state("n1", NodeState.DOWN)
    assert [slot for slot in (1, 2, 3) if world.create(f"new{slot}", slot=slot)] == [1, 3]
    world.service(a_job(at_a_time=3))
    assert world.create("again", slot=2) is not None


def test_a_manager_can_end_a_placed_task_which_frees_its_generic_resource(world):
    world.service(a_service(generic=counted("gpu", 1)))
    world.start("first", "n1", slot=1)
    world.change_task("first", status=TaskStatus(state=TaskState.ORPHANED, at=world.now))
    assert world.start("second", "n1", slot=1).generic_resources == counted("gpu", 1)


@pytest.mark.parametrize(
    ("needs", "reason"),
    [
        ({"generic": counted("gpu", 1)}, "insufficient resources"),
        ({"networks": ("tiny",), "endpoint": "dnsrr"}, "no free address"),
    ],
)
def test_a_task_stays_pending_if_another_has_taken_the_resources_of_its_node(world, needs, reason):
    world.service(a_service(**needs))
    first = world.start("first", "n1", slot=1)
    assert world.place("first", "n1") == first
    world.create("second", slot=2, desired=TaskState.READY)
    second = world.place("second", "n1", desired=TaskState.RUNNING)
    assert (second.node_id, second.desired) == ("", TaskState.RUNNING)
    assert reason in second.status.err
    assert world.place("second", "n1") == second


@pytest.mark.parametrize("level", [formats.V0_4, formats.V0_5])
@pytest.mark.parametrize(
    ("needs", "cause", "lacks_room"),
    [
        ({"generic": counted("gpu", 1)}, TaskCause.NO_NODE, True),
        ({"networks": ("tiny",), "endpoint": "dnsrr"}, TaskCause.WAITING, False),
    ],
)
def test_a_refused_placement_stores_its_cause_if_the_format_has_one(
    level, needs, cause, lacks_room
):
    world = new_world(level)
    world.service(a_service(**needs))
    world.start("first", "n1", slot=1)
    world.create("second", slot=2)
    status = world.place("second", "n1").status
    assert status.cause is (cause if level >= formats.V0_5 else None)
    assert causes.lacks_room(status) is lacks_room


def test_a_task_that_is_stopped_before_it_is_placed_has_an_end_time(world):
    world.service(a_service())
    world.create("t1", slot=1)
    now = world.now
    assert world.change_task("t1", desired=TaskState.SHUTDOWN).ended_at == now


def annotate(world, **fields):
    annotations = TaskAnnotation(id="gone"), TaskAnnotation(id="t1", **fields)
    world.ok(AnnotateTasks(annotations=annotations))
    return world.task("t1")


def test_an_eviction_is_updated_and_announced_only_if_its_revision_is_current(world):
    world.service(a_service())
    world.start("t1", "n1", slot=1)
    queued, now = Eviction(reason=EvictionReason.DRAIN), world.now
    assert annotate(world, eviction=queued).eviction == replace(queued, revision=1, at=now)
    assert world.notices == []
    started = replace(queued, state=EvictionState.STARTED, message="moves")
    assert not annotate(world, eviction=started).is_leaving
    assert annotate(world, eviction=replace(started, revision=1)).is_leaving
    assert world.notices == [("web", "moves", False)]
    annotate(world, eviction=replace(started, revision=2, state=EvictionState.CANCELLED))
    assert world.notices == [("web", "moves", True)]
    world.ok(DeleteService(id="web"))
    annotate(world, eviction=replace(started, revision=3))
    assert world.notices == []


def test_an_annotation_sets_keeps_or_clears_each_field(world):
    world.service(a_service())
    world.create("t1", slot=1)
    usage = Resources(memory_bytes=1)
    task = annotate(world, nominated_node="n1", usage=usage)
    assert (task.nominated_node, task.usage) == ("n1", usage)
    world.ok(ChangeTasks(changes=(TaskChange(id="gone", desired=TaskState.REMOVE),)))
    assert annotate(world) == task
    task = annotate(world, nominated_node="", usage=Resources())
    assert (task.nominated_node, task.usage) == ("", None)


def test_clearing_the_update_status_stops_the_canaries_without_an_event(world):
    begin_release(world)
    world.ok(world.put(replace(world.found(), update_status=None)))
    assert (world.notices, world.task("canary").is_active) == ([], False)
