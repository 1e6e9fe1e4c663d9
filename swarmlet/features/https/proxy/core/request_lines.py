"""Turns the lines of HAProxy's log into readable ones for ``route logs``."""

import re
from collections.abc import Collection
from typing import Final

from swarmlet.features.https.proxy.core.options import REFUSALS

_LINE: Final = re.compile(
    r"\d+ \S+ \S+ \S+ \+?(?P<ms>\d+) (?P<time>\d+) (?P<route>\w+\.\d+) "
    r"(?P<status>-?\d+) (?P<end>\S\S) \+?(?P<bytes>\d+) (?P<why>\S+) (?P<request>.*)"
)

#: Why the proxy answered: by the note of a rule, by HAProxy's termination state, or by the status.
_REASONS: Final = {
    **{why: text[0].lower() + text[1:-1] for why, (_, text) in REFUSALS.items()},
    "denied": "the login service did not admit the request",
    "SC": "no task accepted a connection",
    "sC": "no task accepted a connection in time",
    "SH": "the task closed the connection without an answer",
    "sH": "the task did not answer in time",
    "PH": "the task's answer is malformed, or its headers are too large",
    "SD": "the task cut its answer",
    "sD": "the task did not finish its answer in time",
    "403": "a network policy forbids the request",
    "431": "the headers are too large",
    "503": "too many requests wait for a task",
}


def describe_request(line: str, logged: Collection[str]) -> tuple[str, int, str] | None:
    """Parse a log line to service, time and text; None unless ``logged`` or a proxy error."""
    if (match := _LINE.match(line)) is None:
        return None
    status = match["status"]
    end = match["end"]
    keys = (match["why"], end, status if end in {"LR", "PR"} else "")
    reason = next(filter(None, map(_REASONS.get, keys)), "")
    if not reason and match["route"] not in logged:
        return None
    text = (
        f"{match['request']} {status if status != '-1' else '-'} {match['bytes']}B {match['ms']}ms"
    )
    note = ""
    if reason:
        note = f" proxy: {reason}"
    elif end[0] in "Cc":
        note = " the client gave up"
    return match["route"].partition(".")[0], int(match["time"]) * 1000, text + note
