"""Broken stack files and exactly what is said of them. ``UPDATE_GOLDEN=1`` rewrites the texts."""

import os
from pathlib import Path

import pytest
from swarmlet.stack.plan import validate_stack
from swarmlet.stack.problems import StackError
from swarmlet.stack.project import load_project

CASES = Path(__file__).parents[2] / "golden" / "stack"


@pytest.mark.parametrize("path", sorted(CASES.glob("*.yml")), ids=lambda p: p.stem)
def test_broken_stacks_get_exactly_these_messages(path, monkeypatch):
    monkeypatch.chdir(CASES)
    with pytest.raises(StackError) as caught:
        validate_stack(load_project([path.name], {"TAG": "1.29"}), "shop")
    said = "\n".join(p.render() for p in caught.value.problems)
    said += f"\n{caught.value.message}, nothing was deployed.\n"
    expected = path.with_suffix(".txt")
    if os.environ.get("UPDATE_GOLDEN"):
        expected.write_text(said)
    assert said == expected.read_text()
