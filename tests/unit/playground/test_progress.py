"""Progress is one plain line a step where nobody watches, and is redrawn on a terminal."""

import re
import sys

import pytest
from swarmlet.playground.progress import ConsoleStepReporter


def test_a_pipe_sees_one_plain_line_when_a_step_ended(capsys):
    with ConsoleStepReporter().step("started m1"):
        assert capsys.readouterr().err == ""
    assert re.fullmatch(r" ✓ started m1 \(\d+\.\d s\)\n", capsys.readouterr().err)


def test_a_step_that_fails_is_crossed(capsys):
    with pytest.raises(KeyboardInterrupt), ConsoleStepReporter().step("started m1"):
        raise KeyboardInterrupt
    assert capsys.readouterr().err == " ✗ started m1\n"


def test_a_terminal_sees_a_step_begin(capsys, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with ConsoleStepReporter().step("started m1"):
        assert capsys.readouterr().err == " · started m1 …"
    assert capsys.readouterr().err.endswith(" s)\n")
