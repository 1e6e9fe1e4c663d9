"""The dashboard's model of the cluster, built from the updates that a manager streams."""

import datetime as dt
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import reduce
from itertools import groupby
from operator import add
from typing import Final, TypeVar

import msgspec
from msgspec.structs import astuple, replace

from swarmlet.display.cells import ENDED, HALTED, UPDATING
from swarmlet.display.reads import ApiRead, ReadResult
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.api_routes import Reply
from swarmlet.model.dashboard import (
    Board,
    BoardEvent,
    BoardRow,
    HealthSummary,
    NetworkRow,
    NodeRow,
    ProblemList,
    RaftStatus,
    ResourceUsage,
    RouteRow,
    ServiceRow,
    TaskRow,
    UsageSample,
)
from swarmlet.model.problems import ClusterProblem, ProblemKind, Severity
from swarmlet.model.service_health import SlotProblemCause
from swarmlet.runtime.clock import SECOND, Instant

# --- task summaries -----------------------------------------------------------------------------
# The tasks of a service in the order of the tables, sorted when one of them changes.

#: The ended states of a task that was stopped on purpose.
STOPPED: Final = frozenset({"shutdown", "remove", "orphaned"})
#: The ended states of a task that failed.
BROKEN: Final = frozenset({"failed", "rejected"})


class TaskSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The tasks of a service, sorted by slot or node, then newest first.

    ``live`` are the tasks that have not ended, or that ended without a replacement. ``states``
    counts them by state. ``legacy_health`` is the service's health as computed here, for managers
    of version 0.1, which send none.
    """

    tasks: tuple[TaskRow, ...] = ()
    live: tuple[TaskRow, ...] = ()
    states: Mapping[str, int] = {}
    legacy_health: HealthSummary = HealthSummary()


def summarize_tasks(tasks: Iterable[TaskRow], nodes: Mapping[str, str]) -> TaskSummary:
    """Sort and summarise the tasks of one service; ``nodes`` maps node IDs to names."""

    def slot_key(task: TaskRow) -> tuple[int, str]:
        return task.slot, "" if task.slot else nodes.get(task.node, task.node)

    newest = sorted(tasks, key=lambda task: -task.created)
    ordered = tuple(sorted(newest, key=slot_key))
    live: list[TaskRow] = []
    reason = ""
    completed = 0
    for _, group in groupby(ordered, slot_key):
        slot = list(group)
        latest = slot[0]
        if latest.state == "complete" and latest.desired == "complete":
            completed += 1
            continue
        # The latest task counts also if it has ended by itself, or a failed slot would not show.
        if latest.state not in STOPPED:
            live.append(latest)
        live += [task for task in slot[1:] if task.state not in ENDED]
        reason = reason or _slot_error(slot)
    running = [t for t in live if t.state == "running" and t.desired not in STOPPED]
    return TaskSummary(
        tasks=ordered,
        live=tuple(live),
        states=Counter(task.state for task in live),
        legacy_health=HealthSummary(
            running=len(running),
            updated=sum(task.current for task in running),
            completed=completed,
            cause="no-place" if any(task.state == "pending" for task in live) else "failing",
            reason=reason,
        ),
    )


def _slot_error(slot: list[TaskRow]) -> str:
    """Why a slot has no running task: the error of its newest task, or of an earlier one."""
    newest = slot[0]
    if newest.state in {"running", "complete", *STOPPED}:
        return ""
    return newest.error or first_error(slot[1:])


def first_error(tasks: Iterable[TaskRow]) -> str:
    """The error of the first failed or rejected task; "" if there is none."""
    return next((task.error or task.state for task in tasks if task.state in BROKEN), "")


# --- cluster ------------------------------------------------------------------------------------

_FAILURES: Final = frozenset({SlotProblemCause.FAILING, SlotProblemCause.FAILED})

R = TypeVar("R", bound=BoardRow)

#: A chart cell shows the peak of this period, so that short peaks stay visible.
PERIOD: Final = 10 * SECOND
#: Periods that are kept: ten minutes.
PERIODS: Final = 60
#: The cells of a table's small chart, and the periods of each: five minutes.
TREND: Final = 10
TREND_PERIODS: Final = 3
#: The number of events that are kept for scrolling back.
EVENTS: Final = 1000

NOTHING: Final = ResourceUsage()
_NO_TASKS: Final = TaskSummary()


class UsagePeriod(msgspec.Struct, frozen=True):
    """The peak usage in one period of a chart; ``total`` is that of all nodes together."""

    number: int
    total: ResourceUsage
    nodes: Mapping[str, ResourceUsage]
    services: Mapping[str, ResourceUsage]


class ClusterModel(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster as the dashboard shows it: its objects by ID, their usage, and events.

    ``stale_reason`` is set without a quorum or on a lagging manager. ``zone`` is the reader's time
    zone; None for that of this machine, with its summer time.
    """

    at: Instant = Instant(0)
    name: str = ""
    stale_reason: str = ""
    role: ClientRole = ClientRole.ADMIN
    raft: RaftStatus = RaftStatus(leader="", term=0, commit=0)
    nodes: Mapping[str, NodeRow] = {}
    services: Mapping[str, ServiceRow] = {}
    tasks: Mapping[str, TaskRow] = {}
    networks: Mapping[str, NetworkRow] = {}
    routes: Mapping[str, RouteRow] = {}
    summaries: Mapping[str, TaskSummary] = {}
    #: The number of tasks that have not ended, by node.
    task_counts: Mapping[str, int] = {}
    sample: UsageSample = UsageSample(at=Instant(0))
    periods: tuple[UsagePeriod, ...] = ()
    events: tuple[BoardEvent, ...] = ()
    problems: ProblemList = ProblemList()
    #: Whether the manager sends ``problems``. Up to version 0.2, they are derived from the rows.
    has_list: bool = False
    #: The problems by what they mark, the worst first; see :func:`problems_of`.
    marks: Mapping[tuple[str, str], Sequence[ClusterProblem]] = {}
    #: The instants that the manager's sentences name, by their spelling there.
    times: Mapping[str, Instant] = {}
    #: What was read besides the board, by path.
    results: Mapping[str, ReadResult] = {}
    zone: dt.tzinfo | None = dt.UTC

    @property
    def used(self) -> ResourceUsage:
        return reduce(add, self.sample.nodes.values(), NOTHING)

    def answer(self, read: ApiRead[Reply]) -> Reply | None:
        """The last reply to one of the dashboard's API requests; None if there is none yet."""
        reply: Reply | None = self.results.get(read.path, ReadResult()).value
        return reply


def apply_board(before: ClusterModel, board: Board) -> ClusterModel:
    """Apply a manager's update (changed rows, usage, events) to the dashboard's cluster model."""
    old = ClusterModel(zone=before.zone, results=before.results) if board.whole else before
    nodes = _merge_rows(old.nodes, board.rows.nodes, board.gone.nodes)
    tasks = _merge_rows(old.tasks, board.rows.tasks, board.gone.tasks)
    after = replace(
        old,
        at=board.at,
        name=board.cluster or old.name,
        stale_reason=board.doubt,
        role=board.role,
        raft=board.raft or old.raft,
        problems=board.problems or old.problems,
        has_list=old.has_list or board.problems is not None,
        nodes=nodes,
        services=_merge_rows(old.services, board.rows.services, board.gone.services),
        tasks=tasks,
        networks=_merge_rows(old.networks, board.rows.networks, board.gone.networks),
        routes=_merge_rows(old.routes, board.rows.routes, board.gone.routes),
        sample=board.samples[-1] if board.samples else old.sample,
        periods=reduce(_add_sample, board.samples, old.periods)[-PERIODS:],
        events=(old.events + board.events)[-EVENTS:],
    )
    if after.services is not old.services:
        named = (pair for row in after.services.values() for pair in row.times.items())
        after = replace(after, times=dict(named))
    if tasks is not old.tasks:
        touched = {row.service for row in board.rows.tasks}
        touched |= {old.tasks[ident].service for ident in board.gone.tasks if ident in old.tasks}
        after = replace(
            after,
            summaries={**old.summaries, **_evaluate_services(tasks, touched, nodes)},
            task_counts=Counter(task.node for task in tasks.values() if task.state not in ENDED),
        )
    if not after.has_list:
        after = replace(after, problems=ProblemList(found=tuple(_problems_in_rows(after))))
    return replace(after, marks=_problems_by_object(after))


def problems_of(cluster: ClusterModel, kind: str, key: str) -> Sequence[ClusterProblem]:
    """The problems that affect a ``service`` or ``stack`` (by name) or a ``node`` (by ID).

    If ``kind`` is a :class:`ProblemKind`: the problems of that kind for the object named ``key``.
    """
    return cluster.marks.get((kind, key), ())


def _problems_by_object(cluster: ClusterModel) -> dict[tuple[str, str], list[ClusterProblem]]:
    """Index the problems by affected object. A service and its sidecars share their problems."""
    marks = defaultdict[tuple[str, str], list[ClusterProblem]](list)
    for problem in sorted(cluster.problems.found, key=lambda problem: -problem.severity):
        owners = [("service", problem.service), ("stack", problem.stack)]
        if not (problem.service or problem.stack):
            owners = [("node", node_id) for node_id in problem.node_ids]
        for key in (*owners, (problem.kind, problem.object)):
            marks[key].append(problem)
    sidecars = [row for row in cluster.services.values() if row.main] if marks else []
    for row in sidecars:
        marks["service", row.main] += marks["service", row.name]
        marks["service", row.main].sort(key=lambda problem: -problem.severity)
    return marks | {("service", row.name): marks["service", row.main] for row in sidecars}


def is_update_the_problem(cluster: ClusterModel, row: ServiceRow) -> bool:
    """Whether to show a paused update as a service's problem.

    That is needed only with managers up to 0.2, which send no list of problems.
    """
    return not cluster.has_list and row.update in HALTED and not blocking_reason(cluster, row)


def _problems_in_rows(cluster: ClusterModel) -> Iterator[ClusterProblem]:
    """The problems that the rows show, for a manager up to version 0.2, which has no list."""
    for node in cluster.nodes.values():
        if node.state != "ready" or (node.manager and not node.reachable):
            kind = (
                ProblemKind.MANAGER_UNREACHABLE if node.state == "ready" else ProblemKind.NODE_DOWN
            )
            yield ClusterProblem(
                id=node.id, kind=kind, object=node.name, reason=node.message, node_ids=(node.id,)
            )
    for row in cluster.services.values():
        if is_update_the_problem(cluster, row):
            reason = row.message
        else:
            reason = blocking_reason(cluster, row)
        if reason:
            is_failing = row.update in HALTED or service_health(cluster, row).cause in _FAILURES
            yield ClusterProblem(
                id=row.id,
                kind=ProblemKind.SERVICE_UNHEALTHY,
                object=row.name,
                reason=reason,
                service=row.name,
                stack=row.stack,
                severity=Severity.DEGRADED if is_failing else Severity.WARNING,
            )


def task_summary(cluster: ClusterModel, row: ServiceRow) -> TaskSummary:
    """The summary of a service's tasks; empty if it has none."""
    return cluster.summaries.get(row.id, _NO_TASKS)


def service_health(cluster: ClusterModel, row: ServiceRow) -> HealthSummary:
    """A service's health from the manager, or derived from its tasks for version 0.1."""
    return row.health or task_summary(cluster, row).legacy_health


def blocking_reason(cluster: ClusterModel, row: ServiceRow) -> str:
    """Why a service's task does not run or fails its check, even if no problem is listed for it."""
    health = service_health(cluster, row)
    is_over = health.converged and row.update not in UPDATING and health.cause != "check-fails"
    return "" if is_over else health.reason


def _merge_rows(
    before: Mapping[str, R], rows: Sequence[R], removed: Sequence[str]
) -> Mapping[str, R]:
    """A table with rows added, replaced and removed; the same object if nothing changed."""
    if not rows and not removed:
        return before
    after = {**before, **{row.id: row for row in rows}}
    for ident in removed:
        after.pop(ident, None)
    return after


def _evaluate_services(
    tasks: Mapping[str, TaskRow], services: Collection[str], nodes: Mapping[str, NodeRow]
) -> dict[str, TaskSummary]:
    by_service: dict[str, list[TaskRow]] = defaultdict(list)
    for task in tasks.values():
        if task.service in services:
            by_service[task.service].append(task)
    names = {node.id: node.name for node in nodes.values()}
    return {service: summarize_tasks(by_service[service], names) for service in services}


def _add_sample(periods: tuple[UsagePeriod, ...], sample: UsageSample) -> tuple[UsagePeriod, ...]:
    """Merge a usage sample into the last period, or begin a new period with it."""
    number = sample.at // PERIOD
    total = reduce(add, sample.nodes.values(), NOTHING)
    if not periods or periods[-1].number < number:
        return (*periods, UsagePeriod(number, total, sample.nodes, sample.services))
    last = periods[-1]
    nodes = _highest_usage(last.nodes, sample.nodes)
    services = _highest_usage(last.services, sample.services)
    return (*periods[:-1], UsagePeriod(last.number, _max_usage(last.total, total), nodes, services))


def _highest_usage(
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
    """Compute a usage chart: the peak of ``value_of`` in each of ``cells`` columns, newest last.

    A period of time always stays in the same group, so charts scroll and do not flicker.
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
