"""Waits until the tasks that shall go are gone, and says how many are left."""

from collections.abc import Callable
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.problems import DidNotConverge

#: Docker's rhythm.
POLL: Final = 0.2


def wait_until_gone(
    app: App,
    count: Callable[[], int],
    *,
    describe: Callable[[int], str],
    late: Callable[[int], DidNotConverge],
    limit: float | None,
) -> None:
    """Ask ``count`` until it is 0.

    ``describe`` words each change, ``late`` that ``limit`` is over.
    """
    start, before = app.monotonic(), -1
    while (remaining := count()) > 0:
        if remaining != before:
            app.note(describe(remaining))
            before = remaining
        if limit is not None and app.monotonic() - start > limit:
            raise late(remaining)
        app.sleep(POLL)


def format_task_count(count: int) -> str:
    """``1 task`` or ``2 tasks``."""
    return f"{count} task{'s' if count != 1 else ''}"
