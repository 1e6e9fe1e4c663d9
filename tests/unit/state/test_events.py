"""The events that are derived from changes of the state."""

import pytest
from msgspec.structs import replace
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import NodeState, NodeStatus, Service, UpdateStatus
from swarmlet.model.specs import Availability, Role
from swarmlet.model.update_states import UpdateState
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


def test_the_first_notice_about_a_service_joins_its_update_event_and_others_get_their_own():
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


def test_a_caller_sees_the_events_of_nodes_and_of_its_own_stacks():
    caller = Caller(role=ClientRole.VIEWER, stacks=("shop",))
    subjects = NODE, *(a_service(labels={STACK_LABEL: stack}) for stack in ("shop", "other"))
    visible = [events.object_event(None, s, AT).is_visible_to(caller) for s in subjects]
    assert visible == [True, True, False]


def test_the_event_of_a_node_has_the_name_that_a_user_gave_it():
    node = replace(NODE, spec=replace(NODE.spec, name="db"))
    assert events.object_event(None, node, AT).attributes == {"name": "db"}


@pytest.mark.parametrize("is_promoted", [True, False])
def test_the_event_of_a_promotion_or_demotion_reports_no_change_of_reachability(is_promoted):
    manager = replace(NODE, manager_addr="10.0.0.1:4000", status=NodeStatus(state=NodeState.DOWN))
    before, after = (NODE, manager) if is_promoted else (manager, NODE)
    assert "reachability.new" not in events.object_event(before, after, AT).attributes


@pytest.mark.parametrize(
    ("leads", "old", "new"), [(True, "false", "true"), (False, "true", "false")]
)
def test_the_event_of_a_leader_change_has_the_old_and_the_new_value(leads, old, new):
    attributes = events.leader_event(NODE, AT, leads=leads).attributes
    assert (attributes["leader.old"], attributes["leader.new"]) == (old, new)


def test_a_notice_about_a_new_service_is_not_merged_into_its_create_event():
    found = events.entry_events([(None, WEB)], [ServiceNotice(WEB, "scaling", "text", False)], AT)
    assert [event.action for event in found] == ["create", "update"]


def test_the_events_of_a_snapshot_never_go_back_in_time():
    world = World()
    for name in "abc":
        world.now += 1
        world.service(a_service(name))
    old, start = snapshot.restore_store(snapshot.snapshot_store(world.store)()), world.now
    world.ok(DeleteService(id="c"))
    assert [event.at for event in events.events_between(old, world.store)] == [start]
    for name in "ba":
        world.now += 1
        world.service(a_service(name, image="app:2"))
    found = [(event.id, event.at - start) for event in events.events_between(old, world.store)]
    assert found == [("b", 1), ("a", 2), ("c", 2)]
