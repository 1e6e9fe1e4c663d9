"""A Prometheus query client for the leader. Each query has its own connection."""

import math
from typing import Final, TypeVar
from urllib.parse import urlencode

import msgspec
import trio

from swarmlet.features import http_client
from swarmlet.model.prometheus import PrometheusServer, QueryFailed
from swarmlet.rpc.channel import ConnectionLost
from swarmlet.runtime.plain_text import one_line
from swarmlet.state.store import StoreView

#: Timeout in seconds for a whole query, and the size limit of its response in bytes.
QUERY_TIMEOUT: Final = 5.0
MAX_ANSWER: Final = 1 << 20

#: A server's error message is cut to this length.
_MAX_ERROR: Final = 200

#: Some versions of Prometheus list their hints on a query's style among the warnings.
_HINT: Final = "PromQL info:"

_UNREADABLE: Final = "the answer of Prometheus cannot be read"

_T = TypeVar("_T")


def require_allowed(view: StoreView) -> None:
    """Raise QueryFailed in a rehearsal, where the server may be that of the real cluster."""
    if view.is_rehearsal:
        raise QueryFailed("a rehearsal sends no queries to Prometheus")


async def query(server: PrometheusServer, expression: str) -> float:
    """Run an instant query that must return one finite number. Raises QueryFailed."""
    return instant_value(*await _get(server, "query", query=expression))


async def query_range(
    server: PrometheusServer, expression: str, *, start: int, end: int, step: int
) -> dict[float, float]:
    """The values of an expression by Unix time. Raises QueryFailed."""
    answer = await _get(server, "query_range", query=expression, start=start, end=end, step=step)
    return range_values(*answer)


async def _get(server: PrometheusServer, endpoint: str, **params: object) -> tuple[int, bytes]:
    url = f"{'https' if server.tls else 'http'}://{server.authority}{server.prefix}"
    url += f"/api/v1/{endpoint}?{urlencode(params | {'timeout': QUERY_TIMEOUT})}"
    peer = f"Prometheus at {server.authority}"
    try:
        with trio.move_on_after(QUERY_TIMEOUT):
            async with http_client.request("GET", url, peer=peer) as response:
                if await response.read_body(MAX_ANSWER):
                    return response.status, bytes(response.body)
            raise QueryFailed("the answer is larger than 1 MiB; combine its series with sum()")
    except ConnectionLost as exc:
        raise QueryFailed(exc.message) from exc
    raise QueryFailed(f"{peer} did not answer within {QUERY_TIMEOUT:g} s")


class _Series(msgspec.Struct):
    value: tuple[float, str] | None = None
    values: tuple[tuple[float, str], ...] = ()


class _Data(msgspec.Struct, rename="camel"):
    result_type: str
    result: msgspec.Raw


class _Answer(msgspec.Struct):
    data: _Data | None = None
    error: str = ""
    warnings: list[str] | None = None


def instant_value(status: int, body: bytes) -> float:
    """The one finite number in the answer to an instant query. Raises QueryFailed."""
    data = _data(status, body)
    if data.result_type == "scalar":
        point = _decode(data.result, tuple[float, str])
    elif data.result_type == "vector" and (value := _only_series(data).value):
        point = value
    else:
        raise QueryFailed("the query does not return a single number")
    number = _number(point[1])
    if not math.isfinite(number):
        raise QueryFailed(f"the query returns {'NaN' if math.isnan(number) else 'infinity'}")
    return number


def range_values(status: int, body: bytes) -> dict[float, float]:
    """The finite numbers in the answer to a range query, by Unix time. Raises QueryFailed."""
    points = ((at, _number(text)) for at, text in _only_series(_data(status, body)).values)
    values = {timestamp: value for timestamp, value in points if math.isfinite(value)}
    if not values:
        raise QueryFailed("the query returns no finite number")
    return values


def _data(status: int, body: bytes) -> _Data:
    try:
        answer = _decode(body, _Answer)
    except QueryFailed:
        answer = _Answer()
    if answer.error:
        raise QueryFailed(f"Prometheus refuses the query: {_shortened(answer.error)}")
    for warning in answer.warnings or ():
        if not warning.startswith(_HINT):
            raise QueryFailed(
                f"the result may be incomplete; Prometheus warns: {_shortened(warning)}"
            )
    if answer.data is None:
        raise QueryFailed(f"the server's answer (HTTP {status}) is not one of Prometheus")
    return answer.data


def _shortened(text: str) -> str:
    return one_line(text[:_MAX_ERROR])


def _only_series(data: _Data) -> _Series:
    series = _decode(data.result, list[_Series])
    if not series:
        raise QueryFailed("the query returns no series; if that means 0, append 'or vector(0)'")
    if len(series) > 1:
        raise QueryFailed(f"the query returns {len(series)} series; combine them with sum()")
    return series[0]


def _number(text: str) -> float:
    try:
        return float(text)
    except ValueError as exc:
        raise QueryFailed(_UNREADABLE) from exc


def _decode(raw: bytes | msgspec.Raw, kind: type[_T]) -> _T:
    try:
        return msgspec.json.decode(raw, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as exc:
        raise QueryFailed(_UNREADABLE) from exc
