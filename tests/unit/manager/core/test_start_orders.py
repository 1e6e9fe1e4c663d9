"""Which dependencies the leader tells a node to wait for."""

import pytest
from swarmlet.manager.core.start_orders import StartOrders
from swarmlet.model.dependencies import DEPENDS_ON
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import Placement
from swarmlet.model.start_order import LONGEST_WAIT
from swarmlet.state.commands import SetStopped
from swarmlet.state.store import full_change_set

from tests.fakes.stacks import StackWorld, member

NOWHERE = Placement(constraints=("node.hostname==none",))


class Leader(StackWorld):
    def __init__(self, image, condition="service_healthy", **db):
        super().__init__()
        self.fates["slow"] = TaskState.STARTING
        self.orders = StartOrders()
        self.orders.on_session(self.store, "n1")
        self.write(member("shop_db", image, **db))
        self.write(member("shop_app", labels={DEPENDS_ON.name: f"db:{condition}"}))
        self.tick(3)

    def waits(self, now=0.0):
        for service_id in self.orders.on_change(self.store, full_change_set(self.store)):
            self.orders.refresh(self.store, service_id, now)
        return self.orders.current["shop_app"].awaited == ("shop_db",)


@pytest.mark.parametrize(
    "db",
    [
        pytest.param({"image": "db:1"}, id="running"),
        pytest.param({"replicas": 0}, id="without tasks"),
        pytest.param({"placement": NOWHERE}, id="without a node"),
        pytest.param({"labels": {DEPENDS_ON.name: "app:service_started"}}, id="in a cycle"),
        pytest.param({"labels": {STACK_LABEL: "other"}}, id="of another stack"),
    ],
)
def test_a_service_waits_only_for_a_dependency_that_is_starting(db):
    assert not Leader(**{"image": "slow"} | db).waits()


@pytest.mark.parametrize(
    "end",
    [
        pytest.param(lambda w: w.ok(SetStopped(id="shop_db", is_stopped=True)), id="stopped"),
        pytest.param(lambda w: w.remove("shop_db"), id="removed"),
    ],
)
def test_a_dependency_that_is_stopped_or_removed_is_no_longer_awaited(end):
    leader = Leader("slow")
    assert leader.waits()
    end(leader)
    assert not leader.waits()


def test_a_dependency_is_awaited_after_one_crash_but_not_in_a_crash_loop():
    leader = Leader("bad")
    assert leader.waits()
    leader.tick(25)
    leader.settle()
    assert leader.store.active_tasks("shop_db")
    assert not leader.waits()


def test_the_time_limit_for_a_dependency_begins_anew_when_its_node_reconnects():
    leader = Leader("slow")
    assert leader.waits()
    assert not leader.waits(LONGEST_WAIT)
    leader.orders.on_session(leader.store, "n1")
    assert leader.waits(LONGEST_WAIT)


def test_a_running_task_counts_only_when_the_new_session_of_its_node_has_reported_it():
    leader = Leader("db:1")
    leader.orders.on_session(leader.store, "n1")
    assert leader.waits()
    leader.orders.on_report(leader.store, "n1", [leader.running("shop_db")[0].id])
    assert not leader.waits()


def test_a_running_job_holds_back_only_a_service_of_which_no_replica_serves():
    leader = Leader("long:1", "service_completed_successfully", job=True)
    first, second = leader.running("shop_app")
    leader.report(first.id, TaskState.FAILED)
    assert not leader.waits()
    leader.report(second.id, TaskState.FAILED)
    assert leader.waits()
