"""This node's persistent state about the cluster's volumes."""

from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec
import trio

from swarmlet.runtime import durable, log
from swarmlet.runtime.clock import Instant

#: Among the protected volumes, this says that others may be missing. No volume has such a name.
INCOMPLETE: Final = "?"


class PauseRecord(msgspec.Struct):
    """One pause of a container, with its cgroup's freezer file. ``ended_at`` is 0 until it ends."""

    freezer: str
    began_at: Instant
    ended_at: Instant = Instant(0)


class _LedgerFile(msgspec.Struct):
    format: int = 1
    attempts: dict[str, int] = {}
    #: How often the cluster had been forced to continue when it gave out these tokens.
    generation: int = 0
    protected: set[str] = set()
    pauses: dict[str, list[PauseRecord]] = {}


class VolumeLedger:
    """This node's fencing tokens, protected volumes and container pauses, in ``volumes.json``."""

    def __init__(self, path: Path, generation: Callable[[], int] = lambda: 0) -> None:
        self._path = path
        self._generation = generation
        self._lock = trio.Lock()
        self._file = _LedgerFile()
        try:
            self._file = msgspec.json.decode(path.read_bytes(), type=_LedgerFile)
        except FileNotFoundError:
            pass
        except (OSError, msgspec.DecodeError) as exc:
            log.warning("volume-ledger-not-read", path=str(path), reason=str(exc))
            self._file.protected.add(INCOMPLETE)  # else a prune would take the forgotten ones
        #: The volumes that prunes spare: primaries, also former ones, and data that is set aside.
        self.protected = self._file.protected
        #: The latest pauses of each container.
        self.pauses = self._file.pauses

    @property
    def attempts(self) -> dict[str, int]:
        """The fencing token of each volume: the highest attempt number seen.

        A cluster that is forced to continue may count from an older log, so the tokens begin anew.
        """
        if (generation := self._generation()) > self._file.generation:
            self._file.generation = generation
            self._file.attempts = dict.fromkeys(self._file.attempts, 0)
        return self._file.attempts

    async def save(self) -> None:
        """Write the file. Errors are only logged: a full disk must not block a volume's move."""
        async with self._lock:
            data = msgspec.json.encode(self._file)
            try:
                await trio.to_thread.run_sync(durable.replace_file, self._path, data)
            except OSError as exc:
                log.warning("volume-ledger-not-saved", path=str(self._path), reason=str(exc))
