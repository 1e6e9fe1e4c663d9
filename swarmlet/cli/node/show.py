"""``node ls``, ``ps`` and ``inspect``."""

from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import tasks
from swarmlet.cli.common.options import (
    INSPECT_FORMAT,
    NO_RESOLVE,
    NODE,
    FilterValues,
    filters_query,
    list_options,
)
from swarmlet.cli.common.output import print_objects
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.client.api import Json, encode_filters, quote_segment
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
def ls(app: App, wanted: FilterValues, style: str, *, quiet: bool, no_trunc: bool) -> None:
    """List nodes. The star marks the node that answers this command."""
    nodes = list(app.client.get("/nodes", filters_query(wanted) or None) or ())
    own_id = app.client.node_id()
    nodes.sort(key=lambda n: (str((n.get("Description") or {}).get("Hostname", "")), n["ID"]))
    style = style or app.style or "table"
    cells = [_row(node, own_id, mark=style == "table") for node in nodes]
    ids = [str(node["ID"]) for node in nodes] if quiet or app.quiet else None
    columns = (*COLUMNS, NETWORK) if any("Connectivity" in node for node in nodes) else COLUMNS
    print_table(app, columns, cells, style=style, ids=ids, no_trunc=no_trunc)


def _row(node: Json, own_id: str, *, mark: bool) -> TableRow:
    spec = node.get("Spec") or {}
    self_ = node["ID"] == own_id
    return {
        "ID": f"{node['ID']} *" if self_ and mark else node["ID"],
        "Hostname": str((node.get("Description") or {}).get("Hostname", "")),
        "Status": str((node.get("Status") or {}).get("State", "")).capitalize(),
        "Availability": str(spec.get("Availability", "")).capitalize(),
        "ManagerStatus": _manager(node),
        "EngineVersion": str(
            ((node.get("Description") or {}).get("Engine") or {}).get("EngineVersion", "")
        ),
        "Self": "true" if self_ else "false",
        "Network": _network(node),
    }


def _network(node: Json) -> str:
    if "Connectivity" not in node:
        return ""
    connectivity = node["Connectivity"]
    parts = ["behind NAT"] if connectivity["BehindNAT"] else []
    if names := [peer["Hostname"] for peer in connectivity["Unreached"]]:
        parts.append(f"cannot reach {name_some(names)}")
    return "; ".join(parts)


def _manager(node: Json) -> str:
    status = node.get("ManagerStatus")
    if not status:
        return ""
    return "Leader" if status.get("Leader") else str(status.get("Reachability", "")).capitalize()


@click.command(epilog=example("swarmlet node ps", "swarmlet node ps wrk-1"))
@click.argument("node", nargs=-1, type=NODE)
@list_options("id", "name", "label", "desired-state")
@NO_RESOLVE
@pass_app
def ps(app: App, /, node: tuple[str, ...], wanted: FilterValues, style: str, **how: bool) -> None:
    """List the tasks of nodes (default: this node)."""
    node_tasks = []
    for name in node or ("self",):
        node_id = resolve_node(app, name)["ID"]
        node_tasks += tasks.fetch_tasks(app, encode_filters(**wanted, node=[node_id]))
    tasks.print_tasks(app, node_tasks, style=style, **how)


def resolve_node(app: App, name: str) -> Json:
    """Fetch a node by name, ID or unique ID prefix; ``self`` is the daemon's own node."""
    if name == "self":
        name = app.client.node_id() or name
    return app.client.get(f"/nodes/{quote_segment(name)}")


@click.command(epilog=example("swarmlet node inspect self", "swarmlet node inspect wrk-1 --pretty"))
@click.argument("node", nargs=-1, required=True, type=NODE)
@click.option("--pretty", is_flag=True, help="Show readable text instead of JSON.")
@INSPECT_FORMAT
@pass_app
def inspect(app: App, node: tuple[str, ...], style: str, *, pretty: bool) -> None:
    """Show details of nodes."""
    nodes = [resolve_node(app, name) for name in node]
    if not pretty:
        print_objects(app, nodes, style or app.style)
        return
    for details in nodes:
        spec, description = details.get("Spec") or {}, details.get("Description") or {}
        status = details.get("Status") or {}
        facts = {
            "ID": details["ID"],
            "Hostname": description.get("Hostname", ""),
            "Role": spec.get("Role", ""),
            "State": " ".join(filter(None, (status.get("State"), status.get("Message")))),
            "Availability": spec.get("Availability", ""),
            "Address": status.get("Addr", ""),
            "Manager": _manager(details) or "no",
            "Engine": (description.get("Engine") or {}).get("EngineVersion", ""),
            "Labels": ", ".join(f"{k}={v}" for k, v in sorted((spec.get("Labels") or {}).items())),
        }
        if network := _network(details):
            facts["Network"] = network
        for name, value in facts.items():
            app.out(f"{name + ':':<14} {value}".rstrip())
