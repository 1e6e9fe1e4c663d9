"""``x-swarmlet``: the settings of a whole stack, and those that are misspelt or misplaced."""

import pytest
from swarmlet.model.labels import Place
from swarmlet.model.service_labels import SETTINGS
from swarmlet.stack.dump import dump_stack
from swarmlet.stack.problems import StackError
from swarmlet.stack.project import load_project

from tests.unit.stack.stacks import stack_of

WEB = "services: {web: {image: nginx}}\n"
STICKY = "{lb: {sticky: client-ip}}"
BELOW_DEPLOY = "directly below deploy: of a service"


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
def test_the_atomic_setting_accepts_every_form_of_boolean(value, atomic):
    stack = stack_of(f"{WEB}x-swarmlet:\n  atomic: {value}\n")
    assert (stack.atomic, stack.warnings) == (atomic, [])


def test_a_non_boolean_atomic_setting_is_refused():
    with pytest.raises(StackError) as caught:
        stack_of(WEB + "x-swarmlet: {atomic: maybe}")
    assert [problem.path for problem in caught.value.problems] == ["x-swarmlet.atomic"]


def test_a_later_file_overrides_atomic_only_if_it_sets_it():
    files = {"a.yml": WEB + "x-swarmlet: {atomic: true}", "b.yml": WEB}
    assert stack_of(files).atomic
    assert not stack_of(files | {"b.yml": "x-swarmlet: {atomic: false}"}).atomic
    assert not stack_of(WEB).atomic


def test_a_dumped_stack_keeps_its_atomic_setting(tmp_path):
    (tmp_path / "x.yml").write_text(WEB + "x-swarmlet: {atomic: true}")
    assert stack_of(dump_stack(load_project([str(tmp_path / "x.yml")], {}).root)).atomic


def test_top_level_x_swarmlet_keys_other_than_atomic_get_a_warning():
    text = WEB + "x-swarmlet: {atomc: true, lb: {sticky: client-ip}, colour: red}"
    assert warnings_of(text) == [
        "x-swarmlet.atomc: has no effect: a stack has no such setting; did you mean atomic?",
        f"x-swarmlet.lb: has no effect here; it belongs in x-swarmlet, {BELOW_DEPLOY}",
        "x-swarmlet.colour: has no effect: a stack has no such setting; there is only atomic",
    ]
    assert "a mapping is wanted" in warnings_of(WEB + "x-swarmlet: atomic")[0]


def service(keys):
    return f"services: {{web: {{image: nginx, {keys}}}}}\n"


@pytest.mark.parametrize(
    "text",
    [
        service("KEY"),
        service("deploy: {update_config: {KEY}}"),
        service("deploy: {resources: {limits: {KEY}}}"),
        service("healthcheck: {KEY}"),
        service("ports: [{target: 80, KEY}]"),
        service("volumes: [{target: /data, volume: {KEY}}]"),
        service("networks: {default: {KEY}}"),
        service("build: {KEY}"),
        WEB + "volumes: {data: {KEY}}",
        WEB + "networks: {deploy: {KEY}}",
        WEB + "configs: {page: {content: a, KEY}}",
        "services: {labels: {image: nginx, KEY}}",
    ],
)
def test_x_swarmlet_at_another_level_is_warned_of(text):
    expected = f"x-swarmlet: has no effect; x-swarmlet belongs {BELOW_DEPLOY}"
    warnings = warnings_of(text.replace("KEY", f"x-swarmlet: {STICKY}"))
    assert any(warning.endswith(expected) for warning in warnings)


@pytest.mark.parametrize(
    "key", ["x-Swarmlet", "x-SWARMLET", "x-swarmlett", "x-swarmet", "x-swamrlet", "x-swarmlet-lb"]
)
def test_a_misspelt_extension_is_warned_of(key):
    assert warnings_of(service(f"deploy: {{{key}: {STICKY}}}")) == [
        f"services.web.deploy.{key}: has no effect; did you mean x-swarmlet?"
    ]
    assert warnings_of(f"{WEB}{key}: {{atomic: true}}") == [
        f"{key}: has no effect; did you mean x-swarmlet?"
    ]


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        (service(f"deploy: {{x_swarmlet: {STICKY}}}"), "did you mean x-swarmlet?"),
        (service(f"deploy: {{X-Swarmlet: {STICKY}}}"), "did you mean x-swarmlet?"),
        (service(f"swarmlet: {STICKY}"), f"did you mean x-swarmlet? It belongs {BELOW_DEPLOY}"),
        (service("deploy: {swarmlet.schedule: a}"), f"{{schedule: …}} {BELOW_DEPLOY}"),
        (service("deploy: {schedule: a}"), f"belongs in x-swarmlet, {BELOW_DEPLOY}"),
        (service("deploy: {scale: {max: 3}}"), f"belongs in x-swarmlet, {BELOW_DEPLOY}"),
        (service(f"deploy: {{labels: {{x-swarmlet: {STICKY}}}}}"), BELOW_DEPLOY),
        (service("deploy: {x-swarmlet: {atomic: true}}"), "at the top of the file"),
        (service("deploy: {x-swarmlet: {priority: 1}}"), "did you mean placement.priority?"),
        (service("deploy: {x-swarmlet: {images: {keep: 1h}}}"), "(swarmlet update)"),
        (service("deploy: {x-swarmlet: {update: {steps: [{a: 1}]}}}"), "list of texts is wanted"),
        (WEB + "volumes: {x-swarmlet: {atomic: true}}", "at the top of the file"),
        (WEB + "prometheus: {image: a}", "a service belongs directly below services:"),
        (WEB + "atomic: true", "belongs in x-swarmlet at the top of the file"),
        (f"services: {{web: {{image: a}}, x-swarmlet: {STICKY}}}", BELOW_DEPLOY),
    ],
)
def test_a_misspelt_or_misplaced_x_swarmlet_key_gets_an_error_with_advice(text, advice):
    with pytest.raises(StackError) as caught:
        stack_of(text)
    [problem] = caught.value.problems
    assert problem.message.endswith(advice)


@pytest.mark.parametrize(
    "top",
    [
        f"x-swarmlet: &shared {STICKY}",
        f"x-swarmlet-defaults: &shared {STICKY}",
        f"x-swarmlet: {{atomic: true, web: &shared {STICKY}}}",
        f"x-deploy: {{x-swarmlet: &shared {STICKY}}}",
    ],
)
def test_a_top_level_x_swarmlet_key_used_as_an_anchor_gets_no_warning(top, tmp_path):
    text = f"{top}\n" + service("deploy: {x-swarmlet: {<<: *shared}}")
    stack = stack_of(text)
    assert (stack.services[0]["Labels"]["swarmlet.lb.sticky"], stack.warnings) == ("client-ip", [])
    assert len(warnings_of(f"{top}\n" + service("x-swarmlet: *shared"))) == 1
    (tmp_path / "x.yml").write_text(text)
    assert warnings_of(dump_stack(load_project([str(tmp_path / "x.yml")], {}).root)) == []


def test_user_chosen_names_that_resemble_x_swarmlet_get_no_warning():
    keys = "environment: {x-swarmlet: a, swarmlet: b}, x-swarm: 1, x-notes: {x-swarmlet: 1}"
    assert warnings_of(f"services: {{swarmlet: {{image: a, {keys}}}}}") == []


EMPTY = ['"${UNSET:-}"', "''", "null", '["${UNSET:-}"]']
POLICY_LISTS = ("policy.from", "policy.to")


@pytest.mark.parametrize("key", POLICY_LISTS)
@pytest.mark.parametrize("empty", [*EMPTY, "[]"])
def test_an_empty_list_of_a_network_policy_is_refused(key, empty):
    with pytest.raises(StackError) as caught:
        stack_of(service(f"deploy: {{x-swarmlet: {{{key}: {empty}}}}}"))
    [problem] = caught.value.problems
    assert "would allow everything; write none" in problem.message


@pytest.mark.parametrize("empty", EMPTY)
def test_x_swarmlet_settings_other_than_access_rules_may_be_left_empty(empty):
    labels = SETTINGS[Place.SERVICE] | SETTINGS[Place.CONTAINER]
    keys = [name.removeprefix("swarmlet.") for name in labels if name.startswith("swarmlet.")]
    guards = (*POLICY_LISTS, "http.allow", "http.password", "http.login")
    settings = ", ".join(f"{key}: {empty}" for key in keys if key not in guards)
    assert stack_of(service(f"deploy: {{x-swarmlet: {{{settings}}}}}")) == stack_of(WEB)


@pytest.mark.parametrize("value", ['"${UNSET:-}"', "{scale: , lb: ''}"])
def test_x_swarmlet_and_its_groups_may_be_left_empty(value):
    assert stack_of(service(f"deploy: {{x-swarmlet: {value}}}")) == stack_of(WEB)


def test_a_label_that_x_swarmlet_overrides_gets_a_warning():
    keys = "labels: [swarmlet.lb.weight=1], deploy: {x-swarmlet: {lb: {weight: 2}}}"
    [warning] = warnings_of(service(keys))
    assert warning.endswith("weight: has no effect: another key of the service makes it 2")
