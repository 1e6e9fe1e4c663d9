"""``compose logs``: ``stack logs`` with short names, and with all lines on stdout."""

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.compose import options as flags
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.logs import LogOptions, show_service_logs, show_stack_logs
from swarmlet.model.json_types import Json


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
@flags.refused("--index", way="swarmlet task logs PROJECT_SERVICE.N", takes_value=True)
@pass_app
def logs(app: App, /, names: tuple[str, ...], *, no_log_prefix: bool, **how: Json) -> None:
    """Show the logs of services, from all nodes, also of containers that were replaced."""
    project = ComposeProject(app, names, needs_settings=False)
    options = LogOptions(**how, raw=no_log_prefix, merges_streams=True)
    if project.named:
        show_service_logs(app, list(map(project.full_name, project.named)), options)
    else:
        show_stack_logs(app, [project.name], options)
