"""Puts the names of variables in place of their values, in text for a pipeline's log. Pure."""

import re
from collections.abc import Mapping
from typing import Final

#: A value such as ``1``, ``db`` or ``latest`` is also a part of sentences and names that are no
#: secret. To replace it there would garble them, and tell the value too.
_COMMONPLACE: Final = re.compile(r".{,3}|[A-Za-z]{,7}|\d{,7}")


def without_values(text: str, variables: Mapping[str, str]) -> str:
    """A text with ``${NAME}`` for each value, in any case, that can be told from its own words."""
    names = [name for name, value in variables.items() if not _COMMONPLACE.fullmatch(value)]
    if not names:
        return text
    names.sort(key=lambda name: -len(variables[name]))
    # In one pass, or the value ``password`` would be found again in ``${DB_PASSWORD}``.
    values = re.compile("|".join(f"({re.escape(variables[n])})" for n in names), re.IGNORECASE)
    return values.sub(lambda found: f"${{{names[(found.lastindex or 1) - 1]}}}", text)
