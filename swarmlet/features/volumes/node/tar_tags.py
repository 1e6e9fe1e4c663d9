"""The tags of a backup in a tar file.

They are a comment in its first header, which programs that unpack the file pass over.
"""

import re
import tarfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

_KEY: Final = "comment=swarmlet:"
_COMMENT: Final = re.compile(rf"\d+ {_KEY}(.*)\n".encode())

#: The comment follows the header's first block, and is read up to this many bytes.
_MAX_COMMENT: Final = 1 << 16


def option_with_room(tags: Sequence[str]) -> str:
    """The option with which tar writes a comment that has room for these tags, but no tag."""
    return f"--pax-option={_KEY}{'-' * len(' '.join(tags))}"


def write(path: Path, tags: Sequence[str]) -> None:
    """Put tags into the room that tar has left. No checksum covers it."""
    room = _find_comment(path)
    assert room is not None
    with path.open("r+b") as file:
        file.seek(tarfile.BLOCKSIZE + room.start(1))
        file.write(" ".join(tags).encode().ljust(len(room[1])))


def read(path: Path) -> list[str]:
    comment = _find_comment(path)
    return comment[1].decode(errors="replace").split() if comment else []


def _find_comment(path: Path) -> re.Match[bytes] | None:
    with path.open("rb") as file:
        file.seek(tarfile.BLOCKSIZE)
        return _COMMENT.match(file.read(_MAX_COMMENT))
