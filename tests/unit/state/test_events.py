"""What a change is as an event."""

import pytest
from msgspec.structs import replace
from swarmlet.model.objects import NodeState, NodeStatus, Service, UpdateState, UpdateStatus
from swarmlet.model.specs import Availability, Role
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state import events, snapshot
from swarmlet.state.commands import DeleteService, PutService

from tests.fakes.world import World, a_node, a_service

AT = Instant(5 * SECOND)


def updated(service: Service, state: UpdateState) -> Service:
    return replace(service, update_status=UpdateStatus(state=state, started_at=AT))


WEB = a_service(replicas=2)
NODE = a_node("n1")


@pytest.mark.parametrize(
    ("before", "after", "told"),
    [
        (WEB, WEB, {}),
        (WEB, a_service(replicas=0), {"replicas.old": "2", "replicas.new": "0"}),
        (
            WEB,
            a_service(replicas=2, image="web:2"),
            {"image.old": "app:1", "image.new": "web:2"},
        ),
        (WEB, updated(WEB, UpdateState.UPDATING), {"updatestate.new": "updating"}),
        (
            updated(WEB, UpdateState.UPDATING),
            updated(WEB, UpdateState.COMPLETED),
            {"updatestate.old": "updating", "updatestate.new": "completed"},
        ),
        (updated(WEB, UpdateState.UPDATING), WEB, {}),
    ],
)
def test_a_service_that_changed(before, after, told):
    event = events.object_event(before, after, AT)
    assert (event.kind, event.action, event.id, event.at) == ("service", "update", "web", AT)
    assert event.attributes == {"name": "name-web", **told}


@pytest.mark.parametrize(
    ("before", "after", "told"),
    [
        (
            NODE,
            replace(NODE, spec=replace(NODE.spec, availability=Availability.DRAIN)),
            {"availability.old": "active", "availability.new": "drain"},
        ),
        (NODE, replace(NODE, role=Role.MANAGER), {"role.old": "worker", "role.new": "manager"}),
        (
            replace(NODE, manager_addr="a:1"),
            replace(NODE, manager_addr="a:1", status=NodeStatus(state=NodeState.DOWN)),
            {
                "state.old": "ready",
                "state.new": "down",
                "reachability.old": "reachable",
                "reachability.new": "unreachable",
            },
        ),
    ],
)
def test_a_node_that_changed(before, after, told):
    name = before.hostname
    assert events.object_event(before, after, AT).attributes == {"name": name, **told}


def test_what_comes_and_goes_has_its_name_only():
    assert events.object_event(None, WEB, AT).action == "create"
    gone = events.object_event(WEB, None, AT)
    assert (gone.action, gone.attributes) == ("remove", {"name": "name-web"})


def test_what_a_snapshot_brings_is_told_as_one_step():
    """Of a replica that was so far behind that it got no single entries any more."""
    world = World()
    world.nodes(a_node("n1"))
    world.service(a_service())
    old = snapshot.restore_store(snapshot.snapshot_store(world.store)())
    world.ok(DeleteService(id="web"))
    for image in ("api:1", "api:2"):
        known = world.store.service("api")
        service = a_service("api", image=image)
        world.ok(PutService(service=service, expect=known.version if known else 0))
    told = [(e.action, e.id) for e in events.events_between(old, world.store)]
    assert told == [("create", "api"), ("remove", "web")]
    assert events.events_between(world.store, world.store) == []
