"""Releases of a service with a route are judged by the requests that the proxies report."""

import random
from collections import defaultdict

import pytest
from swarmlet.control.releases import status as release
from swarmlet.model import service_labels
from swarmlet.model.https.requests import RequestCounts, latency_bucket
from swarmlet.model.objects import NodeState
from swarmlet.model.releases import MAX_ERRORS, MAX_LATENCY, STEPS, LatencyLimit
from swarmlet.model.traffic import TaskTraffic

from tests.fakes.releasing import NEW, OLD, Releasing
from tests.fakes.routes import route_labels
from tests.fakes.world import a_service

PASSED = "waits for promotion"


def answers(count, errors=0, ms=10):
    latency = {latency_bucket(ms): count}
    return RequestCounts(started=count, finished=count, errors=errors, latency=latency)


class Routed(Releasing):
    """A release behind a route. All requests arrive at node n0, and the others report none."""

    def __init__(self, steps="10%:5s,50%:manual,100%", *, labels=None, at_once=None):
        self.totals, self.silent = defaultdict(RequestCounts), set()
        super().__init__(steps, labels=route_labels("shop.test") | (labels or {}))
        self.requests.record(self.store, "n0", {}, {})
        self.deploy()
        self.serve(1, new=at_once)

    def serve(self, seconds, old=None, new=None):
        """Let each version get these requests every second, and return the update's message."""
        for _ in range(seconds):
            for task in {t.spec.container.image: t for t in self.wanted()}.values():
                self.totals[task.id] += (old if task.spec.container.image == OLD else new) or (
                    RequestCounts()
                )
            for node in {node.id for node in self.store.nodes()} - self.silent:
                self.requests.record(self.store, node, {}, {**self.totals} if node == "n0" else {})
            self.tick(1)
        return self.message


def test_a_canary_that_answers_500_is_rolled_back_with_the_counts():
    world = Routed()
    message = world.serve(1, answers(1800), answers(198, errors=99))
    assert "failed 99 of 198 requests (5xx or no answer), the old one 0 of 1800" in message
    assert world.images() == {OLD: 3}


@pytest.mark.parametrize(
    ("old", "new", "limit", "end"),
    [
        (0, 4, "5%", PASSED),
        (0, 10, "5%", "rolled back"),
        (0, 10, "20%", PASSED),
        (30, 33, "5%", PASSED),
        (30, 60, "5%", "rolled back"),
        (0, 100, "100%", PASSED),
    ],
)
def test_failed_requests_are_compared_with_the_old_version(old, new, limit, end):
    world = Routed(labels={MAX_ERRORS.name: limit})
    assert end in world.serve(6, answers(100, old), answers(100, new))


def test_versions_that_fail_equally_often_by_chance_are_not_rolled_back():
    rng = random.Random(1)

    def flaky(count):
        return answers(count, sum(rng.random() < 0.3 for _ in range(count)))

    for _ in range(10):
        world = Routed("10%:1h,100%")
        for _ in range(30):
            assert "runs for" in world.serve(1, flaky(90), flaky(10))


def test_a_step_with_few_failed_requests_waits_for_more():
    world = Routed()
    world.serve(1, answers(40), answers(4, errors=4))
    assert "failed more requests than it may; too few to be sure" in world.serve(10)
    assert PASSED in world.serve(1, answers(900), answers(100))


@pytest.mark.parametrize(
    ("limit", "old", "new", "end"),
    [
        (None, 10, 900, PASSED),
        (None, 10, 2000, "took more than 1s for"),
        (None, 900, 2000, PASSED),
        ("off", 10, 9000, PASSED),
        ("200ms", 10, 200, PASSED),
        ("200ms", 300, 300, "took more than 200ms for"),
        ("2x", 100, 200, PASSED),
        ("2x", 100, 250, "took more than 200ms for"),
        ("2x", 1, 8, PASSED),
        ("2x,500ms", 100, 400, PASSED),
    ],
)
def test_the_latency_of_a_canary_is_limited_by_a_time_or_a_factor(limit, old, new, end):
    world = Routed(labels={MAX_LATENCY.name: limit} if limit else {})
    assert end in world.serve(21, answers(30, ms=old), answers(10, ms=new))


def test_a_canary_that_is_slow_only_while_it_warms_up_passes():
    world = Routed(labels={MAX_LATENCY.name: "100ms"})
    assert "more slowly than it may" in world.serve(8, answers(30), answers(30, ms=3000))
    assert PASSED in world.serve(30, answers(30), answers(30))


def test_a_relative_latency_limit_holds_the_step_while_the_old_version_has_no_requests():
    world = Routed("100%:5s", labels={MAX_LATENCY.name: "2x"})
    assert "no request to compare" in world.serve(30, None, answers(30, ms=900))


def test_a_canary_that_leaves_requests_waiting_does_not_pass_and_is_rolled_back():
    world, half = Routed(), answers(5) + RequestCounts(started=5)
    assert "has not answered some" in world.serve(10, answers(90), half)
    assert "left 155 of 310 requests waiting" in world.serve(21, answers(90), half)


def test_requests_that_hang_before_the_first_observation_hold_the_step():
    world = Routed(at_once=RequestCounts(started=4))
    assert "has not answered some" in world.serve(30)


def test_requests_that_hang_since_before_a_new_leader_hold_the_step():
    world = Routed()
    world.traffic[NEW] = TaskTraffic(opened=7, open=4)
    world.new_leader()
    assert "has answered no request" in world.serve(30)


def test_clients_that_give_up_on_both_versions_do_not_fail_a_release():
    world, impatient = Routed("10%:60s,50%:manual,100%"), answers(8) + RequestCounts(started=2)
    assert PASSED in world.serve(61, impatient, impatient)


def test_failed_test_requests_at_zero_percent_hold_the_step_but_cause_no_rollback():
    world = Routed("0%:5s,10%:5s,50%:manual,100%")
    assert "promote it or roll it back" in world.serve(20, answers(100), answers(10, errors=10))
    assert "requests (5xx or no answer)" in " ".join(release.notes(world.store, world.found()))
    world.promote()
    world.run()
    assert "has answered no request" in world.serve(10, answers(100))
    assert PASSED in world.serve(1, answers(90), answers(10))


def test_port_probes_of_the_proxies_do_not_count_as_canary_traffic():
    world = Routed()
    world.traffic[NEW] = TaskTraffic(opened=1)
    world.serve(1)
    world.traffic[NEW] = TaskTraffic(opened=3)  # each node has tried the port
    assert "has answered no request" in world.serve(20, answers(1))


def test_a_routed_release_without_any_client_passes_with_a_warning():
    world = Routed()
    world.traffic[NEW] = TaskTraffic(opened=1)
    world.serve(1)
    world.traffic[NEW] = TaskTraffic(opened=3)
    assert PASSED in world.serve(6)
    assert world.found().update_status.untested_steps == (1,)


@pytest.mark.parametrize(("failed", "end"), [(0, PASSED), (20, "refused or reset 20 of 40")])
def test_clients_that_bypass_the_proxy_are_judged_by_their_connections(failed, end):
    world = Routed()
    world.traffic[NEW] = TaskTraffic(opened=3)
    world.serve(1)
    world.traffic[NEW] = TaskTraffic(opened=43, failed=failed)
    assert end in world.serve(8, answers(1))


@pytest.mark.parametrize(("listens_after", "end"), [(20, PASSED), (45, "refused or reset")])
def test_a_canary_has_time_to_listen_while_the_proxies_try_its_port(listens_after, end):
    world = Routed()
    for second in range(1, listens_after):
        world.traffic[NEW] = TaskTraffic(opened=3 * second, failed=3 * second)
        assert PASSED not in world.serve(1)
    world.traffic[NEW] = TaskTraffic(opened=3 * listens_after + 3, failed=3 * listens_after)
    assert PASSED not in world.serve(1, answers(9), answers(1)), "the step's time stood still"
    assert end in world.serve(5, answers(9), answers(1))


def test_the_connections_of_a_failed_request_do_not_count_again():
    world = Routed()
    world.traffic[NEW] = TaskTraffic(opened=3)
    world.serve(1)
    world.traffic[NEW] = TaskTraffic(opened=9, failed=5)  # one request was tried five times
    world.serve(4, answers(900), answers(100))
    assert PASSED in world.serve(8, answers(900), answers(100, errors=1))


def test_a_step_does_not_pass_while_the_requests_of_a_node_are_unknown():
    world = Routed()
    world.silent = {"n1"}
    world.requests.forget("n1")
    assert "node host-n1 does not report its requests" in world.serve(9, answers(9), answers(1))
    world.silent = set()
    assert PASSED in world.serve(1)


def test_requests_that_are_lost_with_the_node_of_a_canary_do_not_fail_the_release():
    world = Routed("10%:60s,50%:manual,100%")
    world.serve(1, answers(900), RequestCounts(started=100))
    canary = world.task_of(NEW)
    world.node_state(canary.node_id, NodeState.DISCONNECTED)
    world.serve(2, answers(900), RequestCounts(finished=40, errors=40))
    world.node_state(canary.node_id, NodeState.DOWN)
    world.run()
    assert PASSED in world.serve(65, answers(9), answers(1))


def test_a_release_does_not_inherit_the_errors_of_the_one_before():
    world = Routed()
    world.serve(1, answers(40), answers(4, errors=4))
    world.deploy("app:3")
    assert PASSED in world.serve(7, answers(9), answers(1))


def test_a_new_leader_needs_requests_of_its_own_to_pass_a_step():
    world = Routed()
    world.serve(3, answers(9), answers(1))
    world.new_leader()
    assert "has answered no request" in world.serve(10, answers(9))


@pytest.mark.parametrize(
    ("text", "limit"),
    [("1.5s", (1500, 0)), (" 1.5x , 300ms", (300, 1.5)), ("off", (0, 0)), ("false", (0, 0))],
)
def test_a_latency_limit_is_a_time_a_factor_or_both(text, limit):
    assert MAX_LATENCY.parse(text) == LatencyLimit(*limit)


@pytest.mark.parametrize(
    "text", ["", "500", "1x", "0ms", "11m", "2x,3x", "1s,2x,3s", "..s", "nanx"]
)
def test_a_malformed_latency_limit_is_refused(text):
    assert MAX_LATENCY.problem({MAX_LATENCY.name: text})


def test_a_latency_limit_without_a_route_gets_a_warning():
    spec = a_service(labels={STEPS.name: "100%:1m", MAX_LATENCY.name: "2x"}).spec
    assert "requests of a route" in dict(service_labels.warnings(spec))[MAX_LATENCY.name]
