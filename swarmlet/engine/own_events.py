"""Hides swarmlet's own actions from the engine events that users see.

The local copy of an overlay network is hidden: its creation and removal are not shown, and a
container appears to join the overlay. Health checks that the agent runs
(:mod:`swarmlet.agent.tasks.prober`) are hidden too. An event may arrive before the response to the
call that caused it.
"""

from collections import OrderedDict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, TypeVar

import msgspec

_V = TypeVar("_V")

#: How many networks and how many execs are cached; the engine itself keeps 256 events.
REMEMBERED: Final = 1_000


class _Actor(msgspec.Struct):
    ID: str = ""
    Attributes: dict[str, str] = {}


class _Event(msgspec.Struct):
    Type: str = ""
    Action: str = ""
    Actor: _Actor = msgspec.field(default_factory=_Actor)


class OwnEventFilter:
    """Tracks the networks and execs that swarmlet creates, and filters their engine events."""

    def __init__(self) -> None:
        self._creating: set[str] = set()
        #: Networks of the cluster, by the engine's identifiers of their copies.
        self._copies: OrderedDict[str, str] = OrderedDict()
        self._pending_execs: set[tuple[str, str]] = set()
        self._commands: OrderedDict[str, None] = OrderedDict()

    @contextmanager
    def creating_network(self, name: str) -> Iterator[None]:
        """Mark a local network of this name as swarmlet's own while it is being created."""
        self._creating.add(name)
        try:
            yield
        finally:
            self._creating.discard(name)

    def record_network(self, engine_id: str, network_id: str) -> None:
        """Record that an engine's network is the local copy of a cluster network."""
        _remember(self._copies, engine_id, network_id)

    @contextmanager
    def creating_exec(self, container: str, command: Sequence[str]) -> Iterator[None]:
        """Mark an exec of this command as swarmlet's own while it is being created."""
        key = (container, " ".join(command))
        self._pending_execs.add(key)
        try:
            yield
        finally:
            self._pending_execs.discard(key)

    def record_exec(self, ident: str) -> None:
        """Record the ID of an exec that swarmlet created, so that its events are hidden."""
        _remember(self._commands, ident, None)

    def filter_event(self, line: bytes) -> bytes | None:
        """Rewrite an engine's JSON event for users; None if it must be hidden."""
        event = msgspec.json.decode(line, type=_Event)
        if event.Type == "network":
            return self._network(line, event)
        if event.Type == "container" and event.Action.startswith("exec_"):
            return None if self._is_own_exec(event) else line
        return line

    def _network(self, line: bytes, event: _Event) -> bytes | None:
        network_id = self._copies.get(event.Actor.ID)
        if event.Action in {"create", "destroy", "remove"}:  # the last is Podman's
            is_own_create = event.Actor.Attributes.get("name") in self._creating
            return None if network_id or is_own_create else line
        if network_id is None:
            return line
        document: dict[str, Any] = msgspec.json.decode(line)
        document["Actor"] = {
            "ID": network_id,
            "Attributes": {**event.Actor.Attributes, "type": "overlay"},
        }
        return msgspec.json.encode(document)

    def _is_own_exec(self, event: _Event) -> bool:
        ident = event.Actor.Attributes.get("execID", "")
        _, _, command = event.Action.partition(": ")
        if (event.Actor.ID, command.rstrip()) in self._pending_execs:
            self.record_exec(ident)
        return ident in self._commands


def _remember(cache: OrderedDict[str, _V], key: str, value: _V) -> None:
    cache[key] = value
    cache.move_to_end(key)
    while len(cache) > REMEMBERED:
        cache.popitem(last=False)
