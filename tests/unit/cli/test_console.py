"""Untrusted text cannot control the terminal, because all commands print through one module."""

import ast
import base64
import json
import re
from pathlib import Path

import pytest
from swarmlet.runtime import console

from tests.fakes import swarm

PACKAGE = Path(console.__file__).parents[1]

#: Colour, erasure, clipboard, link, 8-bit CSI, return, backspace, right-to-left, rich's markup.
HOSTILE = "<\x1b[35m\x1b[2J\x1b]52;c;eA==\x07\x1b]8;;x\x1b\\\x9b2J\r\b\u202e[/red]>"
OWN_COLOURS = re.compile(r"\x1b\[(?:0|1|3[1-4])m")

# --- the one place ------------------------------------------------------------------------------

#: Whatever can write to a terminal, or declares a text harmless.
WRITERS = re.compile(
    r"print|input|getpass\..*|os\.write|rich\.(?:print|console\.Console)"
    r"|click\.(?:s?echo|echo_via_pager|style|confirm|prompt|progressbar|get_\w+_stream)"
    r"|sys\.(?:__)?std(?:out|err)(?:__)?(?:\.(?:write\w*|buffer).*)?"
    r"|swarmlet\.runtime\.console\.(?:write_raw|TrustedText)"
)

ALLOWED = {
    # They connect the user to another program.
    "cli/compose/export.py": {"swarmlet.runtime.console.write_raw"},
    "cli/task/cp.py": {"swarmlet.runtime.console.write_raw"},
    "cli/task/streams.py": {"swarmlet.runtime.console.write_raw"},
    # It hands the stream to another swarmlet command, which prints through the console module.
    "cli/compose/before_copy.py": {"sys.stderr"},
    # They move the cursor, or have made each value harmless.
    "cli/common/table.py": {"swarmlet.runtime.console.TrustedText"},
    "cli/common/template.py": {"swarmlet.runtime.console.TrustedText"},
    "cli/common/watch.py": {"swarmlet.runtime.console.TrustedText"},
    "cli/task/stats.py": {"swarmlet.runtime.console.TrustedText"},
    "playground/progress.py": {"swarmlet.runtime.console.TrustedText"},
    "cli/service/progress.py": {"rich.console.Console", "sys.stderr"},
    "tui/terminal.py": {"os.write"},  # what Theme.encode returns
    # They write to no terminal.
    "cli/common/terminal.py": {"os.write"},
    "tui/app.py": {"rich.console.Console"},
    # They run on another machine, and answer the client through a pipe.
    "cli/machines/remote/__main__.py": {"sys.stdout.write"},
    "cli/machines/remote/unpack.py": {"sys.stdout.write"},
    "cli/swarm_import/helper_program.py": {"sys.stdout.buffer"},
}


def writers(source: str) -> set[str]:
    """The full names of the writers that a module uses, however it imports them."""
    nodes = list(ast.walk(ast.parse(source)))
    imported = {
        alias.asname or alias.name: f"{getattr(node, 'module', '')}.{alias.name}".lstrip(".")
        for node in nodes
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
    }
    inner = {node.value for node in nodes if isinstance(node, ast.Attribute)}
    names = set()
    for node in nodes:
        if isinstance(node, ast.Name | ast.Attribute) and node not in inner:
            head, dot, rest = ast.unparse(node).partition(".")
            names.add(imported.get(head, head) + dot + rest)
    return set(filter(WRITERS.fullmatch, names))


@pytest.mark.parametrize(
    "source",
    [
        "print(x)",
        "from click import echo as e; e(x)",
        "sys.stdout.buffer.write(x)",
        "f(sys.stderr)",
    ],
)
def test_source_scan_detects_every_kind_of_direct_terminal_output(source):
    assert writers(source)


def test_commands_print_only_through_the_console_module():
    by_module = {
        str(path.relative_to(PACKAGE)): names
        for folder in ("cli", "tui", "playground", "stack")
        for path in (PACKAGE / folder).rglob("*.py")
        if (names := writers(path.read_text()))
    }
    assert by_module == ALLOWED


def test_strings_built_from_trusted_text_get_their_control_characters_escaped():
    red = console.style("a\x1b", "red")
    assert console.join(red, "\r\n\t") == "\x1b[31ma\\u001b\x1b[0m\\u000d\n\t"
    assert "\x1b" not in console.join(red + HOSTILE, f"{red}.")


def test_ordinary_text_of_any_script_is_unchanged():
    text = "é 世界 שלום 👩\u200d💻 \u00a0"
    assert console.join(text) == text


# --- commands -----------------------------------------------------------------------------------


@pytest.fixture
def hostile(api, tmp_path):
    """A broken server, and a stack file, in which all free text is hostile."""
    labels = {HOSTILE: HOSTILE}
    node = swarm.node("wrk-1", Labels=labels)
    node["Description"] |= {"Hostname": HOSTILE, "Engine": {"EngineVersion": HOSTILE}}
    web = swarm.service("web")
    web["Spec"]["Labels"] = labels
    web["Spec"]["TaskTemplate"]["ContainerSpec"] |= {"Image": HOSTILE, "Env": [HOSTILE]}
    web["UpdateStatus"] = {"State": "paused", "Message": HOSTILE}
    web = swarm.health(web, "paused", swarm.reason("failing", "web.1", HOSTILE))
    task = swarm.task(web, 1, "rejected", err=HOSTILE)
    data = base64.b64encode(HOSTILE.replace("[35m", "[31m").encode()).decode()
    config = {**web, "UpdatedAt": web["CreatedAt"]}
    config["Spec"] = {"Name": "conf", "Labels": labels, "Data": data}
    for path, value in (("nodes", node), ("services", web), ("tasks", task), ("configs", config)):
        api.on(f"GET /{path}", [value])
        for name in ("it", value["ID"]):
            api.on(f"GET /{path}/{name}", value)
    api.on("POST /services/create", {"ID": web["ID"], "Warnings": [HOSTILE]})
    api.on("POST /networks/create", {"Id": HOSTILE})
    api.refuse("GET /secrets", 500, HOSTILE)
    stack = {"services": {"web": {"image": "a", "labels": labels}}}
    (tmp_path / "good.yml").write_text(json.dumps(stack))
    (tmp_path / "bad.yml").write_text(json.dumps({"services": {"web": labels}}))


@pytest.mark.parametrize(
    "command",
    [
        "node ls",
        "node inspect it",
        "node inspect --pretty it",
        "node inspect --format {{.Description.Hostname}} it",
        "service ls",
        "service ps --no-trunc it",
        "service why it",
        "service inspect it",
        "service inspect --pretty it",
        "service create --name web nginx",
        "task why it",
        "config inspect --pretty it",
        "network create net",
        "--debug secret ls",
        "stack config -c good.yml",
        "--format json stack config -c good.yml",
        "stack validate bad.yml",
    ],
)
def test_escape_sequences_in_data_are_printed_harmlessly(
    cli, hostile, command, monkeypatch, tmp_path
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "500")
    monkeypatch.setattr(console, "is_terminal", lambda err=False: True)
    result = cli("--color", "always", *command.split())
    text = result.out + result.err
    assert "52;c;" in text, text
    assert not re.findall(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202e]", OWN_COLOURS.sub("", text))
