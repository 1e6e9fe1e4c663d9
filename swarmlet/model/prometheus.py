"""The Prometheus server that a service names, and the answers of its query API."""

import math
from typing import Final, NamedTuple, TypeVar
from urllib.parse import urlsplit

import msgspec

from swarmlet.errors import Unavailable

#: The service label with the URL of the server, for all queries of that service.
PROMETHEUS_LABEL: Final = "swarmlet.prometheus"

#: Characters of a query, and of what is shown of a server's error.
MAX_QUERY: Final = 4_096
_MAX_ERROR: Final = 200

_UNREADABLE: Final = "the answer of Prometheus cannot be read"
_PORTS: Final = {"http": 80, "https": 443}

_T = TypeVar("_T")


class QueryFailed(Unavailable):
    """A query has no usable result."""

    code = "query-failed"


class PrometheusServer(NamedTuple):
    """``prefix`` is the path before ``/api/v1``."""

    host: str
    port: int
    prefix: str = ""
    tls: bool = False

    @property
    def authority(self) -> str:
        """``host:port``."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_server(text: str) -> PrometheusServer:
    """Read the URL of a server. Raises ValueError."""
    if "@" in text:
        raise ValueError("the URL must not contain a login, because labels are not secret")
    expected = ValueError(f"expected a URL such as http://127.0.0.1:9090, not {text[:80]!r}")
    try:
        url = urlsplit(text)
        port = url.port
    except ValueError:
        raise expected from None
    is_plain = all("!" <= char <= "~" and char not in "?#" for char in text)
    if url.scheme not in _PORTS or not url.hostname or not is_plain:
        raise expected
    return PrometheusServer(
        url.hostname, port or _PORTS[url.scheme], url.path.rstrip("/"), url.scheme == "https"
    )


def parse_query(text: str) -> str:
    """Check the length of a query; only the server reads PromQL. Raises ValueError."""
    if not text.strip() or len(text) > MAX_QUERY:
        raise ValueError(f"expected a PromQL expression of 1 to {MAX_QUERY} characters")
    return text.strip()


class _Series(msgspec.Struct):
    value: tuple[float, str] | None = None
    values: tuple[tuple[float, str], ...] = ()


class _Data(msgspec.Struct, rename="camel"):
    result_type: str
    result: msgspec.Raw


class _Answer(msgspec.Struct):
    data: _Data | None = None
    error: str = ""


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
    return {timestamp: value for timestamp, value in points if math.isfinite(value)}


def _data(status: int, body: bytes) -> _Data:
    try:
        answer = _decode(body, _Answer)
    except QueryFailed:
        answer = _Answer()
    if answer.error:
        reason = "".join(c if c.isprintable() else " " for c in answer.error[:_MAX_ERROR])
        raise QueryFailed(f"Prometheus refuses the query: {reason}")
    if answer.data is None:
        raise QueryFailed(f"the server's answer (HTTP {status}) is not one of Prometheus")
    return answer.data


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
