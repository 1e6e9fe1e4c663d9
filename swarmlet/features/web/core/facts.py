"""Selects and groups the dashboard's rows for the templates."""

import datetime as dt
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Sized
from typing import Any, Final, NamedTuple

from swarmlet.display.cells import ENDED, UPDATING, Span
from swarmlet.display.cluster import ClusterModel, service_health
from swarmlet.display.resources import nodes, services, tasks
from swarmlet.display.table import AnyTable, ListScope
from swarmlet.display.times import split_at_times
from swarmlet.features.web.core.places import PAGE_ROWS, PagePlace, link, log_span
from swarmlet.model.access.roles import Caller, Permission
from swarmlet.model.cluster_name import UNNAMED
from swarmlet.model.dashboard import NodeRow, ServiceRow, TaskRow
from swarmlet.model.disks import DiskReport, DiskSpace
from swarmlet.model.problem_groups import ProblemGroup, group_problems
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.runtime.clock import SECOND

#: The most tiles of the map. Beyond them, one tile stands for a service's tasks in one state.
MAX_TILES: Final = 400

#: A command in an advice. It begins a clause, or follows "and" or "run", and ends with its clause.
_COMMAND: Final = re.compile(
    r"(?:^|(?<=[:;] )|(?<=\b(?:and|run) ))((?:sudo|swarmlet|docker) .*?)(?=[,;] |$)"
)


def is_allowed(caller: Caller, action: str) -> bool:
    return caller.has(Permission.ADMIN if action in {"drain", "activate"} else Permission.DEPLOY)


def has_name(cluster: ClusterModel) -> bool:
    return cluster.name not in {"", UNNAMED}


def cluster_title(cluster: ClusterModel) -> str:
    """The cluster's name; without one, that of its first manager."""
    if has_name(cluster):
        return cluster.name
    return min((node.name for node in cluster.nodes.values() if node.manager), default="")


def find_service(cluster: ClusterModel, name: str) -> ServiceRow | None:
    return next((row for row in cluster.services.values() if row.name == name), None)


def find_node(cluster: ClusterModel, reference: str) -> NodeRow | None:
    """The node with this ID or, failing that, with this name."""
    by_name = (row for row in cluster.nodes.values() if row.name == reference)
    return cluster.nodes.get(reference) or next(by_name, None)


def node_link(cluster: ClusterModel, row: NodeRow) -> str:
    """The address of a node: by its name, unless another node has that too."""
    is_unique = sum(other.name == row.name for other in cluster.nodes.values()) == 1
    return link("nodes", row.name if is_unique and row.name.strip(".") else row.id)


def service_status(cluster: ClusterModel, row: ServiceRow) -> Span:
    """A service's state as on the dashboard, with text in place of a progress bar or a blank."""
    state = services.service_state(cluster, row)
    severity = services.service_severity(cluster, row)
    if row.update in UPDATING and not services.is_stopped(row):
        verb = "rolling back" if row.update == "rollback_started" else "updating"
        updated = service_health(cluster, row).updated
        return Span(f"{verb} {updated}/{row.wanted}", severity or state.style)
    if state.text:
        return Span(state.text, severity or state.style)
    if service_health(cluster, row).running:
        return Span("running", "good")
    return Span("idle" if services.is_job(row) else "no tasks", "dim")


def by_urgency(cluster: ClusterModel, rows: Iterable[ServiceRow]) -> list[ServiceRow]:
    """Services with the worst problem first, then by name."""
    return sorted(rows, key=lambda row: (-services.urgency(cluster, row)[0], row.name))


def cells(cluster: ClusterModel, table: AnyTable, row: object, *titles: str) -> list[Span]:
    """The dashboard's cells of a row, in the columns with these titles."""
    columns = {column.title: column for column in table.columns}
    return [columns[title].cell(cluster, row) for title in titles]


def matching(cluster: ClusterModel, table: AnyTable, rows: Iterable[Any], text: str) -> list[Any]:
    """The rows that contain all words of a filter."""
    words = text.lower().split()
    return [row for row in rows if all(word in table.words(cluster, row).lower() for word in words)]


class RowPage(NamedTuple):
    """One page of a list, the position of its first row, and the addresses of its neighbours."""

    rows: Sequence[Any]
    start: int
    total: int
    before: str
    after: str


def paginate(rows: Sequence[Any], place: PagePlace, size: int = PAGE_ROWS) -> RowPage:
    """The page of a list that the address selects; the last one if there are fewer."""
    text, last = place.option("page"), max(1, -(-len(rows) // size))
    number = min(max(1, int(text[:6])), last) if text.isascii() and text.isdigit() else 1
    start = (number - 1) * size
    return RowPage(
        rows[start : start + size],
        start,
        len(rows),
        place.with_option("page", number - 1) if number > 1 else "",
        place.with_option("page", number + 1) if number < last else "",
    )


def count_starting(cluster: ClusterModel) -> int:
    """The number of services, other than jobs, that lack running tasks outside of an update."""
    return sum(
        not (services.is_job(row) or row.update in UPDATING)
        and not services.is_converged(cluster, row)
        and services.ready_count(cluster, row) < row.wanted
        for row in cluster.services.values()
    )


def problem_groups(cluster: ClusterModel, node_id: str = "") -> list[ProblemGroup]:
    """The groups of all problems, or those that concern a node."""
    groups = group_problems(cluster.problems.found)
    return [g for g in groups if not node_id or any(node_id in p.node_ids for p in g.members)]


def problem_link(problem: ClusterProblem) -> str:
    """The view that says most about a problem."""
    section = {
        ProblemKind.VOLUME_UNPROTECTED: "volumes",
        ProblemKind.COMMITS_HANG: "volumes",
        ProblemKind.CERTIFICATE_FAILED: "routes",
        ProblemKind.WORK_UNFINISHED: "work",
    }
    if problem.kind in section:
        return link(section[problem.kind])
    if problem.service or problem.stack:
        return link("services" if problem.service else "stacks", problem.service or problem.stack)
    return link("nodes", *(problem.node_ids if len(problem.node_ids) == 1 else ()))


class TaskTile(NamedTuple):
    """A tile of the map, for one task or for several in one state."""

    state: Span
    name: str
    size: int


def task_map(cluster: ClusterModel) -> dict[str, list[tuple[ServiceRow, list[TaskTile]]]]:
    """The tiles of the tasks that have not ended, by node ID and service; "" is no node."""
    live = [task for task in cluster.tasks.values() if task.state not in ENDED]
    grouped = defaultdict[tuple[str, str], list[TaskRow]](list)
    for task in sorted(live, key=lambda task: (task.slot, task.created)):
        if service := cluster.services.get(task.service):
            grouped[service.name, task.node if task.node in cluster.nodes else ""].append(task)
    by_node = defaultdict[str, list[tuple[ServiceRow, list[TaskTile]]]](list)
    for (_, node_id), rows in sorted(grouped.items()):
        tiles = _tiles(cluster, rows, is_merged=len(live) > MAX_TILES)
        by_node[node_id].append((cluster.services[rows[0].service], tiles))
    return dict(by_node)


def map_page(cluster: ClusterModel, placed: Mapping[str, Sized], place: PagePlace) -> RowPage:
    """The nodes on one page of the map: fewer if each has many services."""
    most = max(map(len, placed.values()), default=1)
    return paginate(nodes.node_rows(cluster, ListScope()), place, max(3, MAX_TILES // (most + 3)))


def _tiles(cluster: ClusterModel, rows: list[TaskRow], *, is_merged: bool) -> list[TaskTile]:
    states = [tasks.task_state(cluster, task) for task in rows]
    if is_merged:
        return [TaskTile(state, "", states.count(state)) for state in sorted(set(states))]
    names = (tasks.task_name(cluster, task) for task in rows)
    return [TaskTile(state, name, 1) for state, name in zip(states, names, strict=True)]


def disk_spaces(report: DiskReport | None) -> dict[str, list[DiskSpace]]:
    """The disks in an answer of ``/swarmlet/disks`` by node ID, the one with least room first."""
    nodes_disks = report.nodes if report else ()
    return {
        node.id: sorted((disk.space for disk in node.disks), key=lambda space: space.free)
        for node in nodes_disks
    }


def log_command(place: PagePlace) -> list[str]:
    """The command line that prints the lines of a view of logs."""
    task, (since, until) = place.option("task"), log_span(place, 0)
    since = since if until or not since else place.option("since")
    options = {"--since": since, "--until": until, "--grep": place.option("q")}
    words = [word for option in options.items() if option[1] for word in option]
    words += ["--ignore-case"] if place.option("q") else []
    noun = "task" if task else place.section.removesuffix("s")
    return ["swarmlet", noun, "logs", *words, task or place.name]


def iso_time(instant: int) -> str:
    """An instant as the browser reads it. The browser shows it in its own time zone."""
    return dt.datetime.fromtimestamp(instant // SECOND, dt.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def advice_parts(advice: str) -> list[tuple[str, bool]]:
    """Split an advice into words and commands; the second value says whether a part is a command.

    People copy whatever looks like code into a shell, so words must not look like it.
    """
    return [(text, place % 2 == 1) for place, text in enumerate(_COMMAND.split(advice)) if text]


def sentence_parts(cluster: ClusterModel, text: str, length: int) -> Iterator[str | int]:
    """The words and the instants of a sentence, shortened to about ``length`` characters."""
    # Shortened first, a time could lose its zone and would then not be recognised.
    for part in split_at_times(cluster, text):
        if isinstance(part, str):
            if len(part) > length:
                yield f"{part[:length]} …"
                return
            length -= len(part)
        yield part
