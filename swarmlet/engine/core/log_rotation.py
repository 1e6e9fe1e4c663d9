"""How engines limit a container's log, and whether they have dropped its first lines. Pure."""

import re
from collections.abc import Mapping, Sequence
from pathlib import PurePath
from typing import Final, NamedTuple

from swarmlet.model.json_types import Json
from swarmlet.model.logs.lines import LogEntry, entries_size, instant_of
from swarmlet.model.quantities import parse_size
from swarmlet.runtime.clock import SECOND, Instant

#: The drivers of Docker and Podman whose files grow without a limit unless options set one.
UNLIMITED_DRIVERS: Final = ("json-file", "k8s-file")

#: Files of a rotated log. Each rotation drops one, so more files keep more of the limit.
FILES: Final = 5

#: The defaults of Docker's driver ``local``, and of its cache for drivers that cannot be read.
_LOCAL_SIZE, _LOCAL_FILES = "20m", "5"


def default_rotation(options: Mapping[str, str], size: int, *, has_files: bool) -> dict[str, str]:
    """Add log options that limit a driver in :data:`UNLIMITED_DRIVERS` to ``size`` bytes."""
    if not has_files:  # Podman has one file, which it empties at the limit
        return {**options, "max-size": str(size)}
    text = options.get("max-file", str(FILES))
    files = max(int(text), 1) if re.fullmatch("[0-9]{1,6}", text) else FILES
    return {**options, "max-size": str(size // files), "max-file": text}


def _log_config(details: Json) -> Json:
    return (details.get("HostConfig") or {}).get("LogConfig") or {}


class LogRotation(NamedTuple):
    """The limit of a container's log: ``files`` of ``size`` bytes, the newest at ``path``."""

    path: str
    size: int
    files: int

    @property
    def oldest_paths(self) -> tuple[str, str]:
        """The possible names of the file that the next rotation drops."""
        return f"{self.path}.{self.files - 1}", f"{self.path}.{self.files - 1}.gz"


def parse_rotation(details: Json) -> LogRotation | None:
    """The limit of an inspected container's log; None if it has none that the engine applies."""
    config = _log_config(details)
    driver, options = config.get("Type", ""), config.get("Config") or {}
    folder = PurePath(details.get("HostnamePath") or "").parent
    if driver in UNLIMITED_DRIVERS:
        path = details.get("LogPath") or ""
        size, files = options.get("max-size") or config.get("Size"), options.get("max-file", "1")
    elif driver in ("", "none", "journald"):
        return None
    else:
        prefix, name = ("", "local-logs/container") if driver == "local" else ("cache-", "")
        path = f"{folder}/{name or 'container-cached'}.log"
        size = options.get(f"{prefix}max-size", _LOCAL_SIZE)
        files = options.get(f"{prefix}max-file", _LOCAL_FILES)
    count = int(files) if files.isdecimal() else 1
    return LogRotation(path, _size(size), count) if _size(size) else None


def skips_files_for_since(details: Json, api_version: str) -> bool:
    """Whether ``since`` loses lines: Docker 20.10 stops at a compressed file that is older."""
    config = _log_config(details)
    is_plain = config.get("Type") in UNLIMITED_DRIVERS and "compress" not in (
        config.get("Config") or {}
    )
    return api_version == "1.41" and not is_plain and parse_rotation(details) is not None


def _size(text: str | None) -> int:
    try:
        return parse_size(text or "0")
    except ValueError:  # -1 means no limit
        return 0


#: Lines that are closer in time count as written within this time.
_BURST: Final = SECOND // 50


def may_have_wrapped(first_lines: Sequence[LogEntry], started_at: Instant, limit: int) -> bool:
    """Estimate whether a single-file log was truncated at its size limit, which leaves no trace.

    That is likely if, at the rate of its first lines, half the limit was written before them.
    """
    first, total = instant_of(first_lines[0].time), len(first_lines)
    for count in (min(2**power, total) for power in range(total.bit_length() + 1)):
        span = instant_of(first_lines[count - 1].time) - first
        pace = entries_size(first_lines[:count]) / max(span, _BURST)
        if pace * (first - started_at) >= limit / 2:
            return True
    return False
