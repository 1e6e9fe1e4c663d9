"""Accepts TLS connections from outside the cluster, with limits on their handshakes."""

import ssl
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from swarmlet.api.http.transports import ServerTlsStream, wrap_server_tls
from swarmlet.errors import SwarmletError, Unavailable
from swarmlet.rpc.admission import HandshakeLimiter
from swarmlet.rpc.listener import enable_keepalive, handshake
from swarmlet.runtime import log

#: A client gets so many seconds more for its handshake than a node. Its line may be slow, and it
#: cannot tell a closed connection from a refusal of its certificate.
_EXTRA_TIME: Final = 25.0


class TlsAcceptor:
    """Performs the handshake of each TCP connection, and passes its TLS stream to ``serve``."""

    def __init__(
        self,
        context: Callable[[], ssl.SSLContext],
        serve: Callable[[ServerTlsStream], Awaitable[None]],
        *,
        max_pending: int,
    ) -> None:
        self._context = context
        self._serve = serve
        self._max_pending = max_pending
        self._pending = 0
        self._handshakes = HandshakeLimiter()

    async def serve_connection(self, raw: trio.SocketStream) -> None:
        """Serve one connection; its errors do not affect other connections."""
        try:
            await self._serve(await self._handshake(raw))
        except SwarmletError as exc:
            log.debug("caller-refused", reason=exc.message)
        except Exception:  # raised, it would cancel all connections
            log.exception("connection-failed")
        finally:
            await trio.aclose_forcefully(raw)

    async def _handshake(self, raw: trio.SocketStream) -> ServerTlsStream:
        if self._pending >= self._max_pending:
            raise Unavailable("too many connections have not finished their TLS handshake")
        self._pending += 1
        try:
            stream, _ = await handshake(
                raw, self._wrap_tls, self._handshakes, extra_time=_EXTRA_TIME
            )
        finally:
            self._pending -= 1
        return stream

    def _wrap_tls(self, raw: trio.SocketStream) -> ServerTlsStream:
        enable_keepalive(raw)
        return wrap_server_tls(raw, self._context())
