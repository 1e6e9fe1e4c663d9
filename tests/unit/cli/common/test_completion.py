"""Shell completion: the candidates, their descriptions, and the timeout."""

import os
import shlex
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from swarmlet.cli import contexts, shells
from swarmlet.cli.common.options import ObjectNameType
from swarmlet.cli.main import LazyGroup
from swarmlet.cli.main import cli as root
from swarmlet.cli.tree import COMPLETING

from tests.fakes import swarm
from tests.needs import needs
from tests.unit.cli.test_help import paths


@pytest.fixture(autouse=True)
def _shop(api, tmp_path, monkeypatch):
    """A daemon with a stack, tasks, a client, a secret and a config."""
    monkeypatch.setenv("SWARMLET_HOST", f"unix://{tmp_path}/api.sock")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    labels = {"com.docker.stack.namespace": "shop"}
    web = swarm.service("shop_web", replicas=3, running=2, Labels=labels)
    api.on("GET /services", [web, swarm.service("other")])
    api.on("GET /tasks", [swarm.task(web, 1), swarm.task(web, 2, "starting")])
    api.on("GET /swarmlet/clients", [{"Name": "laptop", "ExpiresAt": "2030-01-01T00:00:00Z"}])
    for path in ("/secrets", "/configs"):
        stored = {"Spec": {"Name": f"site{path[:3]}"}, "CreatedAt": swarm.ago(7200)}
        api.on(f"GET {path}", [stored])


def complete(line: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> str:
    """Return zsh's candidates for a line as ``value|description``, or ``file`` or ``dir``."""
    monkeypatch.setenv("COMP_WORDS", f"swarmlet {line}")
    monkeypatch.setenv("COMP_CWORD", str(len(f"swarmlet {line}|".split()) - 1))
    shells.print_completions(root, "zsh_complete")
    lines = capsys.readouterr().out.rstrip("\n").split("\n")
    items = zip(lines[::3], lines[1::3], lines[2::3], strict=True) if lines != [""] else ()
    return "; ".join(
        f"{value}|{help_}" if kind in ("plain", "open") else kind for kind, value, help_ in items
    )


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("serv", "service|Scale, change, roll back and examine services"),
        ("service ps shop", "shop_web|2/3 nginx:1.29"),
        ("service ps other shop", "shop_web|2/3 nginx:1.29"),
        ("service scale shop", "shop_web=|2/3"),
        ("service create --network shop", "shop_default|overlay, swarm"),
        ("service create --config s", "site/co|created 2 hours ago"),
        ("service create --constraint node.hostname==w", "node.hostname==wrk-1|_"),
        ("service create --update-order st", "stop-first|_; start-first|_"),
        ("node drain ", "mgr-1|manager, ready, active; wrk-1|worker, ready, active"),
        ("exec shop_web.", "shop_web.1|running on wrk-1; shop_web.2|starting on wrk-1"),
        ("stack rm ", "shop|1 service"),
        *((f"{verb} shop_", "shop_web|2/3 nginx:1.29") for verb in ("run", "forward")),
        *((f"{verb} shop", "shop_web|2/3 nginx:1.29; shop|1 service")
          for verb in ("logs", "restart", "stop", "start")),
        ("cp sh", "shop_web\\:|2/3 nginx:1.29; file"),
        ("cp shop_web:/a ./sh", "file"),
        ("cp a shop_web:/", ""),
        ("secret inspect s", "site/se|created 2 hours ago"),
        ("client rm ", "laptop|until 2030-01-01"),
        ("context use d", "default|this machine's daemon"),
        ("service ls --fo", "--format|Output format: table, json or a template."),
        ("service ls -f m", "mode=|_"),
        ("service ls -f mode=rep", "mode=replicated|_; mode=replicated-job|_"),
        ("node ls -f name=w", "name=wrk-1|worker, ready, active"),
        ("service ps -f node=w", "node=wrk-1|worker, ready, active"),
        ("--format j", "json|_"),
        ("stack deploy -c ", "file"),
        ("client create --out ", "dir"),
        ("service nonsense ", ""),
        ("-H nonsense service ps ", ""),
    ],
)  # fmt: skip
def test_completion_offers_matching_candidates_with_descriptions(
    line, expected, monkeypatch, capsys
):
    assert complete(line, monkeypatch, capsys) == expected


def test_a_projects_services_are_completed_from_its_file(api, tmp_path, monkeypatch, capsys):
    (tmp_path / "a.yml").write_text("services: {web: {}, worker: {profiles: [x]}, db: {}}")
    assert complete(f"compose -f {tmp_path}/a.yml logs w", monkeypatch, capsys) == "web|_; worker|_"
    assert complete(f"compose -f {tmp_path}/b.yml logs w", monkeypatch, capsys) == ""
    assert api.requests == []


def test_completion_offers_nothing_if_the_daemon_does_not_answer(api, monkeypatch, capsys):
    finished = threading.Event()
    api.on("GET /services", lambda _: finished.wait(60))
    monkeypatch.setattr("swarmlet.cli.common.completion.TIMEOUT", 0.05)
    assert complete("service ps ", monkeypatch, capsys) == ""
    finished.set()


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


def test_names_come_through_a_saved_ssh_context_without_a_question(tmp_path, monkeypatch):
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
