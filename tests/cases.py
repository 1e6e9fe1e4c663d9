"""Run a few cases of a random or exhaustive test always, and all of them before a release."""

import pytest


def few_of(cases, *, always):
    """Parameters for a test, of which those outside ``always`` are in the release tier."""
    assert all(case in cases for case in always), "a case that should always run is gone"
    parameters = []
    for case in cases:
        values = case if isinstance(case, tuple) else (case,)
        marks = () if case in always else pytest.mark.release
        parameters.append(pytest.param(*values, marks=marks))
    return parameters
