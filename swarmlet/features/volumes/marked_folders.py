"""Reads the marker files that deployments from this node have left beside data folders."""

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from swarmlet.model.naming import DATA_MARKS


class _Mark(msgspec.Struct):
    """The needed fields of :class:`swarmlet.cli.stacks.data_marks.Mark`."""

    path: str
    volume: str
    had_files: bool
    has_note: bool


def volumes_behind(folder: str) -> list[str]:
    """The volumes that hold the real data of a folder which is empty or only an old copy."""
    real = Path(os.path.realpath(folder))
    volumes = []
    for above in real.parents:
        for file in filter(os.path.isfile, (above / DATA_MARKS).glob("*.json")):
            with suppress(OSError, msgspec.MsgspecError):
                mark = msgspec.json.decode(file.read_bytes(), type=_Mark)
                lacks_data = mark.has_note or not mark.had_files
                if lacks_data and real.is_relative_to(above / mark.path):
                    volumes.append(mark.volume)
    return volumes
