"""Follows a long-running operation of any kind until it ends."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from swarmlet.cli.app import App
from swarmlet.cli.common.polling import poll
from swarmlet.cli.errors import DidNotConverge
from swarmlet.client.api import if_route_is_unknown
from swarmlet.client.typed import ask
from swarmlet.errors import NotSupported
from swarmlet.model.api.work import LIST_WORK, Work, WorkQuery, WorkState
from swarmlet.runtime.clock import Instant
from swarmlet.runtime.plain_text import one_line

#: Further seconds between two looks at work. Each has the manager list all of it.
_PAUSE: Final = 0.5


def fetch_work(app: App, name: str = "") -> Sequence[Work]:
    too_old = NotSupported(
        "the manager runs an older release of swarmlet, which has no list of work",
        advice="upgrade it; until then, see swarmlet stack history STACK and swarmlet volume ls",
    )
    with if_route_is_unknown(too_old):
        return ask(app.client, LIST_WORK, WorkQuery(name)).work


def follow_work(
    app: App,
    work: Work,
    limit: float | None = None,
    *,
    earlier: Sequence[Work] = (),
    show_crashes: Callable[[Sequence[str]], None] = lambda _services: None,
) -> Work:
    """Print an operation's progress until it ends or has a failure, and return its last record.

    ``earlier`` has the records that were listed before; an ended one of them is not the outcome.
    Raises DidNotConverge after ``limit`` seconds.
    """
    shown = ""
    for latest in poll(app, partial(fetch_work, app, work.id), limit):
        # Scheduled work shares its ID with its previous run, whose outcome is not this one's.
        news = [each for each in latest if each.is_open or each not in earlier]
        if not news and work.is_gone_when_done:
            return replace(work, state=WorkState.SUCCEEDED, details="")
        if not news:
            details = "it was cancelled, replaced or removed"
            return replace(
                work,
                state=WorkState.FAILED,
                details=details,
                was_overtaken=True,
                advice="swarmlet work ls",
            )
        work = news[0]
        if not work.is_open:
            return replace(work, ended_at=Instant(0))  # its user has seen when
        if work.early_failure:
            return work
        if work.details != shown:
            shown = work.details
            app.note(app.local_times(one_line(shown)))
        show_crashes(work.crashing)
        app.sleep(_PAUSE)
    raise DidNotConverge(
        f"{work.title} did not end within {limit:g} s, and goes on",
        why=one_line(work.details),
        advice=f"swarmlet work follow {work.id}",
    )
