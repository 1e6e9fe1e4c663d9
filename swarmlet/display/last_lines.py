"""Chooses the log lines that explain a failure, for ``service why`` and the web page. Pure."""

from collections.abc import Iterable
from typing import Final

LAST_LINES: Final = 3


def failing_task(task_ids: Iterable[str]) -> str:
    """The task whose log is shown: the last non-empty ID in ``task_ids``, or ""."""
    return next(filter(None, reversed(list(task_ids))), "")
