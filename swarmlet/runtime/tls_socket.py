"""A TLS socket whose failure does not spread to the other connections of its thread.

OpenSSL keeps its errors in a queue of each thread. With newer releases, Python leaves a failed
write there, and then reports it for each connection that would merely have to wait
(https://github.com/python/cpython/issues/148594).
"""

import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Final, ParamSpec, TypeVar

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")

_ONLY_WAITS: Final = (ssl.SSLWantReadError, ssl.SSLWantWriteError)


def clear_errors() -> None:
    """Empty this thread's queue. ``ssl`` has no function for that, but does it for a bad cipher."""
    with suppress(ssl.SSLError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).set_ciphers("none-such")


def _clearing(method: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result]:
    def call(*arguments: _Arguments.args, **options: _Arguments.kwargs) -> _Result:
        try:
            return method(*arguments, **options)
        except OSError as error:
            if not isinstance(error, _ONLY_WAITS):
                clear_errors()
            raise

    return call


class TlsSocket(ssl.SSLSocket):
    """For a context's ``sslsocket_class``. A read may write too: an alert to a closed peer."""

    do_handshake = _clearing(ssl.SSLSocket.do_handshake)
    send = _clearing(ssl.SSLSocket.send)
    recv = _clearing(ssl.SSLSocket.recv)
    recv_into = _clearing(ssl.SSLSocket.recv_into)
