"""The dashboard's filters: all words of a typed query must match. Pure.

``web`` must occur somewhere in a row, ``!web`` must not, ``~web|api`` is a regular expression, and
``state=pending`` tests one column or one label.
"""

import re
from collections.abc import Callable
from functools import partial

from swarmlet.display.cluster import ClusterModel
from swarmlet.display.table import ColumnSpec, TableSpec
from swarmlet.model.dashboard import BoardRow

#: Whether a text matches.
TextPredicate = Callable[[str], bool]


def row_filter(table: TableSpec, cluster: ClusterModel, query: str) -> Callable[[BoardRow], bool]:
    """Compile a filter query into a predicate on a table's rows."""
    tests: list[TextPredicate] = []
    fields: list[Callable[[BoardRow], bool]] = []
    titles = {column.title.lower(): column for column in table.columns}
    for word in query.split():
        key, equals, value = word.partition("=")
        column = titles.get(key.lower())
        if not equals:
            tests.append(_test(word))
        elif column is not None:
            fields.append(partial(_matches_column, cluster, column, value.lower()))
        else:
            fields.append(partial(_matches_label, table, key, value))

    def fits(row: BoardRow) -> bool:
        if tests:
            row_text = table.words(cluster, row).lower()
            if not all(test(row_text) for test in tests):
                return False
        return all(field(row) for field in fields)

    return fits


def _matches_column(cluster: ClusterModel, column: ColumnSpec, value: str, row: BoardRow) -> bool:
    return value in column.cell(cluster, row).text.lower()


def _matches_label(table: TableSpec, key: str, value: str, row: BoardRow) -> bool:
    return table.labels(row).get(key) == value


def text_filter(query: str) -> TextPredicate:
    tests = [_test(word) for word in query.split()]

    def fits(line: str) -> bool:
        line = line.lower()
        return all(test(line) for test in tests)

    return fits


def _test(word: str) -> TextPredicate:
    """Compile one word of a filter into a predicate on lower-case text."""
    if word.startswith("!") and len(word) > 1:
        unwanted = _test(word[1:])
        return lambda line: not unwanted(line)
    if word.startswith("~") and len(word) > 1:
        try:
            pattern = re.compile(word[1:], re.IGNORECASE)
        except re.error:  # it is still being typed
            return lambda _: True
        return lambda line: pattern.search(line) is not None
    lowered = word.lower()
    return lambda line: lowered in line
