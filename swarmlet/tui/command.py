"""``swarmlet top``: the dashboard, or one plain snapshot of it."""

import os
import socket
import sys
import termios
from collections.abc import Iterator
from pathlib import Path

import click
from msgspec.structs import replace

from swarmlet.cli import contexts
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.errors import BadValue
from swarmlet.display.reads import ReadResult
from swarmlet.errors import SwarmletError
from swarmlet.model.dashboard import Board
from swarmlet.tui import app as dashboard
from swarmlet.tui.core.local_lists import CONTEXTS, ContextRow
from swarmlet.tui.core.navigation import switch_view, with_notice
from swarmlet.tui.core.state import VIEW_NAMES, DashboardState, ReadFinished
from swarmlet.tui.core.update import update
from swarmlet.tui.feed import BoardStream, describe_error, fetch_board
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
    "--view",
    type=click.Choice(VIEW_NAMES),
    default="overview",
    metavar="VIEW",
    help=f"View to start with: {', '.join(VIEW_NAMES)}.",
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
    """Show the live dashboard of the cluster. In it, ? lists all keys.

    For a table of CPU and memory: swarmlet stats. For processes: swarmlet exec SERVICE ps.
    """
    if refresh < MIN_REFRESH:
        raise BadValue(
            f"--refresh: {refresh:g} is too small", advice=f"use {MIN_REFRESH:g} or more"
        )
    unicode = not plain and sys.stdout.encoding.lower().startswith("utf")
    theme = Theme(colours=app.uses_color(), ascii=not unicode)
    if once or not (app.is_terminal() and sys.stdin.isatty()):
        state = _initial_state(app, fetch_board(app.client, checked=True), view, readonly=readonly)
        app.out(dashboard.snapshot(app.client, state, theme, app.width()))
        return
    stream = BoardStream(app.client, eager=True)
    state = _initial_state(app, stream.peek(), view, readonly=readonly)
    opened: BoardStream | None = stream
    shown = app
    while True:
        addresses = tuple(dict.fromkeys((shown.path, *shown.addresses)))  # the one that answered
        ended = dashboard.run_dashboard(addresses, state, theme, refresh, opened)
        if not (name := ended.next_context):
            return
        # Outside of the full screen, so that ssh can ask for a passphrase.
        app.note(f"connecting to {name} ...")
        other = app if name == contexts.DEFAULT else _app_of(name)
        try:
            opened = BoardStream(other.client, eager=True)
            state = _initial_state(other, opened.peek(), "overview", readonly=readonly, first=app)
        except SwarmletError as error:
            opened = None
            state, _ = switch_view(ended.state, "contexts")
            state = with_notice(state, f"{name}: {describe_error(error)}", "bad")
        else:
            shown.close()
            shown = other
        # Keys that were typed meanwhile must not act on a cluster that the user has not seen.
        termios.tcflush(sys.stdin, termios.TCIFLUSH)


def _app_of(context: str) -> App:
    """A new :class:`App` that uses this context. The user's current context does not change."""
    app = App()
    app.connection_flags = contexts.ConnectionFlags(context=context)
    return app


def _initial_state(
    app: App, board: Board, view: str, *, readonly: bool, first: App | None = None
) -> DashboardState:
    """The dashboard's state after the first update of a cluster.

    ``first`` is the app with which the dashboard was started. Raises SwarmletError.
    """
    state = dashboard.initial_state(board, view, readonly=readonly)
    context = app.context_selection().context
    rows = tuple(_context_rows(first or app, context))
    state, _ = update(state, ReadFinished(CONTEXTS.path, ReadResult(rows)))
    return replace(
        state,
        context="" if context == contexts.DEFAULT else context,
        host=socket.gethostname() if isinstance(app.path, Path) else str(app.path),
    )


def _context_rows(first: App, shown: str) -> Iterator[ContextRow]:
    """The saved contexts, and the way back to a cluster that was reached without one."""
    if first.context_selection().context == contexts.DEFAULT:
        hosts = tuple(map(contexts.format_host, first.addresses))
        yield ContextRow(id=contexts.DEFAULT, hosts=hosts, is_shown=shown == contexts.DEFAULT)
    store = contexts.open_context_store(os.environ)
    for name in store.names():
        try:
            context = store.get(name)
        except SwarmletError as error:
            yield ContextRow(id=name, hosts=(), description=error.message)
        else:
            yield ContextRow(
                id=name,
                hosts=context.hosts,
                description=context.description,
                is_shown=name == shown,
            )
