"""API versions: what is offered, what a client may ask for, what the engine is asked in."""

import re
from collections.abc import Iterable
from typing import Final

from swarmlet.api import wording
from swarmlet.engine.core import versions
from swarmlet.engine.core.versions import ApiVersion, format_version, parse_version
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import InvalidInput

#: The range of API versions that is implemented, whatever the engine speaks (``engine.older``):
#: clients of today refuse servers below 1.40 or 1.44, Debian's engine speaks up to 1.41. Tools that
#: were built years ago ask in one version for ever: Traefik up to 3.5 in 1.24, which Docker 28
#: still speaks too. The cluster's part is answered to them as in 1.41, of which they read what they
#: know.
OLDEST: Final[ApiVersion] = (1, 24)
NEWEST: Final[ApiVersion] = (1, 55)

#: What the API of every node speaks, whatever release of swarmlet it has.
OF_RELEASE: Final[ApiVersion] = (1, 47)

_PREFIX: Final = re.compile(rb"/v([0-9]{1,3}\.[0-9]{1,5})(?=/)")


def split_version(path: bytes) -> tuple[ApiVersion | None, bytes]:
    """Take ``/v1.41`` off a path."""
    match = _PREFIX.match(path)
    if match is None:
        return None, path
    return parse_version(match[1].decode()), path[match.end() :]


def check_version(requested: ApiVersion | None) -> ApiVersion:
    """The version to answer in: the newest unless the client names one. Raises InvalidInput."""
    if requested is None:
        return NEWEST
    if requested > NEWEST:
        raise InvalidInput(
            wording.TOO_NEW.format(asked=format_version(requested), newest=format_version(NEWEST))
        )
    if requested < OLDEST:
        raise InvalidInput(
            wording.TOO_OLD.format(asked=format_version(requested), oldest=format_version(OLDEST))
        )
    return requested


async def require_supported(
    engine: EngineHttpClient, client: ApiVersion, features: Iterable[versions.ApiFeature]
) -> None:
    """Raise InvalidInput for what a client's version has, and the engine would ignore."""
    if unsupported := versions.unsupported_features(
        features, client, (await engine.versions()).newest
    ):
        raise InvalidInput("; ".join(unsupported))
