"""What a dashboard has been told of the cluster, and so what is news to it. Pure.

Cost grows with the change: rows are made of objects that changed, or of which others say something.
Rows are produced in steps (see :mod:`.streaming`), and only a hash of each is kept.
"""

from collections.abc import Iterable, Iterator, Mapping
from functools import cache, partial

import msgspec

from swarmlet.api import board_rows
from swarmlet.api.backend import ManagerHealth
from swarmlet.api.filters import template_of
from swarmlet.control import lost_nodes
from swarmlet.control.health import evaluate_health
from swarmlet.model.board import BoardRow, BoardRows
from swarmlet.model.objects import Task
from swarmlet.state.store import ChangeSet, StoreView

#: Encoded rows that are new or differ; None is a step without one.
RowStream = Iterator[msgspec.Raw | None]


class BoardDelta(msgspec.Struct, frozen=True):
    """What changed, by table. ``gone`` and ``troubled`` fill up while ``rows`` are consumed.

    ``troubled`` are tasks that failed, or have begun to wait for a reason.
    """

    rows: dict[str, RowStream] = {}
    gone: dict[str, list[str]] = {}
    troubled: list[Task] = []


class BoardTables:
    """All that one dashboard was told."""

    def __init__(self) -> None:
        self._hashes: dict[str, dict[str, int]] = {
            table: {} for table in BoardRows.__struct_fields__
        }
        #: The state of each task that was shown with an error.
        self._errors: dict[str, str] = {}
        #: The template of each service by which its tasks were judged, by version.
        self._evaluated: dict[str, int] = {}

    def apply_change(
        self, view: StoreView, change: ChangeSet, health: Mapping[str, ManagerHealth]
    ) -> BoardDelta:
        """Take over a change. ``health`` is that of all managers: no change tells of it."""
        delta = BoardDelta()
        tables = {
            "nodes": _nodes(view, change, health),
            "services": _services(view, change),
            "tasks": self._tasks(view, change, delta.troubled),
            "networks": _networks(view, change),
        }
        for table, rows in tables.items():
            delta.rows[table] = self._changed_rows(table, rows, delta.gone)
        return delta

    def _changed_rows(
        self, table: str, rows: Iterable[BoardRow | str | None], removed: dict[str, list[str]]
    ) -> RowStream:
        """Compare rows with those that were sent. A bare identifier is of a deleted object."""
        hashes = self._hashes[table]
        for row in rows:
            if isinstance(row, BoardRow):
                encoded = msgspec.json.encode(row)
                if hashes.get(row.id) != hash(encoded):
                    hashes[row.id] = hash(encoded)
                    yield msgspec.Raw(encoded)
                    continue
            elif row is not None and hashes.pop(row, None) is not None:
                removed.setdefault(table, []).append(row)
            yield None

    def _tasks(
        self, view: StoreView, change: ChangeSet, problem_tasks: list[Task]
    ) -> Iterator[BoardRow | str | None]:
        dirty, template = set(change.tasks), cache(partial(template_of, view))
        for tasks in self._affected_tasks(view, change):
            dirty.update(task.id for task in tasks)
            yield None
        for ident in dirty:
            task, before = view.task(ident), self._errors.pop(ident, None)
            if task is None:
                yield ident
                continue
            row = board_rows.task_row(
                lost_nodes.displayed_task(view, task), template(task.service_id)
            )
            if row.error:
                self._errors[ident] = row.state
                # Other words in the same state are no news: nodes come and go while a task waits.
                if row.state != before:
                    problem_tasks.append(task)
            yield row

    def _affected_tasks(self, view: StoreView, change: ChangeSet) -> Iterator[Iterable[Task]]:
        """Tasks of nodes that are down or back, and of services with another template."""
        yield from map(view.tasks_on_node, change.nodes)
        for ident in change.services:
            service = view.service(ident)
            if service is None:
                self._evaluated.pop(ident, None)
            elif self._evaluated.get(ident) == service.spec_version:
                continue
            else:
                self._evaluated[ident] = service.spec_version
            yield view.tasks_of_service(ident)


def _nodes(
    view: StoreView, change: ChangeSet, health: Mapping[str, ManagerHealth]
) -> Iterator[BoardRow | str]:
    for ident in change.nodes | health.keys():
        node = view.node(ident)
        yield board_rows.node_row(node, health.get(ident)) if node else ident


def _services(view: StoreView, change: ChangeSet) -> Iterator[BoardRow | str | None]:
    """Those that changed, and those whose tasks did: a row says how many of them run."""
    dirty = change.services | {task.service_id for task in change.tasks.values()}
    for node_id in change.nodes:
        dirty.update(task.service_id for task in view.tasks_on_node(node_id))
        yield None
    for ident in dirty:
        if service := view.service(ident):
            health = yield from evaluate_health(view, service)
            yield board_rows.service_row(service, health)
        else:
            yield ident


def _networks(view: StoreView, change: ChangeSet) -> Iterator[BoardRow | str]:
    """Networks that changed, or in which addresses may have been taken or given back."""
    if change.services or change.containers:
        dirty = {network.id for network in view.networks()}
    else:
        dirty = {
            attachment.network_id
            for task in change.tasks.values()
            for attachment in task.attachments
        }
    for ident in change.networks | dirty:
        network = view.network(ident)
        yield board_rows.network_row(network, view) if network else ident
