"""-"""

from collections.abc import Callable
from typing import Final, TypeVar

from swarmlet.cli.app import App
from swarmlet.client import DaemonUnreachable, RemoteError

T = TypeVar("T")

#: Docker's rhythm.
POLL: Final = 0.2
#: A lost leader or a restarted daemon is no failure of the service: this long it may be silent.
SILENCE: Final = 30.0


class RetryingPoller:
    """Asks the daemon again and again: a lost leader or a restart is silence, for a while."""

    def __init__(self, app: App, notify: Callable[[str], None]) -> None:
        self._app = app
        self._notify = notify
        self._silent_since: float | None = None

    def poll(self, read: Callable[[], T]) -> T | None:
        """What is read; None while nobody answers. Raises what was wrong after too long."""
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
