"""The references of a service to its secrets and configs. Pure."""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from swarmlet.model.json_types import Json
from swarmlet.model.quantities import parse_bool, parse_count, quote_input
from swarmlet.model.secret_files import UNPACK


class FileObjectKind(NamedTuple):
    """Secret or config, with the names that stack files and the API use for that kind."""

    noun: str
    #: The key in stack files.
    nouns: str
    path: str
    #: The field of a container spec, and the fields of a reference in it.
    field: str
    ident: str
    name: str


SECRET: Final = FileObjectKind("secret", "secrets", "/secrets", "Secrets", "SecretID", "SecretName")
CONFIG: Final = FileObjectKind("config", "configs", "/configs", "Configs", "ConfigID", "ConfigName")

_OCTAL: Final = re.compile("0o?([0-7]{1,5})")
_FIELDS: Final = ("source", "target", "uid", "gid", "mode", "unpack")


def build_reference(kind: FileObjectKind, fields: Mapping[str, str]) -> Json:
    """A secret or config reference from ``source``, ``target`` and their options.

    Raises ValueError.
    """
    for key in fields:
        if key not in _FIELDS:
            raise ValueError(f"there is no {quote_input(key)}, but {', '.join(_FIELDS)}")
    source = fields.get("source", "")
    if not source:
        raise ValueError(f"source: the name of a {kind.noun} is missing")
    if parse_bool(fields.get("unpack", "false")):
        return {kind.name: source, "File": _archive_target(fields)}
    return {
        kind.name: source,
        "File": {
            "Name": fields.get("target") or source,
            "UID": str(parse_count(fields.get("uid", "0"))),
            "GID": str(parse_count(fields.get("gid", "0"))),
            "Mode": _mode(fields.get("mode", "0444")),
        },
    }


def _archive_target(fields: Mapping[str, str]) -> Json:
    """Where an archive is unpacked. Without ``uid``, the node chooses the owner of its files."""
    if "mode" in fields:
        raise ValueError("mode: the files of an archive keep their own modes; leave it out")
    if "gid" in fields and "uid" not in fields:
        raise ValueError("gid: the files of an archive get a group only with a user; add uid")
    target: Json = {"Name": fields.get("target") or fields["source"], "Mode": UNPACK}
    for key in ("uid", "gid"):
        if key in fields:
            target[key.upper()] = str(parse_count(fields[key]))
    return target


def _mode(text: str) -> int:
    """Parse a file mode as Docker does: ``0440`` is octal, and ``288`` is decimal.

    A quoted mode such as ``"440"`` has already got its leading 0 in schema validation.
    """
    match = _OCTAL.fullmatch(text)
    if match:
        return int(match[1], 8)
    if not re.fullmatch("[1-9][0-9]{0,4}", text):
        raise ValueError(f"permission bits such as 0440 are wanted, not {quote_input(text)}")
    return int(text)
