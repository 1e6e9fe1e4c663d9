"""Facts and charts about the object of a page."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from textwrap import wrap
from typing import Final, NamedTuple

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
from swarmlet.display.resources import networks, nodes, routes, services, tasks
from swarmlet.display.table import ListScope
from swarmlet.model.dashboard import (
    NetworkRow,
    NodeRow,
    ResourceUsage,
    ServiceRow,
    TaskRow,
    image_version,
)
from swarmlet.runtime.plain_text import one_line
from swarmlet.tui.core.text import Line, fit_line, join_columns, keep_end, line_width, rule

# --- details ------------------------------------------------------------------------------------

Detail = tuple[str, Span]

#: Cells before the value of a fact, and lines that a reason may take.
_INDENT: Final = 10
_REASON_LINES: Final = 3
#: The most routes in a service's details.
_ROUTE_LINES: Final = 4


def detail_lines(scope: ListScope, cluster: ClusterModel, width: int) -> list[Line]:
    """Render the details of a task or network, or of a service or node with usage charts."""
    kind, ident, _ = scope
    half = (width - 2) // 2
    notes: list[Detail] = []
    if kind == "service" and (service := cluster.services.get(ident)):
        facts = list(_service_facts(cluster, service, half))
        notes = [*_service_reasons(cluster, service, width)]
        notes += _route_facts(cluster, scope)
        notes += [(one_line(topic), Span(line)) for topic, line in service.notes]
        usage = usage_lines(
            *(cluster, services.service_usage(cluster, service)),
            lambda period: period.services.get(ident, NOTHING),
            half,
        )
    elif kind == "node" and (node := cluster.nodes.get(ident)):
        facts = list(_node_facts(cluster, node))
        usage = usage_lines(
            *(cluster, nodes.node_usage(cluster, node)),
            lambda period: period.nodes.get(ident, NOTHING),
            *(half, ResourceUsage(cpu=node.nano_cpus, memory=node.memory)),
        )
    elif kind == "task" and (task := cluster.tasks.get(ident)):
        return _format_facts(_task_facts(cluster, task, width), width)
    elif kind == "network" and (network := cluster.networks.get(ident)):
        return _format_facts(_network_facts(cluster, network), width)
    else:
        return []
    columns = join_columns([(_format_facts(facts, half), half), (usage, half)])
    return [*columns, *_format_facts(notes, width)]


def _format_facts(facts: Iterable[Detail], width: int) -> list[Line]:
    return [
        fit_line((Span(f" {key:<9}", "dim"), Span(one_line(value.text), value.style)), width)
        for key, value in facts
    ]


def _wrapped_detail(key: str, value: Span, width: int) -> Iterator[Detail]:
    texts = wrap(one_line(value.text), width - _INDENT, max_lines=_REASON_LINES, placeholder="…")
    for number, text in enumerate(texts):
        yield "" if number else key, Span(text, value.style)


def _service_reasons(cluster: ClusterModel, row: ServiceRow, width: int) -> Iterator[Detail]:
    """Yield the lines ``why`` (the problem) and ``update`` of a service's detail page."""
    reason = services.service_note(cluster, row)
    yield from _wrapped_detail("why", Span(reason, services.service_severity(cluster, row)), width)
    if not is_update_the_problem(cluster, row):
        yield from _wrapped_detail("update", Span(row.message), width)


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
    if reason := nodes.node_note(cluster, row) or row.message:
        yield "why", Span(reason, nodes.node_severity(cluster, row))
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


def _task_facts(cluster: ClusterModel, task: TaskRow, width: int) -> Iterator[Detail]:
    state = tasks.task_state(cluster, task)
    location = f" on {tasks.task_node(cluster, task)}" if task.node else ""
    yield (
        "state",
        Span(f"{state.text}{location} for {amounts.age(task.since, cluster.at)}", state.style),
    )
    if error := tasks.task_error(cluster, task):
        yield from _wrapped_detail("why", Span(error, tasks.task_severity(cluster, task)), width)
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
    value: Callable[[ResourceUsage], float]
    label: str
    short: str
    limit: float = 0


def _network_bytes(usage: ResourceUsage) -> int:
    return usage.received + usage.sent


def _disk_bytes(usage: ResourceUsage) -> int:
    return usage.read + usage.written


def _cluster_gauges(cluster: ClusterModel) -> tuple[Gauge, ...]:
    usage = cluster.used
    nodes = cluster.nodes.values()
    cpus = sum(n.nano_cpus for n in nodes)
    memory = sum(n.memory for n in nodes)
    busy = format_percent(usage.cpu, cpus)
    full = format_percent(usage.memory, memory)
    flow = f"↓{short_bytes(usage.received)} ↑{short_bytes(usage.sent)}/s"
    disk = f"r {short_bytes(usage.read)} w {short_bytes(usage.written)}/s"
    return (
        Gauge("CPU", attrgetter("cpu"), f"{busy} of {cpus / 1e9:g} cores", busy, cpus),
        Gauge("Memory", attrgetter("memory"), f"{full} of {short_bytes(memory)}", full, memory),
        Gauge("Network", _network_bytes, flow, f"{short_bytes(_network_bytes(usage))}/s"),
        Gauge("Disk", _disk_bytes, disk, f"{short_bytes(_disk_bytes(usage))}/s"),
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
    return trend(cluster, lambda period: gauge.value(period.total), cells)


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
    current: ResourceUsage,
    usage_of: Callable[[UsagePeriod], ResourceUsage],
    width: int,
    limits: ResourceUsage = NOTHING,
) -> list[Line]:
    """Sparklines of one object's recent usage, with its current and peak values."""
    cells = max(1, min(PERIODS, width - 30))

    def line(field: str) -> Line:
        values = trend(cluster, lambda period: getattr(usage_of(period), field), cells)
        spans = (
            Span(f" {_TITLES.get(field, field):<8}", "dim"),
            Span(sparkline(values, getattr(limits, field) or max(values)), "busy"),
            Span(f" {amounts.format_usage(field, getattr(current, field)):>8}"),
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
