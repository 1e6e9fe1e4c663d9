"""Polls the daemon until tasks are gone, and retries after a conflict or a short outage."""

from collections.abc import Callable, Collection, Iterator
from typing import Final, TypeVar

from swarmlet.cli.app import App
from swarmlet.cli.errors import DidNotConverge
from swarmlet.client.api import Client, DaemonUnreachable, RemoteError
from swarmlet.client.typed import decode
from swarmlet.display.cells import ENDED
from swarmlet.errors import OutOfSequence, PartMissing
from swarmlet.model.api.docker.base import ApiState

T = TypeVar("T")


#: Seconds between two polls, as in Docker's client.
POLL: Final = 0.2


def count_unended(client: Client, service_ids: Collection[str]) -> int:
    """The tasks that run or may still start, except on lost nodes; also of removed services."""
    nodes = decode(client.get("/nodes"), list[ApiState])
    up = {node.id for node in nodes if node.status.state != "down"}
    tasks = decode(client.get("/tasks"), list[ApiState])
    own = (task for task in tasks if task.service_id in service_ids)
    return sum(task.node_id in up and task.status.state not in ENDED for task in own)


def wait_until_gone(
    app: App,
    count: Callable[[], int],
    *,
    describe: Callable[[int], str],
    late: Callable[[int], DidNotConverge],
    limit: float | None,
) -> None:
    """Poll until ``count()``, the number of remaining objects, is 0; print each new count.

    ``describe`` formats the count. After ``limit`` seconds, raises the error that ``late`` builds.
    """
    start = app.monotonic()
    before = -1
    while (remaining := count()) > 0:
        if remaining != before:
            app.note(describe(remaining))
            before = remaining
        if limit is not None and app.monotonic() - start > limit:
            raise late(remaining)
        app.sleep(POLL)


#: Attempts of an update. The leader changes objects too, such as the status of an update.
ATTEMPTS: Final = 5


def retry_on_conflict(update: Callable[[], T]) -> T:
    """Call ``update``, which reads an object and writes it back, again after each conflict."""
    for _ in range(ATTEMPTS - 1):
        try:
            return update()
        except RemoteError as error:
            is_dockers = error.message.endswith("update out of sequence")  # it sends no code
            if error.remote_code not in {OutOfSequence.code, PartMissing.code} and not is_dockers:
                raise
    return update()


#: Seconds for which a wait tolerates an unavailable daemon, such as during an election or restart.
SILENCE: Final = 30.0


class RetryingPoller:
    """Tolerates an unavailable daemon for up to :data:`SILENCE` seconds while a command polls."""

    def __init__(self, app: App, notify: Callable[[str], None]) -> None:
        self._app = app
        self._notify = notify
        self._silent_since: float | None = None

    def poll(self, read: Callable[[], T]) -> T | None:
        """Return ``read()``, or None during an outage. Raises if the outage is too long."""
        try:
            response = read()
        except (DaemonUnreachable, RemoteError) as error:
            if isinstance(error, RemoteError) and error.status != 503:
                raise
            now = self._app.monotonic()
            if self._silent_since is None:
                self._silent_since = now
                self._notify(f"no answer at the moment ({error.message}); still trying")
            if now - self._silent_since > SILENCE:
                raise
            return None
        self._silent_since = None
        return response


def poll(app: App, read: Callable[[], T | None], limit: float | None = None) -> Iterator[T]:
    """Yield each answer of ``read`` other than None, through outages, for ``limit`` seconds."""
    poller = RetryingPoller(app, app.note)
    start = app.monotonic()
    while True:
        if (answer := poller.poll(read)) is not None:
            yield answer
        if limit is not None and app.monotonic() - start > limit:
            return
        app.sleep(POLL)
