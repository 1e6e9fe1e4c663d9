"""The commands of ``swarmlet playground``, as far as they do not touch the machine."""

from unittest import mock

import click
import pytest
from click.testing import CliRunner
from swarmlet.errors import InvalidInput, NotFound
from swarmlet.playground import cli
from swarmlet.playground.cli import playground

VERBS = sorted(playground.commands)


def test_the_playground_has_exactly_the_expected_commands():
    assert VERBS == [
        "cut",
        "down",
        "exec",
        "freeze",
        "heal",
        "kill",
        "load-image",
        "partition",
        "renumber",
        "start",
        "start-daemon",
        "status",
        "stop-daemon",
        "up",
    ]


@pytest.mark.parametrize("verb", ["kill", "freeze", "start", "stop-daemon", "start-daemon"])
def test_power_commands_accept_several_hosts(verb):
    with mock.patch.object(cli, "_open") as opened:
        result = CliRunner().invoke(playground, [verb, "m1", "m2"])
    assert result.exit_code == 0
    [(name, hosts, _)] = opened.return_value.method_calls
    assert (name, hosts) == (verb.replace("-", "_"), ("m1", "m2"))


@pytest.mark.parametrize("verb", VERBS)
def test_every_playground_command_has_an_example_and_the_name_option(verb):
    output = CliRunner().invoke(playground, [verb, "--help"]).output
    assert f"sudo swarmlet playground {verb}" in output
    assert "--name NAME" in output


def test_a_playground_that_does_not_exist_is_not_found():
    result = CliRunner().invoke(playground, ["status", "--name", "never-made"])
    assert isinstance(result.exception, NotFound)


def test_an_invalid_playground_name_is_refused():
    result = CliRunner().invoke(playground, ["status", "--name", "../etc"])
    assert isinstance(result.exception, InvalidInput)


def test_the_playground_commands_work_as_a_subgroup():
    root = click.Group("swarmlet", commands={"playground": playground})
    assert CliRunner().invoke(root, ["playground", "--help"]).exit_code == 0
