"""A stopped service has no task and no problem, and comes back as it was, with every feature."""

import pytest
from msgspec.structs import replace
from swarmlet.control import forwarding
from swarmlet.control.autoscaling.autoscaler import affinity_reason, wake_command
from swarmlet.control.health import evaluate_health
from swarmlet.control.placement.preferences import PolicyIndex
from swarmlet.control.problems.listing import find_problems
from swarmlet.control.schedules.timing import SchedulePlan
from swarmlet.errors import FailedPrecondition
from swarmlet.features.releases import leader as release_monitor
from swarmlet.model.objects import NodeState, ScalingStatus, TaskState
from swarmlet.model.schedules.labels import schedule_policy
from swarmlet.model.service_health import ServiceState
from swarmlet.model.specs import RestartPolicy, UpdateConfig
from swarmlet.model.update_states import UpdateState
from swarmlet.model.volumes.records import OperationKind
from swarmlet.state import formats, fsm
from swarmlet.state.commands import (
    STALE,
    ChangeTasks,
    CreateTasks,
    DeleteService,
    NewTask,
    PutService,
    ScaleService,
    SetStopped,
    TaskChange,
    decode,
    encode,
)
from swarmlet.state.snapshot import restore_store, snapshot_store
from swarmlet.state.stopping import is_stopped

from tests.fakes.deployers import current_node
from tests.fakes.placement import policy
from tests.fakes.releasing import NEW, OLD, Releasing
from tests.fakes.scaling import autoscaled, rescale
from tests.fakes.stacks import StackWorld, member
from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import World, a_job, a_network, a_secret, a_service, result_of
from tests.unit.control.sidecars.test_groups import sidecar
from tests.unit.control.test_schedules import HOUR, NEVER, after, hourly, states
from tests.unit.control.volumes import cluster as volumes


@pytest.fixture
def world():
    world = World()
    world.nodes(current_node("a"), current_node("b"))
    world.networks(a_network())
    world.fates |= {"bad": TaskState.FAILED, "done": TaskState.COMPLETE}
    return world


def create(world, *services):
    for service in services:
        world.service(service)
    world.run()


def stop(world, ident="web"):
    world.ok(SetStopped(id=ident, is_stopped=True))
    world.run()


def start(world, ident="web"):
    world.ok(SetStopped(id=ident, is_stopped=False))
    world.run()


def health(world, ident="web"):
    return result_of(evaluate_health(world.store, world.found(ident)))


def problems(world):
    return [problem.id for problem in result_of(find_problems(world.store, world.now, ()))]


def images(world):
    return [task.spec.container.image for task in world.running()]


@pytest.mark.parametrize(("replicas", "tasks"), [(3, 3), (None, 2)], ids=["replicated", "global"])
def test_a_stopped_service_is_no_problem_and_comes_back_with_its_replicas(world, replicas, tasks):
    create(world, a_service(replicas=replicas, labels={"swarmlet.min-available": "1"}))
    before = world.found()
    stop(world)
    after(world, HOUR)
    assert world.running() == []
    assert (health(world).state, health(world).converged) == (ServiceState.STOPPED, True)
    assert problems(world) == []
    start(world)
    assert len(world.running()) == tasks
    assert replace(world.found(), version=0, updated_at=0) == replace(
        before, version=0, updated_at=0
    )


@pytest.mark.parametrize("service", [a_service(), a_service(replicas=None), a_job()])
def test_a_service_that_is_created_as_stopped_gets_its_first_task_at_its_start(world, service):
    world.ok(PutService(service=service, expect=0, is_stopped=True))
    world.run()
    assert not list(world.store.tasks_of_service(service.id))
    start(world, service.id)
    assert world.running()


def test_a_stop_has_converged_only_when_the_tasks_have_ended(world):
    create(world, a_service())
    world.ok(SetStopped(id="web", is_stopped=True))
    assert not health(world).converged
    world.settle()
    assert (health(world).converged, health(world).counts.running) == (False, 3)
    world.pass_time(HOUR)
    assert problems(world) == ["service-unhealthy/name-web"]  # they do not stop


def test_a_stopped_services_task_on_a_down_node_is_reported_and_does_not_resume(world):
    create(world, a_service(replicas=None))
    world.node_state("a", NodeState.DOWN)
    stop(world)
    assert [task.node_id for task in health(world).unreachable] == ["a"]
    world.node_state("a", NodeState.READY)
    world.run()
    assert world.running() == []


def test_late_commands_to_create_tasks_or_to_scale_are_refused_for_a_stopped_service(world):
    create(world, a_service())
    stop(world)
    service = world.found()
    tasks = (NewTask(id="late", slot=1),)
    late = CreateTasks(service_id="web", spec_version=service.spec_version, tasks=tasks)
    scaled = ScaleService(id="web", expect=service.version, replicas=1, status=ScalingStatus())
    assert world.do(late, scaled) == [STALE, STALE]


def test_the_stopped_state_survives_a_snapshot_and_is_deleted_with_its_service(world):
    create(world, a_service())
    stop(world)
    assert is_stopped(restore_store(snapshot_store(world.store)()), world.found())
    world.ok(DeleteService(id="web"))
    assert not world.store.stopped


def test_the_command_to_stop_a_service_is_rejected_in_an_older_log_format(world):
    create(world, a_service())
    data = encode((SetStopped(id="web", is_stopped=True),), world.now, formats.V0_4)
    assert fsm.apply(world.store, decode(data), world.store.index + 1) == [STALE]


def test_starting_a_stopped_service_revives_a_slot_that_had_used_up_its_restarts(world):
    create(world, a_service(replicas=1, restart=NEVER))
    world.report(world.running()[0].id, TaskState.FAILED)
    stop(world)
    assert problems(world) == []
    start(world)
    assert len(world.running()) == 1


@pytest.mark.parametrize(
    "service",
    [
        a_service(replicas=1, image="done", restart=NEVER),
        a_job(total=1, image="done"),
        a_job(total=1, image="bad", restart=NEVER),
    ],
    ids=["one-shot", "job", "failed-job"],
)
def test_starting_a_stopped_service_does_not_rerun_a_task_that_had_ended(world, service):
    create(world, service)
    (task,) = world.store.tasks_of_service("web")
    stop(world)
    start(world)
    assert list(world.store.tasks_of_service("web")) == [task]


def test_a_job_that_is_stopped_and_started_runs_only_its_unfinished_slots(world):
    create(world, a_job(total=2, at_a_time=2))
    first, second = world.wanted()
    world.report(first.id, TaskState.COMPLETE)
    stop(world)
    assert (world.running(), health(world).counts.completed) == ([], 1)
    start(world)
    assert [task.slot for task in world.running()] == [second.slot]


def test_a_scheduled_job_ends_its_run_and_misses_none_while_it_is_stopped():
    world = hourly()
    after(world, HOUR)
    stop(world)
    after(world, 5 * HOUR + 90)
    assert (states(world), world.running()) == ("stopped", [])
    plan = SchedulePlan(world.store, world.found(), schedule_policy(world.found().spec), world.now)
    with pytest.raises(FailedPrecondition, match="is stopped"):
        plan.run_now()
    start(world)
    assert (states(world), problems(world)) == ("stopped", [])
    after(world, HOUR - 90)
    assert states(world) == "stopped running"


def test_sidecars_stop_and_start_with_their_main_service(world):
    create(world, sidecar(), a_service(replicas=2))
    world.ok(SetStopped(id="web", is_stopped=True))
    world.settle()
    for task in world.running():
        world.report(task.id, TaskState.SHUTDOWN)
    assert not health(world).converged  # a sidecar may still write to a volume
    world.run()
    assert (world.running("log"), health(world, "log").state) == ([], ServiceState.STOPPED)
    start(world)
    assert (len(world.running()), len(world.running("log"))) == (2, 2)


def test_an_autoscaled_service_returns_with_the_replicas_that_it_had(world):
    create(world, autoscaled(cpu="50%"))
    rescale(world, 5)
    stop(world)
    start(world)
    assert len(world.running()) == 5


class WaitingClient:
    sleep_blockers = ()

    def waiting_client(self, _service_id):
        return "a"


def test_no_client_wakes_a_stopped_service_or_waits_for_it(world):
    def wakes():
        command = wake_command(world.store, world.found(), WaitingClient(), None, world.now)
        record = forwarding._service_with_policy(world.store, "web")
        return command is not None, record.on_demand

    create(world, autoscaled(replicas=0, min=0, max=1))
    stop(world)
    assert wakes() == (False, False)
    start(world)
    assert wakes() == (True, True)


def test_a_stopped_service_does_not_keep_a_service_awake_to_which_it_has_an_affinity(world):
    create(world, a_service(), a_service("app", labels=policy(affinity="name-web")))
    policies = PolicyIndex()
    policies.update(world.store, ["web", "app"], cluster=False)
    assert affinity_reason(world.store, policies, "web")
    stop(world, "app")
    assert not affinity_reason(world.store, policies, "web")


def test_a_rollback_after_a_stop_returns_to_the_version_before(world):
    create(world, a_service())
    world.update(a_service(image="app:2"))
    world.finish()
    stop(world)
    start(world)
    world.roll_back()
    world.finish()
    assert images(world) == ["app:1"] * 3


def test_an_update_of_a_stopped_service_is_judged_at_its_start(world):
    update = UpdateConfig(parallelism=1, failure_action="rollback")
    create(world, a_service(update=update))
    stop(world)
    world.update(a_service(image="bad", update=update))
    after(world, HOUR)
    assert (world.wanted(), problems(world)) == ([], [])
    world.ok(SetStopped(id="web", is_stopped=False))
    assert world.finish().state is UpdateState.ROLLBACK_COMPLETED
    assert images(world) == ["app:1"] * 3


def test_a_service_stopped_during_a_paused_update_starts_with_the_version_that_worked(world):
    restart = RestartPolicy(delay=HOUR * 10**9)
    create(world, a_service(restart=restart))
    world.update(a_service(image="bad", restart=restart))
    assert world.finish().state is UpdateState.PAUSED
    stop(world)
    assert problems(world) == []
    start(world)
    assert set(images(world)) == {"app:1"}
    assert "update-paused/name-web" in problems(world)


def test_a_canary_release_that_is_stopped_and_started_continues_in_the_same_step():
    world = Releasing("50%:manual,100%", replicas=2).deploy()
    stop(world)
    assert world.running() == []
    assert release_monitor._key(world.store, world.found()) is None  # no step passes meanwhile
    start(world)
    assert release_monitor._key(world.store, world.found()) is not None
    assert (world.images(), world.found().release.step) == ({OLD: 2, NEW: 1}, 0)


def test_stop_and_start_leave_the_history_of_a_stack_alone():
    world = StackWorld()
    world.deploy(member("web"), member("db"))
    history = world.history
    stop(world)
    world.tick(5)
    start(world)
    assert world.history == history
    stop(world)
    world.write(member("db", "app:2"))
    world.conclude()
    assert world.states() == ["succeeded", "succeeded"]


def test_a_version_that_was_stopped_before_it_ran_does_not_succeed():
    world = StackWorld()
    world.deploy(member("web"))
    world.send(member("web", "app:2"), timeout=10)
    stop(world)
    world.tick(20)
    assert world.states() == ["succeeded", "converging"]
    start(world)
    world.conclude()
    assert world.states() == ["succeeded", "succeeded"]


def test_a_stopped_service_keeps_its_copies_and_backups_and_starts_with_its_data():
    world = volumes.deployed(
        volumes_copies="2", backup_to="/b", backup_secret="key", backup_schedule="@hourly"
    )
    world.secrets(a_secret())
    world.write()
    data = world.disks["n1"].volumes["data"]
    stop(world)
    backups = len(world.backups)
    volumes.wait(world, HOUR)
    assert len(world.backups) > backups
    assert problems(world) == []
    volumes.lose(world)
    start(world)
    world.rest()
    (task,) = world.wanted()
    assert (task.node_id != "n1", world.disks[task.node_id].volumes["data"]) == (True, data)


def test_a_stopped_service_that_had_failed_does_not_hold_up_a_restore():
    world = volumes.deployed()
    volumes.change_group(
        world, requested=volumes.operation(OperationKind.BACKUP, "n1", request_id="b")
    )
    world.rest()
    world.report(world.running()[0].id, TaskState.FAILED)
    stop(world)
    volumes.change_group(
        world, requested=volumes.operation(OperationKind.RESTORE, "n1", request_id="r")
    )
    world.rest()
    assert not world.group().result(OperationKind.RESTORE).failures
    assert world.wanted() == []


def test_stopped_replicas_return_to_their_slots_and_nodes_even_without_a_volume_policy():
    world = VolumeWorld()
    service = with_volumes("web", "data{{.Task.Slot}}", replicas=3)
    create(world, service)
    first = TaskChange(id=world.wanted()[0].id, desired=TaskState.REMOVE)
    world.ok(ChangeTasks(changes=(first,)))
    create(world, replace(service, spec=service.spec.with_replicas(2)))
    places = [(task.slot, task.node_id) for task in world.wanted()]
    assert [slot for slot, _ in places] == [2, 3]
    stop(world)
    start(world)
    assert [(task.slot, task.node_id) for task in world.wanted()] == places
