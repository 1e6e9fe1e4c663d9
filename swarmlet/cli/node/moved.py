"""Waits until the replicas that a drain has moved serve again."""

from typing import Final, NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.common import polling
from swarmlet.cli.common.tasks import NameCache, fetch_tasks
from swarmlet.cli.errors import DidNotConverge
from swarmlet.client.api import encode_filters
from swarmlet.client.objects import list_objects
from swarmlet.display.cells import ENDED
from swarmlet.model.api.docker.services import SERVICES
from swarmlet.model.api.docker.tasks import ApiTask
from swarmlet.runtime.plain_text import one_line

#: Seconds after which a replica without a placed task counts as one that no node can run. The
#: leader needs a moment to see that its volumes have arrived, or to replace a task.
_NO_NODE: Final = 5.0

_FAILED: Final = ("failed", "rejected")

#: The states of a task whose start is over, well or not.
_STARTED: Final = ("running", *ENDED)

#: Without ``--timeout``, the seconds that the replicas have to pull their images and to start.
_PATIENCE: Final = 600.0


class MovedReplica(NamedTuple):
    service_id: str
    slot: int


def leaving(app: App, node_id: str) -> set[MovedReplica]:
    """The replicas that serve on a node, or were stopped there and have not run since.

    Without the latter, a drain that is repeated after an interruption would not wait for them. Any
    other replica that does not serve would not serve elsewhere either.
    """
    tasks = fetch_tasks(app, encode_filters(node=[node_id]))
    # The task of a global service has no successor, and that of a job never serves.
    movable = [task for task in tasks if task.slot and task.job_iteration is None]
    replicas = {_replica_of(task) for task in movable if _serves(task)}
    stopped = {_replica_of(task) for task in movable if _was_stopped(task)}
    for replica, attempts in _attempts_of(app, stopped - replicas).items():
        started = (task for task in attempts if task.node_id and task.status.state in _STARTED)
        last = max(started, key=lambda task: task.created_at, default=None)
        if last and last.node_id == node_id and _was_stopped(last):
            replicas.add(replica)
    return replicas


def _replica_of(task: ApiTask) -> MovedReplica:
    return MovedReplica(task.service_id, task.slot)


def _was_stopped(task: ApiTask) -> bool:
    return task.desired_state == "shutdown" and task.status.state in {"running", "shutdown"}


def _serves(task: ApiTask) -> bool:
    return task.status.state == "running" and not task.status.unready


def wait_until_serving(
    app: App, node: str, replicas: set[MovedReplica], limit: float | None
) -> None:
    """Wait until these replicas serve on other nodes. Raises DidNotConverge.

    Otherwise the next drain could meet a database in its start, and have to kill it. A replica that
    no node can run gets only a warning: it was the user's wish to empty the node.
    """
    if not replicas:
        return
    names = NameCache(app)
    start = last_placed = app.monotonic()
    announced: set[str] = set()
    for waiting in polling.poll(app, lambda: _not_serving(app, replicas)):
        waited = app.monotonic() - start
        placed = [task for task in waiting if task.status.state not in {"pending", *ENDED}]
        if placed:
            last_placed = app.monotonic()
        if not waiting or app.monotonic() - last_placed > _NO_NODE:
            for task in waiting:
                app.warn(one_line(f"{names.task(task)} runs nowhere now: {task.error}"))
            return
        for name in sorted(set(map(names.task, placed)) - announced):
            announced.add(name)
            app.note(f"{node}: waiting until {name} serves again")
        if placed and waited > (_PATIENCE if limit is None else limit):
            service = names.services.get(placed[0].service_id, placed[0].service_id)
            raise DidNotConverge(
                f"{node} runs no tasks, but {names.task(placed[0])} does not serve again yet",
                advice=f"swarmlet service why {service}",
            )


def _not_serving(app: App, replicas: set[MovedReplica]) -> list[ApiTask]:
    """The newest task of each replica that does not serve, unless it was stopped or is done."""
    attempts = _attempts_of(app, replicas)
    missing = []
    for replica in sorted(attempts):
        newest = max(attempts[replica], key=lambda task: task.created_at)
        is_wanted = newest.desired_state not in ENDED or newest.status.state in _FAILED
        if is_wanted and not any(map(_serves, attempts[replica])):
            missing.append(newest)
    return missing


def _attempts_of(app: App, replicas: set[MovedReplica]) -> dict[MovedReplica, list[ApiTask]]:
    """The tasks of those replicas that still have any."""
    if not replicas:
        return {}
    # A filter would fail for a service that has been removed meanwhile.
    existing = {service.id for service in list_objects(app.client, SERVICES)}
    ids = sorted(existing & {replica.service_id for replica in replicas})
    attempts: dict[MovedReplica, list[ApiTask]] = {}
    for task in fetch_tasks(app, encode_filters(service=ids)) if ids else ():
        if _replica_of(task) in replicas:
            attempts.setdefault(_replica_of(task), []).append(task)
    return attempts
