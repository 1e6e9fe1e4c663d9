"""``network why``: whether a client may connect to a server, and by which rule."""

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import FORMAT, SERVICE
from swarmlet.cli.common.output import print_object
from swarmlet.client.typed import ask_for_json, decode
from swarmlet.model.api.network_policies import WHY, ConnectionQuery
from swarmlet.runtime.plain_text import one_line


@click.command(
    epilog=example(
        "swarmlet network why shop_api shop_db --port 5432",
        "swarmlet network why 192.0.2.7 shop_web",
        "swarmlet network why 192.0.2.7 m1 --port 8080",
        "swarmlet network why shop_api metadata",
    )
)
@click.argument("client", type=SERVICE)
@click.argument("server", type=SERVICE)
@click.option("--port", metavar="PORT[/udp]", default="", help="Port of the server (default: any).")
@FORMAT
@pass_app
def why(app: App, client: str, server: str, port: str) -> None:
    """Show whether CLIENT may connect to SERVER, and by which rule of a network policy.

    CLIENT and SERVER can each be a service, a node, an address, or the word nodes or metadata. No
    packet is sent. The exit status is 1 if the connection is forbidden.
    """
    answer = ask_for_json(app.client, WHY, ConnectionQuery(client, server, port))
    report = decode(answer, WHY.reply)
    if app.style != "table":
        print_object(app, answer)
    else:
        app.out(one_line(report.summary))
        for reason in report.reasons:
            app.out(f"  {one_line(reason)}")
    if not report.allowed:
        raise click.exceptions.Exit(1)
