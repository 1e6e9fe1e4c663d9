"""``web``: links to the web page, and its sessions."""

from typing import Final

import click
import msgspec

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import ago
from swarmlet.cli.common.options import STACK, list_options
from swarmlet.cli.common.removal import remove_each
from swarmlet.cli.common.table import Column, print_table
from swarmlet.cli.daemon_ports import PortsNotApplied, set_ports, with_switches
from swarmlet.cli.errors import UnsupportedCommand, UsageError
from swarmlet.client.api import TlsAddress, if_route_is_unknown
from swarmlet.client.objects import get_object
from swarmlet.client.system import get_info
from swarmlet.client.typed import ask
from swarmlet.model.api import daemon_ports, web_sessions
from swarmlet.model.api.clients import WHOAMI
from swarmlet.model.api.daemon_ports import PortQuery
from swarmlet.model.api.docker.nodes import NODES
from swarmlet.model.api.web_sessions import LinkRequest, WebLink
from swarmlet.model.daemon_ports import OFF, WEB

_COLUMNS: Final = (
    Column("ID", "ID"),
    Column("CLIENT", "Name"),
    Column("ROLE", "Role"),
    Column("STACKS", "Stacks", 1),
    Column("STATE", "State", 1),
    Column("FROM", "Address", 2),
    Column("CREATED", "CreatedAt", 2),
)

_LOOPBACK: Final = ("127.0.0.1", "::1", "lo")


@click.group(
    invoke_without_command=True,
    subcommand_metavar="[COMMAND]",
    epilog=example("swarmlet web", "swarmlet web --role viewer --stack shop", "swarmlet web off"),
)
@click.option(
    "--role", type=click.Choice(("viewer", "deployer", "admin")),
    help="Role of the session (default: yours).",
)  # fmt: skip
@click.option(
    "--stack", "stacks", metavar="STACK", type=STACK, multiple=True,
    help="Limit the session to this stack.",
)  # fmt: skip
@click.pass_context
def web(context: click.Context, role: str | None, stacks: tuple[str, ...]) -> None:
    """Turn on the web page, and print a link that logs in once."""
    if context.invoked_subcommand:
        if role or stacks:
            raise UsageError("--role and --stack apply only to a new link", advice="swarmlet web")
        return
    app = context.ensure_object(App)
    link = _create_link(app, LinkRequest(role=role or "", stacks=stacks))
    _print_link(app, link)


def _create_link(app: App, rights: LinkRequest) -> WebLink:
    """Request a link, then turn the page on if it is off. So invalid rights change nothing."""
    refusal = UnsupportedCommand(
        "this manager's release of swarmlet has no web page",
        advice="upgrade swarmlet on all managers",
    )
    with if_route_is_unknown(refusal):
        link = ask(app.client, web_sessions.CREATE_LINK, rights)
    if not link.port:
        try:
            set_ports(app, with_switches(app, {}, {WEB: True}), app.note)
        except PortsNotApplied as failure:  # the page is most needed while a manager is down
            app.warn(f"{failure.message}: {failure.why}")
    return link


def _listening_address(app: App, link: WebLink) -> tuple[str, str, int]:
    """A serving manager's host for browsers, its own address, and the port; preferably this one."""
    swarm = get_info(app.client).swarm
    host, port = link.bind, link.port
    node_id = swarm.node_id
    if ask(app.client, WHOAMI).role == "admin":
        managers = ask(app.client, daemon_ports.SHOW, PortQuery(WEB.name))[WEB.name].nodes
        serving = [node for node in managers if node.state == "on"]
        reasons = [f"{n.hostname}: {n.error or OFF}" for n in managers if n not in serving]
        if not serving:
            raise PortsNotApplied(
                "no manager serves the web page",
                why="; ".join(reasons),
                advice="if the port is taken, choose another: swarmlet update --web-addr :8443",
            )
        chosen = next((node for node in serving if node.node_id == node_id), serving[0])
        host, _, number = chosen.address.rpartition(":")
        port = int(number)
        host, node_id = host.strip("[]"), chosen.node_id
    if host in _LOOPBACK:
        return "localhost", "localhost", port
    if not (host.strip("0.:") and (host[0].isdigit() or ":" in host)):
        host = get_object(app.client, NODES, node_id).status.addr
    if names := [name for name in link.names if "*" not in name]:
        return names[0], host, port
    if node_id == swarm.node_id and isinstance(app.path, TlsAddress):
        return app.path.host, host, port
    return host, host, port


def _print_link(app: App, link: WebLink) -> None:
    *hosts, port = _listening_address(app, link)
    # A tunnel ends at the manager's own address: a public name leads to the closed port again.
    host, target = (f"[{name}]" if ":" in name else name for name in hosts)
    app.out(f"https://{host}:{port}/#{link.code}")
    stacks = f" of {', '.join(link.stacks)}" if link.stacks else ""
    app.note(f"This link logs in once, within a minute, as {link.role}{stacks}, for 12 hours.")
    if host == "localhost":
        app.note(f"From another machine, first run: ssh -N -L {port}:localhost:{port} MANAGER")
    else:
        app.note(f"If port {port} is closed to you: ssh -N -L {port}:{target}:{port} MANAGER")
        app.note(f"  and then open https://localhost:{port}/#{link.code}")
    app.note("If the browser warns, let it trust the cluster: swarmlet certificate root > ca.crt")


@web.command(epilog=example("swarmlet web ls"))
@list_options()
@pass_app
def ls(app: App) -> None:
    """List the sessions and the unused links."""
    sessions = ask(app.client, web_sessions.LIST)
    rows = [
        msgspec.to_builtins(session)
        | {
            "Stacks": ", ".join(session.stacks) or "all",
            "CreatedAt": ago.describe_age(session.created_at),
        }
        for session in sessions
    ]
    print_table(app, _COLUMNS, rows, key="ID")


@web.command(epilog=example("swarmlet web rm q3x0f8c1a2bd", "swarmlet web rm --all"))
@click.argument("sessions", nargs=-1, metavar="[SESSION]...")
@click.option("--all", "ends_all", is_flag=True, help="End all sessions that web ls lists.")
@pass_app
def rm(app: App, sessions: tuple[str, ...], *, ends_all: bool) -> None:
    """End sessions."""
    if bool(sessions) == ends_all:
        raise UsageError("give either sessions or --all", advice="swarmlet web ls lists them")
    remove_each(app, web_sessions.END, sessions)
    for ident in ask(app.client, web_sessions.END_ALL) if ends_all else ():
        app.out(ident)


@web.command(epilog=example("swarmlet web off"))
@pass_app
def off(app: App) -> None:
    """Turn off the web page, and end all sessions."""
    ask(app.client, daemon_ports.SHOW, PortQuery(WEB.name))  # refuses all but admins
    ask(app.client, web_sessions.END_ALL)
    set_ports(app, {WEB.label.name: OFF})
