"""Rewrites a function's table of source positions without columns, which are most of its size.

Tracebacks then lack their carets, as with ``python -X no_debug_ranges``, which saves far less. The
format is that of CPython 3.11 and later (``InternalDocs/code_objects.md`` in its source).
"""

from itertools import groupby
from operator import itemgetter
from types import CodeType
from typing import Final

#: An entry's first byte: its kind, to which the number of its code units minus one is added.
_LINE_ONLY: Final = 0x80 | 13 << 3
_NO_LOCATION: Final = 0x80 | 15 << 3

#: The most code units, of two bytes each, that one entry covers.
_MAX_UNITS: Final = 8


def without_columns(code: CodeType) -> bytes:
    """Return a ``co_linetable`` with the same line for each instruction."""
    table, previous, start = bytearray(), code.co_firstlineno, 0
    for line, ranges in groupby(code.co_lines(), key=itemgetter(2)):
        *_, (_, end, _) = ranges
        for units in range((end - start) // 2, 0, -_MAX_UNITS):
            kind = _NO_LOCATION if line is None else _LINE_ONLY
            table.append(kind + min(units, _MAX_UNITS) - 1)
            if line is not None:
                _append_signed(table, line - previous)
                previous = line
        start = end
    return bytes(table)


def _append_signed(table: bytearray, number: int) -> None:
    """Append a number in groups of six bits; its lowest bit is the sign."""
    value = -number << 1 | 1 if number < 0 else number << 1
    while value >= 64:
        table.append(64 | value & 63)
        value >>= 6
    table.append(value)
