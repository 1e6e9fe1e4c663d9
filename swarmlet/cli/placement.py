"""``rebalance``: move tasks to where a new deployment would put them."""

from typing import Final

import click
import msgspec

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import polling
from swarmlet.cli.common.options import FORMAT, SERVICE, TIMEOUT
from swarmlet.cli.common.output import count_of
from swarmlet.cli.common.table import Column, print_table
from swarmlet.cli.common.times import parse_timeout
from swarmlet.cli.errors import DidNotConverge, UsageError
from swarmlet.client.typed import ask
from swarmlet.model.api import rebalance as declared
from swarmlet.model.api.rebalance import (
    PlannedMoves,
    RebalanceRequest,
)
from swarmlet.runtime.plain_text import one_line

COLUMNS: Final = (
    Column("TASK", "Name"),
    Column("FROM", "From"),
    Column("TO", "To"),
    Column("ORDER", "Order"),
)


@click.command(epilog=example("swarmlet rebalance --dry-run", "swarmlet rebalance shop_web"))
@click.argument("service", nargs=-1, type=SERVICE)
@click.option("--dry-run", is_flag=True, help="Show the moves, and change nothing.")
@click.option("--cancel", is_flag=True, help="Drop all moves that have not started.")
@click.option("-d", "--detach", is_flag=True, help="Do not wait for the moves.")
@TIMEOUT
@FORMAT
@pass_app
def rebalance(
    app: App, service: tuple[str, ...], timeout: str, *, dry_run: bool, cancel: bool, detach: bool
) -> None:
    """Move tasks to where a new deployment would put them.

    Tasks are moved according to their service's update settings. Tasks with local data stay.
    """
    limit = parse_timeout(timeout)
    if cancel:
        if service or dry_run:
            raise UsageError("--cancel takes no service and no --dry-run")
        cancelled = ask(app.client, declared.CANCEL).cancelled
        app.note(f"{count_of(cancelled, 'task')} will not move.")
        return
    start = app.monotonic()
    request = RebalanceRequest(services=service, dry_run=dry_run)
    plan = ask(app.client, declared.START, request)
    for name, reason in plan.skipped.items():
        app.note(one_line(f"{name} stays: {reason}"))
    if not plan.moves:
        app.note("Nothing to move.")
    while plan.moves:
        print_table(app, COLUMNS, msgspec.to_builtins(plan.moves))
        if dry_run or detach:
            _describe(app, plan, dry_run=dry_run)
            return
        left = None if limit is None else limit - (app.monotonic() - start)
        _wait(app, {move.id for move in plan.moves}, left)
        if not plan.partial:
            return
        plan = ask(app.client, declared.START, request)


def _describe(app: App, plan: PlannedMoves, *, dry_run: bool) -> None:
    if dry_run:
        more = ", and more after that" if plan.partial else ""
        app.note(f"{count_of(len(plan.moves), 'task')} would move{more}.")
    elif plan.partial:
        app.warn("these moves are only the first part; rebalance again after them")


def _wait(app: App, task_ids: set[str], limit: float | None) -> None:
    poller, remaining, failures = polling.RetryingPoller(app, app.note), set(task_ids), list[str]()

    def count() -> int:
        if status := poller.poll(lambda: ask(app.client, declared.SHOW)):
            closed = remaining.difference(status.open)
            failures.extend(text for ident, text in status.cancelled.items() if ident in closed)
            remaining.difference_update(closed)
        return len(remaining)

    polling.wait_until_gone(
        app,
        count,
        describe=lambda left: f"{count_of(left, 'task')} left to move",
        late=lambda left: DidNotConverge(
            f"the rebalance has {count_of(left, 'task')} left to move",
            advice="it continues; swarmlet rebalance --cancel ends it",
        ),
        limit=limit,
    )
    for failure in sorted(failures):
        app.warn(failure)
    if failures:
        raise DidNotConverge(
            f"{len(failures)} of {count_of(len(task_ids), 'task')} did not move",
            advice="remove the cause, then rebalance again",
        )
    app.note(f"{count_of(len(task_ids), 'task')} moved.")
