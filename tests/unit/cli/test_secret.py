"""Mistakes with secrets and configs that are refused before any request."""

import pytest


def test_secret_create_refuses_data_given_as_an_argument(api, cli):
    result = cli("secret", "create", "password", "hunter2")
    assert result.status == 2
    assert "data comes from a file or stdin (-), not from the command line" in result.err
    assert not api.sent("POST /secrets/create")


def test_endless_file_is_refused_as_too_large(api, cli):
    assert "too large" in cli("config", "create", "zero", "/dev/zero").err
    assert not api.sent("POST /configs/create")


@pytest.mark.parametrize(
    ("option", "why"),
    [
        ("target=/x", "the name of a secret is missing"),
        ("source=key,mode=rw", "permission bits such as 0440"),
        ("source=key,color=red", 'there is no "color"'),
        ("source=key,uid=me", "a whole number"),
    ],
)
def test_invalid_secret_option_fails_before_any_request(api, cli, option, why):
    result = cli("service", "create", "--secret", option, "nginx")
    assert result.status == 2
    assert why in result.err
    assert not api.requests
