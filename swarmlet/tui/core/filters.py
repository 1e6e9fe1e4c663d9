"""The dashboard's filters: all words of a typed query must match. Pure.

``web`` must occur somewhere in a row, ``!web`` must not, ``~web|api`` is a regular expression, and
``state=pending`` tests one column or one label.
"""

import re
from collections.abc import Callable

from swarmlet.display.cluster import ClusterModel
from swarmlet.display.table import AnyTable
from swarmlet.model.dashboard import BoardRow

#: Whether a text matches.
TextPredicate = Callable[[str], bool]


def row_filter(table: AnyTable, cluster: ClusterModel, query: str) -> Callable[[BoardRow], bool]:
    """Compile a filter query into a predicate on a table's rows."""
    columns = {column.title.lower(): column for column in table.columns}
    fields = [word.split("=", 1) for word in query.split() if "=" in word]
    has_words = text_filter(" ".join(word for word in query.split() if "=" not in word))

    def has_field(row: BoardRow, key: str, value: str) -> bool:
        if column := columns.get(key.lower()):
            return value.lower() in column.cell(cluster, row).text.lower()
        return table.labels(row).get(key) == value

    def fits(row: BoardRow) -> bool:
        return has_words(table.words(cluster, row)) and all(has_field(row, *f) for f in fields)

    return fits


def text_filter(query: str) -> TextPredicate:
    tests = [_predicate_for(word) for word in query.split()]

    def fits(line: str) -> bool:
        line = line.lower()
        return all(test(line) for test in tests)

    return fits


def plain_words(query: str) -> list[str]:
    """The literal words of a filter, which do not begin with ``!`` or ``~``."""
    return [word for word in query.split() if word[0] not in "!~"]


def _predicate_for(word: str) -> TextPredicate:
    """Compile one word of a filter into a predicate on lower-case text."""
    if word.startswith("!") and len(word) > 1:
        unwanted = _predicate_for(word[1:])
        return lambda line: not unwanted(line)
    if word.startswith("~") and len(word) > 1:
        try:
            pattern = re.compile(word[1:], re.IGNORECASE)
        except re.error:  # it is still being typed
            return lambda _: True
        return lambda line: pattern.search(line) is not None
    lowered = word.lower()
    return lambda line: lowered in line
