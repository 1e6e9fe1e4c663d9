"""``network create``, ``ls``, ``inspect``, ``rm`` and ``prune``."""

from collections.abc import Callable
from typing import Final, TypedDict, Unpack

import click

from swarmlet.cli.app import App, example, for_each_name, pass_app
from swarmlet.cli.common.limited_access import is_limited, require_allowed
from swarmlet.cli.common.options import (
    INSPECT_FORMAT,
    NETWORK,
    F,
    FilterValues,
    filter_option,
    list_options,
    parse_pairs,
)
from swarmlet.cli.common.output import print_objects
from swarmlet.cli.common.removal import remove_object
from swarmlet.cli.common.table import Column, print_table
from swarmlet.cli.common.times import to_unix_time
from swarmlet.client.api import RemoteError, encode_filters, quote_segment
from swarmlet.client.objects import list_objects
from swarmlet.client.typed import decode
from swarmlet.model.api.docker.networks import NETWORKS, CreatedNetwork, PrunedNetworks
from swarmlet.model.api.grants import Changes
from swarmlet.model.ids import SHORT_ID
from swarmlet.model.json_types import Json

COLUMNS: Final = (
    Column("NETWORK ID", "ID", 1),
    Column("NAME", "Name", 0),
    Column("DRIVER", "Driver"),
    Column("SCOPE", "Scope"),
)
FILTERS: Final = ("dangling", "driver", "id", "label", "name", "scope", "type")

#: Seconds that the removal of a network may wait for its last tasks to stop.
REMOVING: Final = 120.0


def _repeatable_option(flags: str, name: str, metavar: str, text: str) -> Callable[[F], F]:
    return click.option(*flags.split(), name, multiple=True, metavar=metavar, help=text)


class _CreateOptions(TypedDict):
    driver: str
    subnets: tuple[str, ...]
    ranges: tuple[str, ...]
    gateways: tuple[str, ...]
    aux: tuple[str, ...]
    attachable: bool
    internal: bool
    ingress: bool
    options: tuple[str, ...]
    labels: tuple[str, ...]


@click.command(
    epilog=example(
        "swarmlet network create backend",
        "swarmlet network create --subnet 10.80.0.0/24 --attachable --label team=shop backend",
    )
)
@click.option("-d", "--driver", default="overlay", show_default=True, help="Driver of the network.")
@_repeatable_option("--subnet", "subnets", "CIDR", "Subnet of the network (default: a free one).")
@_repeatable_option(
    "--ip-range", "ranges", "CIDR", "Part of the subnet from which tasks get addresses."
)
@_repeatable_option(
    "--gateway", "gateways", "ADDRESS", "Address of the gateway (default: the first one)."
)
@_repeatable_option(
    "--aux-address", "aux", "NAME=ADDRESS", "Address of the subnet that is already in use."
)
@click.option("--attachable", is_flag=True, help="Allow plain containers to join it.")
@click.option("--internal", is_flag=True, help="Do not connect the network to the outside.")
@click.option(
    "--ingress", is_flag=True, help="Create the network for published ports; there is only one."
)
@_repeatable_option("-o --opt", "options", "KEY=VALUE", "Option of the driver.")
@_repeatable_option("--label", "labels", "KEY=VALUE", "Label of the network.")
@click.argument("name")
@pass_app
def create(app: App, /, name: str, **given: Unpack[_CreateOptions]) -> None:
    """Create a network that services on all nodes can join."""
    body = {
        "Name": name,
        "Driver": given["driver"],
        "IPAM": {"Driver": "default", "Config": _ranges(given)},
        "Attachable": given["attachable"],
        "Internal": given["internal"],
        "Ingress": given["ingress"],
        "Options": parse_pairs("--opt", given["options"]),
        "Labels": parse_pairs("--label", given["labels"]),
        "CheckDuplicate": True,
    }
    created = decode(app.client.post("/networks/create", body), CreatedNetwork)
    if created.warning:
        app.warn(created.warning)
    app.out(created.id)


def _ranges(options: _CreateOptions) -> list[Json]:
    """Build the IPAM configs: the n-th subnet gets the n-th ``--ip-range`` and ``--gateway``."""
    fields = {
        "Subnet": options["subnets"],
        "IPRange": options["ranges"],
        "Gateway": options["gateways"],
    }
    count = max(len(values) for values in fields.values())
    configs: list[Json] = [
        {name: values[i] for name, values in fields.items() if i < len(values)}
        for i in range(count)
    ]
    aux = parse_pairs("--aux-address", options["aux"])
    if aux:
        configs = configs or [{}]
        configs[0]["AuxiliaryAddresses"] = aux
    return configs


@click.command(epilog=example("swarmlet network ls", "swarmlet network ls -f scope=swarm"))
@list_options(*FILTERS)
@pass_app
def ls(app: App, wanted: FilterValues) -> None:
    """List networks: of the cluster, and of this node's engine."""
    networks = list_objects(app.client, NETWORKS, encode_filters(**wanted))
    rows = [
        {
            "ID": network.id if app.no_trunc else network.id[:SHORT_ID],
            "Name": network.name,
            "Driver": network.driver,
            "Scope": network.scope,
            "Internal": "true" if network.internal else "false",
        }
        for network in sorted(networks, key=lambda n: n.name)
    ]
    print_table(app, COLUMNS, rows, key="ID")


@click.command(
    epilog=example("swarmlet network inspect backend", "swarmlet network inspect -v backend")
)
@click.option("-v", "--verbose", is_flag=True, help="Also show its services and their tasks.")
@click.argument("network", nargs=-1, required=True, type=NETWORK)
@INSPECT_FORMAT
@pass_app
def inspect(app: App, network: tuple[str, ...], *, verbose: bool) -> None:
    """Show details of networks."""
    params = {"verbose": "true"} if verbose else None
    networks = [app.client.get(f"/networks/{quote_segment(name)}", params) for name in network]
    print_objects(app, networks)


@click.command(epilog=example("swarmlet network rm backend"))
@click.argument("network", nargs=-1, required=True, type=NETWORK)
@click.option("-f", "--force", is_flag=True, help="Do not fail if a network does not exist.")
@pass_app
def rm(app: App, network: tuple[str, ...], *, force: bool) -> None:
    """Remove unused networks."""

    def remove(name: str) -> None:
        try:
            with app.note_if_slow(f"waiting for the last tasks to leave {name} …"):
                remove_object(app, app.client_with_timeout(timeout=REMOVING), "network", name)
        except RemoteError as error:
            if not (force and error.status == 404):
                raise
            app.out(name)

    present = [
        name
        for name in network
        if not (force and is_limited(app)) or app.client.find(f"/networks/{quote_segment(name)}")
    ]
    require_allowed(app, Changes(networks=tuple(present)))
    for_each_name(app, network, remove)


@click.command(epilog=example("swarmlet network prune --force --filter until=24h"))
@filter_option("until", "label", "label!", flags=("--filter",))
@click.option("-y", "-f", "--yes", "--force", is_flag=True, help="Do not ask for confirmation.")
@pass_app
def prune(app: App, wanted: FilterValues, *, yes: bool) -> None:
    """Remove all unused networks: of the cluster, and of this node's engine."""
    if times := wanted.get("until"):
        # A duration stays as it is, for the manager's clock.
        times = [t if t.isalnum() else to_unix_time("--filter until", t) for t in times]
        wanted = {**wanted, "until": times}
    app.confirm("This removes every network that no service and no container uses.", assume_yes=yes)
    answer = app.client_with_timeout(timeout=REMOVING).post(
        "/networks/prune", query=encode_filters(**wanted)
    )
    for name in decode(answer, PrunedNetworks).networks_deleted or ():
        app.out(name)
