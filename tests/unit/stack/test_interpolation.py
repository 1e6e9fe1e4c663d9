"""Variables in stack files, in every form of the Compose Specification."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.stack.interpolation import substitute
from swarmlet.stack.problems import StackError

from tests.unit.stack.stacks import stack_of

VARIABLES = {"A": "a", "EMPTY": "", "DOLLAR": "$A"}


def expand(text: str) -> str:
    return substitute(text, VARIABLES, lambda _: None)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("no variable", "no variable"),
        ("$A", "a"), ("${A}", "a"), ("x${A}y$A-", "xaya-"),
        ("$$A $$$$", "$A $$"), ("$DOLLAR", "$A"),
        ("^a$", "^a$"), ("$1 $(date) $ $A", "$1 $(date) $ a"),
        ("${NONE}", ""), ("$NONE.", "."),
        ("${A:-d}", "a"), ("${EMPTY:-d}", "d"), ("${EMPTY-d}", ""), ("${NONE-d}", "d"),
        ("${NONE:-http://x:80/?q={1}", "http://x:80/?q={1"),
        ("${A:+d}", "d"), ("${EMPTY:+d}", ""), ("${EMPTY+d}", "d"), ("${NONE+d}", ""),
        ("${A:?w}", "a"), ("${EMPTY?w}", ""),
        ("${NONE:-${A}}", "a"), ("${NONE:-${NONE:-$A}b}c", "abc"), ("${NONE:-$$A}", "$A"),
    ],
)  # fmt: skip
def test_a_variable_becomes_its_value(text, expected):
    assert expand(text) == expected


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("${NONE:?say $A}", "the variable NONE must be set: say a"),
        ("${EMPTY:?}", "the variable EMPTY must be set"),
        ("${NONE?}", "the variable NONE must be set"),
        ("${1}", "write $$ for a dollar sign"),
        ("${}", "no variable"),
        ("${A b}", "no variable"),
        ("${A", "no closing brace"),
        ("${A:-${B}", "no closing brace"),
        ("${X:-" * 20 + "}" * 20, "variables within variables"),
    ],
)
def test_a_malformed_or_missing_required_variable_is_refused_with_advice(text, message):
    with pytest.raises(ValueError, match=r"[$]|variable|brace") as caught:
        expand(text)
    assert message in str(caught.value)


@given(st.text(st.sampled_from(list("${}:-?+A1 _b")), max_size=60))
def test_substitution_raises_only_value_error(text):
    try:
        assert isinstance(expand(text), str)
    except ValueError as error:
        assert str(error)  # noqa: PT017 - either way is fine, but not silence


def test_a_variable_becomes_a_number_or_boolean_where_the_schema_needs_one():
    """Where the schema needs a string, the value stays one, even if it looks like a number."""
    text = """
services:
  web:
    image: ${NUMBER}
    hostname: "${NUMBER}"
    read_only: ${SWITCH}
    environment: {TAG: "${NUMBER}"}
    deploy: {replicas: "${NUMBER}", update_config: {max_failure_ratio: "${SHARE}"}}
"""
    [spec] = stack_of(text, variables={"NUMBER": "10", "SWITCH": "yes", "SHARE": "0.5"}).services
    container = spec["TaskTemplate"]["ContainerSpec"]
    assert (container["Image"], container["Hostname"], container["ReadOnly"]) == ("10", "10", True)
    assert container["Env"] == ["TAG=10"]
    assert spec["Mode"] == {"Replicated": {"Replicas": 10}}
    assert spec["UpdateConfig"]["MaxFailureRatio"] == 0.5


def test_an_unset_variable_is_empty_and_warned_of_at_its_place():
    stack = stack_of("services:\n  web:\n    image: nginx$TAG\n")
    [warning] = stack.warnings
    assert warning.line == (
        "x.yml:3:12: services.web.image: the variable TAG is not set and counts as empty"
    )


@pytest.mark.parametrize("line", ["init: t$NONE", "deploy: {replicas: 'n$NONE'}"])
def test_a_problem_names_the_unset_variable_that_it_comes_from(line):
    with pytest.raises(StackError) as caught:
        stack_of(f"services:\n  web:\n    image: a\n    {line}\n")
    [problem] = caught.value.problems
    assert problem.message.endswith("filled in: the variable NONE is not set and counts as empty")


def test_a_missing_variable_in_an_aliased_fragment_is_reported_once():
    text = "x-e: &e {A: '${A:?}'}\nservices:\n"
    text += "".join(f"  s{i}: {{image: x, environment: *e}}\n" for i in range(3))
    with pytest.raises(StackError, match="1 problem"):
        stack_of(text)
