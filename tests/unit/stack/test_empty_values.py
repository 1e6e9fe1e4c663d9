"""Every optional key and every item of a list may be empty once variables are filled in."""

import json

import pytest
from swarmlet.stack.problems import StackError

from tests.unit.stack.optional_places import optional_places
from tests.unit.stack.stacks import stack_of

PLACES = list(optional_places())
WEB = "services:\n  web:\n    image: a\n    "

#: Where an empty text is a value: by the place, or by the key that leads to its mapping or list.
VALUES = ("command.0", "entrypoint.0", "entrypoint", "healthcheck.test", "device_ids.0")
SOURCES = ("content", "file", "environment")
PAIRS = ("environment", "labels", "sysctls", "options", "driver_opts")


def outcome(document):
    """A stack's specs and warnings, or its error messages if it is invalid."""
    try:
        stack = stack_of(document if isinstance(document, str) else json.dumps(document))
    except StackError as error:
        return [problem.message for problem in error.problems]
    files = [(file.name, file.fixed, file.labels, file.driver) for file in stack.files]
    warnings = [warning.message for warning in stack.warnings]
    return stack.services, stack.networks, files, stack.after, stack.atomic, warnings


@pytest.mark.parametrize("place", PLACES, ids=lambda place: place.name)
def test_an_empty_string_is_equivalent_to_an_absent_key(place):
    of_variable = outcome(place.having("${UNSET:-}"))
    assert outcome(place.having("")) == of_variable
    is_entry = place.path[-1] == "it"
    is_source = place.path[0] != "services" and place.path[-1] in SOURCES
    if is_source or place.name.endswith(VALUES) or (is_entry and place.path[-2] in PAIRS):
        assert isinstance(of_variable, tuple)
    elif is_entry and place.path[-2] in ("volumes", "networks", "depends_on"):
        assert of_variable == outcome(place.having({}))
    else:
        assert of_variable == outcome(place.without())


def test_removing_an_optional_key_is_valid_unless_a_service_refers_to_it():
    invalid = {place.name for place in PLACES if isinstance(outcome(place.without()), list)}
    used = {"volumes", "networks", "secrets", "configs", "volumes.it", "networks.it"}
    assert invalid == used | {"secrets.it.environment", "configs.it.file"}


@pytest.mark.parametrize(
    "keys",
    [
        "env_file: ${UNSET:-}",
        "env_file: ['${UNSET:-}']",
        "label_file: ['']",
        "env_file: [{path: /dev/null, format: '', required: ''}]",
        "deploy: {labels: ['swarmlet.schedule=${UNSET:-}']}",
        "labels: {swarmlet.lb.weight: '${UNSET:-}'}",
        "pid:",
        "extra_hosts: {db: }",
        "\ninclude:",
    ],
)
def test_empty_values_of_keys_outside_the_schema_are_ignored(keys):
    assert outcome(WEB + keys) == outcome(WEB)


def test_a_service_with_an_empty_profile_is_always_enabled():
    stack = stack_of(WEB + "profiles: ['']", variables={"COMPOSE_PROFILES": "debug"})
    assert len(stack.services) == 1


def test_an_empty_command_argument_is_kept_even_if_cap_add_shares_the_yaml_list():
    [spec] = stack_of(WEB + "cap_add: &words [chown, '']\n    command: *words").services
    container = spec["TaskTemplate"]["ContainerSpec"]
    assert (container["CapabilityAdd"], container["Args"]) == (["CAP_CHOWN"], ["chown", ""])


@pytest.mark.parametrize("empty", ["''", "['']"])
def test_an_empty_list_of_a_later_file_changes_nothing(empty):
    first = WEB + "environment: {A: b}\n    ports: [80]\n    networks: {default: }"
    second = WEB + f"environment: {empty}\n    ports: {empty}\n    networks: {empty}"
    assert stack_of({"a.yml": first, "b.yml": second}) == stack_of(first)


@pytest.mark.parametrize(
    "keys", ["ports: [{target: ''}]", "secrets: [{source: ''}]", "imagee: ''", "ports:"]
)
def test_empty_required_keys_unknown_keys_and_null_lists_are_refused(keys):
    assert isinstance(outcome(WEB + keys), list)
