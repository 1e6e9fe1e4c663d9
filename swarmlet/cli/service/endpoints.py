"""``service endpoints``: the addresses of a service, and the tasks behind them."""

from collections.abc import Iterator, Mapping
from itertools import zip_longest
from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import services
from swarmlet.cli.common.options import FORMAT, SERVICE
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.cli.common.tasks import fetch_tasks
from swarmlet.client.api import encode_filters
from swarmlet.client.objects import list_objects
from swarmlet.client.typed import ask
from swarmlet.display.cells import ENDED
from swarmlet.display.ports import port_ranges
from swarmlet.model.api.docker.networks import NETWORKS
from swarmlet.model.api.docker.nodes import NODES, ApiNode
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.docker.tasks import ApiTask
from swarmlet.model.api.network_checks import COUNT_CONNECTIONS, ServiceConnections
from swarmlet.model.basic_labels import WEIGHT
from swarmlet.model.ids import SHORT_ID

COLUMNS: Final = (
    Column("NETWORK", "Network", 1),
    Column("ADDRESS", "Address", 0),
    Column("ENDPOINT", "Endpoint", 2),
    Column("NODE", "Node"),
    Column("STATE", "State"),
    Column("WEIGHT", "Weight"),
    Column("CONNECTIONS", "Connections"),
)


@click.command(epilog=example("swarmlet service endpoints shop_web"))
@click.argument("service", type=SERVICE)
@FORMAT
@pass_app
def endpoints(app: App, service: str) -> None:
    """Show the addresses of a service: virtual addresses, published ports, and its tasks.

    CONNECTIONS is the present number of TCP connections of a task, or "?" if its node does not
    answer.
    """
    details = services.get_service(app, service)
    names = {network.id: network.name for network in list_objects(app.client, NETWORKS)}
    nodes = {node.id: node for node in list_objects(app.client, NODES)}
    tasks = fetch_tasks(app, encode_filters(service=[details.id]))
    answer = ask(app.client, COUNT_CONNECTIONS, id=details.id)
    rows = list(_service_rows(details, names))
    for task in sorted(tasks, key=lambda task: (task.slot, task.id)):
        if task.status.state not in ENDED:
            rows += _task_rows(task, details.spec.name, nodes.get(task.node_id), answer)
    print_table(app, COLUMNS, rows)


def _row(*cells: str) -> TableRow:
    return dict(zip_longest((column.field for column in COLUMNS), cells, fillvalue=""))


def _service_rows(service: ApiService, networks: Mapping[str, str]) -> Iterator[TableRow]:
    name = service.spec.name
    for vip in service.endpoint.virtual_ips:
        network = networks.get(vip.network_id, vip.network_id[:SHORT_ID])
        yield _row(network, _without_prefix(vip.addr), name, "", "virtual")
    for addresses, ports in services.ports_by_address(service.spec.labels, service.ports).items():
        for run in port_ranges(ports):
            mapping = run.mapping(services.format_addresses(addresses))
            yield _row("(nodes)", mapping, name, "", "host" if run.is_host_mode else "all")


def _task_rows(
    task: ApiTask, service: str, node: ApiNode | None, traffic: ServiceConnections
) -> list[TableRow]:
    host = node.description.hostname if node else ""
    is_lost = node is not None and node.status.state == "down"
    canary = " (canary)" if task.id in traffic.canaries else ""
    return [
        _row(
            attachment.network.spec.name or attachment.network.id[:SHORT_ID],
            _without_prefix(address),
            f"{service}.{task.slot or host}{canary}",
            host,
            "node down" if is_lost else _serving_state(task.status.state, task.desired_state),
            task.spec.container.labels.get(WEIGHT.name, "1"),
            str(traffic.connections.get(task.id, "?")),
        )
        for attachment in task.networks_attachments
        for address in attachment.addresses
    ]


def _serving_state(state: str, desired: str) -> str:
    """Return a task's STATE cell; "serving" means that it runs and is not being stopped."""
    if desired != "running":
        return "stopping" if desired in ENDED else f"{state}, waits"
    return "serving" if state == "running" else state


def _without_prefix(address: str) -> str:
    return address.partition("/")[0]
