"""Makes the daemon's imports take less memory: imported code is most of what an idle node holds."""

import gc
import importlib
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from types import FunctionType, ModuleType
from typing import Final

from swarmlet.runtime.line_tables import without_columns

#: Optional for structlog and for msgspec, which catch the ImportError.
_OPTIONAL: Final = ("rich", "greenlet", "structlog.twisted", "typing_extensions")

#: Modules that the daemon's libraries import and do not use in it, each with the functions and
#: classes that they import by name. Those can be called, but are of no use for ``isinstance``.
_DEFERRED: Final[Mapping[str, tuple[str, ...]]] = {
    "asyncio": (),  # structlog's async methods
    "ast": (),  # inspect
    "bz2": (),  # shutil's archives
    "dis": (),  # inspect
    "gzip": (),  # pysyncobj's snapshots
    "idna": (),  # trio, for host names that are not ASCII
    "locale": (),  # subprocess
    "lzma": (),  # shutil's archives
    "msgspec._json_schema": ("schema", "schema_components"),
    "pickle": ("PicklingError",),  # structlog
    "platform": (),  # attrs, uuid
    "pysyncobj.encryptor": ("HAS_CRYPTO", "getEncryptor"),
    "pysyncobj.pickle": ("dumps", "loads", "to_bytes"),
    "pysyncobj.tcp_connection": ("CONNECTION_STATE", "TcpConnection"),
    "pysyncobj.tcp_server": ("TcpServer",),
    "pysyncobj.utility": ("TcpUtility",),
    "structlog.stdlib": (),
    "structlog.testing": ("ReturnLogger", "ReturnLoggerFactory"),
    "structlog.threadlocal": (),
    "tempfile": (),  # ctypes.util
    "tokenize": (),  # inspect, and the source lines of tracebacks
    "trio._dtls": ("DTLSChannel", "DTLSChannelStatistics", "DTLSEndpoint"),
}

#: Deferred modules from which a library reads one value as it is imported. They are dropped again.
_READ_ONCE: Final = ("dis", "platform")

#: ``inspect.CO_COROUTINE``.
_COROUTINE: Final = 0x80

#: Imports between two passes over the new modules.
_STRIP_EVERY: Final = 20


class _DeferredModule(ModuleType):
    """Imports the real module when an attribute is read."""

    def __getattr__(self, attribute: str) -> object:
        if attribute.startswith("__"):
            raise AttributeError(attribute)
        name = self.__name__
        if is_standing_in := sys.modules.get(name) is self:
            del sys.modules[name]
        module = importlib.import_module(name)
        if is_standing_in and name in _READ_ONCE:
            sys.modules[name] = self
        return getattr(module, attribute)


class _DeferredNodeVisitor:
    """Stands for ``ast.NodeVisitor``, which ``inspect`` subclasses before Python 3.13."""

    def __getattr__(self, attribute: str) -> object:
        return partial(getattr(importlib.import_module("ast").NodeVisitor, attribute), self)


def _defer(name: str) -> ModuleType:
    """Create a placeholder for a module, which imports the real one at its first use."""
    module = _DeferredModule(name)

    def call(attribute: str, /, *args: object, **options: object) -> object:
        return module.__getattr__(attribute)(*args, **options)  # type: ignore[operator]

    vars(module).update({callee: partial(call, callee) for callee in _DEFERRED.get(name, ())})
    if name == "ast":
        vars(module)["NodeVisitor"] = _DeferredNodeVisitor
    return module


@contextmanager
def skip_unused_imports(*also_deferred: str, hide: bool = True) -> Iterator[None]:
    """Hide or defer these modules within the block. Later imports get the real ones.

    Without ``hide`` modules are only deferred, which does not disturb imports in other threads.
    """
    hidden = dict.fromkeys(_OPTIONAL if hide else ())
    stand_ins = hidden | {name: _defer(name) for name in (*_DEFERRED, *also_deferred)}
    for name, stand_in in stand_ins.items():
        sys.modules.setdefault(name, stand_in)  # type: ignore[arg-type]
    try:
        yield
    finally:
        for name, stand_in in stand_ins.items():
            if sys.modules.get(name) is stand_in:
                sys.modules.pop(name, None)


@contextmanager
def drop_documentation() -> Iterator[None]:
    """Drop docstrings, annotations and column numbers from all modules, as the block imports them.

    ``python -OO`` would need its own compiled files, also of the standard library.
    """
    hook = _DocumentationHook("", _STRIP_EVERY)
    sys.meta_path.insert(0, hook)
    try:
        yield
    finally:
        sys.meta_path.remove(hook)
        hook.strip_finished_modules()
        if linecache := sys.modules.get("linecache"):
            linecache.clearcache()  # the source of the methods that attrs generates
        sys.path_importer_cache.clear()  # the listings of all folders with modules


def drop_later_documentation() -> None:
    """Do the same for swarmlet's own modules that this process imports from now on."""
    sys.meta_path.insert(0, _DocumentationHook("swarmlet.", 1))


class _DocumentationHook:
    """Strips modules between imports, since only later imports can use the gaps that it leaves."""

    def __init__(self, prefix: str, every: int) -> None:
        self._prefix, self._every = prefix, every
        self._pending = [] if prefix else list(sys.modules)
        self._imports = 0

    def find_spec(self, name: str, _path: object, _target: object = None) -> None:
        if not name.startswith(self._prefix):
            return
        self._imports += 1
        if self._imports % self._every == 0:
            self.strip_finished_modules()
        self._pending.append(name)

    def strip_finished_modules(self) -> None:
        names, self._pending = self._pending, []
        for name in names:
            module = sys.modules.get(name)
            if type(module) is not ModuleType:
                continue
            if getattr(module.__spec__, "_initializing", False):
                self._pending.append(name)
                continue
            module.__doc__ = None
            for member in list(vars(module).values()):
                _strip(member, name)
        gc.collect(0)  # attrs and dataclasses leave a copy of each class with slots


def _strip(member: object, module: str) -> None:
    """Strip a function, or a class of this module with its methods."""
    if type(member) is FunctionType:
        if member.__module__ == module:  # not again in each module that imports it
            _strip_function(member)
        _strip(getattr(member, "__wrapped__", None), module)
    elif type(member) is classmethod or type(member) is staticmethod:
        _strip(member.__func__, module)
    elif type(member) is property:
        member.__doc__ = None
        _strip(member.fget, module)
    elif issubclass(type(member), type) and vars(member).get("__module__") == module:
        with suppress(TypeError, AttributeError):  # the class is immutable
            member.__doc__ = None
        for attribute in list(vars(member).values()):
            if not isinstance(attribute, type):
                _strip(attribute, module)


def _strip_function(function: FunctionType) -> None:
    code = function.__code__
    if not code.co_filename.startswith("<frozen"):  # such code is part of the interpreter's file
        constants = code.co_consts
        if function.__doc__ and constants and constants[0] is function.__doc__:
            constants = (None, *constants[1:])
        if not code.co_flags & _COROUTINE:  # trio names its tasks after these
            function.__qualname__ = function.__name__
        function.__code__ = code.replace(
            co_consts=constants,
            co_linetable=without_columns(code),
            co_qualname=function.__qualname__,
        )
    function.__doc__ = function.__annotations__ = None  # type: ignore[assignment]
