"""What a node remembers of the cluster's volumes through a restart."""

from pathlib import Path

import msgspec
import structlog
import trio

from swarmlet.runtime import durable
from swarmlet.runtime.clock import Instant

log = structlog.get_logger(__name__)


class PauseRecord(msgspec.Struct):
    """One pause of a container, with the file that thaws it. ``ended_at`` is 0 while it lasts."""

    freezer: str
    began_at: Instant
    ended_at: Instant = Instant(0)


class _LedgerFile(msgspec.Struct):
    format: int = 1
    attempts: dict[str, int] = {}
    protected: set[str] = set()
    pauses: dict[str, list[PauseRecord]] = {}


class VolumeLedger:
    """The contents of ``volumes.json``."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = trio.Lock()
        self._file = _LedgerFile()
        try:
            self._file = msgspec.json.decode(path.read_bytes(), type=_LedgerFile)
        except FileNotFoundError:
            pass
        except (OSError, msgspec.DecodeError) as exc:
            log.warning("volume-ledger-not-read", path=str(path), reason=str(exc))
        #: The highest attempt at each volume.
        self.attempts = self._file.attempts
        #: The volumes that prunes spare: primaries, also former ones, and data that is set aside.
        self.protected = self._file.protected
        #: The latest pauses of each container.
        self.pauses = self._file.pauses

    async def save(self) -> None:
        """Write the file if the disk takes it: a full disk must not prevent a move away."""
        async with self._lock:
            data = msgspec.json.encode(self._file)
            try:
                await trio.to_thread.run_sync(durable.replace_file, self._path, data)
            except OSError as exc:
                log.warning("volume-ledger-not-saved", path=str(self._path), reason=str(exc))
