"""``service endpoints``: the addresses of a service, and the tasks behind them."""

from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import services
from swarmlet.cli.common.options import FORMAT, SERVICE
from swarmlet.cli.common.table import SHORT_ID, Column, TableRow, print_table
from swarmlet.cli.common.tasks import ENDED
from swarmlet.client.api import Json, encode_filters
from swarmlet.model.basic_labels import WEIGHT

COLUMNS: Final = (
    Column("NETWORK", "Network", 1),
    Column("ADDRESS", "Address", 0),
    Column("ENDPOINT", "Endpoint", 2),
    Column("NODE", "Node"),
    Column("STATE", "State"),
    Column("WEIGHT", "Weight"),
    Column("CONNECTIONS", "Connections"),
)


@click.command(epilog=example("swarmlet service endpoints web"))
@click.argument("service", type=SERVICE)
@FORMAT
@pass_app
def endpoints(app: App, service: str, style: str) -> None:
    """Show the addresses of a service: virtual addresses, published ports, and its tasks.

    CONNECTIONS is the present number of TCP connections of a task, or "?" if its node does not
    answer.
    """
    details = services.get_service(app, service)
    names = {str(n["Id"]): str(n["Name"]) for n in app.client.get("/networks") or ()}
    nodes = {str(n["ID"]): n for n in app.client.get("/nodes") or ()}
    tasks = app.client.get("/tasks", encode_filters(service=[str(details["ID"])])) or ()
    answer = app.client.get(f"/swarmlet/services/{details['ID']}/connections")
    counts, canaries = answer["Connections"], set(answer.get("Canaries", ()))
    rows = [*_vip_rows(details, names), *_published_rows(details)]
    for task in sorted(tasks, key=lambda t: (t.get("Slot", 0), t["ID"])):
        rows += _task_rows(task, str(details["Spec"]["Name"]), nodes, counts, canaries)
    print_table(app, COLUMNS, rows, style=style)


def _row(network: str, address: str, endpoint: str, *extra_cells: str) -> TableRow:
    cells = (network, address, endpoint, *extra_cells)
    padded = (*cells, *("" for _ in range(len(COLUMNS) - len(cells))))
    return {column.field: cell for column, cell in zip(COLUMNS, padded, strict=True)}


def _vip_rows(service: Json, names: dict[str, str]) -> list[TableRow]:
    addresses = (service.get("Endpoint") or {}).get("VirtualIPs") or ()
    return [
        _row(
            names.get(str(a["NetworkID"]), str(a["NetworkID"])[:SHORT_ID]),
            _without_prefix(a["Addr"]),
            str(service["Spec"]["Name"]),
            "",
            "virtual",
        )
        for a in addresses
    ]


def _published_rows(service: Json) -> list[TableRow]:
    name = str(service["Spec"]["Name"])
    ranges = services.port_ranges(service)
    return [_row("(nodes)", text, name, "", "host" if host else "all") for text, host in ranges]


def _task_rows(
    task: Json, service: str, nodes: dict[str, Json], counts: dict[str, int], canaries: set[str]
) -> list[TableRow]:
    state = str((task.get("Status") or {}).get("State", ""))
    if state in ENDED:
        return []
    node = nodes.get(str(task.get("NodeID", "")), {})
    host = str((node.get("Description") or {}).get("Hostname", ""))
    is_lost = (node.get("Status") or {}).get("State") == "down"
    labels = ((task.get("Spec") or {}).get("ContainerSpec") or {}).get("Labels") or {}
    slot = task.get("Slot") or host
    return [
        _row(
            str(network.get("Spec", {}).get("Name") or network.get("ID", "")[:SHORT_ID]),
            _without_prefix(address),
            f"{service}.{slot}" + (" (canary)" if task["ID"] in canaries else ""),
            host,
            "node down" if is_lost else _serving_state(state, str(task.get("DesiredState", ""))),
            str(labels.get(WEIGHT.name, "1")),
            str(counts.get(str(task["ID"]), "?")),
        )
        for attachment in task.get("NetworksAttachments") or ()
        for network in (attachment.get("Network") or {},)
        for address in attachment.get("Addresses") or ()
    ]


def _serving_state(state: str, desired: str) -> str:
    """Return a task's STATE cell; "serving" means that it runs and is not being stopped."""
    if desired != "running":
        return "stopping" if desired in ENDED else f"{state}, waits"
    return "serving" if state == "running" else state


def _without_prefix(address: str) -> str:
    return address.partition("/")[0]
