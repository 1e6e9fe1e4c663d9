"""What a client's version of the API has no words for stays as it is when it changes a service.

Clients send back what they read, but for the fields that they do not know: Debian's would take
``no-new-privileges`` from a service by scaling it, or show it a whole volume in place of a part.
"""

from typing import Any, Final, TypeVar

from msgspec import structs
from msgspec.structs import replace

from swarmlet.engine.core.versions import ApiVersion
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

Json = Any

_S = TypeVar("_S", bound=Spec)

#: Fields of services by the version that they came with (Docker's API version history).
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


def with_newer_fields(requested: _S, stored: _S, body: Json, version: ApiVersion) -> _S:
    """A part of a spec with what a client of that version could not say; ``body`` is what it said.

    A part that either side lacks is the client's to give or to take.
    """
    if not isinstance(body, dict):
        return requested
    since, changed = _SINCE.get(type(requested), {}), dict[str, Any]()
    for field in structs.fields(requested):
        raw_value, new, old = (
            body.get(field.encode_name),
            *_field_values(field.name, requested, stored),
        )
        if since.get(field.name, version) > version:
            changed[field.name] = old if raw_value is None else new
        elif field.name == "mounts" and isinstance(raw_value, list):
            pairs = zip(new, raw_value, strict=True)
            changed[field.name] = tuple(
                _mount(element, old, text, version) for element, text in pairs
            )
        elif isinstance(new, Spec) and isinstance(old, Spec):
            changed[field.name] = with_newer_fields(new, old, raw_value, version)
    return replace(requested, **changed)


def _field_values(field: str, *specs: Spec) -> list[Any]:
    return [getattr(spec, field) for spec in specs]


def _mount(requested: Mount, stored: tuple[Mount, ...], body: Json, version: ApiVersion) -> Mount:
    for old in stored:
        if (old.type, old.source, old.target) == (
            requested.type,
            requested.source,
            requested.target,
        ):
            return with_newer_fields(requested, old, body, version)
    return requested
