"""What an agent keeps on disk: its assignments, so that a node that boots alone runs its tasks.

One file, replaced whole: a version byte and msgpack. Logins for registries are left out: no disk
has them in plain, and a node that boots has its images. The file is a cache of what managers know,
so a damaged one costs little: it is set aside, with a warning.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
import structlog
from msgspec.structs import replace

from swarmlet import durable
from swarmlet.model.objects import TaskStatus
from swarmlet.rpc.core.messages import Assignment

#: Raised when a change needs a migration; new fields with defaults do not.
VERSION: Final = 1

FILE: Final = "assignments.msgpack"

log = structlog.get_logger(__name__)


class StoredTask(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One task. ``seen_in``: the engine's incarnation under which its container last ran."""

    task: Assignment
    status: TaskStatus | None = None
    seen_in: str = ""


_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(list[StoredTask])


class TaskStorage:
    """The file in ``directory``. Both methods block: call them in a thread."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / FILE

    def load(self) -> list[StoredTask]:
        """Read what was saved; nothing when there is no file, or none that can be read."""
        try:
            return _decode(self.path.read_bytes())
        except FileNotFoundError:
            return []
        except (OSError, ValueError, msgspec.MsgspecError) as exc:
            damaged_path = self.path.with_suffix(".damaged")
            with suppress(OSError):  # what the disk says at the next write, if it takes nothing
                self.path.replace(damaged_path)
            log.warning(
                "assignments-damaged",
                reason=str(exc),
                set_aside=str(damaged_path),
                consequence="the tasks of this node start when a manager answers",
            )
            return []

    def save(self, records: list[StoredTask]) -> None:
        """Replace the file atomically; it is on disk when this returns. Raises DiskFailed."""
        public = [
            replace(record, task=replace(record.task, registry_auth="")) for record in records
        ]
        durable.save_private_file(self.path, bytes([VERSION]) + _ENCODER.encode(public))


def _decode(raw: bytes) -> list[StoredTask]:
    if not raw:
        msg = "it is empty"
        raise ValueError(msg)
    if raw[0] != VERSION:
        msg = f"it has version {raw[0]}, but this version of swarmlet reads version {VERSION}"
        raise ValueError(msg)
    return _DECODER.decode(raw[1:])
