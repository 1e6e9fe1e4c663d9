"""Variants of Hypothesis's ``given`` for tests whose examples cost much."""

from copy import deepcopy
from functools import cache

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.cases import few_of

#: How many examples of a costly test the first tier tries.
FEW = 25


def given_few(*strategies):
    """Like ``given``, for a test that takes seconds. Only the release tier tries all examples."""

    def decorate(check):
        @pytest.mark.parametrize("examples", few_of(["few", "all"], always=["few"]))
        def test(examples):
            count = FEW if examples == "few" else settings().max_examples
            settings(max_examples=count)(given(*strategies)(check))()

        return test

    return decorate


def given_shared(*strategies):
    """Like ``given``, for strategies that cost more than the tests that use them.

    Tests with the same strategies get copies of the same examples. A failing example is shown but
    not shrunk. With ``HYPOTHESIS_PROFILE=explore`` this is ``given``, which shrinks.
    """
    if not settings().derandomize:
        return given(*strategies)

    def decorate(check):
        def test():
            for example in _examples(strategies):
                try:
                    check(*deepcopy(example))
                except Exception as exc:
                    exc.add_note(f"Failing example: {example!r}")
                    raise

        return test

    return decorate


@cache
def _examples(strategies):
    examples = []

    @given(st.tuples(*strategies))
    def collect(example):
        examples.append(example)

    collect()
    return examples
