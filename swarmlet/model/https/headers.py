"""Reads and writes the labels with the headers that a route sets.

A label has its headers between commas, on lines, or as a JSON object. With commas, it is a guess
where a value ends. Stored labels rely on that guess, so it must not change.
"""

import json
import re
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from swarmlet.model.quantities import quote_input

#: The most bytes of the headers in one label.
MAX_HEADER_TEXT: Final = 4000

#: A header's name, and its value or "" to remove it.
Header = tuple[str, str]

_NAME: Final = "[A-Za-z0-9][A-Za-z0-9_-]{0,63}"
#: A comma before a header. After a space, a word such as "data:" still belongs to the value.
NEXT_HEADER: Final = re.compile(rf",(?: +(?=[A-Z]|\w*-))?(?={_NAME}: |-{_NAME}(?:,|$))")
#: Parts of values that only look like headers: quoted text, and the rules of X-Robots-Tag.
_WITHIN_VALUE: Final = re.compile(
    r'"[^"]*"|, *(max-(snippet|image-preview|video-preview)|unavailable_after|googlebot[a-z-]*):'
)
#: The headers that delimit a message. A changed one would let a body pass as the next request.
_FRAMING: Final = frozenset({"connection", "content-length", "transfer-encoding", "upgrade"})
_BLANKS: Final = " \t\r\n"


def parse_header_name(text: str) -> str:
    if not re.fullmatch(_NAME, text):
        raise ValueError(f"{quote_input(text)} is not the name of a header")
    if text.lower() in _FRAMING:
        raise ValueError(f"the header {text} belongs to the connection, and cannot be changed")
    return text.lower()


def parse_header_names(text: str) -> tuple[str, ...]:
    names = text.replace(",", " ").split()
    if not 1 <= len(names) <= 20:
        raise ValueError("1 to 20 names of headers are wanted, such as Remote-User")
    return tuple(map(parse_header_name, names))


def parse_header(entry: str) -> Header:
    """Split one ``Name: value`` or ``-Name``."""
    match = re.fullmatch(r"-([^:]+)|([^:]+):[ \t]*([^ \t].*)", entry, re.DOTALL)
    if match is None:
        raise ValueError(f"'Name: value' or -Name is wanted, not {quote_input(entry)}")
    return match[1] or match[2], match[3] or ""


def parse_headers(text: str) -> dict[str, str]:
    """The values of a label's headers by name; "" removes one."""
    if len(text.encode(errors="replace")) > MAX_HEADER_TEXT:
        raise ValueError(f"the headers may have {MAX_HEADER_TEXT} bytes together")
    headers = {}
    for name, value in _headers_in(text.strip()):
        headers[parse_header_name(name)] = value
        # A line break would begin another header, or the body.
        if re.search(r"[\x00-\x08\x0a-\x1f\x7f\ud800-\udfff]", value):
            raise ValueError(
                f"the value of {name} has a line break, or another character that no header can "
                "have; write it on one line in UTF-8, or after >- in YAML"
            )
    return headers


def _has_commas_between(text: str) -> bool:
    return not text.startswith("{") and "\n" not in text


def _headers_in(text: str) -> list[Header]:
    if _has_commas_between(text):
        return [parse_header(entry) for entry in NEXT_HEADER.split(text)]
    if not text.startswith("{"):
        lines = (line.strip(_BLANKS) for line in text.split("\n"))
        return [parse_header(line) for line in lines if line]
    try:
        values = msgspec.json.decode(text, type=dict[str, str | None])
    except (msgspec.DecodeError, UnicodeError):
        raise ValueError(
            f'JSON such as {{"Name": "value", "Server": null}} is wanted, not {quote_input(text)}'
        ) from None
    return [(name, value or "") for name, value in values.items()]


def header_entry(name: str, value: str) -> str:
    return f"{name}: {value}" if value else f"-{name}"


def header_label(headers: Sequence[Header]) -> str:
    """The label value for these headers: a list with commas, or JSON if that would be ambiguous.

    Older releases read only the list.
    """
    trimmed = [(name, value.strip(_BLANKS)) for name, value in headers]
    text = ",".join(header_entry(*header) for header in trimmed)
    if not trimmed or _means(text, trimmed):
        return text
    return json.dumps({name: value or None for name, value in trimmed}, ensure_ascii=False)


def _means(text: str, headers: list[Header]) -> bool:
    try:
        return _headers_in(text.strip()) == headers
    except ValueError:
        return False


def join_headers(texts: Sequence[str]) -> str:
    """The label for the values of a repeated option, each of which may have several headers."""
    headers: list[Header] = []
    for text in filter(None, texts):  # an empty one must not remove the others
        try:
            headers += _typed_headers(text.strip())
        except ValueError:
            return text  # the label's parser reports it
    joined = ",".join(texts)
    return joined if _means(joined, headers) else header_label(headers)


def _typed_headers(text: str) -> Iterator[Header]:
    """Split a flag's text into headers at its commas, except those within a header's value.

    A stored label cannot be split this way, because it must keep its meaning.
    """
    if not _has_commas_between(text):
        yield from _headers_in(text)
        return
    within = [range(*match.span()) for match in _WITHIN_VALUE.finditer(text)]
    start = 0
    for comma in NEXT_HEADER.finditer(text):
        if not any(comma.start() in part for part in within):
            yield parse_header(text[start : comma.start()])
            start = comma.end()
    yield parse_header(text[start:])


def doubtful_header(text: str) -> str:
    """The first header in a label that may really be part of the previous value; or ""."""
    if not _has_commas_between(text.strip()):
        return ""
    for comma in NEXT_HEADER.finditer(text):
        if comma[0] != "," or _WITHIN_VALUE.match(text, comma.start()):
            return re.split("[:,]", text[comma.end() :])[0]
    return ""
