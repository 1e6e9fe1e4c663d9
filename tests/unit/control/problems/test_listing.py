import pytest
from msgspec.structs import replace
from swarmlet.api.access.view import ScopedView
from swarmlet.control.problems import measured
from swarmlet.control.problems.listing import find_problems
from swarmlet.control.updater import UpdateFailure
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.disks import DiskSpace
from swarmlet.model.https.certificates import DAY, HostCertificate
from swarmlet.model.https.reports import RouteReport
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.releases import STEPS
from swarmlet.model.schedules.runs import JobRun, RunState, ScheduleCursor
from swarmlet.model.specs import Availability, Placement, RestartPolicy, Role, UpdateConfig
from swarmlet.model.volumes.records import OperationPhase
from swarmlet.state import formats
from swarmlet.state.commands import PutCertificate, UpdateSchedule

from tests.fakes.routes import routed, routing_world
from tests.fakes.stacks import StackWorld, member
from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import World, a_job, a_node, a_service, result_of

ON_A = Placement(constraints=("node.id==a",))
GIB = 1 << 30


@pytest.fixture
def world():
    world = World()
    world.nodes(a_node("a"), a_node("b"))
    world.fates["bad:1"] = TaskState.FAILED
    return world


def problems(world, *found):
    return result_of(find_problems(world.store, world.now, found))


def ids(world):
    return [problem.id for problem in problems(world)]


def crash(world):
    world.report(world.running()[0].id, TaskState.FAILED, err="task: non-zero exit (1)")
    world.run()


def test_running_and_empty_services_have_no_problem(world):
    world.service(a_service())
    world.service(a_service("idle", replicas=0))
    world.run()
    assert ids(world) == []


def test_a_failed_task_is_a_problem_with_the_reason_of_service_why(world):
    world.service(a_service(replicas=2, labels={STACK_LABEL: "shop"}))
    world.run()
    crash(world)
    (problem,) = problems(world)
    assert (problem.id, problem.stack) == ("service-unhealthy/name-web", "shop")
    assert problem.title == "name-web serves with only 1 of 2 tasks"
    assert (problem.reason, problem.advice) == (
        "non-zero exit (1)",
        "swarmlet service why name-web",
    )
    assert problem.since == world.now


def test_a_task_without_a_node_names_the_unmet_constraint(world):
    world.service(a_service(placement=Placement(constraints=("node.labels.gpu==yes",))))
    world.run()
    assert "no node meets node.labels.gpu==yes" in problems(world)[0].reason


def test_a_start_without_an_error_is_a_problem_only_after_five_minutes(world):
    world.fates["app:1"] = TaskState.PREPARING
    world.service(a_service(replicas=1))
    world.run()
    world.pass_time(299)
    assert ids(world) == []
    world.pass_time(1)
    assert problems(world)[0].reason == "a task is still preparing"


def test_a_starting_task_is_a_problem_once_the_clock_is_set_far_back(world):
    world.fates["app:1"] = TaskState.PREPARING
    world.service(a_service(replicas=1))
    world.run()
    world.now -= DAY
    assert ids(world) == ["service-unhealthy/name-web"]


def test_earlier_crashes_are_no_problem_once_the_clock_is_set_far_back(world):
    world.service(a_service(replicas=1))
    world.run()
    for _ in range(3):
        crash(world)
        world.pass_time(100)
        world.run()
    assert ids(world) == ["service-unhealthy/name-web"]
    world.now -= DAY
    assert ids(world) == []


def test_a_slow_update_is_no_problem(world):
    world.service(a_service())
    world.run()
    world.fates["app:2"] = TaskState.STARTING
    world.update(a_service(image="app:2"))
    world.run()
    world.pass_time(400)
    assert len(world.running()) < 3
    assert ids(world) == []


@pytest.mark.parametrize(("gap", "is_listed"), [(6, False), (300, True), (1000, False)])
def test_a_service_that_crashes_every_few_minutes_stays_listed_between_the_crashes(
    world, gap, is_listed
):
    world.service(a_service(replicas=1))
    world.run()
    for _ in range(3):
        world.pass_time(gap - 6)
        crash(world)
        world.pass_time(6)
        world.run()
    world.pass_time(70)
    assert world.running()
    assert ids(world) == ["service-unhealthy/name-web"] * is_listed
    world.pass_time(600)
    assert ids(world) == []


def test_a_lost_node_is_listed_as_the_cause_of_a_service_that_waits_for_it(world):
    world.service(a_service(placement=ON_A))
    world.run()
    world.node_state("a", NodeState.DOWN)
    world.run()
    service, node = problems(world)
    assert (node.title, node.caused_by) == ("node host-a is down", ())
    assert service.caused_by == (node.id,)


def test_a_node_that_was_lost_long_ago_is_not_the_cause_of_a_newly_pending_task(world):
    world.service(a_service(replicas=2))
    world.run()
    world.node_state("a", NodeState.DOWN)
    world.run()
    world.pass_time(3600)
    world.nodes(a_node("b", availability=Availability.DRAIN))
    for _ in range(20):
        world.run()
        world.pass_time(30)
    assert problems(world)[1].caused_by == ()


@pytest.mark.parametrize(("role", "listed"), [(Role.WORKER, []), (Role.MANAGER, ["node-down/c"])])
def test_a_drained_node_that_is_down_is_a_problem_only_if_it_is_a_manager(world, role, listed):
    world.nodes(a_node("c", role=role, availability=Availability.DRAIN, state=NodeState.DOWN))
    assert ids(world) == listed


def test_an_automatic_rollback_is_listed_for_an_hour_and_a_manual_one_never(world):
    update = UpdateConfig(failure_action="rollback")
    world.service(a_service(update=update))
    world.run()
    world.update(a_service(image="app:2", update=update))
    world.finish()
    world.roll_back()
    world.finish()
    assert ids(world) == []
    world.update(a_service(image="bad:1", update=update))
    world.finish()
    (problem,) = problems(world)
    assert problem.title == "service name-web was rolled back"
    assert problem.reason.startswith("name-web.3 has failed")
    world.pass_time(3600)
    assert ids(world) == []


def test_a_paused_update_is_the_only_root_cause_listed_for_its_failing_tasks(world):
    world.service(a_service())
    world.run()
    world.update(a_service(image="bad:1"))
    world.finish()
    assert [p.id for p in problems(world) if not p.caused_by] == ["update-paused/name-web"]


def test_a_failed_job_is_a_problem_and_a_running_one_is_not(world):
    world.service(a_job("good"))
    world.service(a_job(image="bad:1", restart=RestartPolicy(condition="none")))
    world.run()
    assert ids(world) == ["job-failed/name-web"]


def test_a_certificate_with_a_warning_is_a_problem():
    world = routing_world()
    world.service(routed("web", "shop.test"))
    row = HostCertificate(source="internal", warning="the secret has no key")
    world.ok(PutCertificate(host="shop.test", certificate=row, expect=0))
    (problem,) = (p for p in problems(world) if p.kind == "certificate-failed")
    assert (problem.object, problem.reason) == ("shop.test", "the secret has no key")


def test_a_viewer_sees_only_the_problems_of_its_stacks_and_of_nodes(world):
    for stack in ("shop", "blog"):
        world.service(a_service(stack, image="bad:1", labels={STACK_LABEL: stack}))
    world.run()
    world.node_state("b", NodeState.DOWN)
    route = RouteReport(url="u", host="h", path="/", service="name-blog", service_id="blog", port=1)
    foreign = measured.route_problem(world.store, world.found("blog"), [route])
    view = ScopedView(world.store, Caller(role=ClientRole.VIEWER, name="v", stacks=("shop",)))
    seen = result_of(find_problems(view, world.now, [foreign]))
    assert [problem.object for problem in seen] == ["name-shop", "host-b"]
    assert foreign.id in [problem.id for problem in problems(world, foreign)]


@pytest.mark.parametrize(
    ("changes", "was_full", "reason"),
    [
        ({"free": 11 * GIB}, False, None),
        ({"free": 9 * GIB}, False, "/d has 9"),
        ({"free": 14 * GIB}, True, "/d has 14"),
        ({"free": 16 * GIB}, True, None),
        ({"size": 4000 * GIB, "free": 60 * GIB}, False, None),
        ({"inodes": 1000, "free_inodes": 99}, False, "room for 99 more files"),
        ({"read_only": True}, False, "read-only"),
    ],
)
def test_a_full_disk_problem_clears_at_a_higher_threshold_than_it_is_raised(
    changes, was_full, reason
):
    disk = replace(DiskSpace(path="/d", size=100 * GIB, free=50 * GIB), **changes)
    problem = measured.disk_problem(a_node("a"), [disk], was_full=was_full)
    assert reason in problem.reason if reason else problem is None


def test_an_unreachable_manager_is_a_root_cause_only_while_its_node_is_ready(world):
    world.nodes(a_node("m1", role=Role.MANAGER), a_node("m2", role=Role.MANAGER))
    (away,) = measured.manager_problems(world.store, {"m1", "m2"}, {"m1"}, world.now)
    assert [(p.id, p.caused_by) for p in problems(world, away)] == [("manager-unreachable/m2", ())]
    world.node_state("m2", NodeState.DOWN)
    assert problems(world, away)[1].caused_by == ("node-down/m2",)


def test_a_promoted_node_has_a_minute_to_get_its_vote(world):
    world.nodes(a_node("m1", role=Role.MANAGER), a_node("m2", role=Role.MANAGER))
    for seconds, reasons in ((50, []), (20, ["it has no vote yet"])):
        world.pass_time(seconds)
        found = measured.manager_problems(world.store, {"m1"}, {"m1"}, world.now)
        assert [problem.reason for problem in found] == reasons


def test_a_failed_atomic_deployment_is_listed_as_a_single_rollback_problem():
    world, update = StackWorld(), UpdateConfig(failure_action="rollback")
    world.deploy(member("web", update=update), member("api"))
    world.deploy(member("web", "bad", update=update), member("api", "app:2"), atomic=True)
    (problem,) = problems(world)
    assert problem.title == "stack shop was rolled back"
    assert problem.reason.startswith("version 2 failed: web: ")


FAILURE_IN_0_4 = "due to failure or early termination of task"


class OlderFormat(StackWorld):
    """A cluster whose managers write the format of 0.4, which stores no causes."""

    def do(self, *commands):
        return super().do(*formats.downgrade(commands, formats.V0_4))


@pytest.mark.parametrize("is_older", [False, True])
@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize("action", ["pause", "rollback"])
def test_a_failed_update_names_its_task_by_slot_whatever_its_message_says(
    monkeypatch, action, atomic, is_older
):
    world = OlderFormat() if is_older else StackWorld()
    recorded_in = UpdateFailure.recorded_in

    def reworded(failure, status, headline):
        message = "other words"
        if is_older:
            ending = "paused" if action == "pause" else "rolled back"
            message = f"update {ending} {FAILURE_IN_0_4} {failure.task_id}"
        return replace(recorded_in(failure, status, headline), message=message)

    monkeypatch.setattr(UpdateFailure, "recorded_in", reworded)
    update = UpdateConfig(parallelism=1, failure_action=action)
    world.deploy(member("web", replicas=1, update=update))
    world.deploy(member("web", "bad", replicas=1, update=update), atomic=atomic)
    reason = next(problem.reason for problem in problems(world) if not problem.caused_by)
    start = "version 2 failed: web: " if atomic else ""
    assert reason.startswith(f"{start}web.1 has failed")


def test_a_failed_canary_is_named_by_its_slot():
    world = StackWorld()
    world.deploy(member("web", replicas=1, labels={STEPS.name: "50%:1m,100%"}))
    world.deploy(member("web", "bad", replicas=1, labels={STEPS.name: "50%:1m,100%"}))
    (problem,) = (p for p in problems(world) if p.kind == "service-rollback")
    assert ": web.1 failed: " in problem.reason


def test_a_failed_scheduled_run_is_a_problem_until_a_run_succeeds(world):
    world.service(a_job(labels={"swarmlet.schedule": "@daily"}))
    for number, state in enumerate((RunState.FAILED, RunState.RUNNING, RunState.COMPLETE), 1):
        run = JobRun(number=number, state=state, started_at=world.now, message="exit 1")
        version = getattr(world.store.schedule("web"), "version", 0)
        world.ok(
            UpdateSchedule(service_id="web", expect=version, cursor=ScheduleCursor(), runs=(run,))
        )
        reasons = [problem.reason for problem in problems(world)]
        assert reasons == ["run 1 failed: exit 1"] * (state is not RunState.COMPLETE)


def test_a_volume_that_lacks_copies_is_a_problem_of_its_service():
    world = VolumeWorld()
    world.service(with_volumes("web", "data", volumes_copies="4"))
    world.rest()
    (problem,) = problems(world)
    assert (problem.id, problem.service) == ("volume-unprotected/data", "name-web")
    assert "3 of 4 copies; each needs a node that suits" in problem.reason


def test_a_lost_node_is_the_root_cause_of_the_problems_of_its_volume_and_service():
    world = VolumeWorld()
    world.service(with_volumes("web", "data", volumes_copies="2"))
    world.rest()
    assert ids(world) == []
    primary = world.group().primary
    world.node_state(primary, NodeState.DOWN)
    world.rest()
    assert len(ids(world)) == 3
    assert [p.id for p in problems(world) if not p.caused_by] == [f"node-down/{primary}"]


@pytest.mark.parametrize("phase", [OperationPhase.PREPARE, OperationPhase.SNAPSHOT])
def test_a_drain_that_moves_a_volume_slowly_is_no_problem(phase):
    world = VolumeWorld()
    world.service(with_volumes("web", "data", volumes_policy="move"))
    world.rest()
    world.hanging.add(phase)
    world.availability(world.group().primary, Availability.DRAIN)
    world.rest()
    world.pass_time(400)
    assert world.group().operation.phase is phase
    assert ids(world) == []
