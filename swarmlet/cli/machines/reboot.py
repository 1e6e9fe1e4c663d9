"""``node reboot``: reboot nodes over ssh, one at a time."""

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import NODE, YES
from swarmlet.cli.common.times import parse_duration_option
from swarmlet.cli.errors import UsageError
from swarmlet.cli.machines.rolling_reboot import RollingReboot


@click.command(
    epilog=example(
        "swarmlet node reboot wrk-1",
        "swarmlet node reboot --all --run 'apt-get update && apt-get -y upgrade'",
    )
)
@click.argument("node", nargs=-1, type=NODE)
@click.option("--all", "every", is_flag=True, help="Reboot all nodes.")
@click.option(
    "--skip", multiple=True, type=NODE, metavar="NODE", help="Leave this node out; repeatable."
)
@click.option(
    "--run", default="", metavar="COMMAND", help="Run this as root before each node's reboot."
)
@click.option(
    "--login",
    multiple=True,
    metavar="USER@HOST",
    help="The login of a node that is not found otherwise; repeatable.",
)
@click.option("--timeout", default="15m", metavar="TIME", help="Limit of each wait (default: 15m).")
@click.option("--dry-run", is_flag=True, help="Only show the plan.")
@YES
@pass_app
def reboot(  # noqa: PLR0913 - its options
    app: App,
    *,
    node: tuple[str, ...],
    every: bool,
    skip: tuple[str, ...],
    run: str,
    login: tuple[str, ...],
    timeout: str,
    dry_run: bool,
    yes: bool,
) -> None:
    """Drain and reboot nodes over ssh, one at a time, within the budgets and the quorum.

    The command first shows which services would be interrupted. After each node, it waits until
    all serves again. It stops at the first node that does not come back; repeat it to continue.
    """
    if bool(node) == every:
        raise UsageError("name the nodes or give --all", advice="swarmlet node ls lists the nodes")
    rolling = RollingReboot(app, run, parse_duration_option("--timeout", timeout) / 1e9)
    rolling.plan(node, skip)
    if not dry_run:
        rolling.run(login, assume_yes=yes)
