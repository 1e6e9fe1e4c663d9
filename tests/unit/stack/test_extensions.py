"""``x-swarmlet``: the settings of a whole stack, and those that are misspelt or misplaced."""

import pytest
from swarmlet.stack.dump import dump_stack
from swarmlet.stack.problems import StackError
from swarmlet.stack.project import load_project

from tests.unit.stack.stacks import stack_of

WEB = "services: {web: {image: nginx}}\n"


def warnings_of(text):
    return [f"{warning.path}: {warning.message}" for warning in stack_of(text).warnings]


@pytest.mark.parametrize(
    ("value", "atomic"),
    [
        ("true", True),
        ("yes", True),
        ("${ATOMIC:-on}", True),
        ("false", False),
        ("'false'", False),
        ("${ATOMIC:-}", False),
        ("", False),
    ],
)
def test_atomic_is_read_like_every_boolean(value, atomic):
    stack = stack_of(f"{WEB}x-swarmlet:\n  atomic: {value}\n")
    assert (stack.atomic, stack.warnings) == (atomic, [])


def test_atomic_that_is_no_boolean_is_refused():
    with pytest.raises(StackError) as caught:
        stack_of(WEB + "x-swarmlet: {atomic: maybe}")
    assert [problem.path for problem in caught.value.problems] == ["x-swarmlet.atomic"]


def test_a_later_file_overrides_atomic_or_leaves_it():
    files = {"a.yml": WEB + "x-swarmlet: {atomic: true}", "b.yml": WEB}
    assert stack_of(files).atomic
    assert not stack_of(files | {"b.yml": "x-swarmlet: {atomic: false}"}).atomic
    assert not stack_of(WEB).atomic


def test_the_printed_stack_is_still_atomic(tmp_path):
    (tmp_path / "x.yml").write_text(WEB + "x-swarmlet: {atomic: true}")
    assert stack_of(dump_stack(load_project([str(tmp_path / "x.yml")], {}).root)).atomic


def test_other_settings_at_the_top_are_warned_of():
    assert warnings_of(WEB + "x-swarmlet: {atomc: true, lb: {sticky: client-ip}}") == [
        "x-swarmlet.atomc: has no effect: a stack has no such setting; did you mean atomic?",
        "x-swarmlet.lb: has no effect: it belongs below deploy.x-swarmlet of a service",
    ]
