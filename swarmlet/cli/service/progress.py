"""Draws the progress of a wait on a terminal."""

import sys
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import Final

from rich.console import Console
from rich.live import Live as RichLive
from rich.text import Text

from swarmlet.cli.service.convergence import ServiceProgress
from swarmlet.runtime.plain_text import one_line

BAR: Final = 20
#: The maximum number of problems drawn below one service.
SHOWN_TROUBLES: Final = 3


class LiveProgress:
    """One progress bar for each service, with its problems below it, redrawn in place."""

    def __init__(self, live: RichLive) -> None:
        self._live = live
        self._console = live.console

    def show(self, statuses: Sequence[ServiceProgress], *, stable_in: float | None) -> None:
        unicode = self._console.encoding.lower().startswith("utf")
        text = render_progress(
            statuses, stable_in=stable_in, height=self._console.height, unicode=unicode
        )
        self._live.update(text, refresh=True)

    def print_line(self, text: str) -> None:
        """Print one line above the bars."""
        self._console.print(Text(one_line(text)))


@contextmanager
def live_progress(*, color: bool) -> Generator[LiveProgress]:
    """Show progress bars on stderr for the duration of the block."""
    console = Console(file=sys.stderr, no_color=not color, highlight=False, markup=False)
    with RichLive(
        console=console, auto_refresh=False, redirect_stdout=False, redirect_stderr=False
    ) as live:
        yield LiveProgress(live)


def render_progress(
    statuses: Sequence[ServiceProgress],
    *,
    stable_in: float | None,
    height: int,
    unicode: bool = True,
) -> Text:
    """Render one frame; if it is too tall, unfinished services come first. Markup is ignored."""
    full, empty = ("█", "░") if unicode else ("#", ".")
    name = max((len(status.name) for status in statuses), default=0)
    max_lines = max(3, height - 3)
    visible = list(statuses)
    if len(visible) > max_lines:
        visible = sorted(visible, key=lambda status: status.converged)[: max_lines - 1]
    text = Text(no_wrap=True, overflow="ellipsis")
    for status in visible:
        share = 1.0 if status.desired == 0 else min(1.0, status.progress / status.desired)
        done = int(BAR * share)
        text.append(f"service {one_line(status.name):<{name}}  ")
        text.append(full * done + empty * (BAR - done), style=_bar_colour(status))
        text.append(f" {one_line(status.line)}\n")
        for problem in status.troubles[:SHOWN_TROUBLES]:
            style = "dim" if problem.is_starting else "yellow"
            text.append(f"  {one_line(problem.progress_line)}\n", style=style)
    if len(visible) < len(statuses):
        text.append(f"… and {len(statuses) - len(visible)} more\n")
    if stable_in is not None:
        text.append(
            f"checking for {stable_in:.0f} s that the tasks keep running … ctrl-c ends only this "
            "command\n"
        )
    text.right_crop(1)
    return text


def _bar_colour(status: ServiceProgress) -> str:
    if status.failed:
        return "red"
    return "green" if status.converged else "blue"
