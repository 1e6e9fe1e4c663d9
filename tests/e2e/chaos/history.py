"""Remembers the tasks of the steady service: managers keep only the last five of each slot."""

import datetime as dt
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from swarmlet.client import Json, encode_filters
from swarmlet.errors import SwarmletError

from tests.e2e.chaos.faults import STEADY
from tests.e2e.cluster import Cluster

#: Seconds between two looks. A slot takes far longer to get five further tasks.
INTERVAL: Final = 2.0


@contextmanager
def task_history(cluster: Cluster) -> Iterator[dict[str, Json]]:
    """The newest version of each task that any manager showed; ``SeenAt`` says when it last did."""
    tasks: dict[str, Json] = {}
    stop = threading.Event()

    def follow() -> None:
        while not stop.wait(INTERVAL):
            for host in cluster.managers:
                client = cluster.client(host, timeout=INTERVAL)
                with suppress(SwarmletError):
                    for task in client.get("/tasks", encode_filters(service=[STEADY])):
                        task["SeenAt"] = f"{dt.datetime.now(dt.UTC):%Y-%m-%dT%H:%M:%S.%f}Z"
                        versions = (task, tasks.get(task["ID"], task))
                        tasks[task["ID"]] = max(versions, key=lambda t: t["Version"]["Index"])
                client.close()

    thread = threading.Thread(target=follow)
    thread.start()
    try:
        yield tasks
    finally:
        stop.set()
        thread.join()
