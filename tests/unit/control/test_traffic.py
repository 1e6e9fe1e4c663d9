"""What the leader concludes from the traffic reports of nodes."""

import pytest
from swarmlet.control.traffic import TrafficTable
from swarmlet.model.traffic import TaskTraffic

from tests.fakes.world import World, a_node, a_service


@pytest.fixture
def view():
    world = World()
    world.nodes(a_node("a"), a_node("b"))
    world.service(a_service(replicas=2))
    world.ok(*world.orchestrate().commands)
    world.ok(*world.schedule().commands)
    return world.store


def report(table, view, node, *, sender="", **figures):
    tasks = {task.id: TaskTraffic(**figures) for task in view.tasks_on_node(node)}
    table.record(view, sender or node, tasks, {}, 100)


def test_a_service_is_idle_only_if_all_its_tasks_are_known_to_be(view):
    table = TrafficTable()
    report(table, view, "b", sender="a")
    report(table, view, "a", idle=30)
    assert table.idle_for(view, "web", 110) is None
    report(table, view, "b", idle=500)
    assert table.idle_for(view, "web", 110) == 40
    table.sleep_blockers["c"] = "it is old"
    assert table.idle_for(view, "web", 110) is None
    table.forget("c")
    report(table, view, "b", open=1)
    assert table.idle_for(view, "web", 9000) == 0
    table.forget("b")
    assert table.idle_for(view, "web", 9000) is None


@pytest.mark.parametrize(("waited", "idle"), [(0, 100), (12, 88), (90, 36)])
def test_idle_time_starts_after_the_next_tcp_retry_of_a_waiting_client(view, waited, idle):
    table = TrafficTable()
    for now in (100 - waited, 100):
        table.record(view, "a", {}, {"web": "10.0.0.8"}, now)
    for node in ("a", "b"):
        report(table, view, node)
    assert [table.idle_for(view, "web", now) for now in (100, 200)] == [0, idle]


def test_a_service_has_a_waiting_client_while_any_node_reports_one(view):
    table, woken = TrafficTable(), []
    table.on_waiting = woken.append
    table.record(view, "a", {}, {"web": "\x1b[2J", "removed": "10.0.0.7"}, 0)
    assert woken == []
    table.record(view, "a", {}, {"web": "10.0.0.8"}, 0)
    table.record(view, "b", {}, {"web": "10.0.0.9"}, 0)
    table.record(view, "a", {}, {}, 0)
    assert (set(woken), table.waiting_client("web")) == ({"web"}, "10.0.0.9")
    table.forget("b")
    assert table.waiting_client("web") == ""
