"""``web``: links to the web page, and its sessions."""

from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import ago
from swarmlet.cli.common.options import STACK, list_options
from swarmlet.cli.common.removal import remove_each
from swarmlet.cli.common.table import Column, print_table
from swarmlet.cli.daemon_ports import PortsNotApplied, set_ports, with_switches
from swarmlet.cli.errors import UnsupportedCommand, UsageError
from swarmlet.client.api import TlsAddress, if_route_is_unknown, quote_segment
from swarmlet.model.daemon_ports import OFF, WEB
from swarmlet.model.json_types import Json

_PATH: Final = "/swarmlet/web-sessions"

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
    link = _create_link(app, {"Role": role or "", "Stacks": stacks})
    _print_link(app, link)


def _create_link(app: App, rights: Json) -> Json:
    """Request a link, then turn the page on if it is off. So invalid rights change nothing."""
    refusal = UnsupportedCommand(
        "this manager's release of swarmlet has no web page",
        advice="upgrade swarmlet on all managers",
    )
    with if_route_is_unknown(refusal):
        link = app.client.post(f"{_PATH}/create", rights)
    if not link["Port"]:
        try:
            set_ports(app, with_switches(app, {}, {WEB: True}), app.note)
        except PortsNotApplied as failure:  # the page is most needed while a manager is down
            app.warn(f"{failure.message}: {failure.why}")
    return link


def _listening_address(app: App, link: Json) -> tuple[str, str, int]:
    """A serving manager's host for browsers, its own address, and the port; preferably this one."""
    swarm = app.swarm_info()
    host, port = link["Bind"], link["Port"]
    node_id = swarm["NodeID"]
    if app.client.get("/swarmlet/whoami")["Role"] == "admin":
        managers = app.client.get("/swarmlet/daemon-ports", {"port": WEB.name})[WEB.name]["Nodes"]
        serving = [node for node in managers if node["State"] == "on"]
        reasons = [f"{n['Hostname']}: {n['Error'] or OFF}" for n in managers if n not in serving]
        if not serving:
            raise PortsNotApplied(
                "no manager serves the web page",
                why="; ".join(reasons),
                advice="if the port is taken, choose another: swarmlet update --web-addr :8443",
            )
        chosen = next((node for node in serving if node["NodeID"] == node_id), serving[0])
        host, _, port = chosen["Address"].rpartition(":")
        host, node_id = host.strip("[]"), chosen["NodeID"]
    if host in _LOOPBACK:
        return "localhost", "localhost", int(port)
    if not (host.strip("0.:") and (host[0].isdigit() or ":" in host)):
        host = app.client.get(f"/nodes/{quote_segment(node_id)}")["Status"]["Addr"]
    if names := [name for name in link["Names"] if "*" not in name]:
        return names[0], host, int(port)
    if node_id == swarm["NodeID"] and isinstance(app.path, TlsAddress):
        return app.path.host, host, int(port)
    return host, host, int(port)


def _print_link(app: App, link: Json) -> None:
    *hosts, port = _listening_address(app, link)
    # A tunnel ends at the manager's own address: a public name leads to the closed port again.
    host, target = (f"[{name}]" if ":" in name else name for name in hosts)
    app.out(f"https://{host}:{port}/#{link['Code']}")
    stacks = f" of {', '.join(link['Stacks'])}" if link["Stacks"] else ""
    app.note(f"This link logs in once, within a minute, as {link['Role']}{stacks}, for 12 hours.")
    if host == "localhost":
        app.note(f"From another machine, first run: ssh -N -L {port}:localhost:{port} MANAGER")
    else:
        app.note(f"If port {port} is closed to you: ssh -N -L {port}:{target}:{port} MANAGER")
        app.note(f"  and then open https://localhost:{port}/#{link['Code']}")
    app.note("If the browser warns, let it trust the cluster: swarmlet certificate root > ca.crt")


@web.command(epilog=example("swarmlet web ls"))
@list_options()
@pass_app
def ls(app: App) -> None:
    """List the sessions and the unused links."""
    sessions = app.client.get(_PATH)
    rows = [
        session
        | {
            "Stacks": ", ".join(session["Stacks"]) or "all",
            "CreatedAt": ago.describe_age(session["CreatedAt"]),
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
    remove_each(app, _PATH, sessions)
    for ident in app.client.delete(_PATH) if ends_all else ():
        app.out(ident)


@web.command(epilog=example("swarmlet web off"))
@pass_app
def off(app: App) -> None:
    """Turn off the web page, and end all sessions."""
    app.client.get("/swarmlet/daemon-ports", {"port": WEB.name})  # refuses all but admins
    app.client.delete(_PATH)
    set_ports(app, {WEB.label.name: OFF})
