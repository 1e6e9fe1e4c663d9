"""``dial-stdio``: the daemon's socket as stdin and stdout, for ``ssh://`` on the other side."""

import socket
from pathlib import Path

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.errors import BadValue
from swarmlet.client import stdio
from swarmlet.client.error_record import recording_errors


@click.command(epilog=example("ssh mgr-1 swarmlet dial-stdio"))
@pass_app
def dial_stdio(app: App) -> None:
    """Connect stdin and stdout to the daemon. swarmlet -H ssh://HOST runs this on HOST."""
    with recording_errors():
        _relay(app)


def _relay(app: App) -> None:
    address = app.path
    if not isinstance(address, Path):
        raise BadValue(
            f"{address} is not a socket of this machine", advice="run it on the daemon's machine"
        )
    with socket.socket(socket.AF_UNIX) as sock:
        with app.client.connection_errors():
            sock.connect(str(address))
        stdio.relay(sock)
