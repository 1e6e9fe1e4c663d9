"""The rules of autoscaling, one at a time."""

import math

import pytest
from msgspec.structs import replace
from swarmlet.control.autoscaling.autoscaler import (
    ServiceLoad,
    ServiceScaler,
    needed_replicas,
    replay,
    scaling_notes,
)
from swarmlet.control.autoscaling.edits import replaced_settings
from swarmlet.control.autoscaling.task_load import LoadCounter, MetricReading
from swarmlet.model import service_labels
from swarmlet.model.autoscaling import ScalingTarget, scaling_policy
from swarmlet.model.objects import HostShutdown, NodeState, ScalingStatus, UpdateStatus
from swarmlet.model.specs import RestartPolicy
from swarmlet.model.update_states import UpdateState
from swarmlet.runtime.clock import SECOND
from swarmlet.state.commands import ChangeNodes, NodeChange

from tests.fakes.releasing import Releasing
from tests.fakes.scaling import autoscaled, scale_labels
from tests.fakes.world import START, World, a_network, a_node, a_service


@pytest.mark.parametrize(
    ("reading", "needed"),
    [
        (MetricReading(2000, 10), 20),
        (MetricReading(500, 10), 5),
        (MetricReading(1100, 10), 10),
        (MetricReading(1101, 10), 12),
        (MetricReading(900, 10), 10),
        (MetricReading(899, 10), 9),
        (MetricReading(1000, 5, starting=5), 10),
        (MetricReading(1500, 5, error="missing"), 15),
        (MetricReading(0, 9, error="missing"), 10),
        (MetricReading(300, 8, starting=2), 5),
        (MetricReading(300, 2), 10),  # the others are pending, and needed
        (MetricReading(50, 2), 1),
        (MetricReading(), 10),
    ],
)
def test_needed_replicas_follow_the_ratio_of_load_to_target(reading, needed):
    assert needed_replicas(ScalingTarget("cpu", 100), reading, 10, 0.1) == needed


def test_memory_of_the_extra_tasks_of_an_update_does_not_cause_scaling_up():
    assert needed_replicas(ScalingTarget("memory", 100), MetricReading(400, 4), 2, 0.1) == 2


@pytest.mark.parametrize(("age", "counted"), [(29, 0), (30, 1), (-3600, 1)])
def test_a_task_counts_after_its_warmup_also_if_the_clock_went_back(age, counted):
    world = World()
    world.nodes(a_node("n1"))
    world.service(a_service(replicas=1))
    world.run()
    [task] = world.running()
    assert MetricReading().add(task, 5, 30, task.running_at + age * SECOND).tasks == counted


class Run:
    """Drives an autoscaler with one decision every ten seconds, while the wall clock jumps."""

    def __init__(self, replicas, **labels):
        self.service = autoscaled(replicas, query="jobs", **labels)
        self.now = self.writes = 0
        self.elect()

    def elect(self):
        self.scaler = ServiceScaler(scaling_policy(self.service.spec))

    def under(self, *totals, idle=None, **others):
        seen = []
        for total in totals:
            self.now += 10
            spec = self.service.spec
            query = (
                MetricReading(error="down")
                if total is None
                else MetricReading(total, spec.replicas or 1)
            )
            load = ServiceLoad({"query": query, **others}, idle)
            wall = START + (self.now % 30 - 10) * 1000 * SECOND
            if command := self.scaler.decide(self.service, load, self.now, wall):
                self.writes += 1
                self.service = replace(
                    self.service, spec=spec.with_replicas(command.replicas), scaling=command.status
                )
            seen.append(self.service.spec.replicas)
        return seen


def test_by_default_a_service_grows_by_four_or_doubles_in_fifteen_seconds():
    assert Run(1, max=30).under(*[1e308] * 7) == [5, 5, 10, 10, 20, 20, 30]


def test_the_metric_that_needs_the_most_replicas_wins():
    assert Run(2, rate=1).under(1, rate=MetricReading(4, 2)) == [4]


def test_a_service_shrinks_to_the_highest_recommendation_of_the_down_window():
    assert Run(8, down_window="30s").under(2, 5, 2, 2, 2) == [8, 8, 8, 5, 2]


def test_a_load_spike_shorter_than_the_scale_up_window_adds_no_replicas():
    assert Run(2, up_window="20s").under(6, 2, 6, 2, 5, 6, 6) == [2, 2, 2, 2, 2, 5, 6]


def test_a_down_limit_spreads_scaling_down_over_time():
    run = Run(80, max=80, down_window="0s", down_limit="4/20s,10%/20s")
    assert run.under(*[1] * 5) == [80, 80, 72, 72, 64]


@pytest.mark.parametrize("interruption", ["election", "standstill"])
def test_the_down_window_restarts_after_an_election_or_a_stall(interruption):
    run = Run(8, down_window="30s")
    run.under(1, 1, 1)
    if interruption == "election":
        run.elect()
    else:
        run.now += 600
    assert run.under(1, 1, 1, 1) == [8, 8, 8, 1]


@pytest.mark.parametrize(
    ("manual", "loads", "replicas"),
    [(1, (1, 7, 1, 1), [5, 7, 7, 1]), (-1, (8, 3, 6, 6), [5, 3, 3, 6])],
)
def test_the_autoscaler_does_not_undo_manual_scaling_during_the_hold_time(manual, loads, replicas):
    run = Run(5, hold="30s", down_window="0s")
    run.service = replace(run.service, scaling=ScalingStatus(manual=manual, manual_at=START))
    assert run.under(*loads) == replicas
    assert run.service.scaling.manual == 0


@pytest.mark.parametrize("state", ["updating", "paused", "rollback_started", "rollback_paused"])
def test_an_autoscaled_service_only_grows_during_an_update(state):
    run = Run(3, min=0, idle="5s", down_window="0s")
    status = UpdateStatus(state=UpdateState(state), started_at=START)
    run.service = replace(run.service, update_status=status)
    assert run.under(1, 0, 0, 5, idle=math.inf) == [3, 3, 3, 5]


def test_a_stopped_or_paused_service_is_not_autoscaled():
    assert Run(0).under(9) == [0]
    assert Run(30, paused="true", down_window="0s").under(9) == [30]


def test_a_positive_prometheus_query_scales_a_service_up_from_zero_and_keeps_it_up():
    run = Run(1, min=0, idle="20s")
    assert run.under(0, None, 0, 0, None, 3, 0, idle=math.inf) == [1, 1, 1, 0, 0, 3, 3]


@pytest.mark.parametrize("obstacle", ["pause", "hold"])
def test_a_prometheus_query_wakes_a_service_despite_paused_or_manual_scaling(obstacle):
    run = Run(0, min=0, paused=str(obstacle == "pause").lower())
    run.service = replace(run.service, scaling=ScalingStatus(manual=-(obstacle == "hold")))
    assert run.under(0, 1) == [0, 1]


def test_a_prometheus_query_that_keeps_failing_wakes_a_sleeping_service():
    assert Run(0, min=0).under(None, None, 0, None, None, None) == [0, 0, 0, 0, 0, 1]


@pytest.mark.parametrize(
    ("metric", "reading", "replicas"),
    [
        ("cpu", MetricReading(SECOND, 1), 1),
        ("cpu", MetricReading(0.3 * SECOND, 1), 1),
        ("cpu", MetricReading(starting=1), 1),
        ("cpu", MetricReading(error="no figures"), 1),
        ("cpu", MetricReading(0.1 * SECOND, 1), 0),
        ("memory", MetricReading(2 << 20, 1), 1),
        ("memory", MetricReading(1 << 20, 1), 0),
    ],
)
def test_a_service_that_works_without_clients_stays_awake(metric, reading, replicas):
    run = Run(1, min=0, max=1, idle="20s", **{metric: {"cpu": "50%", "memory": "1M"}[metric]})
    assert run.under(0, 0, 0, 0, idle=math.inf, **{metric: reading})[-1] == replicas


def test_the_autoscaler_makes_up_for_replicas_that_fail_in_a_paused_update():
    scaler = ServiceScaler(scaling_policy(autoscaled(2, rate=10).spec))
    load = ServiceLoad({"rate": MetricReading(19, 1)}, serving=1, failing=1)
    assert scaler.recommend(2, load, 0)[:2] == (3, "rate 19 per task (target 10, 1 of 2 tasks run)")


@pytest.mark.parametrize(
    ("share", "cpu", "memory"), [(0, 3 * 6, 3 * 6), (10, 3 * 6 + 2, 3 * 6), (100, 300, 300)]
)
def test_canary_load_counts_only_up_to_its_traffic_share(share, cpu, memory):
    labels = scale_labels(max=9, cpu=1, memory="1G", rate=1, warmup="0s")
    world = Releasing(f"{share}%:manual,100%", labels=labels).deploy()
    readings = count_load(
        world, lambda task: 100 if world.found().is_canary(task) else 6
    ).readings()
    assert (readings["cpu"].total, readings["memory"].total) == (cpu, memory)
    assert readings["rate"].tasks == len(world.running())


def count_load(world, figure):
    service = world.found()
    counter = LoadCounter(world.store, service, scaling_policy(service.spec), world.now)
    for task in world.wanted():
        counter.add(task, dict.fromkeys(("cpu", "memory", "rate"), figure(task)))
    return counter


def test_a_task_on_a_down_node_adds_no_load():
    world = Releasing(labels=scale_labels(max=9, rate=1, warmup="0s"))
    lost = world.running()[0]
    world.node_state(lost.node_id, NodeState.DOWN)
    world.run()
    counter = count_load(world, lambda task: None if task.id == lost.id else 1)
    assert counter.readings() == {"rate": MetricReading(3, 3)}


@pytest.mark.parametrize("slot", [1, 2, 3])
def test_scaling_down_removes_busy_tasks_last(slot):
    world = Releasing(labels=scale_labels(max=9, rate=10, down_window="0s"))
    counter = count_load(world, lambda task: 12 * (task.slot == slot))
    load = ServiceLoad(counter.readings(), busy=tuple(counter.busy))
    scaler = ServiceScaler(scaling_policy(world.found().spec))
    for now in (0, 1):
        world.ok(*filter(None, [scaler.decide(world.found(), load, now, world.now)]))
        if world.found().spec.replicas < 3:
            break
    world.run()
    assert len(world.running()) == 2
    assert slot in {task.slot for task in world.running()}


def test_an_update_that_resumes_autoscaling_or_cuts_replicas_warns():
    paused, filed = (
        autoscaled(6, max=4, rate=1, paused="true").spec,
        autoscaled(4, max=4, rate=1).spec,
    )
    resumes, shrinks = replaced_settings(paused, filed)
    assert "resumes" in resumes
    assert "shrinks from 6 to 4" in shrinks
    assert not list(replaced_settings(filed, filed))


@pytest.mark.parametrize(
    ("labels", "words"),
    [
        (scale_labels(max=2, memory=256), "did you mean 256M?"),
        ({"swarmlet.prometheus": "http://prometheus:9090"}, "write http://127.0.0.1:9090"),
        ({"swarmlet.prometheus": "http://tasks.prometheus:9090"}, "they do not know services"),
        ({"swarmlet.prometheus": "http://metrics.example.org"}, ""),
        ({"swarmlet.prometheus": "http://[::1]:9090"}, ""),
    ],
)
def test_likely_mistakes_in_scaling_labels_cause_warnings(labels, words):
    warnings = [text for _, text in service_labels.warnings(a_service(labels=labels).spec)]
    assert [words in text for text in warnings] == [True] * bool(words)


def test_a_service_with_unknown_traffic_does_not_count_as_idle():
    assert Run(1, min=0, idle="5s").under(0, 0, 0, idle=None) == [1, 1, 1]


def test_an_autoscaling_problem_is_recorded_once_and_only_if_it_persists():
    run = Run(2, max=2)
    run.under(*[None, 2] * 10)
    assert run.writes == 0
    run.under(*range(5, 30))
    assert run.writes == 1
    *_, note = scaling_notes(World().store, run.service)
    assert note == "problem: the load needs more than the maximum of 2 replicas"
    run.under(2, 2, 2)
    assert run.service.scaling.problem == ""


def test_a_dry_run_scales_like_the_autoscaler_and_holds_over_gaps_in_the_history():
    policy = scaling_policy(autoscaled(rate=10, max=4, down_window="20s").spec)
    rates = {at * SECOND: rate for at, rate in {0: 10, 10: 90, 40: 10, 50: 10}.items()}
    steps = list(replay(policy, {"rate": rates}))
    assert [step.replicas for step in steps] == [1, 4, 4, 4, 4, 1]
    assert [step.time for step in steps if step.overloaded] == [10]


def test_the_reason_for_scaling_up_mentions_that_canary_tasks_share_the_load():
    policy = scaling_policy(autoscaled(rate=2).spec)
    assert policy is not None
    result = ServiceScaler(policy).recommend(3, ServiceLoad({"rate": MetricReading(8, 5)}), 0)
    assert result[:2] == (4, "rate 1.6 per task (target 2, 5 tasks share the load)")


def test_one_busy_task_among_idle_ones_keeps_the_service_awake():
    scaler = ServiceScaler(scaling_policy(autoscaled(4, min=0, cpu=1, idle="5s").spec))
    load = ServiceLoad({"cpu": MetricReading(1.1e9, 4)}, idle=math.inf, busy=("a",))
    assert [scaler.recommend(4, load, now).replicas for now in range(20)][-1] == 4
    assert [scaler.recommend(4, load._replace(busy=()), n).replicas for n in range(20, 40)][-1] == 0


@pytest.mark.parametrize(("serving", "replicas"), [(1, 1), (0, 0)])
def test_a_service_with_a_running_task_that_never_restarts_stays_awake(serving, replicas):
    service = autoscaled(1, min=0, max=1, idle="5s")
    template = replace(service.spec.task_template, restart_policy=RestartPolicy(condition="none"))
    service = replace(service, spec=replace(service.spec, task_template=template))
    scaler, load = ServiceScaler(scaling_policy(service.spec)), ServiceLoad({}, idle=math.inf)
    commands = (scaler.decide(service, load._replace(serving=serving), n, 0) for n in range(20))
    assert min([1, *(command.replicas for command in commands if command)]) == replicas


@pytest.mark.parametrize(("shutdown", "replicas"), [(None, 0), (HostShutdown.REBOOT, 1)])
def test_a_task_stopped_by_its_hosts_shutdown_does_not_make_the_service_count_as_idle(
    shutdown, replicas
):
    labels = scale_labels(min=0, max=1, cpu=1, idle="5s", interval="1s", warmup="0s")
    world = World()
    world.nodes(a_node("n1"))
    world.networks(a_network())
    world.service(a_service(replicas=1, labels=labels, networks=(a_network().id,)))
    world.run()
    [task] = world.running()
    status = replace(world.store.node("n1").status, shutdown=shutdown)
    world.ok(ChangeNodes(changes=(NodeChange(id="n1", status=status),)))
    policy = scaling_policy(world.found().spec)
    counter = LoadCounter(world.store, world.found(), policy, world.now)
    counter.add(replace(task, status=replace(task.status, halted=True)), {})
    load = ServiceLoad(counter.readings(), math.inf, is_interrupted=counter.is_interrupted)
    scaler = ServiceScaler(policy)
    assert min(scaler.recommend(1, load, now).replicas for now in range(10)) == replicas
