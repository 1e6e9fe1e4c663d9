"""Hypothesis examples that are drawn once for many tests."""

from copy import deepcopy
from functools import cache

from hypothesis import given, settings
from hypothesis import strategies as st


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
