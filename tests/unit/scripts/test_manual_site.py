"""The site shows the manual as the repository does, and a broken link fails its build."""

import subprocess
from urllib.parse import urlsplit

import markdown
import pytest
from playwright.sync_api import sync_playwright
from scripts.manual_site import dialect
from scripts.manual_site.build import build_site
from scripts.manual_site.navigation import read_navigation
from scripts.manual_site.pages import copy_pages

from tests.needs import find_program, needs


@pytest.fixture
def checkout(tmp_path):
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs/README.md").write_text("# The basics\n")
    (tmp_path / "docs/contents.md").write_text("# Manual\n\n## Start\n\n[Guide](guide.md)\n")
    (tmp_path / "examples").mkdir()
    (tmp_path / "examples/shop.yml").write_text("image: teashop\n")
    return tmp_path


def write_guide(checkout, text):
    (checkout / "docs/guide.md").write_text(f"# Guide\n\n## `up --wait`\n\n{text}\n")


def test_links_to_githubs_anchors_and_to_examples_work_in_the_site(checkout):
    write_guide(checkout, "[a](#up---wait), [b](../examples/shop.yml) and `calls[0](code)`")
    site = build_site(checkout, checkout / "build")
    assert 'href="../repository/examples/shop.yml/"' in (site / "guide/index.html").read_text()
    assert "teashop" in (site / "repository/examples/shop.yml/index.html").read_text()


@needs("chromium")
@pytest.mark.parametrize(
    ("question", "anchor"),
    [("How do I delete a rented server?", "removing-nodes"), ("set up https", "https")],
)
def test_a_question_in_other_words_finds_the_guide_before_the_design(checkout, question, anchor):
    index = "# Manual\n\n## Start\n\n[Guide](guide.md)\n\n## Design\n\n[Design](design.md)\n"
    (checkout / "docs/contents.md").write_text(index)
    (checkout / "docs/design.md").write_text("# Design\n\n## Removing nodes\n\nRemove a node.\n")
    sections = [
        "Removing nodes\n\nDrain it.",
        "Scale up\n\nSet the replicas.",
        "HTTPS\n\nIt is on.",
    ]
    write_guide(checkout, "\n\n## ".join(["It waits.", *sections]))
    site = build_site(checkout, checkout / "build")

    def answer_from_disk(route):
        path = site.parent / urlsplit(route.request.url).path.lstrip("/")
        route.fulfill(path=path / "index.html" if path.is_dir() else path)

    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=find_program("chromium")).new_page()
        page.set_default_timeout(90_000)
        page.context.route("**", answer_from_disk)
        page.goto("http://127.0.0.1/site/design/")
        page.get_by_role("button", name="Search").click()
        page.get_by_role("searchbox").fill(question)
        first = page.locator("#search a").first.get_attribute("href")
    assert first == f"http://127.0.0.1/site/guide/#{anchor}"


def test_each_symptom_is_indexed_by_itself_unless_it_only_links_to_a_section(checkout):
    rows = "| it is slow | Add replicas. |\n| it waits | [Waiting](#up---wait) |"
    write_guide(checkout, f"## Faults\n\n| symptom | what to do |\n|---|---|\n{rows}")
    build_site(checkout, checkout / "build")
    records = [record.read_text() for record in checkout.glob("build/sections/*")]
    [slow] = [record for record in records if "<h1>it is slow</h1>" in record]
    assert 'content="./guide/#faults"' in slow
    assert "Add replicas." in slow
    assert not any("<h1>it waits</h1>" in record for record in records)


@pytest.mark.parametrize("link", ["#faults", "README.md"])
def test_a_symptom_that_only_links_to_a_section_is_indexed_with_that_section(checkout, link):
    write_guide(checkout, f"## Faults\n\n| symptom | cure |\n|---|---|\n| it waits | [a]({link}) |")
    build_site(checkout, checkout / "build")
    records = [record.read_text() for record in checkout.glob("build/sections/*")]
    [target] = [record for record in records if '"symptoms">it waits<' in record]
    assert ("<h1>The basics</h1>" if link == "README.md" else "<h1>Faults</h1>") in target


def test_a_broken_anchor_fails_the_build(checkout, capfd):
    write_guide(checkout, "[a](README.md#gone)")
    with pytest.raises(SystemExit, match="not built"):
        build_site(checkout, checkout / "build")
    assert "guide.md:5" in "".join(capfd.readouterr())


@pytest.mark.parametrize("link", ["gone.md", "gone.png", "../examples/gone.yml", "../.."])
def test_a_link_to_what_the_repository_lacks_fails_the_build(checkout, link):
    write_guide(checkout, f"[a]({link})")
    with pytest.raises(SystemExit, match=f"guide.md links to {link}"):
        build_site(checkout, checkout / "build")


def test_only_the_files_in_git_of_a_linked_folder_are_published(checkout):
    subprocess.run(["git", "init"], cwd=checkout, check=True)
    subprocess.run(["git", "add", "examples"], cwd=checkout, check=True)
    (checkout / "examples/backup.env").write_text("RESTIC_PASSWORD=secret\n")
    write_guide(checkout, "[a](../examples/)")
    copy_pages(checkout, checkout / "build")
    assert [page.name for page in checkout.glob("build/repository/examples/*")] == ["shop.yml.md"]


def test_a_page_stands_in_the_navigation_where_a_part_of_the_index_first_links_all_of_it():
    index = """
See [the logs](logs.md).
## Start
[Tutorial](tutorial.md), [Limits](logs.md#limits)
## Guides
### Watch
[Logs](logs.md), [the tutorial again](tutorial.md)
"""
    assert read_navigation(index) == [
        {"Start": [{"Tutorial": "tutorial.md"}]},
        {"Guides": [{"Watch": [{"Logs": "logs.md"}]}]},
        {"All pages": "contents.md"},
    ]


@pytest.mark.parametrize(
    ("text", "html"),
    [
        ("- a\n  - b", "<li>a<ul><li>b</li></ul></li>"),
        ("1. a\n\n   b\n2. c", "<p>b</p></li><li><p>c</p>"),
        ("a:\n- b", "<p>a:</p><ul>"),
        ("| a |\n|---|\n| `b\\|c` |", "<td><code>b|c</code></td>"),
    ],
)
def test_lists_and_tables_look_as_they_do_on_github(text, html):
    rendered = markdown.markdown(dialect.translate(text), extensions=["tables"])
    assert html in rendered.replace("\n", "")
