"""What the docs name exists, and the commands and stack files that they show are accepted."""

import re
import shlex
import textwrap
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Final

import click
import pytest
from scripts.reference_pages import is_generated
from swarmlet import config
from swarmlet.cli.errors import UsageError
from swarmlet.cli.main import cli as root
from swarmlet.cli.main import run
from swarmlet.cli.tree import ROOT
from swarmlet.model.https.routes import unnumbered

HERE: Final = Path(__file__).parents[2]
PAGES: Final = [HERE / "README.md", HERE / "CHANGELOG.md", *sorted((HERE / "docs").rglob("*.md"))]
#: The other pages are generated from the code, so the names in them exist.
WRITTEN_PAGES: Final = [path for path in PAGES if not is_generated(path)]
SOURCES: Final = "\n".join(path.read_text() for path in (HERE / "swarmlet").rglob("*.py"))

FENCED: Final = re.compile(r"^```.*?^```", re.DOTALL | re.MULTILINE)
YAML: Final = re.compile(r"^```yaml\n(.*?)^```", re.DOTALL | re.MULTILINE)
PROMPT: Final = re.compile(r"^\$ (.*)$", re.MULTILINE)
SPAN: Final = re.compile(r"`([^`\n]+)`")
#: A cell of a table that has only a command.
CELL: Final = re.compile(r"(?<=\| )`((?:sudo )?\S*swarmlet [^`]+)`(?= \|)")
#: The text between the quotes of "$(...)" is a command too.
QUOTED_COMMAND: Final = re.compile(r'"(\$\(.*\))"')
#: The keys that an example leaves out, by its first key, and the service that it is merged into.
PARENTS: Final = {
    "volumes": (),
    "deploy": ("services", "web"),
    "x-swarmlet": ("services", "web", "deploy"),
    "http": ("services", "web", "deploy", "x-swarmlet"),
}
SERVICE: Final = "services: {web: {image: shop, ports: ['8443:443', '53:53/udp']}}"
#: Stands for a value that the reader fills in.
PLACEHOLDER: Final = re.compile(r"[A-Z]{2,}|^[A-Z]$|[$…]")


def page(path: Path) -> str:
    return str(path.relative_to(HERE))


def anchors(text: str) -> set[str]:
    """The anchors of a page's headings, as GitHub makes them."""
    headings = re.findall(r"^#+ (.*)$", FENCED.sub("", text), re.MULTILINE)
    return {
        re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-") for heading in headings
    }


def calls(line: str) -> Iterator[list[str]]:
    """The arguments of each call of swarmlet in a line for the shell."""
    if "swarmlet " not in line:
        return
    lexer = shlex.shlex(QUOTED_COMMAND.sub(r"\1", line), posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    words = list(lexer)
    ends = [i for i, word in enumerate([*words, ";"]) if word and not word.strip("();<>|&")]
    for start, end in pairwise([-1, *ends]):
        command = words[start + 1 : end]
        names = [i for i, word in enumerate(command) if re.fullmatch(r"(.*bin/)?swarmlet", word)]
        if names:
            yield command[names[0] + 1 :]


def parse(words: list[str], *, is_whole: bool) -> None:
    """Parse a command line without running it or opening its files. Raises click's errors."""
    context = click.Context(root, **root.context_settings)
    while True:
        command = context.command
        values, words, _ = command.make_parser(context).parse_args(words)
        for param in command.params:
            given = values.get(param.name or "")
            items = given if isinstance(given, list | tuple) else [given]
            texts = [item for item in items if isinstance(item, str)]
            if is_whole and param.required and not texts:
                raise click.MissingParameter(ctx=context, param=param)
            if not isinstance(param.type, click.Path | click.File):
                for text in texts:
                    if not PLACEHOLDER.search(text):
                        param.type.convert(text, param, context)
        if not words or PLACEHOLDER.search(words[0]):
            return
        if not isinstance(command, click.Group):
            raise click.UsageError(f"unexpected argument {words[0]}")
        _, following, words = command.resolve_command(context, words)
        assert following is not None
        context = click.Context(following, context, **following.context_settings)


def refusal(words: list[str], *, is_whole: bool = True) -> str:
    """Why the parser refuses a command line. Unless ``is_whole``, arguments may be missing."""
    try:
        parse(words, is_whole=is_whole)
    except click.ClickException as error:
        message = error.format_message()
        return "" if not is_whole and "requires an argument" in message else message
    except UsageError as error:
        return error.message
    return ""


def refused_commands(text: str) -> dict[str, str]:
    prose = FENCED.sub("", text)
    lines = {}
    for span in SPAN.findall(prose):
        noun, verb, *_ = (*span.split(), "", "")
        if verb in getattr(ROOT.get(noun), "verbs", ()):
            lines[f"swarmlet {span}"] = False
        elif re.match(r"(sudo )?\S*swarmlet ", span):
            lines[span] = False
    lines |= dict.fromkeys([*PROMPT.findall(text), *CELL.findall(prose)], True)
    return {
        line: reason
        for line, is_whole in lines.items()
        for words in calls(line)
        if (reason := refusal(words, is_whole=is_whole))
    }


def whole_stack(example: str) -> str:
    """Complete an example that shows only a part of a stack file."""
    if example.startswith("# compose.swarmlet.yml"):
        return "services: {web: {image: shop}, db: {image: db}}\n---\n" + example
    if re.search(r"^services:", example, re.MULTILINE):
        return example
    parents = PARENTS[example.partition(":")[0]]
    lines = [f"{'  ' * depth}{key}:" for depth, key in enumerate(parents)]
    return "\n".join([SERVICE, "---", *lines, textwrap.indent(example, "  " * len(parents))])


@pytest.mark.parametrize("path", PAGES, ids=page)
def test_links_lead_to_pages_and_headings(path):
    for link in re.findall(r"\]\(([^)\s]+)\)", FENCED.sub("", path.read_text())):
        if link.startswith("https://"):
            continue
        place, _, anchor = link.partition("#")
        target = (path.parent / place).resolve() if place else path
        assert target.exists(), link
        assert not anchor or anchor in anchors(target.read_text()), link


@pytest.mark.parametrize("path", WRITTEN_PAGES, ids=page)
def test_the_parser_accepts_the_commands_in_the_docs(path):
    assert refused_commands(path.read_text()) == {}


@pytest.mark.parametrize("path", WRITTEN_PAGES, ids=page)
def test_the_stack_files_in_the_docs_are_valid(path, tmp_path, capsys, monkeypatch):
    for name in ("NPM_TOKEN", "DB_PASSWORD", "DOMAIN"):
        monkeypatch.setenv(name, "secret")
    for example in YAML.findall(path.read_text()):
        (tmp_path / "stack.yml").write_text(whole_stack(example))
        build = ["--build"] if "build:" in example else []
        is_swarms = path.name == "stack-deploy.md" or path.match("reference/stack-files.md")
        meaning = [] if is_swarms else ["--as-compose"]
        status = run(["stack", "validate", *build, *meaning, str(tmp_path / "stack.yml")])
        assert status == 0, example + capsys.readouterr().err


@pytest.mark.parametrize("path", WRITTEN_PAGES, ids=page)
def test_labels_and_modules_in_the_docs_exist(path):
    text = path.read_text()
    for label, is_group in re.findall(r"`(swarmlet\.[a-z0-9.-]+[a-z0-9])(\.\*)?", text):
        assert (f'"{label}.' if is_group else f'"{unnumbered(label)}"') in SOURCES, label
    for module in re.findall(r"`((?:[a-z_0-9]+/)+[a-z_0-9]+\.py)`", text):
        assert (HERE / "swarmlet" / module).exists() or (HERE / module).exists(), module


def test_settings_in_the_docs_exist():
    named = set()
    for path in PAGES:
        named |= set(re.findall(r'^(\w+) = "', path.read_text(), re.MULTILINE))
        named |= set(re.findall(r'`(\w+) = "', path.read_text()))
    assert "metrics_addr" in named
    assert named <= set(config.DaemonConfig.__struct_fields__)


@pytest.mark.parametrize(
    "text",
    [
        "$ swarmlet node rm --forse w1",
        "$ sudo .venv/bin/swarmlet node remove-all",
        "$ swarmlet node ls w1",
        "$ swarmlet stack deploy -c shop.yml --resolve-image soon shop",
        '$ eval "$(sudo swarmlet playground up --shh)"',
        "$ cat key | swarmlet secret create",
        "| back up | `swarmlet system backup` |",
        "Run `node drain --wiat`.",
    ],
)
def test_a_wrong_command_in_the_docs_is_found(text):
    assert refused_commands(text)


def test_the_index_of_the_manual_links_every_page():
    index = (HERE / "docs/contents.md").read_text()
    pages = [path for at in (".", "reference") for path in HERE.glob(f"docs/{at}/*.md")]
    names = {str(path.relative_to(HERE / "docs")) for path in pages} - {"contents.md"}
    assert {name for name in names if f"]({name})" not in index} == set()
