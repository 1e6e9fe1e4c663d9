"""The X.509 modules of ``cryptography``, which are imported when a process first signs or parses.

They take 2 MB, and 4 MB with the library's core, which a worker does not need either.
"""

import functools
import importlib
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn

import structlog

from swarmlet.runtime.lazy import LazyModule, RestartNeeded

log = structlog.get_logger()

__all__ = ["ec", "exceptions", "hashes", "is_loaded", "load", "oid", "rsa", "serialization", "x509"]

_X509: Final = "cryptography.x509"
_SERIALIZATION: Final = "cryptography.hazmat.primitives.serialization"

_RESTART: Final = "run sudo systemctl restart swarmletd on the nodes whose files were upgraded"


def is_loaded() -> bool:
    """Whether this process has imported the X.509 modules."""
    return _X509 in sys.modules


@functools.cache
def load() -> None:
    """Import the X.509 modules. Raises RestartNeeded if an upgrade has replaced the library."""
    if not is_loaded() and _is_replaced():
        _refuse("cryptography has another version")
    try:
        importlib.import_module(_SERIALIZATION)
        importlib.import_module(_X509)  # with all the other modules
    except ImportError as exc:
        _refuse(str(exc))


def _refuse(reason: str) -> NoReturn:
    _log_once(reason)
    raise RestartNeeded(
        f"swarmletd needs a restart: its files have changed since it started ({reason})",
        advice=_RESTART,
    )


@functools.cache  # renewals are retried until the restart
def _log_once(reason: str) -> None:
    log.error("restart-needed", reason=reason, advice=_RESTART)


def _is_replaced() -> bool:
    """Whether an upgrade has replaced ``cryptography`` since this process imported a part of it."""
    about = sys.modules.get("cryptography.__about__")
    if about is None:
        return False
    with suppress(FileNotFoundError):
        return f'"{about.__version__}"' not in Path(about.__file__ or "").read_text()
    return True


class _LibraryModule(LazyModule):
    """A lazy module that is never combined with the core of another version."""

    def __getattr__(self, attribute: str) -> object:
        load()
        return super().__getattr__(attribute)


if TYPE_CHECKING:
    from cryptography import exceptions, x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec, rsa
    from cryptography.x509 import oid
else:
    x509 = _LibraryModule(_X509)
    oid = _LibraryModule("cryptography.x509.oid")
    exceptions = _LibraryModule("cryptography.exceptions")
    hashes = _LibraryModule("cryptography.hazmat.primitives.hashes")
    serialization = _LibraryModule(_SERIALIZATION)
    ec = _LibraryModule("cryptography.hazmat.primitives.asymmetric.ec")
    rsa = _LibraryModule("cryptography.hazmat.primitives.asymmetric.rsa")
