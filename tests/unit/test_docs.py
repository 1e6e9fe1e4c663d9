"""The pages, headings, commands, options, labels and settings that the docs name exist."""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click
import pytest
from swarmlet import config
from swarmlet.cli.main import cli as root
from swarmlet.model.https.routes import unnumbered

HERE: Final = Path(__file__).parents[2]
PAGES: Final = [HERE / "README.md", HERE / "CHANGELOG.md", *sorted((HERE / "docs").rglob("*.md"))]
#: The reference is generated from the code, so the names in it exist.
WRITTEN_PAGES: Final = [path for path in PAGES if path.parent.name != "reference"]
SOURCES: Final = "\n".join(path.read_text() for path in (HERE / "swarmlet").rglob("*.py"))

FENCED: Final = re.compile(r"^```.*?^```", re.DOTALL | re.MULTILINE)
PROMPT: Final = re.compile(
    r"^\$ (?:sudo )?(?:\.venv/bin/)?(swarmlet .*?)(?:\s+#.*)?$", re.MULTILINE
)
SPAN: Final = re.compile(r"`(?:sudo )?(swarmlet [^`]*)`")


def page(path: Path) -> str:
    return str(path.relative_to(HERE))


def anchors(text: str) -> set[str]:
    """The anchors of a page's headings, as GitHub makes them."""
    headings = re.findall(r"^#+ (.*)$", FENCED.sub("", text), re.MULTILINE)
    return {
        re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-") for heading in headings
    }


def commands(text: str) -> Iterator[str]:
    yield from PROMPT.findall(text)
    yield from SPAN.findall(FENCED.sub("", text))


def unknown(line: str) -> str:
    """Return the first unknown command or option of a command line, or "" if there is none."""
    words = iter(shlex.split(line.replace("…", ""))[1:])
    context, command = click.Context(root), click.Command("none")
    options: dict[str, click.Parameter] = {}
    following: click.Command | None = root
    while following is not None:
        command, following = following, None
        options |= {name: p for p in command.params for name in (*p.opts, *p.secondary_opts)}
        for word in words:
            name = word.partition("=")[0]
            if name in options:
                if name == word and not getattr(options[name], "is_flag", False):
                    next(words, "")  # its value
            elif word.startswith("--"):
                return "" if word in {"--", "--help"} else word
            elif isinstance(command, click.Group) and word.islower():
                following = command.get_command(context, word)
                if following is None:
                    return word
                break
    return ""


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
def test_commands_and_options_in_the_docs_exist(path):
    wrong = {line: word for line in commands(path.read_text()) if (word := unknown(line))}
    assert wrong == {}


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


def test_the_docs_check_detects_an_unknown_command_or_option():
    assert unknown("swarmlet node rm --force w1") == ""
    assert unknown("swarmlet node rm --forse w1") == "--forse"
    assert unknown("swarmlet node remove-all") == "remove-all"


def test_the_index_of_the_manual_links_every_page():
    index = (HERE / "docs/README.md").read_text()
    pages = (*HERE.glob("docs/*.md"), *HERE.glob("docs/reference/*.md"))
    names = {str(path.relative_to(HERE / "docs")) for path in pages} - {"README.md"}
    assert {name for name in names if f"]({name})" not in index} == set()
