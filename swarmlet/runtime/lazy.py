"""Imports a module at its first use, so that an unused feature takes no memory.

Type checkers and the check of layers see an ordinary import::

    if TYPE_CHECKING:
        from swarmlet.features.web import server
    else:
        server = LazyModule("swarmlet.features.web.server")
"""

import importlib
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType
from typing import Final

import msgspec
import trio

from swarmlet.errors import DiskFailed, RestartNeeded
from swarmlet.runtime import durable, log

_PACKAGE: Final = Path(__file__).parents[1]

#: The command line's code, and the web page, whose templates are read from their own files.
_NOT_COPIED: Final = tuple(
    f"swarmlet/{folder}/" for folder in ("cli", "features/web", "playground", "stack", "tui")
)


def _restart_needed(reason: str) -> RestartNeeded:
    advice = "run sudo systemctl restart swarmletd on this node"
    RestartNeeded.last_reason = f"its files have changed since it started ({reason})"
    needed_files = (os.__file__, sys.executable, __file__)
    RestartNeeded.cannot_start = not all(Path(file).exists() for file in needed_files)
    if RestartNeeded.cannot_start:
        advice = "run swarmlet upgrade on your computer; until then, the daemon cannot start again"
        RestartNeeded.last_reason = f"its Python or its files were removed ({reason})"
    log.error("restart-needed", reason=reason, advice=advice)
    return RestartNeeded(f"swarmletd needs a restart: {RestartNeeded.last_reason}", advice=advice)


class LazyModule:
    """Stands for a module, and imports it when an attribute is read. Raises RestartNeeded."""

    def __init__(self, name: str) -> None:
        self.__name__ = name
        self.__module: ModuleType | None = None

    def __getattr__(self, attribute: str) -> object:
        if self.__module is None:
            self.__module = _import(self.__name__)
        return getattr(self.__module, attribute)


def _import(name: str) -> ModuleType:
    try:
        return importlib.import_module(name)
    except ImportError as exc:
        raise _restart_needed(str(exc)) from exc


async def load(module: ModuleType) -> None:
    """Import a lazy module in a thread, so that the event loop continues. Raises RestartNeeded."""
    # Also if it is imported already: a simulation must not depend on what ran before it.
    await trio.to_thread.run_sync(_import, module.__name__)


class UpgradeGuard:
    """An import hook that serves later imports from the package as it was at the hook's creation.

    An upgrade replaces the files under a running daemon, which must not run parts of two versions.
    So the sources that are not imported yet are saved in the file ``copy``, unless it has them
    already. A changed module is compiled from that copy, or refused if that fails.
    """

    def __init__(self, copy: Path, package: Path = _PACKAGE) -> None:
        self._copy, self._root = copy, package.parent
        sources = dict(_sources_not_imported(package))
        self._checksums = {file: hash(source) for file, source in sources.items()}
        data = msgspec.msgpack.encode(
            {file: source for file, source in sources.items() if not file.startswith(_NOT_COPIED)}
        )
        with suppress(OSError, DiskFailed):  # the daemon must start in order to report a full disk
            if _read(copy) != data:
                durable.save_private_file(copy, data)

    def find_spec(self, name: str, _path: object, _target: object = None) -> ModuleSpec | None:
        """Find a changed module in the copy, or raise RestartNeeded. Leave all others to Python."""
        stem = name.replace(".", "/")
        file = next((f for f in (f"{stem}.py", f"{stem}/__init__.py") if f in self._checksums), "")
        if not file or hash(_read(path := self._root / file)) == self._checksums[file]:
            return None
        source = None
        with suppress(OSError, msgspec.DecodeError):
            source = msgspec.msgpack.decode(_read(self._copy) or b"", type=dict[str, bytes]).get(
                file
            )
        if source is None or hash(source) != self._checksums[file]:
            raise _restart_needed(str(path))
        return spec_from_file_location(name, path, loader=_CopyLoader(name, str(path), source))


class _CopyLoader(SourceFileLoader):
    """Compiles a given source in place of a module's file."""

    def __init__(self, name: str, path: str, source: bytes) -> None:
        super().__init__(name, path)
        self._source = source

    def get_code(self, fullname: str) -> CodeType:
        return compile(self._source, self.path, "exec", dont_inherit=True)


def _sources_not_imported(package: Path) -> Iterator[tuple[str, bytes]]:
    """The path and source of each module of the package that is not imported yet."""
    for path in sorted(package.rglob("*.py")):
        file = str(path.relative_to(package.parent))
        module = file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        if module not in sys.modules and (source := _read(path)) is not None:
            yield file, source


def _read(path: Path) -> bytes | None:
    with suppress(FileNotFoundError):
        return path.read_bytes()
    return None
