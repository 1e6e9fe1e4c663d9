"""The stored outcome of a version: when it is proven, when it fails, and who is blamed."""

import pytest
from msgspec.structs import replace
from swarmlet.control.outcomes.judge import outcome_of
from swarmlet.control.outcomes.recorder import OutcomeRecorder
from swarmlet.control.stacks.rollback_target import default_target
from swarmlet.model.dependencies import DEPENDS_ON
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.outcomes import OutcomeCause, OutcomeState
from swarmlet.model.specs import HealthConfig, Placement, RestartPolicy, UpdateConfig
from swarmlet.runtime.clock import SECOND
from swarmlet.state import formats, fsm
from swarmlet.state.commands import STALE, PutOutcome, SetStopped, decode, encode

from tests.fakes.stacks import StackWorld, member
from tests.fakes.world import a_node
from tests.unit.control.test_proof import keep_crashing, lose, start_containers_again

NOT_RESTARTED = RestartPolicy(condition="none")
ROLLS_BACK = UpdateConfig(parallelism=1, failure_action="rollback")


@pytest.fixture
def world():
    world = StackWorld()
    world.fates["slow"] = TaskState.STARTING
    return world


def write_format(world, level):
    """Let a new world's managers write an older format."""

    def do(*commands):
        batch = decode(encode(commands, world.now, level))
        return fsm.apply(world.store, batch, world.store.index + 1)

    world.store.format = world.store.effective_format = level
    world.do = do


def web(image="app:1", **how):
    return member("web", image, **({"replicas": 1} | how))


def client(image="app:1"):
    """The service ``web`` with a ``depends_on``."""
    return web(image, labels={DEPENDS_ON.name: "db:service_started,cache:service_started"})


def db(image="db:1"):
    return member("shop_db", image, replicas=1)


def checked(service):
    template = service.spec.task_template
    container = replace(template.container, healthcheck=HealthConfig(test=("CMD", "true")))
    spec = replace(service.spec, task_template=replace(template, container_spec=container))
    return replace(service, spec=spec)


def restarted(service):
    template = replace(service.spec.task_template, force_update=1)
    return replace(service, spec=replace(service.spec, task_template=template))


def stored(world, name="web"):
    return world.store.outcomes[name]


def crash(world, name="web"):
    world.report(world.running(name)[0].id, TaskState.FAILED, err="exit 3")
    world.tick()


def test_a_new_service_is_pending_then_serves_and_is_proven_after_a_minute(world):
    world.send(web("slow"))
    world.tick(3)
    starting = outcome_of(world.store, world.named("web"))
    assert (starting.state, starting.cause) == ("pending", OutcomeCause.STARTING)
    assert "web" not in world.store.outcomes
    world.fates = {}
    world.tick(50)
    assert stored(world).state is OutcomeState.SERVING
    world.tick(15)
    assert stored(world).state is OutcomeState.PROVEN
    assert not world.record_outcomes().again


@pytest.mark.parametrize("history_limit", [0, 5])
def test_crashes_are_counted_across_leaders_and_beyond_the_tasks_that_are_kept(
    world, history_limit
):
    world.history_limit(history_limit)
    world.deploy(web())
    for _ in range(9):
        crash(world)
        world.elect()
        world.tick(9)
    [incident] = stored(world).incidents
    assert (incident.count, stored(world).cause) == (9, OutcomeCause.CRASH_LOOP)
    assert world.states() == ["failed"]


def test_a_failed_version_that_stays_up_serves_again_and_its_incident_ends(world):
    world.deploy(web())
    keep_crashing(world, "web", seconds=60)
    assert stored(world).state is OutcomeState.FAILED
    world.tick(70)
    assert (stored(world).state, stored(world).incidents) == (OutcomeState.PROVEN, ())
    crash(world)
    assert [incident.count for incident in stored(world).incidents] == [1]


def test_a_crash_loop_is_still_excused_between_a_databases_crash_and_its_restart(world):
    world.send(db("slow"), web("bad"))
    world.tick(50)
    world.report(world.wanted("shop_db")[0].id, TaskState.FAILED)
    assert not world.wanted("shop_db")
    assert outcome_of(world.store, world.named("web")).state is OutcomeState.PENDING


def test_a_crash_every_few_minutes_is_one_incident_and_no_failure(world):
    world.deploy(web())
    for _ in range(6):
        world.tick(100)
        crash(world)
    assert [incident.count for incident in stored(world).incidents] == [6]
    assert stored(world).state is not OutcomeState.FAILED


def test_one_crash_in_each_of_many_replicas_is_no_crash_loop(world):
    world.deploy(web(replicas=5))
    for task in world.running("web"):
        world.report(task.id, TaskState.FAILED)
        world.tick(11)
    assert world.states() == ["succeeded"]


def test_a_crash_loop_of_a_proven_version_fails_its_outcome_but_not_its_deployment(world):
    world.deploy(web(), atomic=True)
    world.tick(70)
    keep_crashing(world, "web", seconds=60)
    assert (stored(world).state, stored(world).blamed_version) == (OutcomeState.FAILED, 0)
    assert world.states() == ["succeeded"]


def test_a_new_service_is_not_blamed_for_its_crashes_after_an_outage(world):
    world.deploy(web(), atomic=True)
    start_containers_again(world)
    keep_crashing(world, "web", seconds=120, after=1)
    assert world.states() == ["succeeded"]


def test_a_version_is_not_proven_while_its_node_is_away(world):
    world.deploy(web())
    lose(world)
    assert not stored(world).was_proven


def test_a_restart_policy_with_a_limit_gets_all_its_attempts(world):
    world.send(web("bad", restart=RestartPolicy(max_attempts=12)))
    world.tick(55)
    assert stored(world).state is OutcomeState.PENDING
    world.tick(30)
    assert stored(world).cause is OutcomeCause.NOT_RESTARTED


@pytest.mark.parametrize("level", [formats.V0_6, formats.NEWEST])
@pytest.mark.parametrize("is_update", [False, True])
def test_a_version_is_not_blamed_for_an_exit_while_the_next_one_replaces_its_database(
    world, is_update, level
):
    write_format(world, level)
    if is_update:
        world.deploy(db(), web("app:0", restart=NOT_RESTARTED))
    world.deploy(db(), web(restart=NOT_RESTARTED))
    good = world.history[-1].number
    ident = world.begin("shop_db", "web")
    world.write(db("slow"), ident)
    world.tick(3)
    crash(world)
    world.tick(10)
    assert world.states()[good - 1] == "succeeded"
    assert default_target(world.store, "shop") == good


@pytest.mark.parametrize(("recovers", "image"), [(True, "app:2"), (False, "app:1")])
def test_an_update_outlasts_the_crashes_that_a_later_change_of_its_database_causes(
    world, recovers, image
):
    world.deploy(db(), web(update=ROLLS_BACK))
    world.deploy(db(), web("app:2", update=ROLLS_BACK))
    world.write(db("slow"))
    keep_crashing(world, "web", seconds=100, after=1)
    assert world.images()["web"] == "app:2"
    world.fates = {}
    keep_crashing(world, "web", seconds=5 if recovers else 200, after=1)
    world.tick(150)
    assert world.running_images("web") == [image]
    assert world.states()[1] == ("succeeded" if recovers else "failed")


@pytest.mark.parametrize("removes", [False, True])
def test_a_version_is_not_blamed_if_the_next_one_breaks_its_database_for_good(world, removes):
    world.deploy(db(), client())
    world.send(*([] if removes else [db("db:2")]), client(), prune=("shop_db",) if removes else ())
    keep_crashing(world, "web", seconds=150, after=1)
    assert stored(world).state is OutcomeState.FAILED
    assert world.states()[0] == "succeeded"


@pytest.mark.parametrize("is_update", [False, True])
def test_a_version_is_not_blamed_for_crashes_while_the_node_of_its_database_is_down(
    world, is_update
):
    def on(node):
        return Placement(constraints=(f"node.id == {node}",))

    world.nodes(a_node("n2"))
    database = member("shop_db", replicas=1, placement=on("n2"))
    if is_update:
        world.deploy(database, web("app:0", placement=on("n1"), update=ROLLS_BACK))
    world.deploy(database, web(placement=on("n1"), update=ROLLS_BACK), atomic=True)
    world.node_state("n2", NodeState.DOWN)
    keep_crashing(world, "web", seconds=150, after=1)
    world.node_state("n2", NodeState.READY)
    world.tick(150)
    assert world.running_images("web") == ["app:1"]
    assert set(world.states()) == {"succeeded"}


@pytest.mark.parametrize("level", [formats.V0_6, formats.NEWEST])
def test_an_update_that_pauses_because_its_database_stays_stopped_is_not_blamed(world, level):
    write_format(world, level)
    world.deploy(db(), web("app:0"))
    world.deploy(db(), web())
    world.do(SetStopped(id="shop_db", is_stopped=True))
    keep_crashing(world, "web", seconds=100, after=1)
    world.elect()
    assert not world.named("web").is_paused
    keep_crashing(world, "web", seconds=600, after=1)
    assert world.named("web").is_paused
    assert world.states() == ["succeeded", "succeeded"]


@pytest.mark.parametrize("level", [formats.V0_6, formats.NEWEST])
@pytest.mark.parametrize("recovers", [True, False])
def test_an_update_outlasts_the_start_of_a_database_that_its_deployment_replaces(
    world, recovers, level
):
    write_format(world, level)
    world.deploy(checked(db()), web())
    world.send(checked(db("slow")), web("app:2"), atomic=True)
    world.tick(3)
    keep_crashing(world, "web", seconds=100, after=1)
    world.fates = {}
    keep_crashing(world, "web", seconds=5 if recovers else 45, after=1)
    world.tick(150)
    assert world.running_images("web") == ["app:2" if recovers else "app:1"]
    assert world.states()[1] == ("succeeded" if recovers else "failed")


@pytest.mark.parametrize(
    ("image", "update", "seconds"),
    [("bad", None, 20), ("slow", UpdateConfig(parallelism=1, order="start-first"), 5)],
)
def test_a_service_that_crashes_too_or_serves_throughout_excuses_no_update(
    world, image, update, seconds
):
    world.deploy(checked(member("shop_db", replicas=1, update=update)), checked(web()))
    world.send(checked(member("shop_db", image, replicas=1, update=update)), checked(web("bad")))
    world.tick(seconds)
    assert world.named("web").is_paused


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
@pytest.mark.parametrize("after", [1, 8, 20])
def test_a_version_is_blamed_if_its_crashes_outlast_the_restart_of_another_service(
    world, order, after
):
    update = UpdateConfig(parallelism=1, order=order)
    world.deploy(db(), web(update=update))
    world.deploy(db(), web("app:2", update=update))
    world.write(restarted(db()))
    keep_crashing(world, "web", seconds=150, after=after)
    assert world.states() == ["succeeded", "failed"]


def test_a_deployment_fails_if_the_version_that_it_excuses_keeps_crashing(world):
    world.deploy(db(), client())
    world.deploy(db(), client("app:2"))
    world.deploy(db("db:2"), client("app:2"))
    keep_crashing(world, "web", seconds=150)
    assert world.states() == ["succeeded", "succeeded", "failed"]


@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize("is_update", [False, True])
def test_a_change_of_an_unrelated_service_does_not_take_the_blame_for_a_bad_version(
    world, is_update, atomic
):
    def api(version):
        return member("shop_api", f"api:{version}", replicas=1)

    world.deploy(api(1), *([client()] if is_update else []))
    world.deploy(api(1), client("app:2"))
    world.deploy(api(2), atomic=atomic)
    keep_crashing(world, "web", seconds=150)
    assert world.states() == ["succeeded", "failed", "succeeded"]
    assert (world.images()["shop_api"], default_target(world.store, "shop")) == ("api:2", 1)


@pytest.mark.parametrize("recovers", [False, True])
def test_an_excused_version_is_blamed_if_it_crashes_on_without_the_later_change(world, recovers):
    world.deploy(db())
    world.deploy(db(), client())
    world.deploy(db("db:2"), client())
    keep_crashing(world, "web", seconds=150)
    world.write(db())
    keep_crashing(world, "web", seconds=20 if recovers else 150, after=1)
    world.tick(100)
    assert world.states()[:3] == ["succeeded", "succeeded" if recovers else "failed", "failed"]


@pytest.mark.parametrize("pause", [0, 20])
def test_a_crash_before_a_later_deployment_does_not_let_both_succeed(world, pause):
    world.deploy(db(), client())
    world.tick(5)
    crash(world)
    world.tick(pause)
    world.deploy(db("db:2"), client())
    keep_crashing(world, "web", seconds=150)
    assert world.states() == ["failed", "succeeded"]


def test_crashes_at_its_start_do_not_blame_a_version_for_what_a_later_one_breaks(world):
    world.send(db(), client())
    world.tick(2)
    crash(world)
    world.tick(20)
    world.deploy(db("db:2"), client())
    keep_crashing(world, "web", seconds=150)
    assert world.states() == ["succeeded", "failed"]


def test_only_the_last_change_before_the_crashes_is_blamed_until_it_is_undone(world):
    cache = member("shop_cache", replicas=1)
    world.deploy(db(), cache, client())
    world.deploy(db("db:2"), cache, client())
    world.deploy(db("db:2"), member("shop_cache", "app:2", replicas=1), client())
    keep_crashing(world, "web", seconds=150)
    assert world.states() == ["succeeded", "succeeded", "failed"]
    world.write(cache)
    keep_crashing(world, "web", seconds=150, after=1)
    assert world.states()[:3] == ["succeeded", "failed", "failed"]


def test_a_crash_at_its_start_does_not_pass_the_blame_for_a_later_crash_to_the_next_version(world):
    world.send(db(), client())
    world.tick(2)
    crash(world)
    world.tick(20)
    crash(world)
    world.tick(6)
    world.deploy(db("db:2"), client())
    keep_crashing(world, "web", seconds=150)
    assert world.states() == ["failed", "succeeded"]


def test_the_clusters_rollback_resumes_the_update_that_the_undone_version_has_paused(world):
    world.deploy(db(), client())
    world.deploy(db(), client("app:2"))
    world.deploy(db("db:2"), client("app:2"), atomic=True)
    for _ in range(300):
        if world.images()["shop_db"] != "db:2":
            break
        for task in world.running("web"):
            world.report(task.id, TaskState.FAILED)
        world.tick()
    world.tick(100)
    assert world.states() == ["succeeded", "succeeded", "failed", "succeeded"]
    assert stored(world).state is OutcomeState.PROVEN


def test_a_rollback_waits_for_a_service_whose_crashes_were_excused(world):
    world.deploy(db(), web())
    world.deploy(db(), web("app:2"))
    world.deploy(db("bad"), web("app:2"))
    keep_crashing(world, "web", seconds=60)
    world.start_rollback()
    keep_crashing(world, "web", seconds=150, after=3)
    assert world.states() == ["succeeded", "failed", "failed", "failed"]


def test_a_rollback_does_not_repeat_the_clusters_return_to_a_version_that_has_failed(world):
    world.deploy(db(), client())
    world.deploy(db(), client("app:2"))
    world.deploy(db("db:2"), client("app:2"), atomic=True)
    for _ in range(2):
        keep_crashing(world, "web", seconds=200)
    assert (world.history[-1].returns_to, world.states()[1]) == (2, "failed")
    assert default_target(world.store, "shop") == 1


def test_the_clusters_return_to_a_failed_version_does_not_make_that_one_to_roll_back_to(world):
    world.deploy(db(), web())
    world.deploy(db(), web("bad"))
    world.deploy(db("bad"), atomic=True)
    assert world.states() == ["succeeded", "failed", "failed", "succeeded"]
    assert default_target(world.store, "shop") == 1


@pytest.mark.parametrize("removes", [False, True])
def test_a_late_rollback_still_shows_that_the_earlier_version_is_to_blame(world, removes):
    world.deploy(db())
    world.deploy(db(), client())
    world.deploy(
        *([] if removes else [db("db:2")]), client(), prune=("shop_db",) if removes else ()
    )
    keep_crashing(world, "web", seconds=620)
    world.start_rollback(2)
    keep_crashing(world, "web", seconds=150, after=3)
    assert world.states()[:2] == ["succeeded", "failed"]


def test_a_version_that_only_restarts_a_changed_service_is_not_blamed_in_place_of_the_change(world):
    world.deploy(db(), client())
    world.deploy(db("db:2"), client())
    world.deploy(restarted(db("db:2")), client())
    keep_crashing(world, "web", seconds=150)
    assert world.states()[:2] == ["succeeded", "failed"]


@pytest.mark.parametrize("is_deployed", [False, True])
def test_a_restart_in_its_first_minute_does_not_save_a_bad_version(world, is_deployed):
    world.deploy(web())
    world.deploy(web("app:2"))
    (world.deploy if is_deployed else world.write)(restarted(web("app:2")))
    keep_crashing(world, "web", seconds=60)
    assert world.states()[:2] == ["succeeded", "failed"]


def test_a_later_restart_does_not_take_back_a_version_that_has_no_stored_proof(world):
    write_format(world, formats.V0_6)
    world.deploy(web())
    world.deploy(web("app:2"), atomic=True)
    world.tick(70)
    world.write(restarted(web("app:2")))
    keep_crashing(world, "web", seconds=60)
    assert world.states() == ["succeeded", "succeeded"]


def test_a_restart_does_not_take_its_proof_from_a_version(world):
    world.deploy(web())
    world.tick(70)
    world.write(restarted(web()))
    keep_crashing(world, "web", seconds=10, after=1)
    world.send(restarted(web(labels={"swarmlet.ready.timeout": "20s"})))
    keep_crashing(world, "web", seconds=100, after=1)
    assert stored(world).state is OutcomeState.FAILED
    assert world.states()[0] == "succeeded"


def test_the_return_from_a_version_that_was_still_starting_must_prove_itself_again(world):
    """The version in between has left no stored outcome, but may have migrated the data."""
    world.deploy(web())
    world.tick(70)
    world.send(web("slow"))
    world.tick(3)
    assert stored(world).state is OutcomeState.PROVEN
    assert not outcome_of(world.store, world.named("web")).was_proven
    world.write(web())
    assert not outcome_of(world.store, world.named("web")).was_proven


def test_a_starting_task_has_its_service_judged_only_for_an_obstacle_or_the_end_of_one(world):
    world.send(web("slow"))
    world.tick(3)
    [task] = world.wanted("web")

    def is_judged_after(state, **status):
        world.store.take_change()
        world.report(task.id, state, **status)
        dirty = OutcomeRecorder.dirty(world.store, world.store.take_change())
        world.do(*world.record_outcomes().commands)
        return "web" in dirty

    assert is_judged_after(TaskState.STARTING, err="its volume is in use")
    assert stored(world).cause is OutcomeCause.HINDERED
    assert is_judged_after(TaskState.STARTING)
    assert not is_judged_after(TaskState.STARTING, message="starting")
    assert is_judged_after(TaskState.RUNNING)


def test_an_update_serves_while_it_waits_out_the_default_monitor_period(world):
    world.deploy(web())
    world.send(web("app:2"))
    world.tick(4)
    assert world.named("web").is_updating
    assert stored(world).state is OutcomeState.SERVING
    crash(world)
    assert (stored(world).cause, world.states()[-1]) == (OutcomeCause.UPDATE_PAUSED, "failed")


def test_while_a_manager_is_older_a_crash_loop_fails_without_a_stored_outcome(world):
    write_format(world, formats.V0_6)
    began = world.now
    world.deploy(web("bad"))
    assert "keep ending" in world.history[0].message
    assert world.now - began < 60 * SECOND
    assert not world.store.outcomes


def test_a_service_from_an_older_release_is_proven_without_a_change(world):
    world.deploy(web())
    world.tick(70)
    world.store.outcomes.rows.clear()
    assert outcome_of(world.store, world.named("web")).serves
    world.tick()
    assert stored(world).state is OutcomeState.PROVEN


def test_an_outcome_of_another_version_or_after_another_write_is_refused(world):
    world.deploy(web())
    known = stored(world)
    for outdated in (replace(known, version=1), replace(known, spec_version=1)):
        assert world.do(PutOutcome(service_id="web", outcome=outdated)) == [STALE]
    world.remove("web")
    assert not world.store.outcomes


def test_a_large_service_is_judged_in_short_steps_and_then_rests(world):
    world.send(web("slow", replicas=150))
    world.settle()
    recorder = OutcomeRecorder(50)
    decisions = [recorder.decide(world.store, ["web"], world.now) for _ in range(40)]
    assert decisions[0].deferred == {"web"}
    assert not decisions[-1].deferred
    assert decisions[-1].wake_at > world.now
