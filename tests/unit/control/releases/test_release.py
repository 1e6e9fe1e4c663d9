"""Canary releases: traffic shares, analysis, promotion, and changes during a release."""

import re
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace
from swarmlet.api.core.dashboard import BoardTables, ServiceRow
from swarmlet.api.core.service_status import health_to_json
from swarmlet.control import forwarding
from swarmlet.control.health import evaluate_health
from swarmlet.control.releases import status as release
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.table import ListScope
from swarmlet.errors import FailedPrecondition
from swarmlet.features.releases.leader import ReleaseMonitor, _query
from swarmlet.manager.core.assignments import build_assignment
from swarmlet.model import service_labels
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.prometheus import PROMETHEUS
from swarmlet.model.releases import MAX_ERRORS, PROMOTE, QUERY, QUERY_MAX, STEPS
from swarmlet.model.specs import (
    Availability,
    Mount,
    Placement,
    PortConfig,
    RestartPolicy,
    UpdateConfig,
)
from swarmlet.model.traffic import TaskTraffic
from swarmlet.model.update_states import UpdateState
from swarmlet.net.plan.balancing import WeightedBackend, split_traffic, sticky_slots
from swarmlet.state.commands import DeleteSecret, PutService
from swarmlet.state.store import ChangeSet
from swarmlet.tui.core.screen.details import detail_lines

from tests.fakes.nodes import leader_context
from tests.fakes.rehearsal import rehearse
from tests.fakes.releasing import NEW, OLD, Releasing
from tests.fakes.scaling import scale_labels
from tests.fakes.world import a_job, a_node, a_secret, a_service, result_of

AT_ONCE = RestartPolicy(delay=0)
QUERY_LABELS = {QUERY.name: "{{new}} {{old}}", QUERY_MAX.name: "0.01"}


@pytest.mark.parametrize(("replicas", "old", "half"), [(1, 1, 1), (7, 7, 4), (None, 3, 2)])
def test_release_steps_give_their_traffic_share_whatever_the_number_of_tasks(replicas, old, half):
    world = Releasing(replicas=replicas).deploy()
    assert (world.shares(), world.images()) == ({OLD: 90, NEW: 10}, {OLD: old, NEW: 1})
    world.tick(20)
    assert (world.shares(), world.images()) == ({OLD: 50, NEW: 50}, {OLD: old, NEW: half})
    canary = world.task_of(NEW)
    world.promote()
    assert world.finish().state is UpdateState.COMPLETED
    assert world.images() == {NEW: old}
    assert canary in world.running()
    assert PROMOTE.name not in world.found().spec.labels
    assert world.found().previous_spec.task_template.container.image == OLD
    assert [notice.message for notice in world.store.take_notices()] == [
        "step 1 of 2 (10%) waits for the new tasks to start",
        "step 1 of 2 (10%) runs for 5s",
        "step 2 of 2 (50%) waits for the new tasks to start",
        "step 2 of 2 (50%) waits for promotion",
        "update in progress",
    ]


def test_blue_green_rolls_back_with_one_write_and_only_once():
    world = Releasing("0%:manual,100%:1h")
    before = world.wanted()
    assert world.deploy().shares() == {OLD: 100}
    world.promote()
    world.run()
    assert (world.shares(), world.images()) == ({NEW: 100}, {OLD: 3, NEW: 3})
    world.roll_back()
    assert (world.shares(), world.wanted()) == ({OLD: 100}, before)
    assert world.finish().message == "rollback completed"
    with pytest.raises(FailedPrecondition, match="rolled back already"):
        world.roll_back()


@pytest.mark.parametrize("end", [TaskState.FAILED, TaskState.COMPLETE])
def test_a_canary_that_exits_rolls_back_the_release_and_keeps_the_replica_count(end):
    world = Releasing().deploy().deploy(replicas=5)
    world.history_limit(0)
    world.pass_time(600)
    task = world.task_of(NEW)
    world.report(task.id, end, err="unhealthy")
    world.do(*world.reap().commands)
    world.run()
    reason = f"update rolled back in step 1 of 2 (10%): task {task.id} failed: unhealthy"
    assert list(release.notes(world.store, world.found())) == [reason]
    assert world.images() == {OLD: 5}


def test_a_canary_that_never_starts_blocks_promotion_and_times_out():
    world = Releasing()
    world.fates[NEW] = TaskState.STARTING
    world.deploy().tick(10)
    with pytest.raises(FailedPrecondition, match=r"step 1 .* waits for the new tasks"):
        world.promote()
    assert world.finish().message.endswith("it did not start in time")


def test_a_failure_after_the_last_canary_step_is_rolled_back_too():
    world = Releasing().deploy()
    world.promote("full")
    world.settle()
    world.fates[NEW] = TaskState.FAILED
    world.change(replicas=4)
    assert world.finish().state is UpdateState.ROLLBACK_COMPLETED
    assert world.images() == {OLD: 4}


def test_a_canary_on_a_down_node_is_replaced_without_failing_the_release():
    world = Releasing().deploy()
    world.node_state(world.task_of(NEW).node_id, NodeState.DOWN)
    world.run()
    assert world.shares() == {OLD: 90, NEW: 10}


def test_canaries_serve_all_clients_while_the_old_version_crashes():
    world = Releasing("10%:5s,50%:1m,100%", replicas=1).deploy()
    world.report(world.task_of(OLD).id, TaskState.FAILED)
    world.tick(3)
    assert world.shares() == {NEW: 100}
    world.tick(4)
    assert world.shares() == {OLD: 50, NEW: 50}


def test_canaries_of_a_zero_percent_step_get_no_traffic_even_if_the_old_version_crashes():
    world = Releasing("0%:5s,100%", replicas=1, restart=RestartPolicy(condition="none")).deploy()
    world.report(world.task_of(OLD).id, TaskState.FAILED)
    world.tick(10)
    assert world.shares() == {}
    assert world.message == "step 1 of 1 (0%) waits for a task of the old version to run"


def test_a_canary_release_completes_while_the_old_version_keeps_crashing():
    world = Releasing("10%:5s,100%", replicas=1)
    world.fates[OLD] = TaskState.FAILED
    world.report(world.task_of(OLD).id, TaskState.FAILED)
    assert world.deploy().shares() == {NEW: 100}
    world.tick(20)
    assert world.finish().state is UpdateState.COMPLETED


@pytest.mark.parametrize("steps", ["10%:5s,100%", "100%:5s"])
@pytest.mark.parametrize("labels", [{}, QUERY_LABELS])
def test_a_canary_step_waits_while_only_the_old_version_has_clients(steps, labels):
    world = Releasing(steps, labels=labels).deploy()
    world.traffic[OLD] = TaskTraffic(open=1)
    world.tick(60)
    assert "cannot be judged: clients use the old version" in world.message
    world.traffic[NEW] = TaskTraffic(opened=1)
    world.tick(6)
    assert world.finish().message == "update completed"


def test_a_new_leader_passes_no_canary_step_before_it_has_measured_the_old_version():
    world = Releasing("10%:5s,100%").deploy()
    world.traffic[OLD] = TaskTraffic(open=1)
    world.tick(10)
    for figures, seconds in ((None, 20), (TaskTraffic(), 3)):
        world.new_leader()
        world.traffic[OLD] = figures
        world.tick(seconds)
        assert "not known whether the old one has" in world.message


def test_each_release_step_needs_new_connections_to_the_canaries():
    world = Releasing("10%:5s,50%:5s,100%").deploy()
    for second in range(30):
        world.traffic = {OLD: TaskTraffic(opened=second), NEW: TaskTraffic(opened=min(second, 2))}
        world.tick(1)
    assert world.message.startswith("step 2 of 2 (50%) cannot be judged: clients use the old")


def test_a_canary_release_without_clients_completes_with_a_warning():
    world = Releasing("0%:1s,10%:5s,50%:5s,100%").deploy()
    world.tick(20)
    warning = "steps 2, 3 passed without evidence: no client connected to the new version"
    assert world.finish().message == f"update completed; {warning}"
    assert list(release.notes(world.store, world.found())) == [warning]
    fragments = health_to_json(world.found(), world.store, detailed=False)
    health = msgspec.json.decode(b"".join(filter(None, fragments)))
    assert health["Remarks"] == [{"Node": "", "Message": warning}]


def test_a_canary_release_and_its_rollback_warn_of_a_missing_health_check():
    world = Releasing().deploy()
    ((_, warning),) = service_labels.warnings(world.found().spec)
    assert "without a health check" in warning
    world.tick(1)
    world.traffic[NEW] = TaskTraffic(opened=9, failed=9)
    world.tick(1)
    assert world.message.endswith("if it only starts slowly, give it a health check")


def test_a_rollback_keeps_an_autoscaling_range_raised_during_the_release():
    world = Releasing(replicas=2, labels=scale_labels(max=2, rate=5)).deploy()
    world.labels |= scale_labels(max=4)
    world.deploy(replicas=4).roll_back()
    world.finish()
    assert world.images() == {OLD: 4}


@pytest.mark.parametrize("replicas", [1, None])
def test_a_canary_waits_for_room_and_yields_it_to_a_stable_task(replicas):
    world = Releasing(nodes=1, replicas=replicas, cpus=8, restart=AT_ONCE).deploy()
    world.report(world.task_of(OLD).id, TaskState.FAILED)
    world.ok(*world.schedule().commands)
    assert world.task_of(NEW).status.state is TaskState.ASSIGNED
    world.run()
    assert world.images() == {OLD: 1}
    assert "waits for room for an extra task: no suitable node" in world.message
    world.promote("full")
    world.finish()
    assert world.images() == {NEW: 1}


def test_a_new_leader_keeps_the_elapsed_time_of_a_canary_step_despite_clock_skew():
    world = Releasing("10%:30s,50%:manual,100%").deploy()
    world.tick(25)
    world.new_leader()
    world.pass_time(86_400)
    world.tick(10)
    assert world.shares()[NEW] == 10
    world.tick(1)
    assert world.shares()[NEW] == 50


def test_only_a_new_version_or_new_steps_restart_a_release():
    world = Releasing().deploy()
    world.tick(6)
    tasks = world.wanted()
    world.deploy(placement=Placement())
    assert (world.shares()[NEW], world.wanted()) == (50, tasks)
    world.labels[STEPS.name] = "5%:1m,100%"
    world.change()
    assert world.shares()[NEW] == 5
    assert world.deploy("app:3").shares() == {OLD: 95, "app:3": 5}
    assert world.deploy(OLD).images() == {OLD: 3}
    assert world.finish().state is UpdateState.COMPLETED


def test_an_unsupported_release_is_refused_unless_the_steps_are_skipped():
    world = Releasing()
    with pytest.raises(FailedPrecondition, match="no release"):
        world.promote()
    with pytest.raises(FailedPrecondition, match="same ports and networks"):
        world.deploy(networks=())
    world.store.format = 5
    with pytest.raises(FailedPrecondition, match="older release"):
        world.deploy()
    world.labels[PROMOTE.name] = "full"
    assert world.deploy().images() == {NEW: 3}


def test_stable_tasks_keep_their_secrets_registry_login_and_weight_in_a_canary_release():
    world = Releasing()
    world.secrets(a_secret())
    world.deploy(OLD, secrets=("key",)).promote("full")
    world.finish()
    service = world.deploy(secrets=()).found()
    logins = replace(service, registry_auth=NEW, previous_registry_auth=OLD)
    world.ok(PutService(service=logins, expect=service.version))
    assert "in use" in world.do(DeleteSecret(id="id-key"))[0].message
    for image, weight in ((OLD, 1), (NEW, 0)):
        assert build_assignment(world.store, world.task_of(image)).registry_auth == image
        assert forwarding.task_record(world.store, world.task_of(image)).weight == weight


@pytest.mark.parametrize(
    ("opened", "old", "new", "limit", "passes"),
    [
        (100, 0, 10, "5%", False),
        (100, 0, 10, "20%", True),
        (100, 30, 33, "5%", True),
        (1, 0, 1, "5%", False),
    ],
)
def test_failed_connections_are_compared_with_the_old_version(opened, old, new, limit, passes):
    world = Releasing(labels={MAX_ERRORS.name: limit}).deploy()
    for second in range(7):
        for image, failed in ((OLD, old), (NEW, new)):
            world.traffic[image] = TaskTraffic(opened=opened * second, failed=failed * second)
        world.tick(1)
    assert ("waits for promotion" if passes else "(10%): the new version refused") in world.message


@pytest.mark.parametrize(("failed", "end"), [(4, "waits for promotion"), (100, "rolled back")])
def test_a_canary_step_waits_for_more_connections_if_its_first_few_failed(failed, end):
    world = Releasing().deploy()
    world.tick(1)
    world.traffic[NEW] = TaskTraffic(opened=4, failed=4)
    world.tick(10)
    assert "(10%) cannot be judged: the new version refused" in world.message
    world.traffic[NEW] = TaskTraffic(opened=100, failed=failed)
    world.tick(1)
    assert end in world.message


def test_the_dashboard_and_the_metrics_follow_a_release():
    world = Releasing("10%:1m,100%")

    def shown():
        change = ChangeSet()
        change.services.add("web")
        (row,) = filter(None, BoardTables().apply_change(world.store, change, {}).rows["services"])
        cluster = ClusterModel(services={"web": msgspec.json.decode(row, type=ServiceRow)})
        lines = detail_lines(ListScope("service", "web"), cluster, 200)
        samples = ReleaseMonitor(leader_context(replica=Mock(view=world.store)), None).metrics()
        values = {metric.name: value for metric, value, *_ in samples}
        return values, [line[1].text for line in lines if line[0].text.strip() == "release"]

    assert shown() == ({}, [])
    world.deploy().tick(11)
    assert shown() == (
        {"swarmlet_release_share": 0.1},
        [
            "the new version gets 10% of new connections in step 1 of 1 (10%)",
            "at least 10s of 1m have passed",
            "the new version refused or reset 0 of 0 connections, the old one 0 of 0",
            "to go on now: swarmlet service promote name-web",
            "to go back: swarmlet service rollback name-web",
        ],
    )
    world.report(world.task_of(NEW).id, TaskState.FAILED)
    world.finish()
    assert shown() == ({"swarmlet_release_rolled_back": 1}, [world.message])
    world.deploy(OLD, replicas=4)
    assert shown() == ({}, [])


def test_a_release_step_without_measurements_does_not_pass():
    world = Releasing(labels=QUERY_LABELS).deploy()
    world.answer = "no series"
    world.tick(20)
    assert world.message == "step 1 of 2 (10%) cannot be judged: no series"
    world.answer, world.traffic[NEW] = 0.01, None
    world.tick(5)
    assert "no node reports the connections" in world.message
    world.traffic.clear()
    world.tick(5)
    assert world.shares()[NEW] == 50


def test_a_canary_query_selects_each_versions_tasks_and_fails_at_its_third_bad_result():
    world = Releasing(labels=QUERY_LABELS).deploy()
    world.answer = 0.2
    world.tick(10)
    assert world.shares()[NEW] == 10
    for image, pattern in zip((NEW, OLD), world.queries[0].split(), strict=True):
        for task in world.running():
            for text in (task.id, task.name, f"{task.attachments[0].address}:80"):
                assert bool(re.fullmatch(pattern, text)) == (task.spec.container.image == image)
    world.tick(1)
    assert world.message.endswith("the query returned 0.2, above the maximum of 0.01")


def test_a_growing_canary_share_moves_sticky_clients_only_to_the_new_version():
    stable = tuple(WeightedBackend(f"old{n}", 1) for n in range(3))
    before = sticky_slots(stable)
    for count, share, slots in ((1, 10, 25), (2, 50, 125), (3, 100, 251)):
        canaries = tuple(WeightedBackend(f"new{n}", 1, canary=True) for n in range(count))
        after = sticky_slots(split_traffic(stable + canaries, share))
        assert sum("new" in address for address in after) == slots
        assert all(b == a or "new" in b for a, b in zip(before, after, strict=True))
        before = after


def with_volume():
    service = a_service()
    template = service.spec.task_template
    container = replace(template.container, mounts=(Mount(type="volume", source="db"),))
    template = replace(template, container_spec=container)
    return replace(service, spec=replace(service.spec, task_template=template))


@pytest.mark.parametrize(
    ("steps", "service", "reason"),
    [
        ("10%,100%", a_service(), "such as 10%:5m"),
        ("101%:1m", a_service(), "up to 100"),
        ("100%", a_service(), "with a time is missing"),
        ("10%:5,100%", a_service(), "length of time"),
        ("10%:0,100%", a_service(), "at least 1s"),
        ("10%:5m", a_service(), "last step must be 100%"),
        ("50%:1m,10%:1m,100%", a_service(), "smaller share"),
        ("1%:1s," * 20 + "100%", a_service(), "at most 20"),
        ("100%:1m", a_job(), "a job"),
        ("100%:1m", a_service(endpoint="dnsrr"), "dnsrr"),
        ("100%:1m", a_service(networks=("host",)), "network host"),
        ("100%:1m", a_service(ports=(PortConfig(publish_mode="host"),)), "mode host"),
        ("100%:1m", a_service(labels=QUERY_LABELS), "needs the label swarmlet.prometheus"),
        ("100%:1m", with_volume(), "volume db"),
    ],
)
def test_invalid_or_unsupported_release_steps_are_refused(steps, service, reason):
    spec = replace(service.spec, labels=service.spec.labels | {STEPS.name: steps})
    ((_, message),) = service_labels.problems(spec)
    assert reason in message


def test_a_drain_moves_an_old_task_to_an_old_successor_without_a_gap():
    world = Releasing(replicas=1, update=UpdateConfig(order="start-first")).deploy()
    drained = {task.node_id for task in world.wanted()}
    world.nodes(*(a_node(node, availability=Availability.DRAIN) for node in drained))
    for _ in range(4):
        world.settle()
        assert world.shares()[OLD] >= 90
        world.obey()
    assert world.images() == {OLD: 1, NEW: 1}
    assert drained.isdisjoint(task.node_id for task in world.running())


@pytest.mark.parametrize(
    ("labels", "share"), [({"swarmlet.scale.min": "0"}, 10), ({}, 100)], ids=["asleep", "stopped"]
)
def test_a_canary_release_starts_the_old_version_of_a_sleeping_but_not_a_stopped_service(
    labels, share
):
    assert Releasing(replicas=0, labels=labels).deploy(replicas=1).shares()[NEW] == share


def test_a_canary_release_whose_steps_get_no_traffic_completes_with_a_warning():
    world = Releasing("0%:1s,100%").deploy()
    world.tick(20)
    assert "passed without evidence" in world.finish().message


def test_health_reports_a_failure_of_the_old_version_during_a_release():
    world = Releasing("10%:manual,100%").deploy()
    old = max(world.running(), key=lambda task: task.slot)
    world.report(old.id, TaskState.FAILED, err="out of memory")
    world.run()
    health = result_of(evaluate_health(world.store, world.found()))
    assert [reason.message for reason in health.reasons] == ["out of memory"]


def test_the_metrics_query_of_a_canary_release_leaves_out_unready_tasks():
    world = Releasing("10%:manual,100%", labels=QUERY_LABELS).deploy()
    unready, *serving = (task for task in world.wanted() if task.spec.container.image == OLD)
    world.report(unready.id, TaskState.RUNNING, unready="it warms up")
    world.tick(1)
    (query,) = world.queries
    assert [task.id in query for task in (unready, *serving)] == [False, True, True]


def test_a_release_step_does_not_wait_for_clients_if_any_error_rate_is_allowed():
    world = Releasing("10%:5s,100%", labels={MAX_ERRORS.name: "100%"}).deploy()
    world.traffic[OLD] = TaskTraffic(open=1)
    world.tick(10)
    assert world.finish().state is UpdateState.COMPLETED


async def test_a_release_in_a_rehearsal_does_not_ask_the_real_clusters_prometheus():
    world = Releasing(labels=QUERY_LABELS)
    world.ok(rehearse(world.store))
    labels = {PROMETHEUS.name: "http://127.0.0.1:9"}
    assert "rehearsal" in await _query(world.store, a_service(labels=labels), "up")
