"""``compose logs``: ``stack logs`` with short names, and with all lines on stdout."""

from typing import Unpack

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.compose import options as flags
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.errors import UsageError
from swarmlet.cli.logs import (
    CommonLogFlags,
    LogOptions,
    show_service_logs,
    show_stack_logs,
    show_task_logs,
)
from swarmlet.cli.stand_in import is_standing_in
from swarmlet.model.api.merged_logs import TaskOfLog


@click.command(epilog=example("swarmlet compose logs -f --tail 100 web"))
@flags.SERVICES
@click.option("-f", "--follow", is_flag=True, help="Keep running and show new lines.")
@click.option(
    "-n", "--tail", default="all", metavar="N", help="Show the last N lines of each task."
)
@click.option("--since", default="", metavar="TIME", help="Show lines since this time, as 10m.")
@click.option("--until", default="", metavar="TIME", help="Show lines up to this time.")
@click.option("-t", "--timestamps", is_flag=True, help="Show timestamps.")
@flags.NO_LOG_PREFIX
@flags.NO_COLOR
@flags.INDEX
@pass_app
def logs(
    app: App,
    /,
    names: tuple[str, ...],
    index: int,
    *,
    no_log_prefix: bool,
    **how: Unpack[CommonLogFlags],
) -> None:
    """Show the logs of services, from all nodes, also of containers that were replaced."""
    project = ComposeProject(app, names, needs_settings=False)
    options = as_in_compose(project, LogOptions(**how, raw=no_log_prefix))
    if index and len(names) != 1:
        raise UsageError("--index is for one service", advice="name exactly one")
    if index:
        show_task_logs(app, [f"{project.full_name(names[0])}.{index}"], options, show_names=True)
    elif project.named:
        show_service_logs(app, list(map(project.full_name, project.named)), options)
    else:
        show_stack_logs(app, [project.name], options)


def as_in_compose(project: ComposeProject, options: LogOptions) -> LogOptions:
    """Log options that put all lines on stdout, prefixed like ``web-1`` under ``as-docker``."""

    def name_of(task: TaskOfLog) -> str:
        service, _, slot = project.short_name(task.name).partition(".")
        is_replica = slot.isdecimal() and slot != "0"
        return f"{service}-{slot if is_replica else 1} "

    return options._replace(merges_streams=True, name_of=name_of if is_standing_in() else None)
