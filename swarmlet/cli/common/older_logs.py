"""Reads logs from a manager with 0.1.0 or 0.2.0: one stream for each service or task."""

import queue
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Final

from swarmlet.api.core.log_lines import SYSTEM_ERROR
from swarmlet.cli.app import App
from swarmlet.cli.common import message_codes
from swarmlet.cli.common.api_objects import ApiTask, decode
from swarmlet.cli.common.log_lines import EVERYTHING, LogPart, LogSource, TaskLogLine, stream_lines
from swarmlet.cli.common.tasks import NameCache
from swarmlet.client.api import Json, quote_segment

#: The maximum number of batches of lines that are queued for printing.
WAITING: Final = 16


def read_older_logs(
    app: App, sources: Sequence[LogSource], query: Mapping[str, str]
) -> Iterator[LogPart]:
    """Yield the logs in the form of a merged log. ``query`` has follow, tail and since."""
    readers = [partial(stream_lines, app, source, {**EVERYTHING, **query}) for source in sources]
    if query["follow"] == "1":
        batches = _read_concurrently(readers)
    else:
        batches = (lines for reader in readers for lines in reader())
        if query["tail"] != "all":  # few enough to be put in order
            all_lines = [line for lines in batches for line in lines]
            batches = iter([sorted(all_lines, key=attrgetter("time"))])
    names, seen_ids = NameCache(app), {""}
    for lines in batches:
        new = {line.task: line for line in lines if line.task not in seen_ids}
        seen_ids.update(new)
        errors = (
            line.text.decode(errors="replace") for line in lines if line.stream == SYSTEM_ERROR
        )
        yield LogPart(
            [_task(app, names, line) for line in new.values()],
            [line for line in lines if line.stream != SYSTEM_ERROR],
            [{"Message": message_codes.missing_log_reasons(e), "Failed": True} for e in errors],
        )


def _task(app: App, names: NameCache, line: TaskLogLine) -> Json:
    task = app.client.find(f"/tasks/{quote_segment(line.task)}")
    name, node = names.task(decode(task, ApiTask)) if task else line.task, names.node(line.node)
    return {"ID": line.task, "Name": name, "Node": node, "Ended": False}


def _read_concurrently(
    readers: Sequence[Callable[[], Iterator[list[TaskLogLine]]]],
) -> Iterator[list[TaskLogLine]]:
    """Yield batches from several logs as they arrive, each read by a daemon thread."""
    batches: queue.Queue[list[TaskLogLine] | Exception | None] = queue.Queue(WAITING)

    def run(reader: Callable[[], Iterator[list[TaskLogLine]]]) -> None:
        try:
            for lines in reader():
                batches.put(lines)
            batches.put(None)
        except Exception as exc:  # noqa: BLE001 - raised again in the main thread
            batches.put(exc)

    for reader in readers:
        threading.Thread(target=run, args=(reader,), daemon=True).start()
    remaining = len(readers)
    while remaining:
        batch = batches.get()
        if isinstance(batch, Exception):
            raise batch
        if batch is None:
            remaining -= 1
        else:
            yield batch
