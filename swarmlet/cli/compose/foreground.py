"""``compose up`` without ``-d``: shows the logs until the services end, and stops them at ^C."""

import socket
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.common.log_lines import TaskLogLine
from swarmlet.cli.common.times import to_unix_time
from swarmlet.cli.compose.down import stop_in_order
from swarmlet.cli.compose.exits import AbortRule, Exits
from swarmlet.cli.compose.logs import as_in_compose
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.errors import DidNotConverge
from swarmlet.cli.interruption import interrupted_by_sigterm
from swarmlet.cli.logs import LogOptions, show_service_logs
from swarmlet.cli.service.convergence import ServiceProgress, fetch_progress
from swarmlet.cli.stacks.turn import describe, read_turns
from swarmlet.client.api import Client, RemoteError
from swarmlet.client.system import get_info
from swarmlet.errors import SwarmletError
from swarmlet.model.api.plan_routes import PlanSummary

#: Seconds between two looks at the services.
_PERIOD: Final = 1.5


class Attendance(NamedTuple):
    """What an attached ``up`` shows and watches: its services, abort rule and log options."""

    attached: Sequence[str]
    abort: AbortRule
    timestamps: bool
    no_log_prefix: bool


class _Bookmark:
    """How far each stream of each task has been shown, so that a second reading repeats nothing."""

    def __init__(self) -> None:
        #: By task and stream: a line's time, and its number among the lines with that time.
        self._read: dict[tuple[str, int], tuple[bytes, int]] = {}
        self._shown: dict[tuple[str, int], tuple[bytes, int]] = {}

    def is_new(self, line: TaskLogLine) -> bool:
        key = (line.task, line.stream)
        time, number = self._read.get(key, (b"", 0))
        self._read[key] = (line.time, number + 1 if line.time == time else 1)
        return self._read[key] > self._shown.get(key, (b"", 0))

    def rewind(self) -> None:
        self._shown = self._read
        self._read = {}


def attend(app: App, project: ComposeProject, deploy: Callable[[], None], how: Attendance) -> int:
    """Deploy, follow the services, and return the status. Raises DidNotConverge for a failure."""
    # By the cluster's clock, which the lines have. A laptop's may be minutes ahead.
    began = to_unix_time("--since", get_info(app.client).system_time or "0s")
    bookmark = _Bookmark()
    log = as_in_compose(project, LogOptions(timestamps=how.timestamps, raw=how.no_log_prefix))
    log = log._replace(since=began, is_new=bookmark.is_new)
    names = list(map(project.full_name, how.attached))
    chosen = [*(project.named or project.enabled)]
    if how.abort.status_from not in {"", *chosen}:
        chosen.append(how.abort.status_from)
    awaited = list(map(project.full_name, chosen))
    exits = Exits(app, project, {*chosen, *how.attached}, how.abort)

    def is_over(client: Client) -> bool:
        have_ended = _have_ended(client, awaited)  # first, or the last exit could be missed
        exits.look(client)
        return have_ended or exits.cause is not None

    # A supervisor ends this command by SIGTERM, and means the services.
    is_deployed = False
    with interrupted_by_sigterm():
        try:
            _deploy(app, deploy, names, log)
            is_deployed = True
            project.read_again()
            _follow(app, names, is_over, log)
        except KeyboardInterrupt:
            # A stop would end the work for which this command has only waited, and cut its job.
            other = None if is_deployed else _work_of_others(app, project)
            if other:
                app.note(f"nothing is stopped, since {describe(other)} goes on")
            else:
                app.note("stopping the services; press Ctrl-C again not to wait for that")
                stop_in_order(app, ComposeProject(app), chosen)
            raise KeyboardInterrupt from None  # supervisors expect status 130 for both signals
    if exits.cause is not None:
        stop_in_order(app, project, chosen)
    if names:
        bookmark.rewind()
        _show_rest(app, names, log)
    if exits.cause is not None or how.abort.status_from:
        return exits.status()
    for status in _statuses(app.client, awaited):
        if status.failed:
            advice = f"swarmlet service why {status.name}"
            raise DidNotConverge(f"{status.name} has failed", why=status.failed, advice=advice)
    return 0


def _work_of_others(app: App, project: ComposeProject) -> PlanSummary | None:
    """The operation that is changing the stack now, unless it is this command's deployment."""
    turns = read_turns(app, project.name)
    if project.turns is None or turns is None or not turns.ahead:
        return None
    first = turns.ahead[0]
    return None if first.id == project.turns.next_id else first


def _deploy(app: App, deploy: Callable[[], None], names: Sequence[str], log: LogOptions) -> None:
    try:
        deploy()
    except DidNotConverge:
        for name in names:
            with suppress(SwarmletError):  # the deployment did not get to it
                show_service_logs(app, [name], log)
        raise


def _follow(
    app: App, names: Sequence[str], is_over: Callable[[Client], bool], log: LogOptions
) -> None:
    if is_over(app.client):
        if names:
            show_service_logs(app, names, log)
        return
    app.note("Ctrl-C stops the services; with -d, they run without this command")
    ended = threading.Event()
    client = app.client_with_timeout(timeout=app.timeout)

    def end_with_services(stream: socket.socket | None) -> None:
        while not ended.wait(_PERIOD):
            with suppress(SwarmletError):  # the next look may find a manager
                if is_over(client):
                    ended.set()
        if stream is not None:
            with suppress(OSError):
                stream.shutdown(socket.SHUT_RDWR)

    def watch(stream: socket.socket) -> None:
        threading.Thread(target=end_with_services, args=(stream,), daemon=True).start()

    try:
        if names:
            show_service_logs(app, names, log._replace(follow=True, on_open=watch))
        else:
            end_with_services(None)
    except (SwarmletError, ValueError):
        if not ended.is_set():  # else the stream was cut on purpose
            raise
    finally:
        ended.set()


def _show_rest(app: App, names: Sequence[str], log: LogOptions) -> None:
    """Read the logs once more after the services have ended, to show their last lines.

    A followed log is cut at that moment, however many lines are still on their way.
    """
    try:
        show_service_logs(app, names, log)
    except SwarmletError as error:  # the exit status is that of the services
        app.warn(f"the last lines of the logs may be missing: {error}")


def _statuses(client: Client, names: Sequence[str]) -> list[ServiceProgress]:
    """The progress of those services that have not been removed."""
    statuses = []
    for name in names:
        try:
            statuses.append(fetch_progress(client, name)[1])
        except RemoteError as error:
            if error.status != 404:
                raise
    return statuses


def _have_ended(client: Client, names: Sequence[str]) -> bool:
    return all(status.has_ended for status in _statuses(client, names))
