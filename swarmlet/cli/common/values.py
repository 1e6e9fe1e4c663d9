"""Parsers that turn the text of a service option into a part of the spec. They raise ValueError.

Forms that stack files have too are parsed in :mod:`swarmlet.stack.values`. The ``*_key`` functions
return the key by which an update replaces or removes an item.
"""

import csv
import os
import shlex
from collections.abc import Callable
from typing import Final

from swarmlet.model import quantities
from swarmlet.model.json_types import Json
from swarmlet.model.quantities import quote_input
from swarmlet.stack import references, values

constraint: Final = values.parse_constraint
capability: Final = values.normalize_capability
host: Final = values.parse_extra_host

_MOUNT_SWITCHES: Final = ("readonly", "ro", "volume-nocopy", "bind-nonrecursive", "bind-create-src")


class OneOf:
    def __init__(self, *words: str) -> None:
        self.words = words

    def __call__(self, text: str) -> str:
        if text not in self.words:
            raise ValueError(f"expected one of {', '.join(self.words)}, not {quote_input(text)}")
        return text


def parse_integer(text: str) -> int:
    try:
        return int(text)
    except ValueError as exc:
        raise ValueError(f"expected a whole number, not {quote_input(text)}") from exc


def parse_swap(text: str) -> int | None:
    """Parse a swap limit: a size, -1 for unlimited, or None for the engine's default."""
    if text.strip() in {"", "-1"}:
        return -1 if text.strip() else None
    return quantities.parse_size(text)


def parse_command(text: str) -> list[str]:
    """Split a command line into words as a shell does."""
    try:
        return shlex.split(text)
    except ValueError as exc:
        raise ValueError(f"a quote is not closed in {quote_input(text)}") from exc


def parse_health_command(text: str) -> list[str]:
    """Turn ``--health-cmd`` into a check that runs in a shell; "" gives none."""
    return ["CMD-SHELL", text] if text else []


def parse_env(text: str) -> str:
    """Parse ``KEY=VALUE``; a bare ``KEY`` takes its value from the environment, as in Docker."""
    key, equals, _ = text.partition("=")
    if not key or any(c.isspace() for c in key):
        raise ValueError(f"expected KEY=VALUE, not {quote_input(text)}")
    if equals:
        return text
    if key not in os.environ:
        raise ValueError(f"{key} has no value, and is not set here; write {key}=VALUE")
    return f"{key}={os.environ[key]}"


def env_key(item: str) -> str:
    return item.partition("=")[0]


def constraint_key(text: str) -> str:
    """Remove the whitespace from a constraint, so that equivalent ones compare equal."""
    return "".join(text.split())


def parse_preference(text: str) -> Json:
    """Parse a placement preference such as ``spread=node.labels.zone``."""
    strategy, _, label = text.partition("=")
    if strategy != "spread" or not label:
        raise ValueError(f"expected spread=node.labels.NAME, not {quote_input(text)}")
    return {"Spread": {"SpreadDescriptor": label}}


def preference_key(item: Json) -> str:
    return str((item.get("Spread") or {}).get("SpreadDescriptor", ""))


def preference_rm(text: str) -> str:
    """Return the label that ``--placement-pref-rm`` names."""
    return text.removeprefix("spread=")


def parse_generic_resource(text: str) -> Json:
    """Parse the reservation of a generic resource, such as ``gpu=2``."""
    kind, equals, number = text.partition("=")
    if not (kind and equals):
        raise ValueError(f"expected KIND=NUMBER such as gpu=2, not {quote_input(text)}")
    return values.generic_resource(kind, number)


def generic_kind(item: Json) -> str:
    """Return the key of a reserved generic resource: its kind, or ``kind=name`` if it is named."""
    named_spec = item.get("NamedResourceSpec")
    if named_spec:
        return f"{named_spec.get('Kind')}={named_spec.get('Value')}"
    return str((item.get("DiscreteResourceSpec") or {}).get("Kind", ""))


def generic_rm(text: str) -> str:
    """Parse ``--generic-resource-rm``: ``gpu=2`` gives ``gpu``; other values are unchanged."""
    kind, _, value = text.partition("=")
    return kind if value.isdigit() else text


def csv_fields(text: str, *, keeps_case: bool = False) -> list[tuple[str, str, str]]:
    """Split ``a=1,b`` into (key, "=", value). As in Docker, a field with commas is quoted."""
    try:
        fields = next(csv.reader([text], skipinitialspace=True, strict=True))
    except csv.Error as exc:
        raise ValueError(
            f"double quotes must enclose a whole field in {quote_input(text)}"
        ) from exc
    parts = (field.strip().partition("=") for field in fields)
    return [(key if keeps_case else key.lower(), equals, value) for key, equals, value in parts]


def parse_mount(text: str) -> Json:
    """Parse a mount such as ``type=volume,source=data,target=/var/lib/data,readonly``."""
    fields = []
    for key, equals, value in csv_fields(text):
        if not equals and key not in _MOUNT_SWITCHES:
            raise ValueError(
                f"expected KEY=VALUE pairs, separated by commas, not {quote_input(text)}"
            )
        fields.append((key, value if equals else "true"))
    return values.mount_from_fields(fields)


def file_reference_parser(kind: references.FileObjectKind) -> Callable[[str], Json]:
    """Return a parser for ``--secret`` or ``--config``: ``NAME`` or ``source=NAME,target=…``."""

    def parse(text: str) -> Json:
        if "=" not in text:
            return references.build_reference(kind, {"source": text.strip()})
        pairs = csv_fields(text)
        fields = {"source" if key == "src" else key: value for key, _, value in pairs}
        return references.build_reference(kind, fields)

    return parse


def file_target(item: Json) -> str:
    return str((item.get("File") or {}).get("Name", ""))


def parse_port(text: str) -> list[Json]:
    """Parse ``--publish``: ``published=8080,target=80,mode=host``, ``8080:80/tcp``, or ranges."""
    if "=" not in text:
        return values.parse_short_port(text)
    fields: dict[str, str] = {}
    for key, equals, value in csv_fields(text):
        if not equals:
            raise ValueError(f"expected published=…,target=…,mode=host, not {quote_input(text)}")
        fields[key] = value
    return values.ports_from_fields(fields)


def port_key(item: Json) -> str:
    """Return the key of a published port. One target may be published on several ports."""
    return f"{item.get('PublishedPort') or 0}:{port_target(item)}"


def port_target(item: Json) -> str:
    """Return a port's ``target/protocol``, which ``--publish-rm`` matches."""
    return f"{item.get('TargetPort')}/{item.get('Protocol') or 'tcp'}"


def port_rm(text: str) -> str:
    """Parse the value of ``--publish-rm`` to ``target/protocol``."""
    if "=" in text:
        return port_target(values.port_from_fields({k: v for k, _, v in csv_fields(text)}))
    number, _, protocol = text.partition("/")
    return f"{quantities.parse_count(number.rpartition(':')[2])}/{protocol or 'tcp'}"


def parse_network(text: str) -> Json:
    """Parse ``--network``: ``backend`` or ``name=backend,alias=db,alias=postgres``."""
    if "=" not in text:
        return {"Target": text.strip()}
    attachment: dict[str, Json] = {}
    for key, equals, value in csv_fields(text):
        if not equals or key not in ("name", "alias") or not value:
            raise ValueError(f"expected NAME or name=NAME,alias=OTHER, not {quote_input(text)}")
        if key == "name":
            attachment["Target"] = value
        else:
            attachment.setdefault("Aliases", []).append(value)
    if "Target" not in attachment:
        raise ValueError(f"name=NAME is missing in {quote_input(text)}")
    return attachment


def network_renamed(text: str, names: Callable[[str], str]) -> str:
    """Rewrite a ``--network`` value with its network's name mapped through ``names``."""
    attachment = parse_network(text)
    fields = [
        ("name", names(attachment["Target"])),
        *(("alias", a) for a in attachment.get("Aliases", ())),
    ]
    return ",".join(f"{key}={value}" for key, value in fields)


def parse_ulimit(text: str) -> Json:
    """Parse a ulimit such as ``nofile=1024:2048``."""
    name, equals, limits = text.partition("=")
    if not equals:
        raise ValueError(f"expected NAME=SOFT[:HARD], not {quote_input(text)}")
    soft, _, hard = limits.partition(":")
    return values.ulimit(name, soft, hard or soft)


def ulimit_key(item: Json) -> str:
    return str(item.get("Name", ""))
