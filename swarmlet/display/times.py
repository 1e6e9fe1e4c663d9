"""Formats times in the reader's time zone, and adds how far away future ones are. Pure."""

import datetime as dt
import re
from collections.abc import Iterator
from typing import Final

from swarmlet.display.cluster import ClusterModel
from swarmlet.model.quantities import format_age
from swarmlet.runtime.clock import SECOND, Instant

_MINUTE: Final = 60 * SECOND


def local_time(cluster: ClusterModel, instant: int, *, millis: bool = False) -> str:
    """An instant in the reader's zone: ``14:02:10`` today, else ``15 Mar 03:00:00``."""
    moment = dt.datetime.fromtimestamp(instant // SECOND, cluster.zone)
    today = dt.datetime.fromtimestamp(cluster.at // SECOND, cluster.zone)
    text = f"{moment:%H:%M:%S}"
    if millis:
        text += f".{instant % SECOND // 1_000_000:03}"
    if moment.year != today.year:
        return f"{moment.day} {moment:%b %Y} {text}"
    if moment.date() != today.date():
        return f"{moment.day} {moment:%b} {text}"
    return text


def time_left(cluster: ClusterModel, instant: int) -> str:
    """The wait for an instant, such as ``in 5 minutes``; "" if it has passed."""
    wait = instant - cluster.at
    if wait <= 0:
        return ""
    if wait > _MINUTE:
        # Else a wait of five minutes would read as four from its first second on.
        wait += _MINUTE // 2
    return f"in {format_age(wait, in_words=True)}"


def local_text(cluster: ClusterModel, text: str) -> str:
    """A manager's sentence with its times in the reader's zone, and the wait for each deadline."""
    return "".join(
        part if isinstance(part, str) else local_deadline(cluster, part)
        for part in split_at_times(cluster, text)
    )


def local_deadline(cluster: ClusterModel, instant: int) -> str:
    """An instant that may be still to come: ``14:07:10 (in 5 minutes)``."""
    text = local_time(cluster, instant)
    wait = time_left(cluster, instant)
    return f"{text} ({wait})" if wait else text


def split_at_times(cluster: ClusterModel, text: str) -> Iterator[str | Instant]:
    """Split a manager's sentence into texts and instants, at the times that it has listed.

    No wording is expected here. A time that is not listed stays as it is, with its zone.
    """
    spellings = [spelling for spelling in cluster.times if spelling in text]
    if not spellings:
        yield text
        return
    for piece in re.split(f"({'|'.join(map(re.escape, spellings))})", text):
        yield cluster.times.get(piece, piece)


def from_stamp(stamp: str) -> Instant:
    """The instant of a timestamp of the API, to the second; 0 for ""."""
    return Instant(int(dt.datetime.fromisoformat(stamp).timestamp()) * SECOND if stamp else 0)
