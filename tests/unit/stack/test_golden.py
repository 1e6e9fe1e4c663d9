"""Invalid stack files and their exact messages. ``UPDATE_GOLDEN=1`` rewrites the texts."""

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
    output = "\n".join(p.render() for p in caught.value.problems)
    output += f"\n{caught.value.message}, nothing was deployed.\n"
    expected = path.with_suffix(".txt")
    if os.environ.get("UPDATE_GOLDEN"):
        expected.write_text(output)
    assert output == expected.read_text()
