"""``swarmlet top``: the dashboard, or one plain snapshot of it."""

import sys

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.errors import BadValue
from swarmlet.tui import app as dashboard
from swarmlet.tui.core.state import VIEW_NAMES
from swarmlet.tui.feed import fetch_board
from swarmlet.tui.theme import Theme

#: The shortest time between frames, in seconds; a higher rate is not visible.
MIN_REFRESH = 0.05


@click.command(
    epilog=example(
        "swarmlet top",
        "swarmlet top --view tasks --readonly",
        "swarmlet top --once --view nodes | less",
    )
)
@click.option(
    "--view", type=click.Choice(VIEW_NAMES), default="overview", help="View to start with."
)
@click.option(
    "--refresh", default=0.25, metavar="SECONDS", help="Shortest time between two redraws."
)
@click.option("--readonly", is_flag=True, help="Disable all actions that change something.")
@click.option(
    "--once", is_flag=True, help="Print the view as text, and end. This is the default on a pipe."
)
@click.option("--ascii", "plain", is_flag=True, help="Use only ASCII characters.")
@pass_app
def top(app: App, view: str, refresh: float, *, readonly: bool, once: bool, plain: bool) -> None:
    """Show the live dashboard of the cluster."""
    if refresh < MIN_REFRESH:
        raise BadValue(
            f"--refresh: {refresh:g} is too small", advice=f"use {MIN_REFRESH:g} or more"
        )
    unicode = not plain and sys.stdout.encoding.lower().startswith("utf")
    theme = Theme(colours=app.uses_color(), ascii=not unicode)
    once = once or not (app.is_terminal() and sys.stdin.isatty())
    board = fetch_board(app.client, checked=once)  # a failure is reported as by any command
    state = dashboard.initial_state(board, view, readonly=readonly)
    if once:
        app.out(dashboard.snapshot(state, theme, app.width()))
    else:
        addresses = tuple(dict.fromkeys((app.path, *app.addresses)))  # the one that answered first
        dashboard.run_dashboard(addresses, state, theme, refresh)
