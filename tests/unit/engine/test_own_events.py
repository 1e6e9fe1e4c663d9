"""Whose doing an event of the engine is."""

from typing import Any

import msgspec
from swarmlet.engine.own_events import REMEMBERED, OwnEventFilter


def event(kind: str, action: str, ident: str, **attributes: str) -> bytes:
    actor = {"ID": ident, "Attributes": attributes}
    return msgspec.json.encode({"Type": kind, "Action": action, "Actor": actor, "timeNano": 7})


def shown(doings: OwnEventFilter, line: bytes) -> Any:
    found = doings.filter_event(line)
    return found and msgspec.json.decode(found)


def test_a_copy_of_an_overlay_is_nobodys_network():
    """Its event may come before the engine has said what the copy is called."""
    doings = OwnEventFilter()
    made = event("network", "create", "e1", name="net", type="bridge")
    assert doings.filter_event(made) == made
    with doings.creating_network("net"):
        assert doings.filter_event(made) is None
        doings.record_network("e1", "n1")
    assert doings.filter_event(made) is None
    assert doings.filter_event(event("network", "destroy", "e1", name="net")) is None


def test_a_container_joins_the_overlay_and_not_the_copy():
    doings = OwnEventFilter()
    doings.record_network("e1", "n1")
    joined = event("network", "connect", "e1", name="net", type="bridge", container="c1")
    told = shown(doings, joined)
    assert told["Actor"]["ID"] == "n1"
    assert told["Actor"]["Attributes"] == {"name": "net", "type": "overlay", "container": "c1"}
    assert told["timeNano"] == 7


def test_health_checks_of_ours_are_not_shown_and_users_commands_are():
    doings = OwnEventFilter()
    ours = event("container", "exec_create: curl x", "c1", execID="x1")
    theirs = event("container", "exec_create: sh ", "c1", execID="x2")
    with doings.creating_exec("c1", ["curl", "x"]):
        assert doings.filter_event(ours) is None
        assert doings.filter_event(theirs) == theirs
        doings.record_exec("x1")
    for action in ("exec_start: curl x", "exec_die"):
        assert doings.filter_event(event("container", action, "c1", execID="x1")) is None
    assert doings.filter_event(event("container", "exec_die", "c1", execID="x2")) is not None


def test_everything_else_is_shown_as_it_is():
    line = b'{"status":"start","Type":"container","Action":"start","Actor":{"ID":"c1"}}'
    assert OwnEventFilter().filter_event(line) is line


def test_memory_has_a_bound():
    doings = OwnEventFilter()
    for number in range(REMEMBERED + 1):
        doings.record_network(str(number), "n1")
    assert doings.filter_event(event("network", "destroy", "0")) is not None
    assert doings.filter_event(event("network", "destroy", "1")) is None
