"""Progress is one plain line per step on a pipe, and is redrawn on a terminal."""

import re
import sys

import pytest
from swarmlet.playground.progress import ConsoleStepReporter


def test_a_pipe_gets_one_plain_line_when_a_step_ends(capsys):
    with ConsoleStepReporter().step("started m1"):
        assert capsys.readouterr().err == ""
    assert re.fullmatch(r" ✓ started m1 \(\d+\.\d s\)\n", capsys.readouterr().err)


def test_a_failed_step_is_marked_with_a_cross(capsys):
    with pytest.raises(KeyboardInterrupt), ConsoleStepReporter().step("started m1"):
        raise KeyboardInterrupt
    assert capsys.readouterr().err == " ✗ started m1\n"


def test_a_terminal_shows_a_step_when_it_begins(capsys, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with ConsoleStepReporter().step("started m1"):
        assert capsys.readouterr().err == " · started m1 …"
    assert capsys.readouterr().err.endswith(" s)\n")
