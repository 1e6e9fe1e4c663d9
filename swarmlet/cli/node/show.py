"""``node ls``, ``ps`` and ``inspect``."""

from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import tasks
from swarmlet.cli.common.options import INSPECT_FORMAT, NO_RESOLVE, NODE, FilterValues, list_options
from swarmlet.cli.common.output import print_objects
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.client.api import encode_filters, quote_segment
from swarmlet.client.objects import list_objects
from swarmlet.client.typed import decode
from swarmlet.display.cells import format_labels
from swarmlet.model.api.docker.nodes import NODES, ApiNode
from swarmlet.model.json_types import Json
from swarmlet.model.paths import name_some

COLUMNS: Final = (
    Column("ID", "ID", 1),
    Column("HOSTNAME", "Hostname", 0),
    Column("STATUS", "Status"),
    Column("AVAILABILITY", "Availability"),
    Column("MANAGER STATUS", "ManagerStatus"),
    Column("ENGINE VERSION", "EngineVersion", 2),
)
#: Shown only if some node has something in it.
NETWORK: Final = Column("NETWORK", "Network")
FILTERS: Final = ("id", "label", "membership", "name", "node.label", "role")


@click.command(epilog=example("swarmlet node ls", "swarmlet node ls -f role=manager"))
@list_options(*FILTERS)
@pass_app
def ls(app: App, wanted: FilterValues) -> None:
    """List nodes. The star marks the node that answers this command."""
    nodes = list_objects(app.client, NODES, encode_filters(**wanted))
    own_id = app.client.node_id()
    nodes.sort(key=lambda node: (node.description.hostname, node.id))
    cells = [_row(node, own_id, mark=app.style == "table" and not app.quiet) for node in nodes]
    columns = (*COLUMNS, NETWORK) if any(node.connectivity for node in nodes) else COLUMNS
    print_table(app, columns, cells, key="ID")


def _row(node: ApiNode, own_id: str, *, mark: bool) -> TableRow:
    return {
        "ID": f"{node.id} *" if node.id == own_id and mark else node.id,
        "Hostname": node.description.hostname,
        "Status": node.status.state.capitalize(),
        "Availability": node.spec.availability.capitalize(),
        "ManagerStatus": _format_manager_status(node),
        "EngineVersion": node.description.engine.engine_version or "",
        "Self": "true" if node.id == own_id else "false",
        "Network": _format_connectivity(node),
    }


def _format_connectivity(node: ApiNode) -> str:
    if node.connectivity is None:
        return ""
    parts = ["behind NAT"] if node.connectivity.behind_nat else []
    if names := [peer.hostname for peer in node.connectivity.unreached]:
        parts.append(f"cannot reach {name_some(names)}")
    return "; ".join(parts)


def _format_manager_status(node: ApiNode) -> str:
    return "Leader" if node.manager_status.leader else node.manager_status.reachability.capitalize()


@click.command(epilog=example("swarmlet node ps", "swarmlet node ps wrk-1"))
@click.argument("node", nargs=-1, type=NODE)
@list_options("id", "name", "label", "desired-state")
@NO_RESOLVE
@pass_app
def ps(app: App, node: tuple[str, ...], wanted: FilterValues, *, no_resolve: bool) -> None:
    """List the tasks of nodes (default: the one that answers this command).

    For what runs on every node: swarmlet task ls.
    """
    node_tasks = []
    for name in node or ("self",):
        node_id = get_node(app, name).id
        node_tasks += tasks.fetch_tasks(app, encode_filters(**wanted, node=[node_id]))
    tasks.print_tasks(app, node_tasks, no_resolve=no_resolve)
    if not node and app.is_terminal(err=True):
        app.note_below_list("these are the tasks of one node; for every node: swarmlet task ls")


def get_node(app: App, name: str) -> ApiNode:
    """Fetch a node by name, ID or unique ID prefix; ``self`` is the daemon's own node."""
    return decode(resolve_node(app, name), ApiNode)


def resolve_node(app: App, name: str) -> Json:
    """Fetch a node as :func:`get_node` does, with all its fields, to print it or write it back."""
    if name == "self":
        name = app.client.node_id() or name
    return app.client.get(f"/nodes/{quote_segment(name)}")


@click.command(epilog=example("swarmlet node inspect self", "swarmlet node inspect wrk-1 --pretty"))
@click.argument("node", nargs=-1, required=True, type=NODE)
@click.option("--pretty", is_flag=True, help="Show readable text instead of JSON.")
@INSPECT_FORMAT
@pass_app
def inspect(app: App, node: tuple[str, ...], *, pretty: bool) -> None:
    """Show details of nodes."""
    nodes = [resolve_node(app, name) for name in node]
    if not pretty:
        print_objects(app, nodes)
        return
    for details in decode(nodes, list[ApiNode]):
        facts = {
            "ID": details.id,
            "Hostname": details.description.hostname,
            "Role": details.spec.role,
            "State": f"{details.status.state} {details.status.message}",
            "Availability": details.spec.availability,
            "Address": details.status.addr,
            "Manager": _format_manager_status(details) or "no",
            "Engine": details.description.engine.engine_version or "",
            "Labels": format_labels(details.spec.labels),
        }
        if network := _format_connectivity(details):
            facts["Network"] = network
        for name, value in facts.items():
            app.out(f"{name + ':':<14} {value}".rstrip())
