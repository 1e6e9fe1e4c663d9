"""The Prometheus server that a service names, for all its queries."""

from collections.abc import Iterator
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from swarmlet.errors import Unavailable
from swarmlet.model.labels import Label, LabelGroup
from swarmlet.model.specs import ServiceSpec

#: Maximum length of a query.
MAX_QUERY: Final = 4_096

_PORTS: Final = {"http": 80, "https": 443}


class QueryFailed(Unavailable):
    code = "query-failed"


class PrometheusServer(NamedTuple):
    """The address of a Prometheus server. ``prefix`` is the path before ``/api/v1``."""

    host: str
    port: int
    prefix: str = ""
    tls: bool = False

    @property
    def authority(self) -> str:
        """The server as ``host:port``."""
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


PROMETHEUS: Final = Label(
    "swarmlet.prometheus",
    parse_server,
    "--prometheus",
    "URL",
    "Prometheus server for queries.",
    since="0.2",
)


def _warnings(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    server = PROMETHEUS.read(spec.labels)
    if server is None or server.host == "localhost" or ":" in server.host:
        return
    if "." not in server.host.removeprefix("tasks."):
        yield (
            PROMETHEUS.name,
            (
                f"the managers' hosts must resolve {server.host}, and they do not know services; "
                f"if it is one, publish its port and write http://127.0.0.1:{server.port}"
            ),
        )


GROUP: Final = LabelGroup((PROMETHEUS,), warnings=_warnings)
