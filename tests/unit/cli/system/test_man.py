"""Man pages are generated from the help texts, and are valid roff."""

import subprocess

import pytest
from swarmlet import __version__

from tests.needs import needs
from tests.unit.cli.test_help import paths


@pytest.fixture
def pages(cli, tmp_path):
    folder = tmp_path / "man1"
    assert cli("man", str(folder)).status == 0
    return folder


def test_every_command_has_a_man_page(pages):
    seen = ["-".join(("swarmlet", *path)) for path in paths() if path[0] != "swarm"]
    assert set(seen) - {"swarmlet-dial-stdio"} <= {page.stem for page in pages.iterdir()}
    assert not list(pages.glob("swarmlet-swarm*"))


def test_man_page_has_the_summary_usage_and_examples_of_the_help(pages):
    source = (pages / "swarmlet-stack-rm.1").read_text()
    assert source.startswith(
        f'.TH SWARMLET-STACK-RM 1 "" "swarmlet {__version__}" "swarmlet"\n'
        ".SH NAME\n"
        "swarmlet\\-stack\\-rm \\- Remove stacks with all their services, containers and networks\n"
        ".SH SYNOPSIS\n"
        ".B swarmlet stack rm [OPTIONS] STACK...\n"
        ".SH OPTIONS\n"
    )
    assert ".EX\nswarmlet stack rm shop\n" in source


@needs("groff")
def test_groff_renders_all_man_pages_without_warnings(pages):
    sources = sorted(map(str, pages.iterdir()))
    done = subprocess.run(
        ["groff", "-man", "-ww", "-z", "-Tutf8", *sources],
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stderr == ""
