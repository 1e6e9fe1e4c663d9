"""The sizes in the table of ``stats``."""

import pytest
from swarmlet.model.quantities import format_bytes

MIB = 1 << 20


@pytest.mark.parametrize(
    ("size", "text"),
    [(0, "0B"), (1023, "1023B"), (1536, "1.5KiB"), (200 * MIB, "200MiB"), (5 << 50, "5120TiB")],
)
def test_sizes_are_formatted_in_binary_units(size, text):
    assert format_bytes(size) == text
