"""``task ls``, ``inspect`` and ``restart``."""

import click

from swarmlet.cli.app import App, example, for_each_name, pass_app
from swarmlet.cli.common import task_lookup, tasks
from swarmlet.cli.common.limited_access import is_limited, require_allowed
from swarmlet.cli.common.options import INSPECT_FORMAT, NO_RESOLVE, TASK, FilterValues, list_options
from swarmlet.cli.common.output import print_objects
from swarmlet.cli.common.services import get_service
from swarmlet.cli.errors import UsageError
from swarmlet.client.api import encode_filters
from swarmlet.client.typed import ask
from swarmlet.model.api.grants import Changes
from swarmlet.model.api.services import RESTART_TASK
from swarmlet.model.stack_dialect import service_command


@click.command(epilog=example("swarmlet task ls", "swarmlet task ls -f desired-state=running"))
@list_options(*tasks.FILTERS)
@NO_RESOLVE
@pass_app
def ls(app: App, wanted: FilterValues, *, no_resolve: bool) -> None:
    """List the tasks of all services."""
    matches = tasks.fetch_tasks(app, encode_filters(**wanted))
    tasks.print_tasks(app, matches, no_resolve=no_resolve)


@click.command(
    epilog=example("swarmlet task restart shop_web.3", "swarmlet task restart q3x0f8c1a2")
)
@click.argument("task", nargs=-1, required=True, type=TASK)
@pass_app
def restart(app: App, task: tuple[str, ...]) -> None:
    """Stop tasks and start new ones in their place, perhaps on other nodes."""

    def restart_task(name: str) -> None:
        latest = task_lookup.find_latest_task(app, name)
        if "." not in name and not latest.id.startswith(name):
            restart_all = service_command(get_service(app, name).spec, "update --force")
            raise UsageError(
                f"{name} is a service, not one of its tasks",
                advice=f"{restart_all} replaces all of them",
            )
        ask(app.client, RESTART_TASK, id=latest.id)
        app.out(name)

    if len(task) > 1 and is_limited(app):
        require_allowed(
            app,
            Changes(services=tuple(task_lookup.find_latest_task(app, t).service_id for t in task)),
        )
    for_each_name(app, task, restart_task)


@click.command(
    epilog=example("swarmlet task inspect shop_web.1", "swarmlet task inspect q3x0f8c1a2")
)
@click.argument("task", nargs=-1, required=True, type=TASK)
@INSPECT_FORMAT
@pass_app
def inspect(app: App, task: tuple[str, ...]) -> None:
    """Show details of tasks."""
    documents = [task_lookup.fetch_latest_task(app, reference).document for reference in task]
    print_objects(app, documents)
