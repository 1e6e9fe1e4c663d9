"""Readers of single options of services: text in, a piece of the spec out. They raise ValueError.

Ports, mounts, constraints and the like are read by :mod:`swarmlet.stack.values` when a stack file
holds them; what is here is what only the command line has.
"""

import csv
import shlex
from collections.abc import Callable
from typing import Final

from swarmlet.client.api import Json
from swarmlet.model import quantities
from swarmlet.model.quantities import quote_input
from swarmlet.stack import references, values

constraint: Final = values.parse_constraint
capability: Final = values.normalize_capability
host: Final = values.parse_extra_host

_SEMI: Final = ("readonly", "ro", "volume-nocopy", "bind-nonrecursive", "bind-create-src")


class OneOf:
    """A reader of one of some words."""

    def __init__(self, *words: str) -> None:
        self.words = words

    def __call__(self, text: str) -> str:
        """The word. Raises ValueError for another one."""
        if text not in self.words:
            raise ValueError(f"expected one of {', '.join(self.words)}, not {quote_input(text)}")
        return text


def parse_integer(text: str) -> int:
    """A whole number, which may be negative."""
    try:
        return int(text)
    except ValueError as exc:
        raise ValueError(f"expected a whole number, not {quote_input(text)}") from exc


def parse_swap(text: str) -> int | None:
    """A size, -1 for one without a limit, None for what the engine gives on its own."""
    if text.strip() in {"", "-1"}:
        return -1 if text.strip() else None
    return quantities.parse_size(text)


def parse_command(text: str) -> list[str]:
    """A command line cut into words as a shell cuts it; empty for none."""
    try:
        return shlex.split(text)
    except ValueError as exc:
        raise ValueError(f"a quote is not closed in {quote_input(text)}") from exc


def parse_health_command(text: str) -> list[str]:
    """A check through the shell."""
    return ["CMD-SHELL", text] if text else []


def parse_env(text: str) -> str:
    """``KEY=VALUE``; a bare ``KEY`` takes its value from here, as Docker does."""
    import os

    key, equals, _ = text.partition("=")
    if not key or any(c.isspace() for c in key):
        raise ValueError(f"expected KEY=VALUE, not {quote_input(text)}")
    if equals:
        return text
    if key not in os.environ:
        raise ValueError(f"{key} has no value, and is not set here; write {key}=VALUE")
    return f"{key}={os.environ[key]}"


def parse_pair(text: str) -> tuple[str, str]:
    """``KEY=VALUE`` or a bare key with an empty value."""
    key, _, value = text.partition("=")
    if not key:
        raise ValueError(f"expected KEY=VALUE, not {quote_input(text)}")
    return key, value


def env_key(item: str) -> str:
    """The key of an environment entry."""
    return item.partition("=")[0]


def pair_key(item: tuple[str, str]) -> str:
    """The key of a pair."""
    return item[0]


def constraint_key(text: str) -> str:
    """A constraint without blanks: two of the same meaning are equal."""
    return "".join(text.split())


def parse_preference(text: str) -> Json:
    """``spread=node.labels.zone``."""
    strategy, _, label = text.partition("=")
    if strategy != "spread" or not label:
        raise ValueError(f"expected spread=node.labels.NAME, not {quote_input(text)}")
    return {"Spread": {"SpreadDescriptor": label}}


def preference_key(item: Json) -> str:
    """What tells two preferences apart."""
    return str((item.get("Spread") or {}).get("SpreadDescriptor", ""))


def preference_rm(text: str) -> str:
    """The key that ``--placement-pref-rm`` names."""
    return text.removeprefix("spread=")


def parse_generic_resource(text: str) -> Json:
    """``gpu=2``: a number of a kind, whichever of a node's."""
    kind, equals, number = text.partition("=")
    if not (kind and equals):
        raise ValueError(f"expected KIND=NUMBER such as gpu=2, not {quote_input(text)}")
    return values.generic_resource(kind, number)


def generic_kind(item: Json) -> str:
    """What tells two reservations apart: the kind, and the name where one was asked for."""
    named_spec = item.get("NamedResourceSpec")
    if named_spec:
        return f"{named_spec.get('Kind')}={named_spec.get('Value')}"
    return str((item.get("DiscreteResourceSpec") or {}).get("Kind", ""))


def generic_rm(text: str) -> str:
    """What ``--generic-resource-rm`` names: ``gpu``, also as ``gpu=2``, or ``gpu=UUID1``."""
    kind, _, value = text.partition("=")
    return kind if value.isdigit() else text


def mount_target(item: Json) -> str:
    """What tells two mounts apart."""
    return str(item.get("Target", ""))


def _csv_fields(text: str) -> list[tuple[str, str, str]]:
    """Key, sign and value of each field. As in Docker, a field with commas is in double quotes."""
    try:
        fields = next(csv.reader([text], skipinitialspace=True, strict=True))
    except csv.Error as exc:
        raise ValueError(
            f"double quotes must enclose a whole field in {quote_input(text)}"
        ) from exc
    parts = (field.strip().partition("=") for field in fields)
    return [(key.lower(), equals, value) for key, equals, value in parts]


def parse_mount(text: str) -> Json:
    """``type=volume,source=data,target=/var/lib/data,readonly``."""
    fields = []
    for key, equals, value in _csv_fields(text):
        if not equals and key not in _SEMI:
            raise ValueError(
                f"expected KEY=VALUE pairs, separated by commas, not {quote_input(text)}"
            )
        fields.append((key, value if equals else "true"))
    return values.mount_from_fields(fields)


def file_reference_parser(kind: references.FileObjectKind) -> Callable[[str], Json]:
    """A reader of ``site.key`` or ``source=site.key,target=/etc/site.key,uid=0,mode=0400``."""

    def parse(text: str) -> Json:
        if "=" not in text:
            return references.build_reference(kind, {"source": text.strip()})
        pairs = _csv_fields(text)
        fields = {"source" if key == "src" else key: value for key, _, value in pairs}
        return references.build_reference(kind, fields)

    return parse


def file_target(item: Json) -> str:
    """What tells two files apart: there is one at a place."""
    return str((item.get("File") or {}).get("Name", ""))


def parse_port(text: str) -> list[Json]:
    """``published=8080,target=80,mode=host`` or Docker's short ``8080:80/tcp``, or ranges."""
    if "=" not in text:
        return values.parse_short_port(text)
    fields: dict[str, str] = {}
    for key, equals, value in _csv_fields(text):
        if not equals:
            raise ValueError(f"expected published=…,target=…,mode=host, not {quote_input(text)}")
        fields[key] = value
    return values.ports_from_fields(fields)


def port_key(item: Json) -> str:
    """What tells two published ports apart: one target may be published by several numbers."""
    return f"{item.get('PublishedPort') or 0}:{port_target(item)}"


def port_target(item: Json) -> str:
    """What ``--publish-rm`` names: target and protocol."""
    return f"{item.get('TargetPort')}/{item.get('Protocol') or 'tcp'}"


def port_rm(text: str) -> str:
    """The key that ``--publish-rm`` names: a target port."""
    if "=" in text:
        return port_target(values.port_from_fields({k: v for k, _, v in _csv_fields(text)}))
    number, _, protocol = text.partition("/")
    return f"{quantities.parse_count(number.rpartition(':')[2])}/{protocol or 'tcp'}"


def parse_network(text: str) -> Json:
    """``backend`` or ``name=backend,alias=db,alias=postgres``."""
    if "=" not in text:
        return {"Target": text.strip()}
    attachment: dict[str, Json] = {}
    for key, equals, value in _csv_fields(text):
        if not equals or key not in ("name", "alias") or not value:
            raise ValueError(f"expected NAME or name=NAME,alias=OTHER, not {quote_input(text)}")
        if key == "name":
            attachment["Target"] = value
        else:
            attachment.setdefault("Aliases", []).append(value)
    if "Target" not in attachment:
        raise ValueError(f"name=NAME is missing in {quote_input(text)}")
    return attachment


def network_target(item: Json) -> str:
    """What tells two networks apart."""
    return str(item.get("Target", ""))


def network_renamed(text: str, names: Callable[[str], str]) -> str:
    """An option's text with its network under another name."""
    attachment = parse_network(text)
    fields = [
        ("name", names(attachment["Target"])),
        *(("alias", a) for a in attachment.get("Aliases", ())),
    ]
    return ",".join(f"{key}={value}" for key, value in fields)


def parse_ulimit(text: str) -> Json:
    """``nofile=1024:2048``."""
    name, equals, limits = text.partition("=")
    if not equals:
        raise ValueError(f"expected NAME=SOFT[:HARD], not {quote_input(text)}")
    soft, _, hard = limits.partition(":")
    return values.ulimit(name, soft, hard or soft)


def ulimit_key(item: Json) -> str:
    """What tells two ulimits apart."""
    return str(item.get("Name", ""))
