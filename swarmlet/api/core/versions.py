"""Negotiates the API version, and preserves spec fields that older clients cannot send."""

import re
from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any, Final, TypeVar

from msgspec import structs
from msgspec.structs import replace

from swarmlet.api.core import messages
from swarmlet.engine.core import versions
from swarmlet.engine.core.versions import ApiVersion, format_version, parse_version
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import InvalidInput
from swarmlet.model.json_types import Json
from swarmlet.model.specs import (
    BindOptions,
    ContainerSpec,
    HealthConfig,
    Mount,
    Placement,
    Privileges,
    Resources,
    Spec,
    TmpfsOptions,
    VolumeOptions,
)

#: The implemented range of API versions, whatever the engine supports. Today's clients refuse
#: servers below 1.40 or 1.44, and Debian's engine supports up to 1.41. Old tools use a fixed
#: version: Traefik up to 3.5 uses 1.24, which Docker 28 still accepts too. They get the cluster's
#: objects as in 1.41, and ignore the fields that are new to them.
OLDEST: Final[ApiVersion] = (1, 24)
NEWEST: Final[ApiVersion] = (1, 55)

#: The API version that every node supports, whatever its version of swarmlet.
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
            messages.TOO_NEW.format(asked=format_version(requested), newest=format_version(NEWEST))
        )
    if requested < OLDEST:
        raise InvalidInput(
            messages.TOO_OLD.format(asked=format_version(requested), oldest=format_version(OLDEST))
        )
    return requested


async def require_supported(
    engine: EngineHttpClient, client: ApiVersion, features: Iterable[versions.ApiFeature]
) -> None:
    """Raise InvalidInput if a request uses API features that the engine is too old to support."""
    if unsupported := versions.unsupported_features(
        features, client, (await engine.versions()).newest
    ):
        raise InvalidInput("; ".join(unsupported))


# --- older clients ------------------------------------------------------------------------------
# When a client changes a service, fields that its API version lacks keep their values.
#
# Clients send back what they read, without the fields that are new to them. By scaling a service,
# Debian's would drop ``no-new-privileges``, or mount a whole volume instead of a subpath.

_S = TypeVar("_S", bound=Spec)

#: The API version that introduced each field of a service (Docker's API version history).
_SINCE: Final[dict[type[Spec], dict[str, ApiVersion]]] = {
    Placement: {"max_replicas": (1, 40)},
    Resources: {"pids": (1, 41)},
    ContainerSpec: {
        "sysctls": (1, 40),
        "capability_add": (1, 41),
        "capability_drop": (1, 41),
        "ulimits": (1, 41),
        "oom_score_adj": (1, 46),
    },
    HealthConfig: {"start_interval": (1, 44)},
    Privileges: {"seccomp": (1, 44), "app_armor": (1, 44), "no_new_privileges": (1, 44)},
    BindOptions: {
        "non_recursive": (1, 41),
        "create_mountpoint": (1, 42),
        "read_only_non_recursive": (1, 44),
        "read_only_force_recursive": (1, 44),
    },
    VolumeOptions: {"subpath": (1, 45)},
    TmpfsOptions: {"options": (1, 46)},
}

_ALL_FIELDS: Final = max(version for fields in _SINCE.values() for version in fields.values())

#: msgspec evaluates the annotations at each call.
_fields: Final = cache(structs.fields)


def with_newer_fields(requested: _S, stored: _S, body: Json, version: ApiVersion) -> _S:
    """Copy into an updated spec the stored fields that the client's API version does not have.

    ``body`` is the raw request. Nested objects are merged only if both specs have them.
    """
    if not isinstance(body, dict) or version >= _ALL_FIELDS:
        return requested
    since, changed = _SINCE.get(type(requested), {}), dict[str, Any]()
    for field in _fields(type(requested)):
        raw_value = body.get(field.encode_name)
        new, old = getattr(requested, field.name), getattr(stored, field.name)
        if since.get(field.name, version) > version:
            changed[field.name] = old if raw_value is None else new
        elif field.name == "mounts" and isinstance(raw_value, list):
            changed[field.name] = tuple(_mounts(new, old, raw_value, version))
        elif isinstance(new, Spec) and isinstance(old, Spec):
            changed[field.name] = with_newer_fields(new, old, raw_value, version)
    return replace(requested, **changed)


def _mounts(
    requested: tuple[Mount, ...], stored: tuple[Mount, ...], body: Json, version: ApiVersion
) -> Iterator[Mount]:
    known = {(mount.type, mount.source, mount.target): mount for mount in reversed(stored)}
    for mount, raw in zip(requested, body, strict=True):
        old = known.get((mount.type, mount.source, mount.target))
        yield mount if old is None else with_newer_fields(mount, old, raw, version)
