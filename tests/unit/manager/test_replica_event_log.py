"""The chronicle: what it keeps, whom it wakes, and what replicas write into it."""

import trio
from swarmlet.manager.replica import EVENTS_KEPT, EventLog, Replica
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


def test_it_forgets_the_oldest_and_a_follower_sees_the_gap():
    chronicle = EventLog()
    for number in range(EVENTS_KEPT + 3):
        chronicle.publish(an_event(number))
    assert chronicle.page(2).first == 3
    assert [event.id for event in chronicle.page(EVENTS_KEPT + 1).events] == [
        str(EVENTS_KEPT + 1),
        str(EVENTS_KEPT + 2),
    ]
    last = chronicle.page(EVENTS_KEPT + 3)
    assert (last.first, last.end, last.events) == (EVENTS_KEPT + 3, EVENTS_KEPT + 3, [])


async def test_a_new_event_wakes_all_who_wait(autojump_clock):
    chronicle = EventLog()
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(chronicle.wait)
        await trio.testing.wait_all_tasks_blocked()
        chronicle.publish(an_event(1))


def write(replica: Replica, second: int, *commands: AnyCommand) -> None:
    index = replica.view.index + 1
    replica.apply(index, encode(commands, Instant(second * SECOND)))


def test_a_replica_tells_each_entry_once_at_the_managers_time():
    replica = Replica()
    write(replica, 1, PutService(service=a_service(), expect=0))
    write(replica, 2, PutService(service=a_service(), expect=7))  # refused: nothing happened
    write(replica, 3, DeleteService(id="web"))
    told = [(event.action, event.at // SECOND) for event in replica.event_log.page().events]
    assert told == [("create", 1), ("remove", 3)]


def test_a_snapshot_tells_a_new_replica_nothing_and_an_old_one_what_it_missed():
    ahead, behind, new = Replica(), Replica(), Replica()
    for replica in (ahead, behind):
        write(replica, 1, PutService(service=a_service(), expect=0))
    write(ahead, 2, PutService(service=a_service("api"), expect=0))
    for replica in (behind, new):
        replica.load(ahead.snapshot()())
    assert [event.id for event in behind.event_log.page().events] == ["web", "api"]
    assert new.event_log.page().events == []


async def test_another_leader_is_told_of_and_the_first_is_not():
    rig = ManagerRig()
    managers = [a_node(ident, role=Role.MANAGER) for ident in ("m1", "m2")]
    write(rig.replica, 1, *(PutNode(node=node, expect=0) for node in managers))
    before = rig.replica.event_log.page().end
    for led, leads in (("", "m2"), ("m2", "m2"), ("m2", "m1")):
        rig.manager._emit_leader_events(led, leads)
    told = {event.id: event.attributes for event in rig.replica.event_log.page(before).events}
    assert told == {
        "m2": {"name": "host-m2", "leader.old": "true", "leader.new": "false"},
        "m1": {"name": "host-m1", "leader.old": "false", "leader.new": "true"},
    }
