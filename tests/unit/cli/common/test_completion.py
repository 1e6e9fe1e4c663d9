"""Completion in real shells and through ssh, and the arguments that have none."""

import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from swarmlet.cli import contexts
from swarmlet.cli.common.options import ObjectNameType
from swarmlet.cli.main import LazyGroup
from swarmlet.cli.main import cli as root
from swarmlet.cli.tree import COMPLETING

from tests.fakes import swarm
from tests.fakes.command_tree import paths
from tests.needs import needs


@pytest.fixture(autouse=True)
def _shop(api, tmp_path, monkeypatch):
    """A daemon with two services."""
    monkeypatch.setenv("SWARMLET_HOST", f"unix://{tmp_path}/api.sock")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    labels = {"com.docker.stack.namespace": "shop"}
    web = swarm.service("shop_web", replicas=3, running=2, Labels=labels)
    api.on("GET /services", [web, swarm.service("other")])


def _arguments() -> Iterator[tuple[str, click.Parameter]]:
    for path in paths():
        command: click.Command = root
        for name in path:
            assert isinstance(command, LazyGroup)
            command = command.get_command(click.Context(command), name) or command
        for param in command.params:
            if isinstance(param, click.Argument):
                yield " ".join(path), param


#: The arguments that cannot be completed, such as new names.
FREE = {
    "client create name", "config create name", "context create host", "context create name",
    "exec command", "join remote", "network create name", "secret create name",
    "service create args", "service create image", "stack config name", "image push image",
    "notify add url", "backup enable place",
    "setup destinations", "node add destinations", "upgrade machine",
    "import host", "forward ports", "run command", "compose exec command", "compose run command",
    "compose port number", "as-docker command", "help words",
}  # fmt: skip


def test_every_argument_has_completion_unless_it_is_free_text():
    uncompleted = {
        f"{path} {param.name}"
        for path, param in _arguments()
        if not isinstance(param.type, ObjectNameType | click.Choice)
    }
    assert {name.removeprefix("swarm ").removeprefix("task ") for name in uncompleted} == FREE


def _shell(name: str, script: str, tmp_path: Path) -> list[str]:
    program = tmp_path / "bin/swarmlet"
    program.parent.mkdir()
    program.write_text(f'#!/bin/sh\nexec {sys.executable} -m swarmlet "$@"\n')
    program.chmod(0o755)
    env = {**os.environ, "PATH": f"{program.parent}:{os.environ['PATH']}", "HOME": str(tmp_path)}
    ran = subprocess.run(
        [name, "-c", script], capture_output=True, text=True, check=False, env=env, cwd=tmp_path
    )
    return ran.stdout.splitlines()


@pytest.mark.parametrize(
    ("line", "words", "expected"),
    [
        ("swarmlet service ps sh", "swarmlet service ps sh", ["shop_web"]),
        # bash splits a word at "="
        ("swarmlet node ls -f role=w", "swarmlet node ls -f role = w", ["worker"]),
        ("swarmlet service scale sh", "swarmlet service scale sh", ["shop_web="]),
    ],
)
def test_bash_script_completes_names_and_filters(tmp_path, line, words, expected):
    script = f"""
        eval "$(swarmlet completion bash)"
        COMP_LINE='{line}' COMP_POINT={len(line)} COMP_WORDS=({words})
        compopt() {{ :; }}
        _swarmlet_completion swarmlet
        printf '%s\\n' "${{COMPREPLY[@]}}"
    """
    assert _shell("bash", script, tmp_path) == expected


def test_completion_works_over_a_saved_ssh_context_and_never_lets_ssh_prompt(tmp_path, monkeypatch):
    """The login takes as long as a first one does, and ssh must have no way to ask."""
    ssh = tmp_path / "far/ssh"
    ssh.parent.mkdir()
    ssh.write_text(
        f'#!/bin/sh\necho "$SSH_ASKPASS_REQUIRE $*" >{tmp_path}/ssh.args; sleep 0.5\n'
        'unset _SWARMLET_COMPLETE; for far; do :; done; exec sh -c "$far"\n'
    )
    ssh.chmod(0o755)
    monkeypatch.setenv("PATH", f"{ssh.parent}:{os.environ['PATH']}")
    monkeypatch.setenv("SSH_ASKPASS_REQUIRE", "force")
    monkeypatch.delenv("SWARMLET_HOST")
    store = contexts.open_context_store(os.environ)
    store.create("prod", [f"ssh://root@a{tmp_path}/api.sock"], "", {})
    store.use("prod")
    # A busy machine must not decide the test; that the limit suits a login is checked apart.
    program = (
        "from swarmlet.cli import main; from swarmlet.cli.common import completion; "
        "assert completion.TIMEOUT >= 2; completion.TIMEOUT = 60; main.main()"
    )
    script = f"COMP_LINE='swarmlet service ps sh' {COMPLETING}=bash_complete {sys.executable} -c "
    assert _shell("bash", script + shlex.quote(program), tmp_path) == ["plain,shop_web"]
    arguments = (tmp_path / "ssh.args").read_text().split()
    assert (arguments[0], "BatchMode=yes" in arguments) == ("never", True)


@needs("fish")
def test_fish_script_completes_names_with_descriptions(tmp_path):
    script = "swarmlet completion fish | source; complete -C 'swarmlet service ps sh'"
    assert _shell("fish", script, tmp_path) == ["shop_web\t2/3 nginx:1.29"]


@needs("zsh")
def test_zsh_script_registers_the_completion(tmp_path):
    script = """
        autoload -U compinit && compinit -u
        eval "$(swarmlet completion zsh)"
        print $_comps[swarmlet]
    """
    assert _shell("zsh", script, tmp_path) == ["_swarmlet_completion"]
