"""``init``, ``join``, ``leave``, ``join-token``: how a machine becomes part of a cluster."""

import errno
import json
import socket
from contextlib import suppress
from pathlib import Path
from typing import Final, TypedDict, Unpack

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.cluster.autolock import print_unlock_key
from swarmlet.cli.cluster.encryption import require_support
from swarmlet.cli.cluster.settings import (
    CERT_EXPIRY,
    HEARTBEAT,
    HISTORY,
    ClusterSpecOptions,
    spec_sections,
)
from swarmlet.cli.common.options import AUTOLOCK, FORMAT, YES
from swarmlet.cli.errors import BadValue
from swarmlet.cli.node.reports import volume_losses
from swarmlet.client.api import FORMING, RemoteError
from swarmlet.client.objects import get_object
from swarmlet.client.system import get_editable_swarm, get_info, get_swarm, write_swarm
from swarmlet.client.typed import ask
from swarmlet.errors import SwarmletError
from swarmlet.host.core import checks
from swarmlet.model import encryption
from swarmlet.model.api.docker.nodes import NODES
from swarmlet.model.api.docker.system import SwarmInfo
from swarmlet.model.api.host_facts import HOST_FACTS
from swarmlet.model.paths import is_public
from swarmlet.runtime.clock import Instant

LISTEN: Final = click.option(
    "--listen-addr",
    default="",
    metavar="ADDRESS",
    help="Address to listen on (default 0.0.0.0:2377).",
)
ADVERTISE: Final = click.option(
    "--advertise-addr",
    default="",
    metavar="ADDRESS",
    help="Address at which other nodes reach this one.",
)
DATA_PATH: Final = click.option(
    "--data-path-addr",
    default="",
    metavar="ADDRESS",
    help="Address for packets of networks (default: the advertised address).",
)
_AVAILABILITY: Final = click.option(
    "--availability",
    type=click.Choice(["active", "pause", "drain"]),
    default="active",
    show_default=True,
    help="Whether this node runs tasks.",
)


class _InitOptions(ClusterSpecOptions):
    data_path_addr: str
    force_new_cluster: bool
    pools: tuple[str, ...]
    size: int
    data_port: int
    autolock: bool | None
    encrypt: bool
    yes: bool


@click.command(
    epilog=example(
        "sudo swarmlet init --advertise-addr 10.0.0.11",
        "sudo swarmlet init --default-addr-pool 172.30.0.0/16 --data-path-port 7789",
    )
)
@ADVERTISE
@LISTEN
@DATA_PATH
@_AVAILABILITY
@click.option(
    "--force-new-cluster",
    is_flag=True,
    help="Continue as the only manager, if the other managers are permanently lost.",
)
@click.option(
    "--default-addr-pool",
    "pools",
    multiple=True,
    metavar="CIDR",
    help="Range for the subnets of networks (default 10.0.0.0/8).",
)
@click.option(
    "--default-addr-pool-mask-length",
    "size",
    type=click.IntRange(0, 32),
    default=24,
    show_default=True,
    help="Prefix length of these subnets.",
)
@click.option(
    "--data-path-port",
    "data_port",
    type=click.IntRange(0, 65535),
    default=0,
    metavar="PORT",
    help="UDP port for packets of networks between nodes (default 4789).",
)
@HISTORY
@HEARTBEAT
@CERT_EXPIRY
@AUTOLOCK
@click.option(encryption.LABEL.flag, is_flag=True, help=encryption.LABEL.help)
@YES
@FORMAT
@pass_app
def init(
    app: App,
    /,
    advertise_addr: str,
    listen_addr: str,
    availability: str,
    **rest: Unpack[_InitOptions],
) -> None:
    """Create a cluster with this node as its first manager.

    On a pipe, stdout contains only the command for joining a worker.
    """
    force = rest["force_new_cluster"]
    if force and rest["encrypt"]:
        raise BadValue(
            "the cluster keeps its settings with --force-new-cluster",
            advice="leave out --encrypt, and run swarmlet update --encrypt afterwards",
        )
    if force:
        app.confirm(
            "--force-new-cluster makes this node the only manager; the others become workers.",
            assume_yes=rest["yes"],
        )
    spec = spec_sections(rest)
    body = {
        "ListenAddr": listen_addr or "0.0.0.0:2377",
        "AdvertiseAddr": advertise_addr,
        "DataPathAddr": rest["data_path_addr"],
        "ForceNewCluster": force,
        "Availability": availability,
        "DefaultAddrPool": list(rest["pools"]),
        "SubnetSize": rest["size"],
        "DataPathPort": rest["data_port"],
        "AutoLockManagers": bool(rest["autolock"]),
        "Spec": spec,
    }
    if rest["encrypt"]:
        require_support(app)
        spec["Labels"] = {encryption.LABEL.name: encryption.Encryption.ON.text}
    with app.note_if_slow("creating the cluster …"):
        node_id = str(app.client_with_timeout(timeout=FORMING).post("/swarm/init", body))
    print_new_cluster(app, node_id)
    if not force:
        _report_network(app, "init")
    else:
        app.note("\nThe other managers are workers now, also when they return.")
        app.note("Run swarmlet node promote or swarmlet node rm for each of them.")
    if rest["autolock"]:
        app.note("")
        app.note(f"\n    {print_unlock_key(app)}")


def print_new_cluster(app: App, node_id: str) -> None:
    node = get_object(app.client, NODES, node_id)
    tokens = get_swarm(app.client).join_tokens
    address, name = node.manager_status.addr, node.description.hostname
    worker = join_command(tokens.worker, address)
    host = address.rpartition(":")[0].strip("[]")
    if isinstance(app.path, Path) and not _is_local_address(host):
        app.warn(
            f"this machine has no interface with the address {host}, at which other nodes will try "
            "to reach it. This is correct behind NAT. If it is a mistake, run swarmlet leave "
            "--force and repeat the command"
        )
    if app.style == "json":
        summary = {
            "NodeID": node_id,
            "Hostname": name,
            "Address": address,
            "JoinTokens": {"Worker": tokens.worker, "Manager": tokens.manager},
            "JoinCommand": worker,
        }
        app.out(json.dumps(summary))
        return
    app.note(f"Swarm initialized: node {name} ({node_id}) is a manager and the leader.")
    app.note("\nTo add a worker, run on the other machine:\n")
    app.out(f"    sudo {worker}" if app.is_terminal() else worker)
    app.note("\nTo add a manager:  swarmlet join-token manager")
    app.note("Next:              swarmlet compose up --wait")


def _is_local_address(host: str) -> bool:
    """Whether an interface of this machine has an address; True if that cannot be checked."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except OSError as exc:
        return exc.errno != errno.EADDRNOTAVAIL
    return True


def join_command(token: str, address: str) -> str:
    return f"swarmlet join --token {token} {address}"


class _JoinOptions(TypedDict):
    advertise_addr: str
    listen_addr: str
    data_path_addr: str
    availability: str


@click.command(epilog=example("sudo swarmlet join --token SWMTKN-1-… 10.0.0.11:2377"))
@click.option("--token", required=True, help="Join token, as shown by swarmlet join-token.")
@ADVERTISE
@LISTEN
@DATA_PATH
@_AVAILABILITY
@click.argument("remote", nargs=-1, required=True)
@pass_app
def join(app: App, /, token: str, remote: tuple[str, ...], **rest: Unpack[_JoinOptions]) -> None:
    """Join a cluster. REMOTE is the address of one of its managers; you can name several."""
    if not token.startswith("SWMTKN-"):
        raise BadValue(
            "this is not a join token",
            why="a token begins with SWMTKN-1- and has four parts",
            advice="run swarmlet join-token worker on a manager and paste the whole line",
        )
    body = {
        "ListenAddr": rest["listen_addr"] or "0.0.0.0:2377",
        "AdvertiseAddr": rest["advertise_addr"],
        "DataPathAddr": rest["data_path_addr"],
        "RemoteAddrs": remote,
        "JoinToken": token,
        "Availability": rest["availability"],
    }
    with app.note_if_slow(f"joining through {', '.join(remote)} …"):
        app.client_with_timeout(timeout=FORMING).post("/swarm/join", body)
    try:
        swarm_info = get_info(app.client).swarm
    except SwarmletError:  # the join succeeded, even if the daemon is busy now
        app.note("This node joined the cluster.")
        app.out("")
    else:
        role = "a manager" if swarm_info.control_available else "a worker"
        app.note(f"This node joined the cluster as {role}.")
        app.out(swarm_info.node_id)
    _report_network(app, "join")


def _report_network(app: App, command: str) -> None:
    """Print which address a new node has chosen, and the network problems that doctor finds."""
    try:
        facts = ask(app.client, HOST_FACTS)
    except SwarmletError:
        return  # the node has joined; the user can run doctor later
    reach = facts.reach
    if reach.behind_nat:
        app.note("It is behind NAT, and takes part through tunnels.")
    if reach.other_addresses:
        others = ", ".join(f"{addr} ({name})" for addr, name in reach.other_addresses.items())
        leave = "swarmlet leave" + (" --force" if facts.member.managers else "")
        app.warn(
            f"this machine has several addresses: swarmlet chose {reach.data_address}, not "
            f"{others}. To use another, run {leave}, and {command} again with --advertise-addr"
        )
    is_encrypted = reach.encryption is encryption.Encryption.ON
    if not reach.peers and not is_encrypted and is_public(reach.data_address):
        app.warn(
            f"{reach.data_address} is a public address, and packets of networks between nodes are "
            "not encrypted. To encrypt them: swarmlet update --encrypt"
        )
    context = checks.CheckContext(facts, Instant(0), "")
    names = ("ssh-port", "addresses", "advertised", "peers", "encryption")
    for verdict in checks.run_checks(context, selected=names if command == "join" else ("peers",)):
        if verdict.result != checks.OK:
            app.warn(f"{verdict.detail}; {verdict.fix}")


@click.command(epilog=example("sudo swarmlet leave", "sudo swarmlet leave --force --yes"))
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help="Leave even if this node is a manager, or has the only copy of a volume or image.",
)
@YES
@pass_app
def leave(app: App, *, force: bool, yes: bool) -> None:
    """Leave the cluster. The tasks of this node move to others."""
    swarm_info = get_info(app.client).swarm if force else SwarmInfo()
    if swarm_info.control_available:
        managers = swarm_info.managers or 0
        if managers > 1:
            with suppress(RemoteError):  # it may have no quorum
                for loss in volume_losses(app, swarm_info.node_id):
                    app.warn(f"{loss.message}; that data leaves the cluster with it")
        app.confirm(_effect(managers), assume_yes=yes)
    with app.note_if_slow("waiting until the tasks of this node have stopped …"):
        app.client_with_timeout(timeout=FORMING).post(
            "/swarm/leave", query={"force": str(int(force))}
        )
    app.note("This node left the cluster.")


def _effect(managers: int) -> str:
    if managers <= 1:
        return "This is the last manager: the cluster is deleted, with all services and secrets."
    return f"This is one of {managers} managers; changes need {managers // 2 + 1} of them."


@click.command(
    "join-token", epilog=example("swarmlet join-token worker", "swarmlet join-token -q manager")
)
@click.argument("role", type=click.Choice(["worker", "manager"]))
@click.option("--rotate", is_flag=True, help="Replace the token. The old one stops working.")
@click.option("-q", "--quiet", is_flag=True, help="Show the token only.")
@pass_app
def join_token(app: App, role: str, *, rotate: bool, quiet: bool) -> None:
    """Show the command for joining as a worker or manager, or replace the join token."""
    if rotate:
        swarm = get_editable_swarm(app.client)
        write_swarm(app.client, swarm, **{f"rotate{role.capitalize()}Token": "true"})
        app.note(
            f"The {role} token was replaced; nodes that joined with the old one are not affected."
        )
    tokens = get_swarm(app.client).join_tokens
    token = tokens.manager if role == "manager" else tokens.worker
    if quiet or app.quiet:
        app.out(token)
        return
    node = get_object(app.client, NODES, app.client.node_id())
    address = node.manager_status.addr or f"{node.status.addr}:2377"
    app.note(f"To add a {role}, run on the other machine:\n")
    line = join_command(token, address)
    app.out(f"    sudo {line}" if app.is_terminal() else line)
