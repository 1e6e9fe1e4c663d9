"""Stack files under the size limit whose chains, repetitions or errors multiply the work."""

import pytest
from swarmlet.stack import problems
from swarmlet.stack.problems import StackError
from swarmlet.stack.spec_parts import split_command

from tests.unit.stack.stacks import stack_of


def services(count, keys):
    lines = (f"  s{i}: {{{keys.format(i=i, next=i + 1)}}}\n" for i in range(count))
    return f"services:\n{''.join(lines)}  s{count}: {{image: a}}\n"


def test_a_long_chain_of_extends_is_followed():
    stack = stack_of(services(1000, "extends: s{next}"))
    assert stack.services[0]["TaskTemplate"]["ContainerSpec"]["Image"] == "a"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (services(1500, "extends: s{next}, environment: [A{i}=1]"), "more than 250000 values"),
        (f"x-a: &a {'a' * 10**6}\n" + services(100, "image: a, user: *a"), "256 characters"),
        (services(300, "image: a, ports: [1000-2000]"), "more than 250000 ports"),
        (services(1, "image: a") + "---\nname: a\n" * 1000, "more than 1000 documents"),
    ],
    ids=["extends", "alias", "ports", "documents"],
)
def test_a_stack_that_expands_beyond_the_limits_gets_one_error(text, message):
    with pytest.raises(StackError) as caught:
        stack_of(text)
    [problem] = caught.value.problems
    assert message in problem.message


@pytest.mark.parametrize("kind", ["networks", "secrets", "configs", "volumes"])
def test_all_misspelt_names_are_reported_and_only_the_first_get_suggestions(kind, monkeypatch):
    monkeypatch.setattr(problems, "_MAX_COMPARISONS", 100)
    mount = ":/data" if kind == "volumes" else ""
    declared = ", ".join(f"name{i}: {{external: true}}" for i in range(50))
    text = services(50, f"image: a, {kind}: ['name_{{i}}{mount}']") + f"{kind}: {{{declared}}}"
    with pytest.raises(StackError) as caught:
        stack_of(text)
    hints = ["did you mean" in problem.message for problem in caught.value.problems]
    assert hints == [True] * 2 + [False] * 48


def test_a_command_may_have_a_very_long_word():
    word = "a" * 2_000_000
    assert split_command(f'echo {word} "{word}" ""') == ["echo", word, word, ""]
