"""Facts and charts about the object of a page."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import astuple

from swarmlet.display import amounts
from swarmlet.display.amounts import format_cpu, format_percent, short_bytes
from swarmlet.display.cells import Span, chart, format_mode, sparkline
from swarmlet.display.cluster import (
    BROKEN,
    NOTHING,
    PERIODS,
    ClusterModel,
    UsagePeriod,
    is_update_the_problem,
    trend,
)
from swarmlet.display.reads import AnyRead
from swarmlet.display.resources import networks, nodes, routes, services, tasks, volumes
from swarmlet.display.table import ListScope
from swarmlet.display.times import from_stamp, local_text, local_time
from swarmlet.model.dashboard import (
    NetworkRow,
    NodeRow,
    ResourceUsage,
    ServiceRow,
    TaskRow,
    image_version,
)
from swarmlet.runtime.plain_text import one_line
from swarmlet.tui.core.screen import history
from swarmlet.tui.core.screen.history import Detail
from swarmlet.tui.core.text import (
    Line,
    fit_line,
    join_columns,
    keep_end,
    line_width,
    rule,
    wrap_text,
)

# --- details ------------------------------------------------------------------------------------

#: Cells before the value of a fact, and lines that a reason may take.
_INDENT: Final = 10
_REASON_LINES: Final = 6
#: The most routes in a service's details.
_ROUTE_LINES: Final = 4


def reads(scope: ListScope, cluster: ClusterModel) -> Iterator[AnyRead]:
    """The API requests that the details of an object need, besides the stream of rows."""
    if scope.kind == "volume":
        yield volumes.VOLUMES
    yield from history.reads(scope, cluster)


def detail_lines(scope: ListScope, cluster: ClusterModel, width: int) -> list[Line]:
    """Render the details of an object; those of a service or node have usage charts.

    What is wrong comes first, since a low screen has no room for all lines.
    """
    kind, ident, _ = scope
    half = (width - 2) // 2
    notes: list[Detail] = []
    if kind == "service" and (service := cluster.services.get(ident)):
        reasons = list(_service_reasons(cluster, service))
        facts = list(_service_facts(cluster, service, half))
        notes += _route_facts(cluster, scope)
        notes += [(one_line(topic), Span(line)) for topic, line in service.notes]
        usage = usage_lines(
            *(cluster, cluster.sample.services.get(ident)),
            lambda period: period.services.get(ident, NOTHING),
            half,
        )
    elif kind == "node" and (node := cluster.nodes.get(ident)):
        reason = nodes.node_note(cluster, node) or node.message
        reasons = [("why", Span(reason, nodes.node_severity(cluster, node)))]
        facts = list(_node_facts(cluster, node))
        notes += history.disk_facts(cluster, ident)
        usage = usage_lines(
            *(cluster, cluster.sample.nodes.get(ident)),
            lambda period: period.nodes.get(ident, NOTHING),
            *(half, ResourceUsage(cpu=node.nano_cpus, memory=node.memory)),
        )
    else:
        return _format_facts(cluster, _plain_facts(cluster, scope), width)
    peaks, peak_notes = history.peak_lines(scope, cluster, width)
    return [
        *_format_facts(cluster, reasons, width),
        *join_columns([(_format_facts(cluster, facts, half), half), (usage, half)]),
        *(fit_line(line, width) for line in peaks),
        *_format_facts(cluster, (*peak_notes, *notes), width),
    ]


def _plain_facts(cluster: ClusterModel, scope: ListScope) -> Iterable[Detail]:
    """The lines of details for an object without charts; none if it does not exist."""
    kind, ident, _ = scope
    if kind == "task" and (task := cluster.tasks.get(ident)):
        return _task_facts(cluster, task)
    if kind == "network" and (network := cluster.networks.get(ident)):
        return _network_facts(cluster, network)
    if kind == "job" and (job := cluster.services.get(ident)):
        notes = ((one_line(topic), Span(line)) for topic, line in job.notes)
        return (*_service_reasons(cluster, job), *notes)
    if kind == "volume":
        rows = (row for row in volumes.volume_rows(cluster, scope) if row.name == ident)
        return [fact for row in rows for fact in _volume_facts(cluster, row)]
    return ()


def _format_facts(cluster: ClusterModel, facts: Iterable[Detail], width: int) -> list[Line]:
    """Render facts, each in as many lines as it needs. An empty one is left out."""
    lines = []
    for key, value in facts:
        texts = wrap_text(local_text(cluster, value.text), width - _INDENT, _REASON_LINES)
        for number, text in enumerate(texts):
            label = f" {'' if number else key:<9}"
            if key == "why":  # sentences in yellow cannot be read on a light terminal
                line = (Span(label, value.style or "dim"), Span(text))
            else:
                line = (Span(label, "dim"), Span(text, value.style))
            lines.append(fit_line(line, width))
    return lines


def _service_reasons(cluster: ClusterModel, row: ServiceRow) -> Iterator[Detail]:
    """Yield the lines ``why`` (the problem) and ``update`` of a service's detail page."""
    yield "why", Span(services.service_note(cluster, row), services.service_severity(cluster, row))
    if not is_update_the_problem(cluster, row):
        yield "update", Span(row.message)


def _volume_facts(cluster: ClusterModel, row: volumes.VolumeRow) -> Iterator[Detail]:
    volume = row.volume
    users = " ".join(volume.services) or "no service"
    yield "data", Span(f"on {volume.node} ({volume.role}), for {users}")
    yield "state", volumes.volume_protection(cluster, volume)
    yield "why", Span(volumes.volume_note(cluster, row), volumes.volume_severity(cluster, volume))
    for copy in row.copies:
        data_at = from_stamp(copy.updated_at)
        place = f"on {copy.node} with the data of {local_time(cluster, data_at)}"
        age = f"{amounts.age(data_at, cluster.at)} old"
        yield "copy", Span(", ".join(filter(None, (place, age, copy.status))))


def _route_facts(cluster: ClusterModel, scope: ListScope) -> Iterator[Detail]:
    rows = routes.route_rows(cluster, scope)
    for row in rows[:_ROUTE_LINES]:
        yield "route", routes.route_summary(cluster, row)
    if len(rows) > _ROUTE_LINES:
        yield "", Span(f"and {len(rows) - _ROUTE_LINES} more in the view of routes", "dim")


def _service_facts(cluster: ClusterModel, row: ServiceRow, width: int) -> Iterator[Detail]:
    current = image_version(row.image, row.digest)
    yield "image", Span(keep_end(current, width - _INDENT))
    if (before := image_version(row.before, row.before_digest)) not in ("", current):
        yield "before", Span(keep_end(before, width - _INDENT))
    count = services.format_replicas(cluster, row)
    yield "replicas", Span(f"{count.text} {format_mode(row.mode)}", count.style)
    if (state := services.service_state(cluster, row)).text:
        yield "state", state
    yield "ports", Span(services.format_ports(row) or "–")
    names = [cluster.networks[i].name for i in row.networks if i in cluster.networks]
    yield "networks", Span(" ".join(names) or "–")
    yield "age", Span(amounts.age(row.created, cluster.at))


def _node_facts(cluster: ClusterModel, row: NodeRow) -> Iterator[Detail]:
    yield "state", nodes.node_state(cluster, row)
    yield "role", nodes.node_role(cluster, row)
    yield "address", Span(row.addr)
    yield (
        "machine",
        Span(f"{row.nano_cpus / 1e9:g} cores, {short_bytes(row.memory)} memory"),
    )
    yield "engine", Span(row.engine)
    if row.labels:
        yield "labels", Span(nodes.node_labels(row))


def _network_facts(cluster: ClusterModel, row: NetworkRow) -> Iterator[Detail]:
    yield "subnet", Span(row.subnet)
    yield "taken", Span(f"{row.taken} addresses of {networks.subnet_capacity(row)}")
    if kind := networks.network_flags(cluster, row).text:
        yield "kind", Span(kind)


def _task_facts(cluster: ClusterModel, task: TaskRow) -> Iterator[Detail]:
    state = tasks.task_state(cluster, task)
    location = f" on {tasks.task_node(cluster, task)}" if task.node else ""
    yield (
        "state",
        Span(f"{state.text}{location} for {amounts.age(task.since, cluster.at)}", state.style),
    )
    yield "why", Span(tasks.task_error(cluster, task), tasks.task_severity(cluster, task))
    usage = tasks.task_usage(cluster, task)
    limit = f" of {short_bytes(task.memory)}" if task.memory else ""
    yield (
        "uses",
        Span(f"{format_cpu(usage.cpu)} CPU, {short_bytes(usage.memory)}{limit} memory"),
    )
    yield "image", Span(image_version(task.image, task.digest))


# Charts of the usage of the cluster, a node or a service, and the bar of task states.

#: The segments of the task bar: style, glyph, word, and the task states that each counts.
_STRIP: Final = (
    ("good", "■", "running", ("running",)),
    ("busy", "▣", "starting", tasks.STARTING_STATES),
    ("dim", "□", "pending", ("new", "allocated", "pending")),
    ("", "×", "failed", BROKEN),
)


class Gauge(NamedTuple):
    """A resource in the cluster's charts: its long and short label, and its limit (or 0)."""

    title: str
    value: Callable[[UsagePeriod], float]
    label: str
    short: str
    limit: float = 0


def _network_bytes(usage: ResourceUsage) -> int:
    return usage.received + usage.sent


def _disk_bytes(usage: ResourceUsage) -> int:
    return usage.read + usage.written


def _capacity(cluster: ClusterModel, reporting: Iterable[str]) -> ResourceUsage:
    """The cores and the memory of the nodes that report. A lost node would look like free room."""
    rows = [cluster.nodes[ident] for ident in reporting if ident in cluster.nodes]
    return ResourceUsage(sum(row.nano_cpus for row in rows), sum(row.memory for row in rows))


def _cluster_gauges(cluster: ClusterModel) -> tuple[Gauge, ...]:
    def share(field: str, period: UsagePeriod) -> float:
        capacity = getattr(_capacity(cluster, period.nodes), field)
        return float(getattr(period.total, field) / capacity) if capacity else 0

    usage = cluster.used
    cpus, memory, *_ = astuple(_capacity(cluster, cluster.sample.nodes))
    busy = format_percent(usage.cpu, cpus) or "–"
    full = format_percent(usage.memory, memory) or "–"
    flow = f"↓{short_bytes(usage.received)} ↑{short_bytes(usage.sent)}/s"
    disk = f"r {short_bytes(usage.read)} w {short_bytes(usage.written)}/s"
    all_flow = f"{short_bytes(_network_bytes(usage))}/s"
    all_disk = f"{short_bytes(_disk_bytes(usage))}/s"
    return (
        Gauge("CPU", partial(share, "cpu"), f"{busy} of {cpus / 1e9:g} cores", busy, 1),
        Gauge("Memory", partial(share, "memory"), f"{full} of {short_bytes(memory)}", full, 1),
        Gauge("Network", lambda period: _network_bytes(period.total), flow, all_flow),
        Gauge("I/O", lambda period: _disk_bytes(period.total), disk, all_disk),
    )


def cluster_charts(cluster: ClusterModel, width: int, height: int) -> list[Line]:
    """Side-by-side charts of the cluster's usage, each with a title and ``height`` lines."""
    chart_width = (width - 6) // 4
    blocks = [
        (
            [
                rule(gauge.title, gauge.label, chart_width),
                *_area_chart(cluster, gauge, chart_width, height),
            ],
            chart_width,
        )
        for gauge in _cluster_gauges(cluster)
    ]
    return join_columns(blocks)


def _area_chart(cluster: ClusterModel, gauge: Gauge, width: int, height: int) -> list[Line]:
    values = _gauge_values(cluster, gauge, width - 1)
    rows = chart(values, gauge.limit or max(values), height)
    return [(Span(f" {row}", "busy"),) for row in rows]


def _gauge_values(cluster: ClusterModel, gauge: Gauge, cells: int) -> list[float]:
    return trend(cluster, gauge.value, cells)


def cluster_line(cluster: ClusterModel, width: int) -> Line:
    """The cluster's usage as sparklines in one line, for small screens."""
    chart_width = width // 4
    line: list[Span] = []
    for gauge in _cluster_gauges(cluster):
        cells = max(0, chart_width - len(gauge.title) - len(gauge.short) - 4)
        values = _gauge_values(cluster, gauge, cells)
        bars = sparkline(values, gauge.limit or max(values, default=0))
        spans = (Span(f" {gauge.title} ", "title"), Span(bars, "busy"), Span(f" {gauge.short}"))
        line += fit_line(spans, chart_width)
    return tuple(line)


#: The titles of the lines of an object's usage, where they differ from its fields.
_TITLES: Final = {"cpu": "CPU", "received": "in", "sent": "out"}


def usage_lines(
    cluster: ClusterModel,
    current: ResourceUsage | None,
    usage_of: Callable[[UsagePeriod], ResourceUsage],
    width: int,
    limits: ResourceUsage = NOTHING,
) -> list[Line]:
    """Sparklines of one object's recent usage, with its current and peak values.

    ``current`` is None while nothing is reported.
    """
    cells = max(1, min(PERIODS, width - 30))

    def line(field: str) -> Line:
        values = trend(cluster, lambda period: getattr(usage_of(period), field), cells)
        now = amounts.format_usage(field, getattr(current, field)) if current else "–"
        spans = (
            Span(f" {_TITLES.get(field, field):<8}", "dim"),
            Span(sparkline(values, getattr(limits, field) or max(values)), "busy"),
            Span(f" {now:>8}"),
            Span(f"  max {amounts.format_usage(field, int(max(values)))}", "dim"),
        )
        return fit_line(spans, width)

    return list(map(line, ("cpu", "memory", "received", "sent", "read", "written")))


def task_state_bar(cluster: ClusterModel, width: int) -> Line:
    """A one-line bar of all tasks by state; each state that occurs gets at least one cell."""
    states: Counter[str] = Counter()
    for summary in cluster.summaries.values():
        states.update(summary.states)
    counts = [
        (style, glyph, word, sum(states[state] for state in field))
        for style, glyph, word, field in _STRIP
    ]
    nonzero = [count for count in counts if count[3]]
    legend = [Span(f"  {number} {word}", style) for style, _, word, number in nonzero]
    bar_width = width - line_width(legend) - 8
    total = sum(number for *_, number in nonzero)
    if bar_width < len(nonzero) or not total:
        return (Span(" tasks", "title"), *legend)
    scale = min(1.0, (bar_width - len(nonzero)) / total)
    cells = [Span(glyph * max(1, round(n * scale)), style) for style, glyph, _, n in nonzero]
    return (Span(" tasks ", "title"), *cells, *legend)
