"""What this node forwards by, on its disk: a node that boots without managers goes on by it."""

from pathlib import Path
from typing import Final

import msgspec
import structlog
import trio

from swarmlet import durable
from swarmlet.model.forwarding import ForwardingTables

log = structlog.get_logger(__name__)

#: Version of the file's form: its first byte.
VERSION: Final = 1
FILE: Final = "forwarding"


class ForwardingFile:
    """The file, in a directory that is made when it is first needed."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE
        self._write_lock = trio.Lock()

    def load(self) -> ForwardingTables:
        """What was kept; nothing if it is not there or damaged: managers will say it again."""
        try:
            raw = self._path.read_bytes()
            if raw[:1] == bytes([VERSION]):
                return msgspec.msgpack.decode(raw[1:], type=ForwardingTables)
        except FileNotFoundError:
            return ForwardingTables()
        except (OSError, msgspec.MsgspecError, ValueError) as exc:
            log.warning("forwarding-damaged", reason=str(exc))
        return ForwardingTables()

    async def save(self, tables: ForwardingTables) -> None:
        """Keep this. Raises DiskFailed."""
        data = bytes([VERSION]) + msgspec.msgpack.encode(tables)
        async with self._write_lock:
            await trio.to_thread.run_sync(durable.save_private_file, self._path, data)

    async def remove(self) -> None:
        """Keep nothing any more. A write that is under way would bring the file back."""
        async with self._write_lock:
            self._path.unlink(missing_ok=True)
