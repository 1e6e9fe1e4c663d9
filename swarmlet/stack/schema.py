"""Validates a stack's tree against the schema, and explains each violation."""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache
from importlib import resources
from typing import Final

from jsonschema import Draft202012Validator
from jsonschema.exceptions import ValidationError

from swarmlet.model.json_types import Json
from swarmlet.model.quantities import quote_input
from swarmlet.stack import extensions
from swarmlet.stack.load import YamlNode, resolve_scalar
from swarmlet.stack.problems import Diagnostics, SourceLocation, format_path

_TYPES: Final = {
    "string": "a text",
    "number": "a number",
    "integer": "a whole number",
    "boolean": "true or false",
    "array": "a list",
    "object": "a mapping",
    "null": "nothing",
}

#: Strings that count as booleans (YAML 1.1, and Docker).
_SWITCHES: Final = {
    **dict.fromkeys(("true", "y", "yes", "on"), True),
    **dict.fromkeys(("false", "n", "no", "off"), False),
}
#: Keys that people write at the top when they forget services: or indent too little.
_ONLY_SERVICES: Final = frozenset(
    {
        *("image", "command", "environment", "ports", "deploy", "build", "depends_on", "restart"),
        "provider",
    }
)
_BITS: Final = re.compile("[0-7]{1,5}")


#: ``image:nginx`` or ``-nginx``, or with an unusual whitespace character.
_MISSING_BLANK: Final = re.compile(r"(?:[a-z_]+(?=:)|(?=-))(?P<sign>[:-])(?P<odd>\s?)\S")


def validate_schema(root: YamlNode, findings: Diagnostics, *, as_compose: bool = False) -> None:
    """Report schema violations, and mark their nodes so that later steps skip them.

    Also converts strings to numbers and booleans, and the reverse, as the schema requires, and
    removes empty optional keys and list items. ``as_compose`` also accepts the keys that only the
    rewrite of a Compose file knows.
    """
    coerced = _coerce(root, load_schema(as_compose=as_compose))
    root.value, root.keys = coerced.value, coerced.keys
    errors = list(_validator(as_compose=as_compose).iter_errors(root.to_builtins()))
    mistyped = {tuple(error.absolute_path) for error in errors if error.validator == "type"}
    for error in errors:
        _report_whitespace_error(root, [*error.absolute_path], findings)
    for error in errors:
        # by an earlier step: an unknown alias or a missing variable, say
        already_reported = _find(root, [*error.absolute_path]).bad
        is_duplicate = error.validator == "enum" and tuple(error.absolute_path) in mistyped
        if not already_reported and not is_duplicate:
            _report_error(root, error, findings)
    for error in errors:
        _mark_invalid(root, error)


def _report_whitespace_error(
    root: YamlNode, path: Sequence[str | int], findings: Diagnostics
) -> None:
    """Report a wrong space or indentation with its fix, instead of the errors that it causes."""
    node = _find(root, path)
    entry = next(iter(node.fields.items())) if len(node.fields) == 1 else None
    match path, entry:
        case ["services", "volumes" | "networks" | "secrets" | "configs" as key], _ if not (
            _ONLY_SERVICES & node.fields.keys()
        ):
            message = f"{key}: belongs beside services:, not below it"
        case [*parent, str(key)], _ if key == extensions.EXTENSION_KEY and node.fields:
            message = extensions.advise_on_extension(key, node, parent)
        case [*_, "environment" | "labels" | "sysctls", int()], (key, _):
            message = f"write {key}=VALUE in a list, or leave out the dash"
            if "=" in key:
                message = "an item with a colon and a space in it needs quotes"
        case [*_, "ports" | "volumes", int()], (key, value) if key.isdigit() or (
            value.text.startswith("/") and key not in ("source", "target")
        ):
            message = f'remove the blank after the colon: "{key}:{value.text}"'
        case _:
            return
    if not node.bad:
        findings.report(_key_mark(root, path), format_path(path), message)
        node.bad = True


@cache
def load_schema(*, as_compose: bool = False) -> Json:
    """The schema of stack files, without references."""
    text = resources.files("swarmlet.stack").joinpath("schema.json").read_text(encoding="utf-8")
    document = json.loads(text, object_hook=_with_compose_keys if as_compose else None)
    return _inline_refs(document, document)


def _with_compose_keys(part: Json) -> Json:
    if "x-compose" in part:
        part["properties"] |= part["x-compose"]
    return part


@cache
def _validator(*, as_compose: bool) -> Draft202012Validator:
    return Draft202012Validator(load_schema(as_compose=as_compose))


def _inline_refs(part: Json, document: Json) -> Json:
    """Inline the schema's references for speed, and allow ``x-`` keys in every closed mapping."""
    if isinstance(part, list):
        return [_inline_refs(child, document) for child in part]
    if not isinstance(part, dict):
        return part
    if "$ref" in part:
        target = document
        for step in str(part["$ref"]).split("/")[1:]:
            target = target[step]
        return _inline_refs(target, document)
    inlined = {key: _inline_refs(child, document) for key, child in part.items() if key != "$defs"}
    if inlined.get("additionalProperties") is False:
        inlined["patternProperties"] = {"^x-": {}}
    return inlined


# --- type coercion ------------------------------------------------------------------------------


def _coerce(node: YamlNode, schema: Mapping[str, Json]) -> YamlNode:
    """A copy of a node with the types that the schema requires. Aliases may share the original."""
    if isinstance(node.value, dict):
        return _coerce_mapping(node, schema)
    if not isinstance(node.value, list):
        return _coerce_scalar(node, schema)
    if (item_schema := schema.get("items")) is None:
        return node
    items = (item for item in node.value if item.value != "" or item_schema.get("x-empty"))
    return node.with_value([_coerce(item, item_schema) for item in items])


def _coerce_mapping(node: YamlNode, schema: Mapping[str, Json]) -> YamlNode:
    properties, others = schema.get("properties", {}), schema.get("additionalProperties")
    fields = {}
    for key, child in node.fields.items():
        child_schema = properties.get(key, others)
        if not (child.blank and not child.bad and _counts_as_absent(key, child, schema)):
            fields[key] = _coerce(child, child_schema) if child_schema else child
    return replace(node, value=fields, keys={key: node.keys[key] for key in fields})


def _counts_as_absent(key: str, blank: YamlNode, schema: Mapping[str, Json]) -> bool:
    """Whether a key without a value, or with an empty text, is equivalent to an absent key."""
    if key in schema.get("x-unused", ()) or key in schema.get("x-never", ()):
        return True
    if (known := schema.get("properties", {}).get(key)) is None:
        return schema.get("x-optional-entries", False) is True
    if blank.empty:
        return "null" in known.get("type", ())
    return key not in schema.get("required", ()) and not known.get("x-empty")


def _coerce_scalar(node: YamlNode, schema: Mapping[str, Json]) -> YamlNode:
    if node.value == "" and schema.get("type") == ["object", "null"]:
        return replace(node, value=None)
    if bits := schema.get("x-bits"):
        return _to_octal(node, tmpfs=bits == "tmpfs")
    types = schema.get("type", ())
    first = types if isinstance(types, str) or not types else types[0]
    coerced = node.value
    if first == "string" and coerced is not None and first is not types:
        coerced = node.text  # one that may be a number, too
    elif first == "boolean" and isinstance(coerced, str):
        coerced = _SWITCHES.get(coerced.lower(), coerced)
    elif first in ("integer", "number") and isinstance(coerced, str | float):
        number = resolve_scalar(node.text.strip())
        if isinstance(number, int | float) and not isinstance(number, bool):
            coerced = int(number) if number == int(number) else number
    if coerced is node.value:
        return node
    text = str(coerced).lower() if isinstance(coerced, bool) else str(coerced)
    return replace(node, value=coerced, text=text)


def _to_octal(node: YamlNode, *, tmpfs: bool) -> YamlNode:
    """Normalize permission bits to octal text such as ``0440``, which every tool reads alike.

    A string is octal; a number is octal with a leading 0, and else decimal, as for Docker. But a
    ``tmpfs`` mode such as ``1777`` is taken as octal, because its decimal value is implausible.
    """
    text = node.text.removeprefix("0o")
    octal = int(text, 8) if _BITS.fullmatch(text) else None
    if isinstance(node.value, str) or node.text.startswith("0"):
        bits = octal
    else:
        bits = node.value if isinstance(node.value, int) else None
        if tmpfs and bits is not None and octal is not None and not _is_plausible_mode(bits):
            bits = octal
    return node if bits is None else replace(node, value=bits, text=f"0{bits:o}")


def _is_plausible_mode(bits: int) -> bool:
    """Whether the owner may do all that the group may, and the group all that others may."""
    owner, group, others = bits >> 6 & 7, bits >> 3 & 7, bits & 7
    return bits <= 0o7777 and owner | group == owner and group | others == group


def _mark_invalid(root: YamlNode, error: ValidationError) -> None:
    path = list(error.absolute_path)
    if error.validator == "additionalProperties" or not path:
        return
    if error.validator == "required" and path[0] == "services" and len(path) == 2:
        return  # a service without an image can still be checked further
    _find(root, path).bad = True


# --- places -------------------------------------------------------------------------------------


def _find(root: YamlNode, path: Sequence[str | int]) -> YamlNode:
    node = root
    for step in path:
        node = node.fields[str(step)] if isinstance(node.value, dict) else node.items[int(step)]
    return node


def _key_mark(root: YamlNode, path: Sequence[str | int]) -> SourceLocation:
    if path:
        parent = _find(root, path[:-1])
        if str(path[-1]) in parent.keys:
            return parent.keys[str(path[-1])]
    return _find(root, path).mark


# --- the schema's findings ----------------------------------------------------------------------


def _report_error(root: YamlNode, error: ValidationError, findings: Diagnostics) -> None:
    path = list(error.absolute_path)
    node = _find(root, path)
    value: Json = error.validator_value
    schema = error.schema if isinstance(error.schema, Mapping) else {}
    kind = str(error.validator)
    if kind == "additionalProperties":
        _extra(node, path, schema, findings)
    elif kind == "required":
        if "extends" in node.fields:
            return  # its base was not found, which is already reported
        missing = next((k for k in value if k not in node.fields), "")
        message = f"{missing}: is missing"
        if missing == "image" and "build" in node.fields:
            message += f", and {schema['x-unused']['build']}"
        findings.report(_key_mark(root, path), format_path(path), message)
    elif kind == "enum":
        findings.report(node.mark, format_path(path), _enum(node, value, findings))
    else:
        expected = f"{value} or more" if kind == "minimum" else schema.get("x-wanted")
        expected = expected or _describe_expected(kind, value)
        mark = _key_mark(root, path) if node.empty or not _scalar(node) else node.mark
        hint = _missing_space_hint(node, value)
        message = f"{expected} is wanted, this is {_describe_value(node)}{hint}"
        findings.report(mark, format_path(path), message)


def _missing_space_hint(node: YamlNode, types: Json) -> str:
    """A hint if a space is missing after a colon or a dash, as in ``image:nginx``; else ""."""
    match = (
        _MISSING_BLANK.match(node.text)
        if isinstance(node.value, str) and not node.interpolated
        else None
    )
    if match is None or {":": "object", "-": "array"}[match["sign"]] not in types:
        return ""
    hint = "a no-break space or its like is no blank" if match["odd"] else "a blank is missing"
    return f"; {hint} after its {match['sign']}"


def _scalar(node: YamlNode) -> bool:
    return not isinstance(node.value, list | dict)


def _describe_expected(kind: str, types: Json) -> str:
    if kind == "type":
        names = [types] if isinstance(types, str) else [t for t in types if t != "null"]
        return " or ".join(_TYPES[t] for t in names)
    return "something else"


def _enum(node: YamlNode, choices: Sequence[str], findings: Diagnostics) -> str:
    choice = " or ".join(filter(None, (", ".join(choices[:-1]), choices[-1])))
    return f"{choice} is wanted, this is {_describe_value(node)}{findings.hint(node.text, choices)}"


def _extra(
    node: YamlNode, path: Sequence[str | int], schema: Mapping[str, Json], findings: Diagnostics
) -> None:
    """Report the keys that the schema does not list: ignored, unsupported or unknown ones."""
    allowed = list(schema.get("properties", ()))
    unused, unsupported = schema.get("x-unused", {}), schema.get("x-never", {})
    patterns = [re.compile(p) for p in schema.get("patternProperties", ())]
    for key, mark in node.keys.items():
        key_path = format_path([*path, key])
        if key in allowed or any(p.search(key) for p in patterns):
            continue
        if key in unused:
            findings.warn(mark, key_path, f"has no effect: {unused[key]}")
        elif key in unsupported:
            findings.report(mark, key_path, f"not supported: {unsupported[key]}")
        elif message := _explain_misplaced(key, node.fields[key], path):
            findings.report(mark, key_path, message)
        else:
            hint = findings.hint(key, [*allowed, *unused, *unsupported])
            findings.report(mark, key_path, f"unknown key{hint}" if hint else _unknown(allowed))


def _explain_misplaced(key: str, value: YamlNode, path: Sequence[str | int]) -> str:
    """Advice for an unknown key that is valid elsewhere; "" if it is valid nowhere."""
    if key[:1].isspace():
        return "begins with a no-break space or its like"
    is_autoscaling = key == "scale" and bool(value.fields)
    if not is_autoscaling and (right_path := _suggest_path(key, path)):
        return f"unknown key here; {key}: {right_path}"
    if "image" in value.fields:
        return "a service belongs directly below services:"
    is_in_service = len(path) > 1 and path[0] == "services" and path[2:] in ([], ["deploy"])
    if (is_in_service or not path) and (right_path := extensions.advise_on_setting(key)):
        return f"unknown key here; {key}: {right_path}"
    if extensions.resembles_extension(key):
        return f"unknown key; {extensions.advise_on_extension(key, value, path)}"
    return ""


@cache
def _paths_by_key() -> dict[str, list[tuple[str, ...]]]:
    """For each key of a service, the paths of the mappings in which it is valid."""
    paths: dict[str, list[tuple[str, ...]]] = {}
    service = load_schema()["properties"]["services"]["additionalProperties"]
    pending: list[tuple[tuple[str, ...], Json]] = [((), service)]
    for path, schema in pending:  # the list grows
        for key, child in schema.get("properties", {}).items():
            paths.setdefault(key, []).append(path)
            pending.append(((*path, key), child))
    return paths


def _suggest_path(key: str, path: Sequence[str | int]) -> str:
    """Advise where a wrongly nested key of a service belongs; "" if no place is known."""
    if not path:
        return "belongs to a service, below services: and its name" if key in _ONLY_SERVICES else ""
    if path[0] != "services" or len(path) < 2:
        return ""
    current = tuple(map(str, path[2:]))
    for candidate in _paths_by_key().get(key, ()):
        if candidate == current[: len(candidate)]:
            return f"belongs beside {current[len(candidate)]}:, not below it"
        if candidate[: len(current)] == current:
            return f"belongs below {'.'.join(candidate[len(current) :])}:"
    return ""


def _unknown(allowed: Sequence[str]) -> str:
    if len(allowed) > 9:
        return "unknown key"
    return f"unknown key; there are {', '.join(allowed)}"


def _describe_value(node: YamlNode) -> str:
    match node.value:
        case None:
            return "empty"
        case bool():
            return node.text
        case int() | float():
            return f"the number {node.text}"
        case str():
            blank = any(c.isspace() for c in node.value) or not node.value
            suffix = " once its variables are filled in" if node.interpolated else ""
            return f"the {'text' if blank else 'word'} {quote_input(node.value)}{suffix}"
        case list():
            return "a list" if node.value else "an empty list"
        case dict():
            return "a mapping" if node.value else "an empty mapping"
