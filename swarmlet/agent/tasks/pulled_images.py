"""The record of the images that the cluster has pulled into this node's engine.

Only these are ever removed without being asked. What a person has loaded or pulled stays.
"""

from pathlib import Path

import msgspec
import trio

from swarmlet.runtime import durable, log
from swarmlet.runtime.wakeup import Wakeup


class PulledImage(msgspec.Struct, omit_defaults=True):
    """An image that the cluster has pulled: its tags, and for how many seconds it is unused."""

    tags: set[str] = set()
    unused_for: int = 0


class _File(msgspec.Struct):
    format: int = 1
    images: dict[str, PulledImage] = {}


class PulledImages:
    """The images that the cluster has pulled into this node's engine, by image ID.

    Without a ``path``, the record is only kept in memory.
    """

    def __init__(self, path: Path | None = None) -> None:
        self._path = path
        self._lock = trio.Lock()
        self._file = _File()
        try:
            if path is not None:
                self._file = msgspec.json.decode(path.read_bytes(), type=_File)
        except FileNotFoundError:
            pass
        except (OSError, msgspec.DecodeError) as exc:
            log.warning("pulled-images-not-read", path=str(path), reason=str(exc))
        self.images = self._file.images
        #: Is set after each pull, and when the engine's disk gets low.
        self.needs_cleaning = Wakeup()
        self.is_disk_low = False

    def note_disk(self, *, is_low: bool) -> None:
        if is_low and not self.is_disk_low:
            self.needs_cleaning.set()
        self.is_disk_low = is_low

    async def add(self, image_id: str, tags: set[str]) -> None:
        earlier = self.images.get(image_id, PulledImage())
        self.images[image_id] = PulledImage(earlier.tags | tags)
        self.needs_cleaning.set()
        await self.save()

    async def save(self) -> None:
        """Write the file. Errors are only logged: an image that is not recorded merely stays."""
        if self._path is None:
            return
        async with self._lock:
            data = msgspec.json.encode(self._file)
            try:
                await trio.to_thread.run_sync(durable.replace_file, self._path, data)
            except OSError as exc:
                log.warning("pulled-images-not-saved", path=str(self._path), reason=str(exc))
