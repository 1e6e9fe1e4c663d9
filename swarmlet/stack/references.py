"""The references of a service to its secrets and configs. Pure."""

import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from swarmlet.model.quantities import parse_count, quote_input

Json = Any


class FileObjectKind(NamedTuple):
    """Secrets or configs: what the API calls them."""

    noun: str

    @property
    def nouns(self) -> str:
        """What stack files call them."""
        return f"{self.noun}s"

    @property
    def path(self) -> str:
        """Where the API has them."""
        return f"/{self.nouns}"

    @property
    def field(self) -> str:
        """Where a container's spec names them."""
        return self.nouns.capitalize()

    @property
    def ident(self) -> str:
        """The identifier in a reference."""
        return f"{self.noun.capitalize()}ID"

    @property
    def name(self) -> str:
        """The name in a reference."""
        return f"{self.noun.capitalize()}Name"


SECRET: Final = FileObjectKind("secret")
CONFIG: Final = FileObjectKind("config")

_OCTAL: Final = re.compile("0o?([0-7]{1,5})")
_FIELDS: Final = ("source", "target", "uid", "gid", "mode")


def build_reference(kind: FileObjectKind, fields: Mapping[str, str]) -> Json:
    """A reference by name: ``source``, and perhaps ``target``, ``uid``, ``gid`` and ``mode``.

    Raises ValueError.
    """
    for key in fields:
        if key not in _FIELDS:
            raise ValueError(f"there is no {quote_input(key)}, but {', '.join(_FIELDS)}")
    source = fields.get("source", "")
    if not source:
        raise ValueError(f"source: the name of a {kind.noun} is missing")
    return {
        kind.name: source,
        "File": {
            "Name": fields.get("target") or source,
            "UID": str(parse_count(fields.get("uid", "0"))),
            "GID": str(parse_count(fields.get("gid", "0"))),
            "Mode": _mode(fields.get("mode", "0444")),
        },
    }


def _mode(text: str) -> int:
    """Permission bits as Docker reads numbers: ``0440`` is octal, ``288`` the same in decimal.

    Texts in a stack file have a 0 in front by now.
    """
    match = _OCTAL.fullmatch(text)
    if match:
        return int(match[1], 8)
    if not re.fullmatch("[1-9][0-9]{0,4}", text):
        raise ValueError(f"permission bits such as 0440 are wanted, not {quote_input(text)}")
    return int(text)
