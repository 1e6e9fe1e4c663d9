"""What the dashboard knows of the cluster: the sum of all lines of the board. Pure."""

import datetime as dt
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import reduce
from operator import add
from typing import Final, TypeVar

import msgspec
from msgspec.structs import astuple, replace

from swarmlet.clock import SECOND, Instant
from swarmlet.model.board import (
    Board,
    BoardEvent,
    BoardRow,
    NetworkRow,
    NodeRow,
    RaftStatus,
    ResourceUsage,
    ServiceRow,
    TaskRow,
    UsageSample,
)
from swarmlet.tui.standings import ENDED, TaskSummary, summarize_tasks

R = TypeVar("R", bound=BoardRow)

#: A cell of a chart is what was used most in so long: peaks can be seen, however short.
PERIOD: Final = 10 * SECOND
#: Periods that are kept: ten minutes.
PERIODS: Final = 60
#: Events that are kept: what one scrolls back to.
EVENTS: Final = 1000

NOTHING: Final = ResourceUsage()


class UsagePeriod(msgspec.Struct, frozen=True):
    """The most that was used in a stretch of time; ``total`` by all nodes together."""

    number: int
    total: ResourceUsage
    nodes: Mapping[str, ResourceUsage]
    services: Mapping[str, ResourceUsage]


class ClusterModel(msgspec.Struct, frozen=True, kw_only=True):
    """A cluster at a time. Tables are by identifier, ``standings`` by that of the service.

    ``zone`` is where the user is.
    """

    at: Instant = Instant(0)
    name: str = ""
    doubt: str = ""
    raft: RaftStatus = RaftStatus(leader="", term=0, commit=0)
    nodes: Mapping[str, NodeRow] = {}
    services: Mapping[str, ServiceRow] = {}
    tasks: Mapping[str, TaskRow] = {}
    networks: Mapping[str, NetworkRow] = {}
    standings: Mapping[str, TaskSummary] = {}
    #: Tasks that have not ended, by node.
    crews: Mapping[str, int] = {}
    sample: UsageSample = UsageSample(at=Instant(0))
    periods: tuple[UsagePeriod, ...] = ()
    events: tuple[BoardEvent, ...] = ()
    zone: dt.tzinfo = dt.UTC

    @property
    def used(self) -> ResourceUsage:
        """What all nodes use now."""
        return reduce(add, self.sample.nodes.values(), NOTHING)


def apply_board(before: ClusterModel, board: Board) -> ClusterModel:
    """The cluster after one more line."""
    old = ClusterModel(zone=before.zone) if board.whole else before
    nodes = _merge_rows(old.nodes, board.rows.nodes, board.gone.nodes)
    tasks = _merge_rows(old.tasks, board.rows.tasks, board.gone.tasks)
    after = replace(
        old,
        at=board.at,
        name=board.cluster or old.name,
        doubt=board.doubt,
        raft=board.raft or old.raft,
        nodes=nodes,
        services=_merge_rows(old.services, board.rows.services, board.gone.services),
        tasks=tasks,
        networks=_merge_rows(old.networks, board.rows.networks, board.gone.networks),
        sample=board.samples[-1] if board.samples else old.sample,
        periods=reduce(_add_sample, board.samples, old.periods)[-PERIODS:],
        events=(old.events + board.events)[-EVENTS:],
    )
    if tasks is old.tasks:
        return after
    touched = {row.service for row in board.rows.tasks}
    touched |= {
        old.tasks[removed_id].service for removed_id in board.gone.tasks if removed_id in old.tasks
    }
    return replace(
        after,
        standings={**old.standings, **_evaluate_services(tasks, touched, nodes)},
        crews=Counter(task.node for task in tasks.values() if task.state not in ENDED),
    )


def _merge_rows(
    before: Mapping[str, R], rows: Sequence[R], removed: Sequence[str]
) -> Mapping[str, R]:
    """A table with what changed; the same one if nothing did."""
    if not rows and not removed:
        return before
    after = {**before, **{row.id: row for row in rows}}
    for ident in removed:
        after.pop(ident, None)
    return after


def _evaluate_services(
    tasks: Mapping[str, TaskRow], services: Collection[str], nodes: Mapping[str, NodeRow]
) -> dict[str, TaskSummary]:
    """The standings of those services of which a task changed."""
    by_service: dict[str, list[TaskRow]] = defaultdict(list)
    for task in tasks.values():
        if task.service in services:
            by_service[task.service].append(task)
    names = {node.id: node.name for node in nodes.values()}
    return {service: summarize_tasks(by_service[service], names) for service in services}


def _add_sample(periods: tuple[UsagePeriod, ...], sample: UsageSample) -> tuple[UsagePeriod, ...]:
    """Periods with one more sample: in the last one, or in one of its own."""
    number = sample.at // PERIOD
    total = reduce(add, sample.nodes.values(), NOTHING)
    if not periods or periods[-1].number < number:
        return (*periods, UsagePeriod(number, total, sample.nodes, sample.services))
    last = periods[-1]
    nodes, services = _peaks(last.nodes, sample.nodes), _peaks(last.services, sample.services)
    return (*periods[:-1], UsagePeriod(last.number, _max_usage(last.total, total), nodes, services))


def _peaks(
    before: Mapping[str, ResourceUsage], current: Mapping[str, ResourceUsage]
) -> Mapping[str, ResourceUsage]:
    return {
        **before,
        **{key: _max_usage(before.get(key, NOTHING), usage) for key, usage in current.items()},
    }


def _max_usage(usage: ResourceUsage, other: ResourceUsage) -> ResourceUsage:
    return ResourceUsage(*map(max, astuple(usage), astuple(other)))


def trend(
    cluster: ClusterModel,
    value_of: Callable[[UsagePeriod], float],
    cells: int,
    periods_per_cell: int = 1,
) -> list[float]:
    """The peak of a value in each cell of ``periods_per_cell`` periods, the newest last.

    A cell keeps its periods until it is the first and leaves: charts move, they do not flicker.
    """
    values = [0.0] * cells
    if not cluster.periods:
        return values
    last = cluster.periods[-1].number // periods_per_cell
    for period in reversed(cluster.periods):
        index = cells - 1 - last + period.number // periods_per_cell
        if index < 0:
            break
        values[index] = max(values[index], value_of(period))
    return values
