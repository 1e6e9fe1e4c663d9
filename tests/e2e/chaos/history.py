"""Records all tasks of the unchanged service, since managers keep only five per slot."""

import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from swarmlet.client.api import encode_filters
from swarmlet.errors import SwarmletError
from swarmlet.model.json_types import Json

from tests.e2e.chaos.faults import STEADY
from tests.e2e.cluster import Cluster

#: Polling interval in seconds. A slot takes far longer to get five further tasks.
INTERVAL: Final = 2.0

#: States of tasks that have ended.
ENDED: Final = frozenset({"complete", "failed", "shutdown", "rejected", "orphaned"})


class SeenTask(NamedTuple):
    """The newest version of a task, with times by the test's clock, since hosts' may be wrong."""

    task: Json
    first_seen: float
    #: When the task was first seen ended, or else last seen: the oldest task of a slot may be
    #: deleted as soon as it ends.
    ended: float


def note_tasks(history: dict[str, SeenTask], tasks: Iterable[Json], now: float) -> None:
    """Merge one manager's tasks into the history, keeping the newest version of each."""
    for task in tasks:
        known = history.get(task["ID"], SeenTask(task, now, now))
        newest = max(task, known.task, key=lambda version: version["Version"]["Index"])
        had_ended = known.task["Status"]["State"] in ENDED
        history[task["ID"]] = SeenTask(newest, known.first_seen, known.ended if had_ended else now)


@contextmanager
def task_history(cluster: Cluster) -> Iterator[dict[str, SeenTask]]:
    """Poll all managers in the background; yields every task seen so far, by its id."""
    history: dict[str, SeenTask] = {}
    stop = threading.Event()

    def follow() -> None:
        while not stop.wait(INTERVAL):
            for host in cluster.managers:
                client = cluster.client(host, timeout=INTERVAL)
                with suppress(SwarmletError):
                    tasks = client.get("/tasks", encode_filters(service=[STEADY]))
                    note_tasks(history, tasks, time.monotonic())
                client.close()

    thread = threading.Thread(target=follow)
    thread.start()
    try:
        yield history
    finally:
        stop.set()
        thread.join()
