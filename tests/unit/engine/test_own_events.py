"""Filtering swarmlet's own actions out of the engine's events."""

from typing import Any

import msgspec
from swarmlet.engine.own_events import REMEMBERED, OwnEventFilter


def event(kind: str, action: str, ident: str, **attributes: str) -> bytes:
    actor = {"ID": ident, "Attributes": attributes}
    return msgspec.json.encode({"Type": kind, "Action": action, "Actor": actor, "timeNano": 7})


def shown(own_events: OwnEventFilter, line: bytes) -> Any:
    filtered = own_events.filter_event(line)
    return filtered and msgspec.json.decode(filtered)


def test_creation_and_removal_of_an_overlays_local_copy_are_hidden():
    """The event may arrive before the engine has returned the copy's ID."""
    own_events = OwnEventFilter()
    created = event("network", "create", "e1", name="net", type="bridge")
    assert own_events.filter_event(created) == created
    with own_events.creating_network("net"):
        assert own_events.filter_event(created) is None
        own_events.record_network("e1", "n1")
    assert own_events.filter_event(created) is None
    assert own_events.filter_event(event("network", "destroy", "e1", name="net")) is None


def test_a_connect_event_names_the_overlay_instead_of_its_local_copy():
    own_events = OwnEventFilter()
    own_events.record_network("e1", "n1")
    joined = event("network", "connect", "e1", name="net", type="bridge", container="c1")
    rewritten = shown(own_events, joined)
    assert rewritten["Actor"]["ID"] == "n1"
    assert rewritten["Actor"]["Attributes"] == {"name": "net", "type": "overlay", "container": "c1"}
    assert rewritten["timeNano"] == 7


def test_execs_of_the_agent_are_hidden_and_those_of_users_are_shown():
    own_events = OwnEventFilter()
    ours = event("container", "exec_create: curl x", "c1", execID="x1")
    theirs = event("container", "exec_create: sh ", "c1", execID="x2")
    with own_events.creating_exec("c1", ["curl", "x"]):
        assert own_events.filter_event(ours) is None
        assert own_events.filter_event(theirs) == theirs
        own_events.record_exec("x1")
    for action in ("exec_start: curl x", "exec_die"):
        assert own_events.filter_event(event("container", action, "c1", execID="x1")) is None
    assert own_events.filter_event(event("container", "exec_die", "c1", execID="x2")) is not None


def test_other_events_pass_the_filter_unchanged():
    line = b'{"status":"start","Type":"container","Action":"start","Actor":{"ID":"c1"}}'
    assert OwnEventFilter().filter_event(line) is line


def test_the_event_filter_keeps_a_limited_number_of_networks():
    own_events = OwnEventFilter()
    for number in range(REMEMBERED + 1):
        own_events.record_network(str(number), "n1")
    assert own_events.filter_event(event("network", "destroy", "0")) is not None
    assert own_events.filter_event(event("network", "destroy", "1")) is None
