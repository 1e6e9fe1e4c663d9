"""Finds a task by slot (``web.1``), service, identifier, full name or container."""

from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final, TypeVar

from swarmlet.cli.app import App
from swarmlet.cli.common import tasks
from swarmlet.cli.errors import NoSuchObject
from swarmlet.client.api import RemoteError, encode_filters
from swarmlet.client.objects import get_editable, list_editable
from swarmlet.errors import About
from swarmlet.model.api.docker.base import Editable, Kind
from swarmlet.model.api.docker.services import SERVICES
from swarmlet.model.api.docker.tasks import TASKS, ApiTask
from swarmlet.model.stack_dialect import service_command

T = TypeVar("T")

#: The states in which a task has a running container, the preferred one last.
RUNNING: Final = ("starting", "running")


def find_running_task(app: App, reference: str) -> ApiTask | None:
    """Find a running task by name or ID; None if none matches (it may name a container).

    A service name selects one of its running tasks. Raises NoSuchObject if none runs.
    """
    task = _find(app, reference, runs=True)
    return task.details if task else None


def find_latest_task(app: App, reference: str) -> ApiTask:
    """Resolve a reference to a task, which may have ended. Raises NoSuchObject."""
    return fetch_latest_task(app, reference).details


def fetch_latest_task(app: App, reference: str) -> Editable[ApiTask]:
    """Like :func:`find_latest_task`, with the task's whole JSON."""
    task = _find(app, reference, runs=False)
    if task is None:
        raise NoSuchObject(
            f"there is no task {reference}",
            advice="swarmlet task ls lists the tasks",
            about=About("task", (reference,)),
        )
    return task


@contextmanager
def advising_full_name(name: str) -> Generator[None]:
    """Turn a 404 in the block into a NoSuchObject that says which container was asked for.

    The command can then suggest the full name, if that is a service's name in a Compose file.
    """
    try:
        yield
    except RemoteError as error:
        if error.status != 404:
            raise
        about = About("container", (name,))
        raise NoSuchObject(error.message, advice=error.advice, about=about) from error


def running_tasks(app: App, service: str) -> list[ApiTask]:
    all_tasks = tasks.fetch_tasks(app, encode_filters(service=[service]))
    return [task for task in all_tasks if task.status.state in RUNNING]


def _find(app: App, reference: str, *, runs: bool) -> Editable[ApiTask] | None:
    service, _, slot = reference.partition(".")
    if "." in slot:  # web.1.IDENTIFIER
        return _get(app, TASKS, slot.rpartition(".")[2])
    owner = _get(app, SERVICES, service)
    if owner is None or service not in (owner.details.id, owner.details.spec.name):
        return _get(app, TASKS, reference)
    fetched = list_editable(app.client, TASKS, encode_filters(service=[owner.details.id]))
    candidates = [each.details for each in fetched]
    by_name = slot and not slot.isdigit()
    task = newest_task(candidates, slot, tasks.NameCache(app).nodes if by_name else {}, runs=runs)
    if task is None:
        problem = "does not run" if runs else "has no tasks"
        advice = f"{service_command(owner.details.spec, 'ps')} shows its tasks"
        if runs:
            advice += f"; swarmlet run {service} COMMAND needs none"
        raise NoSuchObject(f"{reference} {problem}", advice=advice)
    return fetched[candidates.index(task)]


def newest_task(
    candidates: Sequence[ApiTask], slot: str, hostnames: Mapping[str, str], *, runs: bool
) -> ApiTask | None:
    """Pick the newest task in ``slot``: a slot number, a node's name or ID, or "" for any.

    Running tasks are preferred. With ``runs``, only they are considered.
    """

    def rank(task: ApiTask) -> tuple[int, str]:
        state = task.status.state
        return (RUNNING.index(state) if state in RUNNING else -1, task.created_at)

    def is_in_slot(task: ApiTask) -> bool:
        node = task.node_id
        return slot in ("", str(task.slot or ""), node, hostnames.get(node))

    fit = [task for task in candidates if is_in_slot(task) and not (runs and rank(task)[0] < 0)]
    return max(fit, key=rank, default=None)


def _get(app: App, kind: Kind[T], name: str) -> Editable[T] | None:
    """Fetch an object of the cluster; None if it is missing or this node is not a manager."""
    try:
        return get_editable(app.client, kind, name)
    except RemoteError as error:
        if error.status != 404 and error.remote_code != "not-a-manager":
            raise
        return None
