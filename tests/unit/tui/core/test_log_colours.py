"""The colours of a log become styles of the dashboard, and nothing else gets through."""

import re

import pytest
from swarmlet.tui.core.log_colours import coloured_spans
from swarmlet.tui.theme import Theme


@pytest.mark.parametrize(
    ("codes", "style"),
    [
        ("32", "green"),
        ("1;91", "bold red"),
        ("30;40", ""),  # black on black
        ("97", ""),  # white, on a light terminal
        ("8;5;7", ""),  # hidden, blinking and reversed
        ("97;41", "red"),
        ("38;5;21;1", "bold blue"),
        ("38;5;232", ""),
        ("38;2;250;10;10", "red"),
        ("38;2;1", ""),
        ("31;39", ""),
        ("31;", ""),
        pytest.param("9" * 5000, "", id="huge"),
    ],
)
def test_a_colour_becomes_a_style_that_is_readable_everywhere(codes, style):
    assert coloured_spans(f"\x1b[{codes}mword\x1b[0m rest\n") == (("word", style), (" rest", ""))


def test_only_the_themes_own_sequences_reach_the_terminal():
    line = "\x1b[2J\x1b]0;title\x07\x1b[31ma\tb\x1b[?1049l\x9b1m\x1b[38:5:1m\u202ec\x1b"
    written = Theme().encode(coloured_spans(line))
    assert re.sub(r"\x1b\[(31|0)m", "", written) == "a       b 1m c "
