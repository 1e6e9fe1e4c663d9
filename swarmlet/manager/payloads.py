"""Which secrets and configs one node was given, and which it has to get or give back next.

A node has the data of those that its tasks name, from before a task is assigned until the last task
that names it has ended. However many tasks share one, it is sent once.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from swarmlet.manager import briefing
from swarmlet.model.objects import Config, Secret, Task
from swarmlet.model.secret_files import payloads_of
from swarmlet.rpc.core.messages import Payloads
from swarmlet.state.store import StoreView

#: Bytes of data in one message; one that is larger goes alone.
MAX_DATA: Final = 1 << 20


class PayloadSync:
    """The payloads of one session."""

    def __init__(self) -> None:
        self._users: dict[str, set[str]] = {}
        self._ids_by_task: dict[str, frozenset[str]] = {}

    @property
    def sent_ids(self) -> tuple[str, ...]:
        """Identifiers of what the node has by now, if it was told all."""
        return tuple(sorted(self._users))

    def next_messages(self, view: StoreView, task_ids: Iterable[str]) -> list[Payloads]:
        """What to say before these tasks of the node, which changed or went, are assigned."""
        before = set(self._users)
        for task_id in task_ids:
            self._track_references(task_id, _payload_ids(view.task(task_id)))
        in_use = set(self._users)
        return list(_messages(view, sorted(in_use - before), sorted(before - in_use)))

    def _track_references(self, task_id: str, payload_ids: frozenset[str]) -> None:
        old_ids = self._ids_by_task.pop(task_id, frozenset())
        if payload_ids:
            self._ids_by_task[task_id] = payload_ids
        for ident in payload_ids - old_ids:
            self._users.setdefault(ident, set()).add(task_id)
        for ident in old_ids - payload_ids:
            users = self._users[ident]
            users.discard(task_id)
            if not users:
                del self._users[ident]


def _payload_ids(task: Task | None) -> frozenset[str]:
    """A task that was placed needs its payloads until it has ended: its host may go down and up."""
    if task is None or not briefing.is_dispatchable(task) or task.status.state.ended:
        return frozenset()
    return payloads_of(task.spec.container)


def _messages(view: StoreView, new: Sequence[str], removed: Sequence[str]) -> Iterator[Payloads]:
    """Nothing, or one message or several. What was removed meanwhile is missing: tasks say so."""
    piece: list[Secret | Config] = []
    bytes_left = MAX_DATA
    for ident in new:
        payload: Secret | Config | None = view.secrets.get(ident)
        payload = payload or view.configs.get(ident)
        if payload is None:
            continue
        if piece and len(payload.data) > bytes_left:
            yield _message(piece)
            piece, bytes_left = [], MAX_DATA
        piece.append(payload)
        bytes_left -= len(payload.data)
    if piece or removed:
        yield replace(_message(piece), gone=tuple(removed))


def _message(piece: Sequence[Secret | Config]) -> Payloads:
    return Payloads(
        data={payload.id: payload.data for payload in piece},
        templates=tuple(payload.id for payload in piece if payload.spec.templating is not None),
    )
