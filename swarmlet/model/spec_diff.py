"""Compares two service specs in the Engine API's format, field by field."""

from collections.abc import Hashable, Iterator
from typing import Final

from swarmlet.model.api_routes import ApiBody
from swarmlet.model.json_types import Json

#: The server's defaults: in general, and for update settings.
_DEFAULTS: Final[Json] = {"Mode": "vip", "Runtime": "container", "Isolation": "default"}
_UPDATE_DEFAULTS: Final[Json] = {"FailureAction": "pause", "Order": "stop-first", "Delay": 0}
_NESTED_DEFAULTS: Final = {"UpdateConfig": _UPDATE_DEFAULTS, "RollbackConfig": _UPDATE_DEFAULTS}
#: Maps with user-defined keys: no entry in them is a default.
_VERBATIM: Final = ("Labels", "Sysctls", "Options")
#: The order of published ports has no meaning, and differs between clients.
_PORTS: Final = "Ports"
#: Zero is a value here: no replicas, no delay, no grace, all tasks at once; a mode has no fields.
_ZEROS: Final = (
    "Replicas", "MaxConcurrent", "TotalCompletions", "Global", "GlobalJob", "Parallelism",
    "Delay", "StopGracePeriod", "Window", "Init", "SwapBytes", "MemorySwappiness",
)  # fmt: skip

#: Lists that are compared item by item, so that a diff shows only the changed variable.
_ITEMS: Final = (
    "Env", "Mounts", "Secrets", "Configs", "Networks", "Ports", "Constraints", "Hosts", "Groups",
)  # fmt: skip


class FieldDiff(ApiBody, frozen=True):
    """A changed field: its path, and its values before and after (None if absent)."""

    path: str
    before: Json
    after: Json


def diff_specs(before: Json, after: Json, path: str = "") -> Iterator[FieldDiff]:
    """Yield each nested field in which two specs differ. An absent spec is None."""
    if before == after:
        return
    if _are_mappings(before, after):
        before, after = before or {}, after or {}
        for key in sorted({**before, **after}):
            key_path = f"{path}.{key}" if path else key
            yield from diff_specs(before.get(key), after.get(key), key_path)
    elif path.rpartition(".")[2] in _ITEMS and isinstance(before or after, list):
        yield FieldDiff(path, *_without_common(before or [], after or []))
    else:
        yield FieldDiff(path, before, after)


def _are_mappings(*values: Json) -> bool:
    """Whether both values are mappings or None, and at least one is not empty."""
    return any(values) and all(value is None or isinstance(value, dict) for value in values)


def _without_common(before: Json, after: Json) -> tuple[Json, Json]:
    """Two lists without their common items; unchanged if only their order differs."""
    removed, new = _difference(before, after), _difference(after, before)
    return (removed or None, new or None) if removed or new else (before, after)


def _difference(elements: Json, others: Json) -> Json:
    known = set(map(_hashable, others))
    return [element for element in elements if _hashable(element) not in known]


def _hashable(value: Json) -> Hashable:
    if isinstance(value, str):
        return value
    if isinstance(value, dict):
        return frozenset((key, _hashable(item)) for key, item in value.items())
    return tuple(map(_hashable, value)) if isinstance(value, list | tuple) else value


def comparable(value: Json, default_values: Json = _DEFAULTS) -> Json:
    """A spec without zero values and server defaults, so that equivalent specs are equal.

    ``default_values`` are the defaults of the fields of this mapping.
    """
    if isinstance(value, list | tuple):
        return [item if isinstance(item, str) else comparable(item) for item in value]
    if not isinstance(value, dict):
        return value
    normalized = {
        key: v if key in _VERBATIM else comparable(v, _NESTED_DEFAULTS.get(key, _DEFAULTS))
        for key, v in value.items()
    }
    if isinstance(normalized.get(_PORTS), list):
        normalized[_PORTS] = sorted(
            normalized[_PORTS], key=lambda port: port.get("PublishedPort", 0)
        )
    return {
        key: v
        for key, v in normalized.items()
        if _is_significant(key, v) and default_values.get(key) != v
    }


def _is_significant(key: str, value: Json) -> bool:
    """Whether a field's value differs in meaning from an absent field."""
    return value is not None and (key in _ZEROS or value not in ("", [], {}, 0))
