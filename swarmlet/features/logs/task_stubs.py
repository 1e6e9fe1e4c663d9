"""Stand-ins for removed tasks. Docker's client fails if it cannot inspect a task of a log."""

from typing import Any, Final, NamedTuple

import trio

#: Seconds for which a stand-in waits for its request: the client may be behind a pager.
LIFETIME: Final = 3600.0

MAX_STUBS: Final = 50_000


class _Stub(NamedTuple):
    task: dict[str, Any]
    uses: int
    deadline: float


class TaskStubs:
    """Stubs of the tasks in logs sent to clients. Each answers one inspect by its client."""

    def __init__(self) -> None:
        self._stubs: dict[tuple[str, str], _Stub] = {}

    def add(self, client: str, task: dict[str, Any], lifetime: float = LIFETIME) -> None:
        """Store a task in the Engine API's form."""
        now, old = trio.current_time(), self._stubs.pop((client, task["ID"]), None)
        uses = old.uses if old and old.deadline > now else 0
        self._stubs[client, task["ID"]] = _Stub(task, uses + 1, now + lifetime)
        while len(self._stubs) > MAX_STUBS or next(iter(self._stubs.values())).deadline < now:
            del self._stubs[next(iter(self._stubs))]

    def take(self, client: str, task_id: str) -> dict[str, Any] | None:
        """Use up a stand-in; None if there is none."""
        stub = self._stubs.pop((client, task_id), None)
        if stub is None or stub.deadline < trio.current_time():
            return None
        if stub.uses > 1:
            self._stubs[client, task_id] = stub._replace(uses=stub.uses - 1)
        return stub.task
