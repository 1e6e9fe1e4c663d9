"""Copies the manual's pages for the generator.

The pages are written to be read in the repository, so they also link to files outside docs/, such
as examples. Each of those gets a page too, since the site may be served far from any repository.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from scripts.manual_site import dialect

#: Code is matched too, so that what looks like a link in it is left alone.
CODE_OR_LINK = re.compile(
    r"^ *(?P<fence>`{3,}).*?^ *(?P=fence)|`[^`\n]+`|\]\((?P<path>[^)#:\s]+)(?=[)#])",
    re.DOTALL | re.MULTILINE,
)
NOT_SEARCHED = "---\nsearch: {exclude: true}\n---\n"


def copy_pages(checkout: Path, destination: Path) -> None:
    """Copy docs/, and add a page for each file or folder outside it that a link leads to."""
    docs = checkout / "docs"
    shutil.copytree(docs, destination)
    waiting = set(docs.rglob("*.md"))
    copied = set()
    while waiting:
        source = waiting.pop()
        copied.add(source)
        text, targets = _with_links_for_site(_as_markdown(source, checkout), source, checkout)
        waiting |= {target for target in targets - copied if not target.is_relative_to(docs)}
        if not source.is_relative_to(docs):
            text = NOT_SEARCHED + text
        page = destination / _place_in_site(source, checkout)
        page.parent.mkdir(parents=True, exist_ok=True)
        page.write_text(text)


def _place_in_site(source: Path, checkout: Path) -> Path:
    path = source.relative_to(checkout)
    if path.is_relative_to("docs"):
        return path.relative_to("docs")
    # The generator skips names that begin with a dot.
    place = Path("repository", *(re.sub(r"^\.", "dot-", name) for name in path.parts))
    if place.suffix == ".md":
        return place
    return Path(f"{place}.md")


def _as_markdown(source: Path, checkout: Path) -> str:
    """Return the text of a page. Another file becomes a block of code, and a folder a list."""
    if source.suffix == ".md":
        return dialect.translate(source.read_text())
    title = f"# `{source.relative_to(checkout)}`\n\n"
    if source.is_file():
        language = source.suffix.removeprefix(".").replace("yml", "yaml")
        return f"{title}````{language}\n{source.read_text().rstrip()}\n````\n"
    names = _tracked_files(source)
    return title + "".join(f"- [`{name}`]({source.name}/{name})\n" for name in names)


def _tracked_files(folder: Path) -> list[str]:
    """Ask Git, so that a password which somebody has put beside an example is not published."""
    command = ["git", "-c", "safe.directory=*", "ls-files"]  # CI runs as root in a user's checkout
    # A download without Git's history gets an empty list, and Git says why.
    done = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, text=True, check=False)
    return done.stdout.splitlines()


def _with_links_for_site(text: str, source: Path, checkout: Path) -> tuple[str, set[Path]]:
    """Point a page's links to their targets' places in the site. Also return the targets."""
    folder = _place_in_site(source, checkout).parent
    targets = set()

    def rewrite(match: re.Match[str]) -> str:
        link = match["path"]
        if link is None:
            return match[0]
        target = (source.parent / link).resolve()
        # The generator checks only the links to pages, and not those to pictures or other files.
        if not target.exists() or not target.is_relative_to(checkout):
            sys.exit(f"error: {source} links to {link}, which is not in the repository")
        if target.is_dir() and target.is_relative_to(checkout / "docs"):
            sys.exit(f"error: {source} links to the folder {link}. Link to a page instead.")
        targets.add(target)
        return "](" + os.path.relpath(_place_in_site(target, checkout), folder)

    return CODE_OR_LINK.sub(rewrite, text), targets
