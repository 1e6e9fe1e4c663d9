"""Writes a notification as the request that a receiver takes: JSON, Slack's form or ntfy's."""

import base64
import re
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import msgspec

from swarmlet.api.core.shapes import rfc3339
from swarmlet.control.notifications.redaction import shorten
from swarmlet.control.notifications.tracker import end_delay
from swarmlet.features.problems.feature import problem_to_json
from swarmlet.model.notifications.records import (
    Notification,
    NotificationReceiver,
    ReceiverForm,
    ReportedProblem,
)
from swarmlet.model.paths import name_first
from swarmlet.model.quantities import format_age, format_duration
from swarmlet.runtime.clock import SECOND, format_time
from swarmlet.runtime.plain_text import one_line

#: The limits of the text in bytes. Discord takes 2,000 characters, the least of the chats that
#: take Slack's form, and ntfy turns more than 4,096 bytes into an attachment.
CHAT_BYTES: Final = 2_000
NTFY_BYTES: Final = 3_800
_TITLE_BYTES: Final = 200

#: A reason is cut to at least this many bytes before problems are left out.
_MIN_LINE: Final = 160

_LABELS: Final = {"problem": "PROBLEM", "event": "EVENT", "resolved": "RESOLVED"}
_JSON: Final = ("Content-Type", "application/json")


class ReceiverRequest(NamedTuple):
    """The method, headers and body of a request, without what the URL decides."""

    method: str
    headers: tuple[tuple[str, str], ...] = ()
    body: bytes = b""


def build_request(
    receiver: NotificationReceiver, message: Notification, cluster_id: str
) -> ReceiverRequest:
    """The request that sends a message to a receiver; for a heartbeat, an empty request."""
    title = shorten(one_line(f"{receiver.cluster_name}: {_summary(message)}"), _TITLE_BYTES)
    match receiver.form:
        case ReceiverForm.HEARTBEAT:
            return ReceiverRequest("GET")
        case ReceiverForm.JSON:
            document = {
                "ID": f"{cluster_id}-{message.number or message.at}",
                "Cluster": receiver.cluster_name,
                "ClusterID": cluster_id,
                "Time": rfc3339(message.at),
                "Title": title,
                "Test": not message.entries,
                "DroppedMessages": receiver.dropped,
                "Problems": list(map(_entry_to_json, message.entries)),
            }
            return ReceiverRequest("POST", (_JSON,), msgspec.json.encode(document))
        case ReceiverForm.SLACK:
            head = f"`{shorten(_for_chat(title), 2 * _TITLE_BYTES)}`\n```\n"
            text = _text(receiver, message, CHAT_BYTES - len(head.encode()) - 4, _for_chat)
            chat = {"text": f"{head}{text}\n```", "unfurl_links": False, "unfurl_media": False}
            return ReceiverRequest("POST", (_JSON,), msgspec.json.encode(chat))
        case ReceiverForm.NTFY:
            is_bad = any(entry.status != "resolved" for entry in message.entries)
            headers = (
                ("Content-Type", "text/plain; charset=utf-8"),
                ("Title", _for_header(title)),
                ("Priority", "high" if is_bad else "default"),
                ("Tags", "warning" if is_bad else "white_check_mark"),
            )
            return ReceiverRequest(
                "POST", headers, _text(receiver, message, NTFY_BYTES, str).encode()
            )


def _entry_to_json(entry: ReportedProblem) -> object:
    return problem_to_json(entry.problem) | {
        "Status": entry.status,
        "Until": rfc3339(entry.ended_at) if entry.status == "resolved" else None,
        "Removed": entry.is_removed,
        "Returns": entry.returns,
        "Effects": entry.effects,
        "EffectCount": entry.effect_count,
    }


def _summary(message: Notification) -> str:
    if not message.entries:
        return "test message"
    first = message.entries[0]
    more = len(message.entries) - 1
    start = "resolved: " if first.status == "resolved" else ""
    return f"{start}{first.problem.title}{f' (and {more} more)' if more else ''}"


def _line(entry: ReportedProblem) -> str:
    problem = entry.problem
    start = f"{_LABELS[entry.status]} {problem.title}"
    if entry.status == "resolved":
        ending = "it was removed" if entry.is_removed else "it ended"
        return f"{start}: {ending} after {format_age(entry.ended_at - problem.since)}"
    parts = [
        f"{start}{'; ' if ': ' in start else ': '}{problem.reason}",
        f"({format_time(problem.since)})",
    ]
    if entry.effects:
        effects = [*entry.effects, *[""] * (entry.effect_count - len(entry.effects))]
        parts.append(f"As a result: {name_first(effects, len(entry.effects))}.")
    if problem.advice:
        parts.append(f"Next: {problem.advice}")
    if entry.returns:
        calm = format_duration(round(end_delay(entry.returns) * SECOND))
        parts.append(f"(It has returned, so it counts as resolved only after {calm} without it.)")
    return " ".join(parts)


def _text(
    receiver: NotificationReceiver, message: Notification, limit: int, escape: Callable[[str], str]
) -> str:
    """A line for each problem, in at most ``limit`` bytes. The last line counts those left out."""

    def lines() -> Iterator[str]:
        if receiver.dropped:
            yield f"{receiver.dropped} earlier messages were dropped while this receiver failed."
        yield from map(_line, message.entries)
        if not message.entries:
            yield "Messages about problems of this cluster will arrive here."

    escaped = [escape(one_line(line)) for line in lines()]
    room = limit - len(f"… and {len(escaped)} more".encode())
    share = max(_MIN_LINE, room // len(escaped) - 1)
    kept = list[str]()
    for line in (shorten(line, share) for line in escaped):
        room -= len(line.encode()) + 1
        if room < 0:
            return "\n".join([*kept, f"… and {len(escaped) - len(kept)} more"])
        kept.append(line)
    return "\n".join(kept)


def _for_chat(text: str) -> str:
    """Text for a code block of Slack, Mattermost or Discord: no end of the block, no mention.

    Slack reads ``<!channel>`` even in code. The others find ``@name`` in the text itself, so a
    space of no width follows each ``@``. They would also show ``&amp;``, so most ``&`` stay.
    """
    text = re.sub(r"&(?=#?\w+;)", "&amp;", text).replace("<", "&lt;").replace(">", "&gt;")
    return text.replace("`", "'").replace("@", "@\u200b")


def _for_header(text: str) -> str:
    """A header's value, encoded by RFC 2047 unless it is plain ASCII."""
    if text.isascii() and "=?" not in text:
        return text.strip()
    return f"=?UTF-8?B?{base64.b64encode(text.encode()).decode()}?="
