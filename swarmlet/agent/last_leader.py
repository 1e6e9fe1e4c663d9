"""Saves how far the leader's state had advanced, so that this node rejects outdated leaders."""

from pathlib import Path
from typing import Final, NoReturn

import msgspec
import trio

from swarmlet.errors import DiskFailed, OlderLeader
from swarmlet.model.lineage import LeaderPosition
from swarmlet.runtime import durable, fallback, log
from swarmlet.runtime.wakeup import Wakeup

#: Seconds between two writes: a busy cluster has a new position with each heartbeat.
SAVE_EVERY: Final = 1.0


class LastLeader:
    """The last epoch (term ID) and state index from a leader, saved to ``path`` if given."""

    def __init__(self, path: Path | None = None) -> None:
        self.path = path
        self.position = _load(path) if path else None
        self._changed = Wakeup()
        self._pause = trio.CancelScope()

    @property
    def has_epoch(self) -> bool:
        """Whether a leader has sent an epoch (an ID of its term), as only newer versions do."""
        return self.position is not None and bool(self.position.epoch)

    @property
    def generation(self) -> int:
        """The number of ``init --force-new-cluster`` runs, as last reported by a leader."""
        return self.position.generation if self.position else 0

    def may_obey(self, *, compared: bool) -> bool:
        """Whether to accept a manager's response, which may come from an outdated state.

        ``compared``: the manager checked that its state is as new as the last that this node saw.
        Older versions do not check, and are accepted only until a leader has sent an epoch.
        """
        return compared or not self.has_epoch

    def require_compared(self, *, compared: bool) -> None:
        """Raise OlderLeader if a manager skipped the required check that its state is current."""
        if not self.may_obey(compared=compared):
            raise OlderLeader

    def record(self, position: LeaderPosition | None, *, urgent: bool = False) -> None:
        """Store a leader's epoch and state index; ``urgent`` writes them to disk at once."""
        if position is not None and position != self.position:
            self.position = position
            self._changed.set()
        if urgent:
            self._pause.cancel()

    async def run(self) -> NoReturn:
        """Save each change, until cancelled. A failed write is logged and retried."""
        while True:
            await self._changed.take()
            self._pause = trio.CancelScope()
            pause = SAVE_EVERY
            try:
                await trio.to_thread.run_sync(self._save, self.position)
            except DiskFailed as exc:
                log.warning("leader-position-not-saved", reason=exc.message)
                self._changed.set()
                pause = durable.TRY_AGAIN
            with self._pause:
                await trio.sleep(pause)

    def _save(self, position: LeaderPosition | None) -> None:
        if self.path is not None:
            fallback.save(self.path, msgspec.json.encode(position))


def _load(path: Path) -> LeaderPosition | None:
    try:
        return msgspec.json.decode(fallback.locate(path).read_bytes(), type=LeaderPosition)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.DecodeError) as exc:
        log.warning("leader-position-not-read", path=str(path), reason=str(exc))
        return None
