"""Translates GitHub's Markdown, in which the pages are written, to that of the generator."""

import re

from markdown_it import MarkdownIt

PARSER = MarkdownIt().enable("table").disable("inline")
CODE = re.compile(r"`[^`]+`")
NEED_BLANK_LINE = ("bullet_list_open", "ordered_list_open", "table_open")


def translate(text: str) -> str:
    lines = text.splitlines()
    after_blank_line = set()
    for block in PARSER.parse(text):
        if block.map is None:
            continue
        first, end = block.map
        if block.type == "list_item_open":
            # With fewer than four spaces, the generator would end the item at its code or sublist.
            marker = f"{block.info}{block.markup} "
            for number in range(first + 1, end):
                lines[number] = " " * (4 - len(marker)) + lines[number]
            # It would also join the next item to the last paragraph of this one.
            if any(not line.strip() for line in lines[first:end]):
                after_blank_line.add(end)
        elif block.type == "tr_open":
            # GitHub needs the backslash even in code, where the generator would show it.
            lines[first] = CODE.sub(lambda code: code[0].replace(r"\|", "|"), lines[first])
        elif block.type in NEED_BLANK_LINE and block.level == 0:
            after_blank_line.add(first)
    for number in sorted(after_blank_line, reverse=True):
        if lines[number - 1].strip():
            lines.insert(number, "")
    return "\n".join(lines) + "\n"
