"""The frame of the rewrite: its checks before and after, and the label that remembers it."""

import pytest
from swarmlet.model.naming import AS_COMPOSE_LABEL

from tests.unit.stack.compose.rewritten import refusals, rewritten


@pytest.mark.parametrize("deploy", ["{labels: [a=b]}", "{labels: {a: b}}"])
def test_each_service_gets_the_as_compose_label_and_keeps_its_own_labels(tmp_path, deploy):
    result = rewritten(tmp_path, f"services: {{web: {{image: x, deploy: {deploy}}}}}")
    assert result.spec("web")["Labels"].items() >= {"a": "b", AS_COMPOSE_LABEL: "true"}.items()
    assert result.warnings == []


def test_a_compose_only_key_with_a_value_of_the_wrong_type_is_refused(tmp_path):
    text = "services:\n  web:\n    image: x\n    links: {db: 1}\n"
    assert refusals(tmp_path, text) == [
        "4: services.web.links: a list is wanted, this is a mapping"
    ]


def test_an_error_in_the_result_names_the_line_of_the_users_file(tmp_path):
    text = "services:\n  web:\n    image: x\n    stop_grace_period: soon\n"
    [error] = refusals(tmp_path, text)
    assert error.startswith("4: services.web.stop_grace_period: ")
