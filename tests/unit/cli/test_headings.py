"""The help sorts commands and options under headings, and so do man pages and the reference."""

import re
from fnmatch import filter as matching

import pytest
from scripts.reference_pages import commands as reference
from swarmlet.cli.service.flags import HEADINGS
from swarmlet.cli.tree import COMMAND_HEADINGS, CORE, ROOT

from tests.fakes.command_tree import flags_of


def sections(help_text: str) -> dict[str, list[str]]:
    """The first column of each section of a help text."""
    found = re.findall(r"^(\w.*):\n((?:  .*\n)+)", help_text, re.MULTILINE)
    return {
        heading: re.findall(r"^  (\S+(?: \S+)*)", body, re.MULTILINE) for heading, body in found
    }


@pytest.mark.parametrize("args", [(), ("--help",), ("-h",)])
def test_the_first_help_fits_one_screen_and_leads_to_the_rest(cli, args):
    text = cli(*args).out
    assert len(text.splitlines()) <= 24
    assert max(map(len, text.splitlines())) <= 80
    assert sections(text) == {CORE: list(COMMAND_HEADINGS[CORE])}
    assert "swarmlet help lists all commands" in text


@pytest.mark.parametrize("path", ["status", "compose", "compose up", "service ls", "playground up"])
def test_help_with_a_command_is_the_help_of_that_command(cli, path):
    assert cli("help", *path.split()).out == cli(*path.split(), "--help").out


def test_help_with_a_command_of_docker_says_what_to_use_in_its_place(cli):
    assert cli("help", "compose", "watch").err == cli("compose", "watch").err


def test_help_with_a_mistyped_command_suggests_the_right_one(cli):
    result = cli("help", "compose", "rolback")
    assert (result.status, result.out) == (2, "")
    assert "did you mean rollback?" in result.err


def test_the_whole_help_begins_with_the_core_commands_and_ends_with_the_options(cli):
    shown = sections(cli("help").out)
    assert list(shown) == [*COMMAND_HEADINGS, "Other commands", "Options"]
    assert all(shown[heading] == list(names) for heading, names in COMMAND_HEADINGS.items())
    assert max(map(len, shown.values())) <= 12


def test_the_help_lists_each_command_once(cli):
    shown = sections(cli("help").out)
    del shown["Options"]
    listed = [name for names in shown.values() for name in names if " " not in name]
    assert sorted(listed) == sorted(name for name, entry in ROOT.items() if not entry.hidden)
    assert shown["Other commands"] == ["help", "completion", "man", "playground"]


@pytest.mark.parametrize("path", ["service create", "service update"])
def test_each_option_of_a_service_stands_under_one_heading(cli, path):
    shown = sections(cli(*path.split(), "--help").out)
    assert list(shown) == [*HEADINGS, "Other options"]
    listed = [re.findall(r"--[\w-]+", row)[0] for rows in shown.values() for row in rows]
    assert sorted(listed) == sorted([*flags_of(path), "--help"])
    assert shown["Other options"] == ["-d, --detach", "-q, --quiet", "--timeout TIME", "-h, --help"]


def test_each_option_listed_under_a_help_heading_exists():
    flags = [*flags_of("service create"), *flags_of("service update")]
    assert [
        name for names in HEADINGS.values() for name in names if not matching(flags, name)
    ] == []


def test_man_pages_and_the_reference_have_the_headings_of_the_help(cli, tmp_path):
    cli("man", str(tmp_path))
    text = "\n".join(reference.page())
    for page, headings in (("swarmlet", COMMAND_HEADINGS), ("swarmlet-service-update", HEADINGS)):
        titles = re.findall(r"^\.SH (.*)", (tmp_path / f"{page}.1").read_text(), re.MULTILINE)
        assert titles[2 : 2 + len(headings)] == [heading.upper() for heading in headings]
        part = text.partition(f"## {page.replace('-', ' ')}\n")[2].partition("\n## ")[0]
        assert re.findall(r"^\*\*(.*)\*\*$", part, re.MULTILINE)[: len(headings)] == list(headings)
    assert "(see swarmlet\\-compose\\-up(1))" in (tmp_path / "swarmlet.1").read_text()
    assert "| [compose up](#swarmlet-compose-up) | Create, update" in text
