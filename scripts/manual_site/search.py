"""Makes the index that the site's search reads, with Pagefind.

The generator's own search has no stemming, and cannot rank a guide above the reference. Only its
list of the manual's sections is used. theme/search.js puts the questions to the index.
"""

import html
import json
import subprocess
import sys
from pathlib import Path
from typing import TypedDict

#: Pages that stand among the guides or the reference, but mention every subject in passing.
BACKGROUND = (
    "contents/",
    "measured/",
    "older-releases/",
    "reference/api/",
    "reference/log-events/",
)

#: The sections with which a guide opens: its introduction, and the example of the usual case.
OPENING = 2


class Section(TypedDict):
    """A heading and the text up to the next one, as the generator lists them."""

    location: str
    level: int
    title: str
    text: str
    #: Where the page stands in the navigation, such as ["Guides", "Keep data", "Volumes"].
    path: list[str]


def index_site(site: Path, records: Path) -> None:
    """Add the index to a built site. Each section is a record, so that a result leads to it."""
    listing = site / "search.json"
    sections: list[Section] = json.loads(listing.read_text())["items"]
    listing.unlink()
    records.mkdir()
    above: list[Section] = []
    page_start = 0
    for number, section in enumerate(sections):
        above = [earlier for earlier in above if earlier["level"] < section["level"]]
        if not above:
            page_start = number
        if section["text"] or not above:
            kind = _kind(section, is_opening=number - page_start < OPENING)
            (records / f"{number}.html").write_text(_record(section, above, kind))
        above.append(section)
    options = ["--silent", "--site", str(records), "--output-path", str(site / "pagefind")]
    subprocess.run([sys.executable, "-m", "pagefind", *options], check=True)


def _kind(section: Section, *, is_opening: bool) -> str:
    """Name the kind of section. theme/search.js gives each kind its weight."""
    part = section["path"][0] if section["path"] else ""
    if section["location"].partition("#")[0] in BACKGROUND:
        return "background"
    if part in ("Start", "Guides"):
        return "opening" if is_opening else "guide"
    if part == "Reference":
        return "reference"
    return "background"


def _record(section: Section, above: list[Section], kind: str) -> str:
    """Make a page of one section. The headings above it say what it is about, too."""
    place = html.escape(" / ".join(section["path"][:1] + section["path"][1:][-1:]))
    context = " ".join(earlier["title"] for earlier in above)
    return f"""<html lang="en"><head><meta charset="utf-8">
<meta data-pagefind-filter="kind[content]" content="{kind}">
<meta data-pagefind-meta="link[content]" content="./{html.escape(section["location"])}">
<meta data-pagefind-meta="place[content]" content="{place}">
</head><body>
<div data-pagefind-ignore><p data-pagefind-meta="context">{context}</p></div>
<h1>{section["title"]}</h1>
{section["text"]}
</body></html>
"""
