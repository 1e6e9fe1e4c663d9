"""The event log: its size limit, its waiters, and the events that a replica publishes."""

import trio
from swarmlet.manager.event_log import EVENTS_KEPT, EventLog
from swarmlet.manager.replica import Replica
from swarmlet.model.specs import Role
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import AnyCommand, DeleteService, PutNode, PutService, encode
from swarmlet.state.events import ClusterEvent

from tests.fakes.world import a_node, a_service
from tests.unit.manager.test_manager import ManagerRig


def an_event(number: int) -> ClusterEvent:
    return ClusterEvent(
        kind="node", action="update", id=str(number), attributes={}, at=Instant(number)
    )


def test_the_event_log_drops_the_oldest_events_and_a_reader_sees_the_gap():
    event_log = EventLog()
    for number in range(EVENTS_KEPT + 3):
        event_log.publish(an_event(number))
    assert event_log.page(2).first == 3
    assert [event.id for event in event_log.page(EVENTS_KEPT + 1).events] == [
        str(EVENTS_KEPT + 1),
        str(EVENTS_KEPT + 2),
    ]
    last = event_log.page(EVENTS_KEPT + 3)
    assert (last.first, last.end, last.events) == (EVENTS_KEPT + 3, EVENTS_KEPT + 3, [])


async def test_a_new_event_wakes_all_waiters(autojump_clock):
    event_log = EventLog()
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(event_log.wait)
        await trio.testing.wait_all_tasks_blocked()
        event_log.publish(an_event(1))


def write(replica: Replica, second: int, *commands: AnyCommand) -> None:
    index = replica.view.index + 1
    replica.apply(index, encode(commands, Instant(second * SECOND)))


def test_a_replica_publishes_one_event_per_applied_command_with_its_time():
    replica = Replica()
    write(replica, 1, PutService(service=a_service(), expect=0))
    write(replica, 2, PutService(service=a_service(), expect=7))  # refused: nothing happened
    write(replica, 3, DeleteService(id="web"))
    events = [(event.action, event.at // SECOND) for event in replica.event_log.page().events]
    assert events == [("create", 1), ("remove", 3)]


def test_loading_a_snapshot_publishes_only_the_events_that_an_existing_replica_missed():
    ahead, behind, new = Replica(), Replica(), Replica()
    for replica in (ahead, behind):
        write(replica, 1, PutService(service=a_service(), expect=0))
    write(ahead, 2, PutService(service=a_service("api"), expect=0))
    for replica in (behind, new):
        replica.load(ahead.snapshot()())
    assert [event.id for event in behind.event_log.page().events] == ["web", "api"]
    assert new.event_log.page().events == []


async def test_a_leader_change_publishes_events_but_the_first_leader_does_not():
    rig = ManagerRig()
    managers = [a_node(ident, role=Role.MANAGER) for ident in ("m1", "m2")]
    write(rig.replica, 1, *(PutNode(node=node, expect=0) for node in managers))
    before = rig.replica.event_log.page().end
    for led, leads in (("", "m2"), ("m2", "m2"), ("m2", "m1")):
        rig.manager._emit_leader_events(led, leads)
    events = {event.id: event.attributes for event in rig.replica.event_log.page(before).events}
    assert events == {
        "m2": {"name": "host-m2", "leader.old": "true", "leader.new": "false"},
        "m1": {"name": "host-m1", "leader.old": "false", "leader.new": "true"},
    }
