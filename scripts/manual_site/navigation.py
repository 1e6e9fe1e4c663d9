"""Makes the site's navigation from the index of the manual, so that pages are listed only once."""

import re

HEADING = re.compile(r"(#{2,3}) (.+)")
LINK_TO_WHOLE_PAGE = re.compile(r"\[([^\]]+)\]\(([\w/-]+\.md)\)")

#: Each entry gives a title to a page, or to a list of further entries.
Entries = list[dict[str, "str | Entries"]]


def read_navigation(index: str) -> Entries:
    """Turn headings into parts and their groups. A page stands where it is first linked in one."""
    parts: Entries = []
    part: Entries = []
    group: Entries = []
    listed = set()
    for line in index.splitlines():
        if heading := HEADING.fullmatch(line):
            level, title = heading.groups()
            group = []
            if level == "##":
                part = group
                parts.append({title: part})
            else:
                part.append({title: group})
        elif parts:
            for title, page in LINK_TO_WHOLE_PAGE.findall(line):
                if page not in listed:
                    listed.add(page)
                    group.append({title: page})
    return [*parts, {"All pages": "contents.md"}]
