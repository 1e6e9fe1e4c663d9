"""Scheduled jobs run as often as their policy says."""

import datetime as dt
from random import Random

import pytest
from msgspec.structs import replace
from swarmlet.control import health
from swarmlet.control.decision import WakeupTimers
from swarmlet.control.schedules import timing as schedules
from swarmlet.control.schedules.runs import has_only_exit_code
from swarmlet.control.service_notes import service_notes
from swarmlet.errors import FailedPrecondition
from swarmlet.model.notices import texts_of
from swarmlet.model.objects import ContainerStatus, NodeState, TaskCause, TaskState
from swarmlet.model.schedules.runs import RUNS_KEPT, RunState
from swarmlet.model.specs import Placement, RestartPolicy, UpdateConfig
from swarmlet.model.update_states import UpdateState
from swarmlet.model.validate.specs import service_problems, service_warnings
from swarmlet.runtime.clock import SECOND
from swarmlet.state import formats
from swarmlet.state.commands import DeleteService
from swarmlet.state.events import entry_events
from swarmlet.state.snapshot import restore_store, snapshot_store

from tests.fakes.world import World, a_job, a_node, a_service, result_of

HOUR = 3600
NEVER = RestartPolicy(condition="none")
CRONJOB = {"swarm.cronjob.enable": "true", "swarm.cronjob.schedule": "0 0 * * * *"}


def seconds(text):
    return int(dt.datetime.fromisoformat(f"2026-{text}Z").timestamp())


def labels(expression="@hourly", **options):
    named = {f"swarmlet.schedule.{key}": value for key, value in options.items()}
    return {"swarmlet.schedule": expression, **named}


def world_with(*services, start="01-01T00:00"):
    world = World()
    world.now = seconds(start) * SECOND
    world.nodes(a_node("n0"), a_node("n1"))
    for service in services:
        world.service(service)
    world.run()
    return world


def hourly(**options):
    return world_with(a_job(total=1, labels=labels(**options)))


def after(world, time):
    world.pass_time(time)
    world.run()


def end(world, state=TaskState.COMPLETE, err=""):
    for task in world.running():
        world.report(task.id, state, err=err)
    world.run()


def states(world):
    return " ".join(run.state for run in world.store.schedule("web").runs)


def notes(world):
    return [line for _, line in service_notes(world.store, world.found())]


def request(world, action, **arguments):
    policy = schedules.active_policy(world.store, world.found())
    plan = schedules.SchedulePlan(world.store, world.found(), policy, world.now)
    getattr(plan, action)(**arguments)
    world.ok(*plan.commands())
    world.run()


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("missed", ["skip", "catch-up"])
@pytest.mark.parametrize("overlap", ["skip", "replace", "allow"])
def test_runs_match_a_model_over_outages_clock_jumps_and_lost_leaders(overlap, missed, seed):
    rng, world = Random(seed), hourly(overlap=overlap, missed=missed)
    now = latest = handled = world.now // SECOND
    running, expected, started, stale = 0, [], {}, []
    for _ in range(60):
        to_due = HOUR - now % HOUR
        now += rng.choice([to_due] * 3 + [to_due - 1, to_due + 60, to_due + 61, 20_000, -5_000])
        now = max(now, latest - 3 * HOUR)
        latest, world.now = max(latest, now), now * SECOND
        if rng.random() < 0.5:
            running = 0
            for task in world.running():
                world.report(task.id, rng.choice([TaskState.COMPLETE, TaskState.FAILED]))
        for _ in range(rng.randrange(3)):  # a leader is lost before or after its commit
            stale.append(world.orchestrate().commands)
            world.do(*rng.choice([(), stale[-1]]))
            world.store = restore_store(snapshot_store(world.store)())
        world.run()
        for commands in stale[-3:]:
            world.do(*commands)
        world.run()

        due, late = now - now % HOUR, now % HOUR > 60
        blocked = running >= {"skip": 1, "allow": 2, "replace": 9}[overlap]
        if due > handled and not (late and blocked and missed == "catch-up"):
            handled = due
            if not blocked and (not late or missed == "catch-up"):
                expected.append(due)
                running = 1 if overlap == "replace" else running + 1
        for task in world.running():
            started[task.id] = world.store.schedule("web").run(task.job_iteration).due_at // SECOND
        assert list(started.values()) == expected
        assert len(world.running()) == running
    assert len(expected) > 5


@pytest.mark.parametrize(
    ("start", "times"),
    [
        ("03-28T00:00", "03-28T01:30 03-29T01:00 03-30T00:30"),
        ("10-24T00:00", "10-24T00:30 10-25T00:30 10-26T01:30"),
    ],
)
def test_a_nightly_job_runs_once_a_night_when_summer_time_changes(start, times):
    world = world_with(
        a_job(total=1, labels=labels("30 2 * * *", zone="Europe/Berlin")), start=start
    )
    for _ in range(3 * 48):
        after(world, HOUR / 2)
        end(world)
    runs = world.store.schedule("web").runs
    assert [run.started_at // SECOND for run in runs] == list(map(seconds, times.split()))


@pytest.mark.parametrize(("years", "history"), [(10, "missed complete "), (-10, "")])
def test_the_schedule_continues_when_a_wrong_clock_is_corrected(years, history):
    world, timers = hourly(missed="catch-up"), WakeupTimers()
    after(world, HOUR)
    for jump in (years, -years):
        end(world)
        timers.schedule(timers.due(world.now), world.orchestrate())
        after(world, jump * 365 * 24 * HOUR)
        assert timers.due(world.now) == {"web"}
    after(world, HOUR)
    assert states(world) == f"complete {history}running"


def test_a_job_that_ran_early_after_a_clock_jump_still_runs_at_the_correct_time():
    world = world_with(a_job(total=1, labels=labels("@daily")))
    for hours in (24, -24, 24):
        after(world, hours * HOUR)
        end(world)
    assert states(world) == "complete complete"


def test_an_update_neither_starts_nor_stops_a_run():
    world = hourly()
    world.update(a_job(total=1, labels=labels(), image="app:2"))
    world.run()
    assert not world.store.tasks_of_service("web")
    assert world.found().update_status.state == "completed"
    after(world, HOUR)
    world.update(a_job(total=1, labels=labels(), image="app:3"))
    world.run()
    assert [task.spec.container.image for task in world.running()] == ["app:2"]
    end(world)
    assert states(world) == "complete"


def test_a_run_waits_until_the_one_that_it_replaces_has_stopped():
    world = hourly(overlap="replace")
    after(world, HOUR)
    world.pass_time(HOUR)
    world.settle()
    assert (states(world), world.wanted()) == ("stopping running", [])
    world.run()
    assert (states(world), len(world.running())) == ("stopped running", 1)


def test_a_scheduled_run_keeps_its_parallelism_and_needs_no_task_history():
    world = world_with(a_job(total=3, at_a_time=2, labels=labels()))
    world.history_limit(0)
    after(world, HOUR)
    for slots in ([0, 1], [2], []):
        assert [task.number for task in world.wanted()] == slots
        end(world)
    assert states(world) == "complete"


def test_a_failed_run_is_retried_as_asked_and_explained():
    world = world_with(a_job(total=1, labels=labels(), restart=RestartPolicy(max_attempts=1)))
    after(world, HOUR)
    end(world, TaskState.FAILED)
    assert (world.wanted(), world.orchestrate().wake_at) == ([], world.now + 5 * SECOND)
    after(world, 5)
    end(world, TaskState.FAILED, "task: non-zero exit (3)")
    assert notes(world) == [
        "@hourly, next run at 2026-01-01 02:00:00 UTC",
        "2026-01-01 01:00:00 UTC run 1 failed: non-zero exit (3)",
    ]
    assert (
        result_of(health.evaluate_health(world.store, world.found())).main_reason.cause == "failed"
    )
    events = entry_events((), world.store.take_notices(), world.now)
    assert [(e.attributes["level"], e.attributes["message"]) for e in events] == [
        ("info", "run 1 started"),
        ("warning", "run 1 failed: non-zero exit (3)"),
    ]


def failed_run(total, level, **status):
    world = world_with(a_job(total=total, at_a_time=total, labels=labels()))
    after(world, HOUR)
    for task in world.running():
        world.report(task.id, TaskState.FAILED, container=ContainerStatus(exit_code=3), **status)
    world.ok_in_format(level, *world.orchestrate().commands)
    assert not world.orchestrate().commands
    return world.store.schedule("web").last(RunState.FAILED)


@pytest.mark.parametrize(
    ("total", "cause", "err", "expected"),
    [
        (1, TaskCause.EXIT_CODE, "it gave up with 3", True),
        (1, TaskCause.FAILED, "task: non-zero exit (3)", False),
        (2, TaskCause.EXIT_CODE, "it gave up with 3", False),
    ],
)
def test_a_run_knows_from_its_tasks_cause_whether_its_message_only_repeats_the_exit_code(
    total, cause, err, expected
):
    assert has_only_exit_code(failed_run(total, formats.V0_5, cause=cause, err=err)) is expected


@pytest.mark.parametrize(("more", "expected"), [("", True), (": out of memory", False)])
def test_a_run_stored_in_an_older_format_is_judged_by_its_message(more, expected):
    run = failed_run(1, formats.V0_4, err=f"task: non-zero exit (3){more}")
    assert run.only_exit_code is None
    assert has_only_exit_code(run) is expected


@pytest.mark.parametrize(("total", "state"), [(1, "complete"), (None, "failed")])
def test_the_task_of_a_lost_node_starts_elsewhere_unless_the_job_is_global(total, state):
    world = world_with(a_job(total=total, labels=labels()))
    after(world, HOUR)
    world.node_state(world.running()[0].node_id, NodeState.DOWN)
    after(world, 15)
    [task] = world.wanted()
    world.report(task.id, TaskState.COMPLETE)
    world.run()
    assert states(world) == state


def test_a_global_run_without_a_node_fails():
    nowhere = Placement(constraints=("node.labels.a==b",))
    world = world_with(a_job(total=None, labels=labels(), placement=nowhere))
    after(world, HOUR)
    assert notes(world)[-1].endswith("run 1 failed: no node can run it")


def test_history_and_tasks_are_bounded_and_the_last_failure_stays():
    world = hourly()
    for number in range(30):
        after(world, HOUR)
        end(world, TaskState.COMPLETE if number else TaskState.FAILED)
    assert states(world) == "failed" + " complete" * RUNS_KEPT
    assert len(world.store.tasks_of_service("web")) == 5
    for _ in range(4):
        after(world, HOUR)
    assert states(world).endswith("running skipped")
    assert world.store.schedule("web").totals == {"failed": 1, "complete": 29, "skipped": 3}
    world.ok(DeleteService(id="web"))
    assert world.store.schedule("web") is None


def test_a_suspended_job_runs_only_by_hand_and_does_not_catch_up():
    world = hourly(missed="catch-up")
    request(world, "set_suspended", suspended=True)
    world.update(world.found())
    after(world, 5 * HOUR)
    assert world.orchestrate().wake_at is None
    request(world, "run_now")
    with pytest.raises(FailedPrecondition, match="still running"):
        request(world, "run_now")
    request(world, "stop", reason="")
    request(world, "set_suspended", suspended=False)
    assert states(world) == "stopped"
    after(world, HOUR)
    assert states(world) == "stopped running"


@pytest.mark.parametrize(
    ("total", "suspend", "cause", "advice"),
    [(1, "true", "by its label", "--no-schedule-suspend"), (0, "false", "0 replicas", "scale")],
)
def test_a_job_that_its_spec_suspends_says_how_to_resume_it(total, suspend, cause, advice):
    world = world_with(a_job(total=total, labels=labels(suspend=suspend)))
    after(world, HOUR)
    assert not world.running()
    assert advice in notes(world)[0]
    with pytest.raises(FailedPrecondition, match=cause):
        request(world, "set_suspended", suspended=False)


def test_a_job_for_the_hour_that_summer_time_skips_is_never_due():
    world = world_with(a_job(total=1, labels=labels("*/5 2 * 3 0L", zone="Europe/Berlin")))
    after(world, 365 * 24 * HOUR)
    assert notes(world) == ["*/5 2 * 3 0L is never due: summer time skips that hour"]


@pytest.mark.parametrize(
    ("replicas", "more", "slots", "history"),
    [
        (0, {}, [1], "stopped running"),
        (0, {"swarm.cronjob.replicas": "2"}, [1, 2], "stopped running"),
        (None, {"swarm.cronjob.skip-running": "true"}, [0, 0], "running skipped"),
    ],
)
def test_swarm_cronjob_labels_set_the_schedule_replicas_and_overlap(replicas, more, slots, history):
    world = world_with(a_service(replicas=replicas, restart=NEVER, labels=CRONJOB | more))
    assert world.wanted() == []
    after(world, HOUR)
    after(world, HOUR)
    assert ([task.number for task in world.wanted()], states(world)) == (slots, history)


def test_a_long_running_service_with_cronjob_labels_is_restarted_on_schedule():
    world = world_with(a_service(replicas=1, labels=CRONJOB))
    [before] = world.running()
    after(world, HOUR)
    world.finish()
    [task] = world.running()
    assert (task.id != before.id, states(world)) == (True, "restarted")
    assert world.orchestrate().wake_at == seconds("01-01T02:00") * SECOND


def test_swarm_cronjob_labels_are_ignored_while_swarm_cronjob_itself_is_deployed():
    tool = a_service("tool", replicas=1, image="ghcr.io/crazy-max/swarm-cronjob:1@sha256:0")
    template = tool.spec.task_template
    container = replace(template.container, env=("TZ=Europe/Paris",))
    spec = replace(tool.spec, task_template=replace(template, container_spec=container))
    job = a_service(replicas=1, restart=NEVER, labels=CRONJOB | {"swarm.cronjob.skip-running": "1"})
    world = world_with(replace(tool, spec=spec), job)
    after(world, HOUR)
    [task] = world.running()
    assert world.store.schedule("web") is None
    assert "swarmlet.schedule.zone=Europe/Paris" in notes(world)[1]
    world.store.take_change()
    world.ok(DeleteService(id="tool"))
    assert "web" in world.store.take_change().services
    world.run()
    after(world, HOUR)
    assert world.running() == [task]
    end(world)
    after(world, HOUR)
    assert states(world) == "skipped running"


def test_schedules_wait_for_the_upgrade_of_all_managers():
    world = world_with()
    world.service(a_service(replicas=0, restart=NEVER, labels=CRONJOB))
    world.store.format = 5
    assert world.orchestrate().commands == ()
    assert "on all managers" in notes(world)[0]
    with pytest.raises(FailedPrecondition):
        schedules.require_supported(world.store, a_job(labels=labels()).spec)
    world.store.take_change()
    world.do()
    assert world.store.take_change().services == {"web"}


def test_a_wrong_label_of_swarm_cronjob_is_only_a_warning():
    service = a_service(replicas=0, restart=NEVER, labels=CRONJOB | {"swarm.cronjob.schedule": "x"})
    assert service_problems(service.spec) == []
    assert "is ignored: wrong number of fields" in texts_of(service_warnings(service.spec))[0]
    assert "is ignored" in notes(world_with(service))[0]


@pytest.mark.parametrize(
    ("service", "message"),
    [
        (a_service(labels=labels()), "only a job has a schedule"),
        (a_job(labels=labels("* * *")), "wrong number of fields"),
        (a_job(labels=labels(zone="Mars")), "a time zone"),
        (a_job(labels=labels(overlap="forbid")), "one of skip, replace, allow"),
        (a_job(labels=labels(), total=1001), "at most 1000 tasks"),
    ],
)
def test_an_invalid_schedule_label_is_refused_and_explained_if_stored(service, message):
    assert message in service_problems(service.spec)[0].message
    assert message in notes(world_with(service))[0]


NOWHERE = Placement(constraints=("node.labels.typo==1",))


@pytest.mark.parametrize("mistake", ["constraint", "pull", "delay"])
@pytest.mark.parametrize("scheduled", [True, False])
def test_an_update_unblocks_a_job_that_is_stuck_on_its_old_spec(mistake, scheduled):
    options = {"total": 1, "labels": labels() if scheduled else {}}
    options["restart"] = RestartPolicy(condition="on-failure", delay=HOUR * SECOND)
    world = world_with()
    world.fates["typo"] = TaskState.PREPARING if mistake == "pull" else TaskState.FAILED
    placement = NOWHERE if mistake == "constraint" else None
    world.service(a_job(image="typo", placement=placement, **options))
    world.run()
    after(world, HOUR if scheduled else 0)
    assert not world.running()
    world.update(a_job(**options))
    world.run()
    assert len(world.running()) == 1


def test_an_update_that_adds_a_schedule_unblocks_a_stuck_job():
    world = world_with(a_job(total=1, placement=NOWHERE))
    world.update(a_job(total=1, labels=labels()))
    world.run()
    after(world, HOUR)
    assert states(world) == "running"


@pytest.mark.parametrize("placement", [None, NOWHERE])
def test_a_run_fails_at_its_time_limit_and_the_next_one_starts(placement):
    world = world_with(a_job(total=1, labels=labels(timeout="10m"), placement=placement))
    after(world, HOUR)
    assert world.orchestrate().wake_at == world.now + 600 * SECOND
    after(world, 599)
    assert states(world) == "running"
    after(world, 1)
    assert not world.wanted()
    assert "run 1 failed: time limit of 10m exceeded" in notes(world)[-1]
    assert ("no suitable node" in notes(world)[-1]) == bool(placement)
    after(world, HOUR - 600)
    assert states(world) == "failed running"


def test_a_run_that_completed_while_there_was_no_leader_does_not_time_out():
    world = hourly(timeout="10m")
    after(world, HOUR)
    world.report(world.running()[0].id, TaskState.COMPLETE)
    after(world, 700)
    assert states(world) == "complete"


def test_a_clock_that_is_set_back_does_not_lift_the_time_limit():
    world = hourly(timeout="10m")
    for time in (HOUR, -2 * HOUR, 600):
        after(world, time)
    assert states(world) == "failed"


def test_a_crash_in_the_first_minute_does_not_pause_a_slow_scheduled_restart():
    slow = UpdateConfig(parallelism=1, delay=40 * SECOND)
    world = world_with(a_service(replicas=2, labels=CRONJOB, update=slow))
    before = {task.id for task in world.running()}
    after(world, HOUR)
    after(world, 20)
    [new] = (task for task in world.running() if task.id not in before)
    world.report(new.id, TaskState.FAILED)
    assert world.finish().state is UpdateState.COMPLETED


def test_a_scheduled_restart_does_not_continue_a_paused_update():
    world = world_with(a_service(labels=CRONJOB))
    world.fates["bad"] = TaskState.FAILED
    world.update(a_service(labels=CRONJOB, image="bad"))
    status = world.finish()
    after(world, HOUR)
    assert (states(world), world.found().update_status) == ("skipped", status)


@pytest.mark.parametrize(
    ("expression", "advice"),
    [("*/90 * * * *", "90m"), ("TZ=UTC 0 0 */36 * * *", "36h"), ("*/60 */24 * * *", "")],
)
def test_a_cron_step_larger_than_its_field_causes_a_warning(expression, advice):
    warnings = texts_of(service_warnings(a_job(labels=labels(expression)).spec))
    assert [f"@every {advice}" in warning for warning in warnings] == [True] * bool(advice)
