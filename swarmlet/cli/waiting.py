"""Waits until services run as asked, and shows it: live on a terminal, line by line on a pipe."""

import datetime as dt
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import replace
from math import ceil
from types import TracebackType
from typing import Any, Final, Protocol, Self, TypeVar

from swarmlet.cli.app import App
from swarmlet.cli.convergence import Standing, Trouble, read
from swarmlet.cli.problems import DidNotConverge, plain
from swarmlet.client import DaemonUnreachable, RemoteError

Json = Any
T = TypeVar("T")

_DIGITS: Final = re.compile(r"\d+")

#: Docker's rhythm.
POLL: Final = 0.2
#: What runs must go on running for so long, unless the service's update says another time.
MONITOR: Final = 5.0
NANOS: Final = 1e9
#: A lost leader or a restarted daemon is no failure of the service: this long it may be silent.
SILENCE: Final = 30.0
#: Lines of trouble that are shown of one service.
SHOWN: Final = 3
#: A global service for which no node fits never gets a task; after this it counts as converged.
NO_NODE: Final = 5.0
#: Without ``--timeout``, the wait ends when a service is stuck for so many seconds.
PROGRESS_DEADLINE: Final = 120.0
#: An update gets longer: it passes over tasks without a node while it replaces the others.
UPDATE_DEADLINE: Final = 600.0
#: So many ends of the tasks of one slot are a crash loop.
CRASH_LOOP: Final = 3


class View(Protocol):
    """Shows how the wait goes."""

    def __enter__(self) -> Self: ...
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        at: TracebackType | None,
    ) -> None: ...

    def show(self, standings: Sequence[Standing], *, stable_in: float | None) -> None:
        """Show where the services stand; ``stable_in`` counts down once all have converged."""
        ...

    def say(self, text: str) -> None:
        """Show one line beside it."""
        ...


class Lines:
    """For pipes: one plain line for each change of state.

    What flaps would fill them: a text is told at its first, second, fourth … time only.
    """

    def __init__(self, app: App) -> None:
        self._app = app
        self._before: dict[str, str] = {}
        self._times: Counter[str] = Counter()
        self._told: set[tuple[str, str, int]] = set()
        self._watching = False

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        at: TracebackType | None,
    ) -> None:
        pass

    def show(self, standings: Sequence[Standing], *, stable_in: float | None) -> None:
        """Print what changed since last time."""
        for one in standings:
            if self._before.get(one.name) != one.line:
                self._before[one.name] = one.line
                self._seldom(f"service {one.name}: {one.line}")
            for trouble in one.troubles[:SHOWN]:
                self._trouble(trouble)
        if stable_in is not None and not self._watching:
            self._seldom(f"checking for {stable_in:.0f} s that the tasks keep running")
        self._watching = stable_in is not None

    def _seldom(self, text: str) -> None:
        self._times[text] += 1
        times = self._times[text]
        if times.bit_count() == 1:
            self.say(f"{text} ({times} times)" if times > 1 else text)

    def _trouble(self, trouble: Trouble) -> None:
        """Tell a reason at its first, second, fourth … time, whatever numbers it holds."""
        key = (trouble.task, _DIGITS.sub("", trouble.words), trouble.times.bit_length())
        if key not in self._told:
            self._told.add(key)
            self._app.note(plain(f"  {trouble}"))

    def say(self, text: str) -> None:
        """Print one line."""
        self._app.note(plain(text))


def wait(
    app: App,
    ids: Sequence[str],
    *,
    timeout: float | None,
    follow: str,
    enough: Callable[[Standing], bool] | None = None,
    unchanged: Container[str] = (),
) -> list[Standing]:
    """Wait until all services have converged and stayed so. Raises DidNotConverge.

    ``follow`` is the command that shows the progress to somebody who interrupts the wait. With
    ``enough`` the wait ends as soon as it is true of each. Services that are ``unchanged`` have
    stayed up already if their tasks are old enough; what is undone there was another's.
    """
    if not ids:
        return []
    watch = _Watch(app, ids, enough, unchanged)
    with _view(app) as view:
        try:
            return watch.run(view, timeout)
        except KeyboardInterrupt:
            view.say(f"the change continues; follow it with: {follow}")
            raise
        except DidNotConverge:
            for line in last_words(app, watch.troubles()):
                view.say(line)
            raise


def last_words(app: App, troubles: Iterable[Trouble]) -> list[str]:
    """What the task said last that failed last, if it can be had."""
    idents = [trouble.ident for trouble in troubles if trouble.ident]
    if not idents:
        return []
    from swarmlet.cli.logs import last_lines  # it costs, and is rarely needed

    lines = last_lines(app, idents[-1], SHOWN)
    more = f"  (end of its log; for all lines: swarmlet task logs {idents[-1]})"
    return [*(f"  | {line}" for line in lines), more] if lines else []


def _view(app: App) -> View:
    if app.terminal(err=True) and not app.quiet and not _dumb():
        from swarmlet.cli.live import Live

        return Live(color=app.colorful(err=True))
    return Lines(app)


def _dumb() -> bool:
    import os

    return os.environ.get("TERM") == "dumb"


class Patience:
    """Asks the daemon again and again: a lost leader or a restart is silence, for a while."""

    def __init__(self, app: App, say: Callable[[str], None]) -> None:
        self._app = app
        self._say = say
        self._silent_since: float | None = None

    def ask(self, read: Callable[[], T]) -> T | None:
        """What is read; None while nobody answers. Raises what was wrong after too long."""
        try:
            found = read()
        except (DaemonUnreachable, RemoteError) as error:
            if isinstance(error, RemoteError) and error.status != 503:
                raise
            now = self._app.monotonic()
            if self._silent_since is None:
                self._silent_since = now
                self._say(f"no answer at the moment ({error.message}); still trying")
            if now - self._silent_since > SILENCE:
                raise
            return None
        self._silent_since = None
        return found


class _ProgressDeadline:
    """Notices a service that gets no further because its tasks find no node or keep ending.

    A service that is only slow (a large image, a long job) never exceeds it.
    """

    def __init__(self) -> None:
        #: Seconds without progress, once they are too many; else 0.
        self.exceeded = 0.0
        self._best = 0
        self._troubled_since: float | None = None
        self._ended: defaultdict[str, set[str]] = defaultdict(set)

    def observe(self, service: Json, standing: Standing, now: float) -> None:
        """Take one answer of the manager."""
        if standing.progress > self._best:
            self._best, self._troubled_since = standing.progress, None
            self._ended.clear()
        self.exceeded = 0.0
        if standing.converged or not standing.troubles:
            return
        if self._troubled_since is None:
            self._troubled_since = now
        all_wait = standing.others.keys() <= {"pending", "waiting", "complete"}
        unplaced = all_wait and all(trouble.placeless for trouble in standing.troubles)
        stuck = self._ended_again(service) or unplaced
        limit = _update_deadline(service["Spec"]) if standing.updating else PROGRESS_DEADLINE
        if stuck and now - self._troubled_since > limit:
            self.exceeded = now - self._troubled_since

    def _ended_again(self, service: Json) -> bool:
        """Whether a crash loop without a limit has made another round."""
        policy = service["Spec"]["TaskTemplate"].get("RestartPolicy") or {}
        if policy.get("MaxAttempts") and not policy.get("Window"):
            return False
        again = False
        for reason in service["Health"]["Reasons"]:
            ended = self._ended[reason["Task"]]
            if reason["Cause"] in ("failing", "restarting") and reason["TaskID"] not in ended:
                ended.add(reason["TaskID"])
                again |= len(ended) >= CRASH_LOOP
        return again


def _update_deadline(spec: Json) -> float:
    """Pauses that the service asks for do not count."""
    configs = (spec.get(key) or {} for key in ("UpdateConfig", "RollbackConfig"))
    pause: int = max(config.get("Delay", 0) + config.get("Monitor", 0) for config in configs)
    grace: int = spec["TaskTemplate"]["ContainerSpec"].get("StopGracePeriod", 0)
    return UPDATE_DEADLINE + (pause + grace) / NANOS


class _Watch:
    def __init__(
        self,
        app: App,
        ids: Sequence[str],
        enough: Callable[[Standing], bool] | None,
        unchanged: Container[str],
    ) -> None:
        self.app = app
        self.ids = ids
        self._enough = enough
        self._unchanged = unchanged
        self.monitor = MONITOR
        self._troubles: dict[str, Trouble] = {}
        self._started = app.monotonic()
        self._all_since: float | None = None
        self._undone: dict[str, str] = {}
        #: Unchanged ones that have run for as long as anybody would watch them.
        self._proven: set[str] = set()
        self._lacking: dict[tuple[str, str], Sequence[str]] = {}
        self._deadlines: defaultdict[str, _ProgressDeadline] = defaultdict(_ProgressDeadline)

    def run(self, view: View, timeout: float | None) -> list[Standing]:
        standings: list[Standing] = []
        patience = Patience(self.app, view.say)
        while True:
            now = self.app.monotonic()
            read = patience.ask(self._judge_all)
            if read is not None:
                standings = read
                self._troubles |= {one.name: one.troubles[0] for one in read if one.troubles}
                if self._settled(standings, now, view):
                    return standings
            if timeout is None:
                self._demand_progress(standings)
            elif now - self._started > timeout:
                raise _late(standings, timeout, self._troubles)
            self.app.sleep(POLL)

    def _demand_progress(self, standings: Sequence[Standing]) -> None:
        for standing in standings:
            if seconds := self._deadlines[standing.name].exceeded:
                raise DidNotConverge(
                    f"{standing.name} made no progress for {seconds:.0f} s: {standing.count}",
                    why=str(standing.troubles[0]),
                    advice=f"swarmlet service why {standing.name}; the cluster keeps trying, "
                    "and --timeout waits longer",
                )

    def _settled(self, standings: list[Standing], now: float, view: View) -> bool:
        for one in standings:
            if one.undone:
                self._undone.setdefault(one.name, one.undone)  # the first one says why
            failed = one.failed or ("" if one.updating else self._undone.get(one.name, ""))
            if failed:
                view.show(standings, stable_in=None)
                raise _broken(one, failed)
        if self._enough is not None:
            view.show(standings, stable_in=None)
            return all(map(self._enough, standings))
        if not all(self._fine(one, now) for one in standings):
            self._all_since = None
            view.show(standings, stable_in=None)
            return False
        if all(one.job or one.idle or one.name in self._proven for one in standings):
            view.show(standings, stable_in=None)
            return True
        if self._all_since is None:
            self._all_since = now
        left = self.monitor - (now - self._all_since)
        view.show(standings, stable_in=max(0.0, left))
        return left <= 0

    def troubles(self) -> list[Trouble]:
        """The worst of each service that was seen."""
        return list(self._troubles.values())

    def _fine(self, one: Standing, now: float) -> bool:
        if one.wanted == 0 and one.others == {} and not one.updating and not one.idle:
            return now - self._started >= min(NO_NODE, self.monitor)
        return one.converged

    def _with_lacking(self, service_id: str, standing: Standing) -> Standing:
        """Name what no node has. The manager checks all nodes for it, so it is asked only once."""
        troubles = list(standing.troubles)
        for index, trouble in enumerate(troubles[:SHOWN]):
            if not trouble.placeless:
                continue
            key = (service_id, trouble.words)
            if key not in self._lacking:
                detailed = read(self.app.client, service_id, detailed=True)[1].troubles
                lacking = (other.lacking for other in detailed if other.task == trouble.task)
                self._lacking[key] = next(lacking, ())
            troubles[index] = replace(
                trouble, words="; ".join([trouble.words, *self._lacking[key]])
            )
        return replace(standing, troubles=troubles)

    def _judge_all(self) -> list[Standing]:
        now = dt.datetime.now(dt.UTC)
        standings, monitors = [], []
        for one in self.ids:
            service, standing = read(self.app.client, one)
            standing = self._with_lacking(one, standing)
            if one in self._unchanged:
                # What was rolled back was another's; and more room is not asked for.
                troubles = () if standing.undone else standing.troubles
                released = standing.short
                standing = replace(standing, undone="", troubles=troubles, released=released)
            standings.append(standing)
            self._deadlines[standing.name].observe(service, standing, self.app.monotonic())
            monitors.append((service["Spec"].get("UpdateConfig") or {}).get("Monitor") or 0)
        self.monitor = max((m / NANOS for m in monitors if m), default=MONITOR)
        self._proven = {
            one.name
            for one, ident in zip(standings, self.ids, strict=True)
            if ident in self._unchanged
            and one.since is not None
            and (now - one.since).total_seconds() > self.monitor
        }
        return standings


def _broken(one: Standing, failed: str) -> DidNotConverge:
    worst = str(one.troubles[0]) if one.troubles else ""
    return DidNotConverge(
        f"{one.name} did not converge: {failed}",
        why=worst,
        advice=f"swarmlet service why {one.name}",
    )


def _late(
    standings: Sequence[Standing], timeout: float, troubles: Mapping[str, Trouble]
) -> DidNotConverge:
    """The error of a wait that took too long. ``troubles`` are the latest that were seen."""
    limit = ceil(timeout)
    behind = [one for one in standings if not one.converged]
    if not behind:
        fallen = next((one.name for one in standings if one.name in troubles), "")
        if fallen:
            return DidNotConverge(
                f"{fallen} did not keep running within {limit} s",
                why=str(troubles[fallen]),
                advice=f"swarmlet service why {fallen}; the cluster keeps trying",
            )
        return DidNotConverge(
            f"all tasks run, but {limit} s were too short to check that they keep running",
            advice="use a longer --timeout",
        )
    first = next((one for one in behind if one.troubles), behind[0])
    rest = f" ({len(behind) - 1} more services did not converge either)" if len(behind) > 1 else ""
    return DidNotConverge(
        f"{first.name} did not converge within {limit} s: {first.count}{rest}",
        why=str(troubles.get(first.name, first.line)),
        advice=f"swarmlet service why {first.name}; the cluster keeps trying",
    )


__all__ = ["POLL", "Lines", "Patience", "View", "last_words", "wait"]
