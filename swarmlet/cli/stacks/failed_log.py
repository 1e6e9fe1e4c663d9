"""Finds and prints the log of the task by which a deployment or a rollback has failed."""

from contextlib import suppress
from datetime import datetime

from swarmlet.cli.app import App
from swarmlet.cli.common.tasks import fetch_tasks
from swarmlet.cli.service.wait import print_failure_log
from swarmlet.client.api import encode_filters
from swarmlet.display.cells import ENDED
from swarmlet.errors import SwarmletError
from swarmlet.model.api.docker.tasks import ApiTask


def print_failed_log(app: App, service: str, began_at: str | None) -> None:
    """Print the end of the log of a service's task that has failed since a deployment began."""
    if not service or began_at is None:
        return
    started_at = datetime.fromisoformat(began_at)
    with suppress(SwarmletError):
        tasks = fetch_tasks(app, encode_filters(service=[service]))
        ended = (task for task in tasks if task.error or task.desired_state in ENDED)
        # The log of an older task would blame the version that worked.
        own = (task for task in ended if datetime.fromisoformat(task.created_at) >= started_at)
        print_failure_log(app, (task.id for task in sorted(own, key=_log_rank)))


def _log_rank(task: ApiTask) -> tuple[bool, datetime, str]:
    """Order tasks so that the last has the most useful log.

    A task that has exited says more than one that was stopped for starting too slowly.
    """
    has_exited = task.status.state in ("failed", "complete")
    return has_exited, datetime.fromisoformat(task.created_at), task.id
