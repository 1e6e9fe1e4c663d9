"""The options and the help of ``swarmlet daemon``."""

import sys

import click

from swarmlet import daemon
from swarmlet.config import DEFAULT_FILE, LOG_FORMATS, LOG_LEVELS
from swarmlet.errors import InvalidInput


@click.command()
@click.option("--state-dir", metavar="DIR", help="Folder for the state of the node.")
@click.option("--socket", metavar="PATH", help="Unix socket of the API.")
@click.option("--engine-socket", metavar="PATH", help="Unix socket of the local Docker or Podman.")
@click.option(
    "--advertise-addr", metavar="ADDR", help="Address at which other nodes reach this one."
)
@click.option("--listen-addr", metavar="ADDR:PORT", help="Address to listen on for other nodes.")
@click.option(
    "--managers", metavar="ADDR,…", help="Managers to ask if the known ones do not answer."
)
@click.option(
    "--api-addr", metavar="ADDR:PORT", help="Address for remote access on this node, or off."
)
@click.option(
    "--api-names",
    metavar="NAME,…",
    help="Further names by which remote clients reach this machine.",
)
@click.option(
    "--metrics-addr", metavar="ADDR:PORT", help="Address for metrics on this node, or off."
)
@click.option("--web-addr", metavar="ADDR:PORT", help="Address for the web page here, or off.")
@click.option(
    "--default-acme-directory",
    metavar="CA",
    help="CA of routes if the cluster names none (default: letsencrypt).",
)
@click.option("--log-format", type=click.Choice(LOG_FORMATS), help="Format of the log.")
@click.option(
    "--log-level", type=click.Choice(LOG_LEVELS), help="Least important log lines to show."
)
@click.option(
    "--config", metavar="FILE", default=str(DEFAULT_FILE), show_default=True, help="Settings file."
)
def command(config: str, **flags: str | None) -> None:
    """Run swarmletd in the foreground, as the systemd unit does.

    Example: swarmlet daemon --state-dir /var/lib/swarmlet --log-format json
    """
    daemon.serve(*daemon.load_settings(flags, config))


def serve_if_valid(args: list[str]) -> None:
    """Run the daemon and exit. Returns at once if the options need help or an error message."""
    try:
        flags = command.make_context("daemon", args, help_option_names=[]).params
        settings = daemon.load_settings(flags, flags.pop("config"))
    except (click.UsageError, InvalidInput):
        return
    daemon.serve(*settings)
    sys.exit()
