"""``compose history`` and ``rollback``: those of ``stack``, for the project of this folder."""

from typing import Unpack

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.history import diff_option
from swarmlet.cli.common.options import FORMAT
from swarmlet.cli.compose.project import project_name
from swarmlet.cli.stacks.history import show_history
from swarmlet.cli.stacks.rollback import RollbackOptions, roll_back, rollback_options


@click.command(epilog=example("swarmlet compose history", "swarmlet compose history --diff 12"))
@diff_option("versions")
@FORMAT
@pass_app
def history(app: App, diff: str | None) -> None:
    """Show the project's deployments: when, by whom, what changed, and how they ended."""
    show_history(app, project_name(app), diff)


@click.command(
    epilog=example(
        "swarmlet compose rollback",
        "swarmlet compose rollback --to 12",
        "swarmlet compose rollback --with-data",
    )
)
@rollback_options
@pass_app
def rollback(app: App, /, to: int | None, timeout: str, **how: Unpack[RollbackOptions]) -> None:
    """Return the project to an earlier version, with its images, variables and files.

    Without --with-data, the data in volumes and the work of jobs are not undone.
    """
    roll_back(app, project_name(app), to, timeout, how)
