"""The command tree: every command loads, has help with an example, and is imported lazily."""

import re
import subprocess
import sys

import pytest
from click.testing import CliRunner
from swarmlet.cli.main import cli
from swarmlet.cli.tree import NOT_SUPPORTED

from tests.fakes.command_tree import paths


@pytest.mark.parametrize("path", list(paths()), ids=" ".join)
def test_every_command_shows_an_example(path):
    result = CliRunner().invoke(cli, [*path, "--help"])
    assert result.exit_code == 0, result.output
    assert "Example:" in result.output
    assert f"swarmlet {path[0].replace('swarm', '') or ''}".strip() in result.output
    assert all(len(line) <= 90 for line in result.output.splitlines())


@pytest.mark.parametrize(
    "noun", ["exec", "run", "cp", "forward", "stats", "service", "task", "job"]
)
def test_the_examples_in_the_help_use_full_service_names_with_their_stack(noun):
    helps = [CliRunner().invoke(cli, [*p, "--help"]).output for p in paths() if p[0] == noun]
    lines = [line for text in helps for line in text.partition("Example:")[2].splitlines()]
    short_name = re.compile(r"(?<!--name)(?<!-h)[ =](web|db|backup)\b")
    assert [line for line in lines if short_name.search(line)] == []


def test_swarm_verbs_are_aliases():
    result = CliRunner().invoke(cli, ["swarm", "join-token", "--help"])
    assert result.exit_code == 0


def test_no_existing_command_is_listed_as_unsupported():
    supported = {" ".join(path) for path in paths()}
    assert not supported & set(NOT_SUPPORTED)


@pytest.mark.parametrize(
    ("noun", "libraries"),
    [("", []), ("client", ["cryptography"]), ("stack", []), ("compose", ["yaml"])],
)
def test_a_list_does_not_load_the_libraries_of_other_commands(noun, libraries):
    lists = [list(path) for path in paths() if path[-1] in {"ls", "ps", "services", "history"}]
    apart = {"client", "compose", "context", "stack"}
    lists = [path for path in lists if (path[0] == noun if noun else path[0] not in apart)]
    code = (
        "import sys; from swarmlet.cli.main import run;"
        f"[run(['-H', '/none', *path]) for path in {lists}];"
        "heavy = ('trio', 'jsonschema', 'yaml', 'rich', 'cryptography', 'h11');"
        "print([m for m in heavy if m in sys.modules])"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60
    )
    assert done.stdout.strip() == str(libraries)


@pytest.mark.parametrize(
    ("command", "unneeded"),
    [
        ("service ls", "swarmlet.model.objects swarmlet.model.https.routes swarmlet.stack"),
        ("service ls", "swarmlet.cli.common.tasks swarmlet.cli.common.template"),
        ("service ls", "swarmlet.cli.hints subprocess tempfile zipfile"),
        ("service ps", "swarmlet.model.objects"),
        ("service logs", "swarmlet.cli.stacks.removal yaml"),
        ("secret ls", "swarmlet.model.service_labels"),
        ("status", "swarmlet.model.objects swarmlet.model.service_labels"),
        ("stack rm", "swarmlet.host yaml"),
        ("stack deploy", "swarmlet.host swarmlet.cli.stacks.removal"),
        ("compose up", "http.server swarmlet.cli.compose.rehearse swarmlet.cli.logs"),
        ("cp", "swarmlet.cli.common.completion"),
        ("doctor", "trio"),
        ("upgrade", "swarmlet.cli.system.install"),
    ],
)
def test_a_command_does_not_import_what_only_other_commands_or_rare_cases_need(command, unneeded):
    code = (
        "import sys; from swarmlet.cli.main import run;"
        f"assert run({[*command.split(), '--help']}) == 0;"
        f"sys.exit(' '.join(sys.modules.keys() & {unneeded.split()}) or 0)"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=False, timeout=60
    )
    assert (done.returncode, done.stderr) == (0, "")


def test_a_deployment_without_certificates_does_not_load_their_library():
    code = "import sys, swarmlet.cli.stacks.deploy; sys.exit('cryptography' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
