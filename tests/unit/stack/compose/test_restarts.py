"""``restart`` and health checks in a Compose file."""

import pytest
from swarmlet.model.specs import ReplicatedJob, ServiceMode, ServiceSpec

from tests.unit.stack.compose.rewritten import refusals, rewritten

LATER = "swarmlet.restart.after-first-run"
OPTIONAL = "swarmlet.ready.optional"
AWAITS = "  web: {image: a, depends_on: {init: {condition: service_completed_successfully}}}\n"


def init(tmp_path, keys, others="", **facts):
    result = rewritten(tmp_path, f"services:\n  init: {{image: a, {keys}}}\n{others}", **facts)
    spec = result.spec("init")
    template = spec["TaskTemplate"]
    labels = template["ContainerSpec"]["Labels"]
    return next(iter(spec["Mode"])), template.get("RestartPolicy"), labels, result.warnings


@pytest.mark.parametrize(
    ("keys", "policy", "restarts_later"),
    [
        ("", {"Condition": "none"}, True),
        ("restart: ''", {"Condition": "none"}, True),
        ("restart: 'no'", {"Condition": "none"}, False),
        ("restart: no", {"Condition": "none"}, False),
        ("restart: always", {"Condition": "any"}, False),
        ("restart: unless-stopped", {"Condition": "any"}, False),
        ("restart: 'on-failure:3'", {"Condition": "on-failure", "MaxAttempts": 3}, False),
        ("deploy: {restart_policy: {condition: any}}", {"Condition": "any"}, False),
    ],
)
def test_the_restart_key_becomes_a_restart_policy_that_behaves_as_under_compose(
    tmp_path, keys, policy, restarts_later
):
    mode, actual, labels, warnings = init(tmp_path, keys)
    assert (mode, actual, LATER in labels, warnings) == ("Replicated", policy, restarts_later, [])


@pytest.mark.parametrize(
    ("keys", "condition"),
    [
        ("", "none"),
        ("restart: 'no', deploy: {update_config: {order: start-first}}", "none"),
        ("restart: on-failure", "on-failure"),
    ],
)
def test_a_service_whose_completion_is_awaited_becomes_a_job_with_its_own_restart_policy(
    tmp_path, keys, condition
):
    mode, policy, labels, warnings = init(tmp_path, keys, AWAITS)
    assert (mode, policy, warnings) == ("ReplicatedJob", {"Condition": condition}, [])
    assert LATER not in labels


def test_a_deployed_service_keeps_its_mode_whether_or_not_another_awaits_its_completion(tmp_path):
    job = ServiceSpec(mode=ServiceMode(replicated_job=ReplicatedJob()))
    assert init(tmp_path, "", deployed={"init": job})[0] == "ReplicatedJob"
    assert init(tmp_path, "", AWAITS, deployed={"init": ServiceSpec()})[0] == "Replicated"


def test_a_sidecar_whose_completion_is_awaited_does_not_become_a_job(tmp_path):
    others = AWAITS + "  db: {image: a}\n"
    assert init(tmp_path, "network_mode: 'service:db'", others)[0] == "Replicated"


@pytest.mark.parametrize(
    ("keys", "value"),
    [
        ("", "true"),
        ("deploy: {x-swarmlet: {ready: {timeout: 1m}}}", "true"),
        ("deploy: {x-swarmlet: {ready.optional: false}}", "false"),
        (f"labels: [{OPTIONAL}=false]", "false"),
    ],
)
def test_an_unhealthy_task_runs_on_unless_a_second_file_says_otherwise(tmp_path, keys, value):
    _, _, labels, warnings = init(tmp_path, keys)
    assert (labels[OPTIONAL], warnings) == (value, [])


@pytest.mark.parametrize("settings", ["5", "{ready: 5}"])
def test_an_invalid_x_swarmlet_setting_is_refused_and_not_replaced_by_a_default(tmp_path, settings):
    assert refusals(tmp_path, f"services:\n  a: {{image: a, deploy: {{x-swarmlet: {settings}}}}}")
