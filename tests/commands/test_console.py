"""Escape sequences in stored data reach programs unchanged, and never a terminal."""

import json

import pytest

from tests.commands.service.helpers import create
from tests.sim.cluster.users import service_spec

#: Colour, erasure, clipboard, link, 8-bit CSI, return, backspace, right-to-left, rich's markup.
HOSTILE = "<\x1b[35m\x1b[2J\x1b]52;c;eA==\x07\x1b]8;;x\x1b\\\x9b2J\r\b\u202e[/red]>"


@pytest.mark.parametrize("terminal", [True, False])
def test_escaped_json_output_decodes_to_the_same_values(cluster, cli, terminal):
    cluster.create(service_spec("web", "serves:1", 0, Labels={"a": HOSTILE}))
    text = cli("service", "inspect", "web", terminal=terminal).out
    assert json.loads(text)[0]["Spec"]["Labels"] == {"a": HOSTILE}
    assert ("\u202e" in text) != terminal


def test_config_inspect_prints_control_characters_to_a_pipe_but_not_to_a_terminal(cluster, cli):
    cluster.ok("config", "create", "conf", "-", stdin=HOSTILE)
    assert cli("config", "inspect", "--pretty", "conf").out.endswith(f"Data:\n{HOSTILE}")
    assert "\x1b[2J" not in cli("config", "inspect", "--pretty", "conf", terminal=True).out


def test_a_template_may_have_colours_of_its_own(cluster, cli):
    create(cluster)
    assert cli("service", "ls", "--format", "\x1b[1m{{.Name}}").out == "\x1b[1mweb\n"
