"""Lets the image store run while it is empty: ``compose up`` starts it to ask about an image."""

from types import SimpleNamespace

import trio
from swarmlet.features.images import service
from swarmlet.model.images.store import STORE_HOST, STORE_PORTS

from tests.sim.cluster.laptop.blocking import run_blocking, wait


async def _run_without_listener(store, *, task_status=trio.TASK_STATUS_IGNORED) -> None:
    task_status.started()
    await store._supervise_maintenance()


async def _in_greenlet(work):
    """Run work that calls back into the event loop, which one in place of a thread cannot do."""
    try:
        return await run_blocking(work)
    except OSError as error:
        raise service.DiskFailed(f"the image store failed: {error}") from error


_LISTENER = SimpleNamespace(getsockname=lambda: (STORE_HOST, STORE_PORTS[0]))

REPLACEMENTS = [
    (service, "_listen", lambda: _LISTENER),
    (service, "_in_thread", _in_greenlet),
    (service.ImageService, "run", _run_without_listener),
    (trio.from_thread, "run", lambda function, *arguments, **_: wait(function, *arguments)),
]
