"""What a support bundle hides in objects and texts."""

import json

import pytest
from swarmlet.cli.system.support_bundle import HIDDEN, Redactor, private_values, redact


@pytest.mark.parametrize(
    ("text", "clean"),
    [
        ("login joe password='two words' ok", f"login joe password={HIDDEN} ok"),
        ('{"token": "abc", "x": 1}', f'{{"token": {HIDDEN}, "x": 1}}'),
        ("Authorization: Bearer abcdefgh.ij", f"Authorization: Bearer {HIDDEN}"),
        ("pull https://joe:pw@reg.example/x", f"pull https://{HIDDEN}@reg.example/x"),
        ("password = hunter2", f"password = {HIDDEN}"),
        (f"peer +{'k' * 42}= at 10.0.0.2", f"peer {HIDDEN} at 10.0.0.2"),
        ("secret key already exists", "secret key already exists"),
        ("ct mark 0x10000000 level=info", "ct mark 0x10000000 level=info"),
    ],
)
def test_redaction_hides_secrets_in_text_and_nothing_else(text, clean):
    usual = {"Env": ["LEVEL=info", "N=3"], "Args": ["sleep 1000"]}
    assert Redactor(private_values(usual)).redact_text(text) == clean


def test_private_value_is_redacted_in_every_quoting():
    """Logs are JSON, errors are Python's or the engine's."""
    value = 'größe"of\\it'
    redactor = Redactor(private_values({"Env": [f"WORD={value}"]}))
    for text in (value, repr(value), json.dumps(value), json.dumps(value, ensure_ascii=False)):
        assert redactor.redact_text(f"{text} there") in {
            f"{q}{HIDDEN}{q} there" for q in ("", "'", '"')
        }


def test_unknown_fields_are_redacted():
    """A later version of the API may have secrets where this one knows of none."""
    assert redact({"ID": "x", "New": "y", "News": ["z"], "Flag": True, "None": ""}) == {
        "ID": "x", "New": HIDDEN, "News": HIDDEN, "Flag": True, "None": "",
    }  # fmt: skip
    assert redact({"Spec": {"New": {"Deep": "y"}}}) == {"Spec": {"New": HIDDEN}}


def test_values_that_overlap_or_contain_each_other_are_hidden_as_a_whole():
    redactor = Redactor(["abcdef", "defghi", "abcd", "bcde", "abcdefghij"])
    assert redactor.redact_text("1 abcdefghi 2 abcdabcd") == "1 (hidden) 2 (hidden)(hidden)"
