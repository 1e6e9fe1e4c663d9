"""How the leader adds up the request reports of nodes."""

import pytest
from swarmlet.control.traffic import TrafficTable
from swarmlet.model.https.requests import RequestCounts, RouteLoad
from swarmlet.model.objects import NodeState

from tests.fakes.world import World, a_node, a_service


@pytest.fixture
def world():
    world = World()
    world.nodes(a_node("a"), a_node("b"), a_node("c", state=NodeState.DOWN))
    world.service(a_service(replicas=1))
    world.ok(*world.orchestrate().commands)
    return world


def test_routes_are_added_up_over_nodes(world):
    table = TrafficTable().requests
    fast = RouteLoad(3, RequestCounts(finished=90, errors=1, latency={2: 90}))
    slow = RouteLoad(1, RequestCounts(finished=10, errors=4, latency={2: 1, 500: 9}))
    table.record(world.store, "a", {"web": {"a.test": fast, "a.test/x": slow}}, {})
    table.record(world.store, "b", {"web": {"a.test": slow}, "db": {"b.test": fast}}, {})
    load = table.route_loads("web")["a.test"]
    assert (table.rate("web"), load.rate, load.counts.error_rate) == (5, 4, 0.05)
    assert (load.counts.percentile(0.5), load.counts.percentile(0.95)) == (2, 500)


def test_figures_are_missing_until_every_node_that_is_not_down_reports_them(world):
    traffic, view = TrafficTable(), world.store
    table = traffic.requests
    table.record(view, "a", {}, {})
    assert table.problem(view) == "node host-b does not report its requests"
    table.record(view, "b", {}, {}, is_complete=False)
    assert "node host-b" in table.problem(view)
    table.record(view, "b", {}, {})
    traffic.record(view, "b", {}, {}, 0)
    assert table.problem(view) == ""
    traffic.forget("a")
    assert "node host-a" in table.problem(view)


def test_totals_of_a_task_neither_fall_nor_repeat_when_nodes_reconnect_or_restart(world):
    traffic, view = TrafficTable(), world.store
    (task,) = view.tasks()

    def report(node, errors):
        tasks = {task.id: RequestCounts(errors=errors)} if errors else {}
        traffic.requests.record(view, node, {}, tasks)
        return traffic.requests.of_task(task).errors

    assert [report("a", 0), report("a", 3), report("a", 5)] == [0, 3, 5]
    assert [report("b", 70), report("b", 71)] == [5, 6], "70 are from before this leader"
    traffic.forget("a")
    assert [report("a", 5), report("a", 7)] == [6, 8]
    traffic.forget("b")
    assert [report("b", 0), report("b", 2)] == [8, 10]


def test_the_request_rate_is_unreliable_for_a_while_after_a_node_with_requests_went_down(world):
    table, view = TrafficTable().requests, world.store
    table.record(view, "a", {}, {})
    table.record(view, "b", {"web": {"a.test": RouteLoad(9)}}, {})
    assert "host-c is down" in table.rate_problem(view, "db", 0), "it never reported"
    assert table.rate_problem(view, "db", 300) == ""
    table.forget("b")
    world.node_state("b", NodeState.DOWN)
    assert table.rate_problem(view, "db", 400) == ""
    assert "host-b is down" in table.rate_problem(view, "web", 699)
    assert table.rate_problem(view, "web", 700) == ""
