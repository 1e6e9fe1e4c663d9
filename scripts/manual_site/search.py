"""Makes the index that the site's search reads, with Pagefind.

The generator's own search has no stemming, and cannot rank a guide above the reference. Only its
list of the manual's sections is used. theme/search.js puts the questions to the index.
"""

import html
import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import TypedDict
from urllib.parse import urljoin

#: Pages that stand among the guides or the reference, but mention every subject in passing.
BACKGROUND = (
    "contents/",
    "measured/",
    "older-releases/",
    "reference/api/",
    "reference/log-events/",
)

#: After its opening, this page says how things are tested, and not how to do them.
EVIDENCE = "trust/"

#: The sections with which a guide opens: its introduction, and the example of the usual case.
OPENING = 2

#: Parts of a page, as the generator writes them.
HEADING = re.compile(r"<h[1-6]")
SYMPTOMS = re.compile(r"<th>symptom</th>.*?</table>", re.DOTALL)
ROW = re.compile(r"<tr>\s*<td>(.*?)</td>\s*<td>(.*?)</td>", re.DOTALL)
ONE_LINK = re.compile(r'<a [^>]*href="([^"]*)"[^>]*>(?:(?!</a>).)*</a>')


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
    # As one long section, a table of symptoms would rank low for each of them. So each row is a
    # record too. A row that only links to a section would take that section's place among the
    # results, so its symptom becomes a second heading of that section instead.
    symptoms: defaultdict[str, list[str]] = defaultdict(list)
    for number, section in enumerate(sections):
        for row, (symptom, cure) in enumerate(_symptom_rows(site, section)):
            if link := ONE_LINK.fullmatch(cure):
                symptoms[urljoin("/" + section["location"], link[1])[1:]].append(symptom)
            else:
                part: Section = {**section, "title": symptom, "text": f"<p>{cure}</p>"}
                (records / f"{number}-{row}.html").write_text(_record(part, [], "guide", []))
    above: list[Section] = []
    page_start = 0
    for number, section in enumerate(sections):
        above = [earlier for earlier in above if earlier["level"] < section["level"]]
        if not above:
            page_start = number
        if section["text"] or not above:
            kind = _kind(section, is_opening=number - page_start < OPENING)
            record = _record(section, above, kind, symptoms[section["location"]])
            (records / f"{number}.html").write_text(record)
        above.append(section)
    options = ["--silent", "--site", str(records), "--output-path", str(site / "pagefind")]
    subprocess.run([sys.executable, "-m", "pagefind", *options], check=True)


def _symptom_rows(site: Path, section: Section) -> list[tuple[str, str]]:
    """List the symptom and the cure in each row of a section's tables of symptoms."""
    page, _, anchor = section["location"].partition("#")
    # The generator's list has a table's words, but not its rows.
    built = (site / page / "index.html").read_text()
    text = built.partition(f'id="{anchor}"' if anchor else "<h1")[2]
    text = HEADING.split(text, maxsplit=1)[0]
    return [row for table in SYMPTOMS.findall(text) for row in ROW.findall(table)]


def _kind(section: Section, *, is_opening: bool) -> str:
    """Name the kind of section. theme/search.js gives each kind its weight."""
    part = section["path"][0] if section["path"] else ""
    if section["location"].partition("#")[0] in BACKGROUND:
        return "background"
    if section["location"].startswith(EVIDENCE) and not is_opening:
        return "reference"
    if part in ("Start", "Guides"):
        return "opening" if is_opening else "guide"
    if part == "Reference":
        return "reference"
    return "background"


def _record(section: Section, above: list[Section], kind: str, symptoms: list[str]) -> str:
    """Make a page of one section. The headings above it say what it is about, too."""
    place = html.escape(" / ".join(section["path"][:1] + section["path"][1:][-1:]))
    context = " ".join(earlier["title"] for earlier in above)
    return f"""<html lang="en"><head><meta charset="utf-8">
<meta data-pagefind-filter="kind[content]" content="{kind}">
<meta data-pagefind-meta="link[content]" content="./{html.escape(section["location"])}">
<meta data-pagefind-meta="place[content]" content="{place}">
</head><body>
<div data-pagefind-ignore><p data-pagefind-meta="context">{context}</p></div>
<div data-pagefind-ignore><p data-pagefind-meta="symptoms">{" ".join(symptoms)}</p></div>
<h1>{section["title"]}</h1>
{section["text"]}
</body></html>
"""
