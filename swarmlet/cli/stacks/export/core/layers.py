"""Finds out from an image's layers which programs and users it has."""

import posixpath
import tarfile
from typing import IO, Final

from swarmlet.cli.stacks.export.core.unpacking import PROGRAMS
from swarmlet.model.system_paths import is_within

_USER_LIST: Final = "/etc/passwd"
_PROGRAM_PATHS: Final = {f"{folder}/{name}" for folder in ("/bin", "/usr/bin") for name in PROGRAMS}
_LONGEST_USER_LIST: Final = 1 << 20
#: Recorded for a program that is a file of its own. Those of BusyBox are links.
_NO_LINK: Final = b"file"

#: A layer removes a path of the layers below by an entry with this prefix, and all that a folder
#: has by the second name.
_WHITEOUT: Final = ".wh."
_OPAQUE: Final = ".wh..wh..opq"


class LayerSurvey:
    """Reads the layers of one image, the lowest first."""

    def __init__(self) -> None:
        self._found: dict[str, bytes] = {}

    @property
    def can_unpack(self) -> bool:
        return PROGRAMS.issubset(map(posixpath.basename, self._found))

    @property
    def has_full_tar(self) -> bool:
        return self._found.get("/usr/bin/tar", self._found.get("/bin/tar")) == _NO_LINK

    @property
    def passwd(self) -> str:
        return self._found.get(_USER_LIST, b"").decode(errors="replace")

    def read(self, layer: IO[bytes]) -> None:
        try:
            with tarfile.open(fileobj=layer, mode="r:*") as archive:
                self._apply(archive)
        except (tarfile.TarError, EOFError):  # such as zstd; it may have removed anything
            self._found = {}

    def _apply(self, archive: tarfile.TarFile) -> None:
        added = {}
        for entry in archive:
            path = posixpath.normpath("/" + entry.name.lstrip("/"))
            folder, name = posixpath.split(path)
            if name.startswith(_WHITEOUT):
                gone = posixpath.join(
                    folder, "" if name == _OPAQUE else name.removeprefix(_WHITEOUT)
                )
                self._found = {p: data for p, data in self._found.items() if not is_within(p, gone)}
            elif path in _PROGRAM_PATHS:
                added[path] = _NO_LINK if entry.isreg() else b""
            elif path == _USER_LIST and entry.isreg() and (file := archive.extractfile(entry)):
                added[path] = file.read(_LONGEST_USER_LIST)
        self._found |= added
