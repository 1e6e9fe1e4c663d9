"""Facts about the object that a page is about. Pure."""

from collections.abc import Iterator, Sequence

from swarmlet.model.board import NetworkRow, NodeRow, ResourceUsage, ServiceRow, TaskRow
from swarmlet.tui import amounts, charts, networks, nodes, services, tasks
from swarmlet.tui.cluster import NOTHING, ClusterModel
from swarmlet.tui.table import ListScope
from swarmlet.tui.text import Line, Span, fit_line, join_columns, sanitize

Detail = tuple[str, Span]


def detail_lines(scope: ListScope, cluster: ClusterModel, width: int) -> list[Line]:
    """What is known of an object, and beside it what it uses."""
    kind, ident, _ = scope
    half = (width - 2) // 2
    if kind == "service" and (service := cluster.services.get(ident)):
        facts = list(_service_facts(cluster, service))
        usage = charts.usage_lines(
            *(cluster, services.service_usage(cluster, service)),
            lambda period: period.services.get(ident, NOTHING),
            half,
        )
    elif kind == "node" and (node := cluster.nodes.get(ident)):
        facts = list(_node_facts(cluster, node))
        usage = charts.usage_lines(
            *(cluster, nodes.node_usage(cluster, node)),
            lambda period: period.nodes.get(ident, NOTHING),
            *(half, ResourceUsage(cpu=node.nano_cpus, memory=node.memory)),
        )
    elif kind == "task" and (task := cluster.tasks.get(ident)):
        return _format_facts(list(_task_facts(cluster, task)), width)
    elif kind == "network" and (network := cluster.networks.get(ident)):
        return _format_facts(list(_network_facts(cluster, network)), width)
    else:
        return []
    return join_columns([(_format_facts(facts, half), half), (usage, half)])


def _format_facts(facts: Sequence[Detail], width: int) -> list[Line]:
    return [fit_line((Span(f" {key:<9}", "dim"), *value_of(value)), width) for key, value in facts]


def value_of(value: Span) -> Line:
    """A fact's text, which may come from anywhere."""
    return (Span(sanitize(value.text), value.style),)


def _service_facts(cluster: ClusterModel, row: ServiceRow) -> Iterator[Detail]:
    before, current = row.before, row.image
    yield "image", Span(f"{current} (was {before})" if before not in ("", current) else current)
    count = services.format_replicas(cluster, row)
    yield "replicas", Span(f"{count.text} {row.mode}", count.style)
    state = services.service_state(cluster, row)
    if state.text or row.message:
        yield "state", Span(f"{state.text} {row.message}".strip(), state.style)
    if reason := services.service_note(cluster, row):
        yield "why", Span(reason, services.service_severity(cluster, row))
    yield "ports", Span(services.format_ports(row) or "–")
    names = [cluster.networks[i].name for i in row.networks if i in cluster.networks]
    yield "networks", Span(" ".join(names) or "–")
    yield "age", Span(amounts.format_age(row.created, cluster.at))


def _node_facts(cluster: ClusterModel, row: NodeRow) -> Iterator[Detail]:
    yield "state", nodes.node_state(cluster, row)
    if row.message:
        yield "why", Span(row.message, nodes.node_severity(cluster, row))
    yield "role", nodes.node_role(cluster, row)
    yield "address", Span(row.addr)
    yield (
        "machine",
        Span(f"{row.nano_cpus / 1e9:g} cores, {amounts.format_bytes(row.memory)} memory"),
    )
    yield "engine", Span(row.engine)
    if row.labels:
        yield "labels", Span(nodes.format_labels(row))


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
        Span(
            f"{state.text}{location} for {amounts.format_age(task.since, cluster.at)}", state.style
        ),
    )
    if error := tasks.task_error(cluster, task):
        yield "why", Span(error, tasks.task_severity(cluster, task) or "warn")
    usage = tasks.task_usage(cluster, task)
    limit = f" of {amounts.format_bytes(task.memory)}" if task.memory else ""
    yield (
        "uses",
        Span(
            f"{amounts.format_cpu(usage.cpu)} CPU, "
            f"{amounts.format_bytes(usage.memory)}{limit} memory"
        ),
    )
    yield "image", Span(task.image)
