"""Finds a task by slot (``web.1``), service, identifier, full name or container."""

from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common import tasks
from swarmlet.cli.errors import NoSuchObject
from swarmlet.client.api import RemoteError, encode_filters, quote_segment
from swarmlet.errors import About
from swarmlet.model.json_types import Json

#: The states in which a task has a running container, the preferred one last.
RUNNING: Final = ("starting", "running")


def find_running_task(app: App, reference: str) -> Json | None:
    """Find a running task by name or ID; None if none matches (it may name a container).

    A service name selects one of its running tasks. Raises NoSuchObject if none runs.
    """
    return _find(app, reference, runs=True)


def find_latest_task(app: App, reference: str) -> Json:
    """Resolve a reference to a task, which may have ended. Raises NoSuchObject."""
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
    """An engine that finds no container cannot know that the name may be one of a Compose file."""
    try:
        yield
    except RemoteError as error:
        if error.status != 404:
            raise
        about = About("container", (name,))
        raise NoSuchObject(error.message, advice=error.advice, about=about) from error


def running_tasks(app: App, service: str) -> list[Json]:
    return [task for task in _tasks_of(app, service) if task["Status"]["State"] in RUNNING]


def _tasks_of(app: App, service: str) -> Sequence[Json]:
    return app.client.get("/tasks", encode_filters(service=[service])) or ()


def _find(app: App, reference: str, *, runs: bool) -> Json | None:
    service, _, slot = reference.partition(".")
    if "." in slot:  # web.1.IDENTIFIER
        return _get(app, f"/tasks/{quote_segment(slot.rpartition('.')[2])}")
    owner = _get(app, f"/services/{quote_segment(service)}")
    if owner is None or service not in (owner["ID"], owner["Spec"]["Name"]):
        return _get(app, f"/tasks/{quote_segment(reference)}")
    candidates = _tasks_of(app, owner["ID"])
    by_name = slot and not slot.isdigit()
    task = newest_task(candidates, slot, tasks.NameCache(app).nodes if by_name else {}, runs=runs)
    if task is None:
        problem = "does not run" if runs else "has no tasks"
        advice = f"swarmlet service ps {service} shows its tasks"
        if runs:
            advice += f"; swarmlet run {service} COMMAND needs none"
        raise NoSuchObject(f"{reference} {problem}", advice=advice)
    return task


def newest_task(
    candidates: Sequence[Json], slot: str, hostnames: Mapping[str, str], *, runs: bool
) -> Json | None:
    """Pick the newest task in ``slot``: a slot number, a node's name or ID, or "" for any.

    Running tasks are preferred. With ``runs``, only they are considered.
    """

    def rank(task: Json) -> tuple[int, str]:
        state = task["Status"]["State"]
        return (RUNNING.index(state) if state in RUNNING else -1, str(task.get("CreatedAt", "")))

    def is_in_slot(task: Json) -> bool:
        node = str(task.get("NodeID", ""))
        return slot in ("", str(task.get("Slot") or ""), node, hostnames.get(node))

    fit = [task for task in candidates if is_in_slot(task) and not (runs and rank(task)[0] < 0)]
    return max(fit, key=rank, default=None)


def _get(app: App, path: str) -> Json | None:
    """Fetch an object of the cluster; None if it is missing or this node is not a manager."""
    try:
        return app.client.find(path)
    except RemoteError as error:
        if error.remote_code != "not-a-manager":
            raise
        return None
