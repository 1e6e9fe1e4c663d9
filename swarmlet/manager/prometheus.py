"""Asks a Prometheus server, from the leader's host. Each query has its own connection."""

import ssl
from functools import cache
from typing import Final
from urllib.parse import urlencode

import h11
import trio

from swarmlet.model.prometheus import PrometheusServer, QueryFailed, instant_value, range_values
from swarmlet.rpc.channel import ConnectionLost, stream_errors

#: Seconds for a whole query, and bytes of its answer.
QUERY_TIMEOUT: Final = 5.0
MAX_ANSWER: Final = 1 << 20

_tls_context: Final = cache(ssl.create_default_context)


async def query(server: PrometheusServer, expression: str) -> float:
    """The present value of an expression: one finite number. Raises QueryFailed."""
    return instant_value(*await _get(server, "query", query=expression))


async def query_range(
    server: PrometheusServer, expression: str, *, start: int, end: int, step: int
) -> dict[float, float]:
    """The values of an expression by Unix time. Raises QueryFailed."""
    answer = await _get(server, "query_range", query=expression, start=start, end=end, step=step)
    return range_values(*answer)


async def _get(server: PrometheusServer, endpoint: str, **params: object) -> tuple[int, bytes]:
    target = f"{server.prefix}/api/v1/{endpoint}?{urlencode(params | {'timeout': QUERY_TIMEOUT})}"
    peer = f"Prometheus at {server.authority}"
    try:
        with trio.move_on_after(QUERY_TIMEOUT), stream_errors(peer):
            async with await trio.open_tcp_stream(server.host, server.port) as socket:
                stream: trio.abc.Stream = socket
                if server.tls:
                    context = await trio.to_thread.run_sync(_tls_context)  # it reads all CAs
                    stream = trio.SSLStream(
                        socket, context, server_hostname=server.host, https_compatible=True
                    )
                return await _exchange(stream, server.authority, target)
    except ConnectionLost as exc:
        raise QueryFailed(exc.message) from exc
    except h11.ProtocolError as exc:
        raise QueryFailed(f"{peer} sends no complete HTTP answer") from exc
    except ValueError as exc:
        raise QueryFailed(f"{peer} has no valid host name") from exc
    raise QueryFailed(f"{peer} did not answer within {QUERY_TIMEOUT:g} s")


async def _exchange(stream: trio.abc.Stream, host: str, target: str) -> tuple[int, bytes]:
    connection = h11.Connection(h11.CLIENT)
    headers = [("Host", host), ("Connection", "close")]
    await stream.send_all(
        connection.send(h11.Request(method="GET", target=target, headers=headers))
    )
    status, body = 0, bytearray()
    while not isinstance(event := connection.next_event(), h11.EndOfMessage):
        if isinstance(event, h11.Response):
            status = event.status_code
        elif isinstance(event, h11.Data):
            body += event.data
            if len(body) > MAX_ANSWER:
                raise QueryFailed("the answer is larger than 1 MiB; combine its series with sum()")
        elif event is h11.NEED_DATA:
            connection.receive_data(bytes(await stream.receive_some()))
    return status, bytes(body)
