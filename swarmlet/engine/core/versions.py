"""Versions of the Engine API, and what an older engine would silently ignore."""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple
from urllib.parse import parse_qs

import msgspec

# --- versions -----------------------------------------------------------------------------------

ApiVersion = tuple[int, int]

#: The newest API version of swarmlet's own calls, and that of the oldest supported engine (20.10).
#: From 1.48 on, an engine refuses containers with a sysctl of eth0, which services may have.
#: Proxied requests keep their client's version.
NEWEST_API: Final[ApiVersion] = (1, 47)
OLDEST_API: Final[ApiVersion] = (1, 41)


class EngineVersions(msgspec.Struct, frozen=True):
    """The API versions that an engine supports, and its builder version ("1", "2" or "").

    ``experimental``: its experimental features are on; clients offer them only then.
    """

    oldest: ApiVersion
    newest: ApiVersion
    builder: str = ""
    experimental: bool = False


def clamp(requested: ApiVersion, engine: EngineVersions) -> ApiVersion:
    """The API version nearest to ``requested`` that the engine supports."""
    return min(max(requested, engine.oldest), engine.newest)


def parse_version(text: str) -> ApiVersion:
    """Parse an API version: ``1.41`` becomes (1, 41). Raises ValueError."""
    major, _, minor = text.partition(".")
    return int(major), int(minor)


def format_version(version: ApiVersion) -> str:
    return "{}.{}".format(*version)


# Features that a client's API version has, and an older engine would ignore.
#
# Clients see the version that swarmlet offers, so they do not refuse these features themselves. A
# request in an older version is not checked: every engine ignores the features there.

#: The version of the Docker Engine that introduced each API version.
_RELEASES: Final[dict[ApiVersion, str]] = {
    (1, 42): "23.0",
    (1, 43): "24.0",
    (1, 44): "25.0",
    (1, 45): "26.0",
    (1, 46): "27.0",
    (1, 47): "27.2",
    (1, 48): "28.0",
    (1, 49): "28.1",
    (1, 50): "28.2",
    (1, 51): "28.3",
    (1, 52): "29.0",
    (1, 53): "29.2",
    (1, 54): "29.3",
    (1, 55): "29.6",
}

#: Since this API version, a build cache prune calls keep-storage reserved-space.
_RESERVES: Final[ApiVersion] = (1, 48)


class ApiFeature(NamedTuple):
    since: ApiVersion
    what: str


class _QueryOption(NamedTuple):
    """A query parameter (``word``) that needs a newer API; "" if the endpoint itself is newer."""

    request: re.Pattern[str]
    word: str
    feature: ApiFeature


def _option(request: str, word: str, since: ApiVersion, description: str) -> _QueryOption:
    return _QueryOption(re.compile(request), word, ApiFeature(since, description))


_OPTIONS: Final = (
    _option(r"POST /containers/[^/]+/stop", "signal", (1, 42), "stop --signal"),
    _option(r"POST /containers/[^/]+/restart", "signal", (1, 42), "restart --signal"),
    _option(r"POST /images/.+/push", "platform", (1, 46), "push --platform"),
    _option(r"GET /images/(.+/)?get", "platform", (1, 48), "image save --platform"),
    _option(r"POST /images/load", "platform", (1, 48), "image load --platform"),
    _option(r"GET /images/.+/history", "platform", (1, 48), "image history --platform"),
    # It came with 1.49, but 28.0 lists multi-platform images, and Compose inspects those of
    # containers with it: 28.0 responds for the platform that it would run.
    _option(r"GET /images/.+/json", "platform", (1, 48), "image inspect --platform"),
    _option(r"DELETE /images/.+", "platforms", (1, 50), "image rm --platform"),
    _option(r"GET /images/json", "identity", (1, 54), "the identity of images"),
    _option(r"GET /images/.+/attestations", "", (1, 55), "image attestations"),
    _option(r"POST /build/prune", "max-used-space", (1, 48), "builder prune --max-used-space"),
    _option(r"POST /build/prune", "min-free-space", (1, 48), "builder prune --min-free-space"),
)


def query_features(method: str, path: str, query: str) -> list[ApiFeature]:
    """The newer API features in a request's path and query. ``path`` is decoded, unversioned."""
    request = f"{method} {path}"
    params = parse_qs(query)
    return [
        option.feature
        for option in _OPTIONS
        if (not option.word or option.word in params) and option.request.fullmatch(request)
    ]


def unsupported_features(
    features: Iterable[ApiFeature], client: ApiVersion, engine: ApiVersion
) -> list[str]:
    """A message for each feature that the client's API version has and the engine's lacks."""
    return [
        f"{feature.what} needs Docker Engine {_RELEASES[feature.since]} or newer"
        for feature in features
        if client >= feature.since > engine
    ]


def translate_query(engine: ApiVersion, path: bytes, query: bytes) -> bytes:
    """Rename the query parameters that an older engine knows under another name."""
    if path != b"/build/prune" or engine >= _RESERVES:
        return query
    return re.sub(rb"(^|&)reserved-space=", rb"\1keep-storage=", query)
