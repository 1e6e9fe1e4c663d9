"""The events that are derived from changes of the state."""

import pytest
from msgspec.structs import replace
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import NodeState, NodeStatus, Service, UpdateState, UpdateStatus
from swarmlet.model.specs import Availability, Role
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state import events, snapshot
from swarmlet.state.commands import DeleteService, PutService
from swarmlet.state.store import ServiceNotice

from tests.fakes.world import World, a_node, a_service

AT = Instant(5 * SECOND)


def updated(service: Service, state: UpdateState) -> Service:
    return replace(service, update_status=UpdateStatus(state=state, started_at=AT))


WEB = a_service(replicas=2)
NODE = a_node("n1")


@pytest.mark.parametrize(
    ("before", "after", "attributes"),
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
def test_service_update_event_lists_the_changed_attributes(before, after, attributes):
    event = events.object_event(before, after, AT)
    assert (event.kind, event.action, event.id, event.at) == ("service", "update", "web", AT)
    assert event.attributes == {"name": "name-web", **attributes}


@pytest.mark.parametrize(
    ("before", "after", "attributes"),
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
def test_node_update_event_lists_the_changed_attributes(before, after, attributes):
    name = before.hostname
    assert events.object_event(before, after, AT).attributes == {"name": name, **attributes}


def test_create_and_remove_events_carry_only_the_name():
    assert events.object_event(None, WEB, AT).action == "create"
    gone = events.object_event(WEB, None, AT)
    assert (gone.action, gone.attributes) == ("remove", {"name": "name-web"})


def test_installed_snapshot_yields_one_event_for_each_changed_object():
    """A replica that lags far behind receives a snapshot instead of the single entries."""
    world = World()
    world.nodes(a_node("n1"))
    world.service(a_service())
    old = snapshot.restore_store(snapshot.snapshot_store(world.store)())
    world.ok(DeleteService(id="web"))
    for image in ("api:1", "api:2"):
        known = world.store.service("api")
        service = a_service("api", image=image)
        world.ok(PutService(service=service, expect=known.version if known else 0))
    actions = [(e.action, e.id) for e in events.events_between(old, world.store)]
    assert actions == [("create", "api"), ("remove", "web")]
    assert events.events_between(world.store, world.store) == []


def test_a_features_message_joins_the_update_event_of_its_service_or_is_an_event_itself():
    web = a_service()
    notices = [
        ServiceNotice(web, "scaling", text, text == "second") for text in ("first", "second")
    ]
    found = events.entry_events([(None, web), (web, web)], notices, AT)
    shown = [(e.action, e.attributes.get("message"), e.attributes.get("level")) for e in found]
    assert shown == [
        ("create", None, None),
        ("update", "first", "info"),
        ("update", "second", "warning"),
    ]


def test_the_event_of_an_object_has_its_stack_and_that_of_a_node_has_none():
    service = a_service(labels={STACK_LABEL: "shop"})
    stacks = [events.object_event(None, subject, AT).stack for subject in (service, a_node("n"))]
    assert stacks == ["shop", None]
